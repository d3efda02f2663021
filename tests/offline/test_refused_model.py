"""A run can follow the advice of a model's refusal in the folder that it has."""

import json
import shutil
from dataclasses import asdict, replace

import pytest
import torch
from click.testing import CliRunner
from safetensors.torch import save_file
from support.checkpoints import edit_config
from support.groups import write_lines

from cluster import EngineConfig, evaluate
from cluster.checkpoint import require_reward_head
from cluster.cli import main
from cluster.errors import ConfigError, ModelRefused
from cluster.offline.manifest import NAME, claim

PAIR = {"prompt": "Hi", "chosen": "Hello!", "rejected": "No."}


@pytest.fixture
def merged(tmp_path, smallest_checkpoint):
    """Return the config of a model whose files leave its pad token open."""
    folder = shutil.copytree(smallest_checkpoint, tmp_path / "model")
    edit_config(folder, "tokenizer_config.json", pad_token="<|eot_id|>")
    return EngineConfig(model=str(folder), numerics="reference")


def test_an_evaluation_of_an_earlier_release_takes_the_pad_token_once(tmp_path, merged):
    def run(config):
        return evaluate("auto", [str(tmp_path / "in.jsonl")], [config], out=tmp_path / "out")

    write_lines(tmp_path / "in.jsonl", [PAIR])
    run(replace(merged, pad_token="config"))
    [path] = tmp_path.glob(f"out/*/{NAME}")
    manifest = json.loads(path.read_text())
    del manifest["engine"]["pad_token"]
    path.write_text(json.dumps(manifest | {"scoring_version": 8}))

    with pytest.raises(ModelRefused, match="--pad-token"):
        run(merged)
    [result] = run(replace(merged, pad_token="tokenizer")).models
    assert not result.was_finished
    with pytest.raises(ConfigError, match="pad_token"):
        run(replace(merged, pad_token="config"))


@pytest.mark.parametrize("section", ["engine", "reward_settings"])
@pytest.mark.parametrize(("key", "value"), [("bos", "strip"), ("chat_template", "{{ messages }}")])
def test_a_run_of_an_earlier_release_takes_a_setting_only_if_it_had_none(
    tmp_path, section, key, value
):
    def begin(**settings):
        stored = asdict(EngineConfig(**settings))
        del stored["pad_token"]
        write_lines(tmp_path / NAME, [{section: stored}])

    chosen = {section: asdict(EngineConfig(**{key: value}))}
    begin()
    claim(tmp_path, chosen)

    begin(**{key: "one"})
    with pytest.raises(ConfigError, match=key):
        claim(tmp_path, chosen)


@pytest.mark.parametrize(
    "command",
    [
        "score in.jsonl --out out.jsonl",
        "rescore in.jsonl out.jsonl",
        "annotate in.jsonl out.jsonl",
        "evaluate pairs in.jsonl --out report",
    ],
)
def test_a_judges_head_is_refused_before_a_model_loads(command, tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    (tmp_path / "empty").mkdir()
    write_lines(tmp_path / "in.jsonl", [PAIR | {"chosen_reward": 1, "rejected_reward": 0}])

    done = CliRunner().invoke(main, [*command.split(), "--model", "empty", "--head", "judge"])

    assert done.exit_code == 2
    assert "has no reward of its own" in done.output
    assert not (tmp_path / "out.jsonl").exists()


def test_an_adapter_with_its_own_head_may_share_a_judges_model(tmp_path):
    for name, tensor in {"reward": "score.weight", "headless": "q_proj.lora_A.weight"}.items():
        (tmp_path / name).mkdir()
        (tmp_path / name / "adapter_config.json").write_text('{"base_model_name_or_path": "base"}')
        weights = {f"base_model.model.{tensor}": torch.zeros(1, 4)}
        save_file(weights, tmp_path / name / "adapter_model.safetensors")
    adapters = {each.name: str(each) for each in tmp_path.iterdir()}
    config = EngineConfig(model="base", head="judge", adapters=adapters)

    require_reward_head(config, "reward")
    for name in ("", "headless"):
        with pytest.raises(ConfigError, match="has no reward of its own"):
            require_reward_head(config, name)
