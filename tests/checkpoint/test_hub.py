"""A Hub name resolves to one commit and one folder, however much of the model is cached."""

import asyncio
import json
import logging
import os
import shutil
import subprocess
import time
from types import SimpleNamespace

import pytest
from huggingface_hub import constants, hf_api, snapshot_download
from safetensors.torch import load_file, save_file
from support.checkpoints import edit_config
from support.heads import CHATS, FAMILIES, published, save_family
from support.http_server import listening
from support.hub_server import hub_app
from support.permissions import UNPRIVILEGED_PYTHON
from support.serve_command import run
from support.trained import add_sign_of_trl, save_eos_adapter
from transformers import AutoTokenizer, pipeline

from cluster import EngineConfig, OfflineScorer
from cluster.doctor import model_checks
from cluster.encoding.encoder import ChatEncoder
from cluster.encoding.policy import load_policy
from cluster.errors import ConfigError, ModelRefused
from cluster.serving.scoring.served_encoder import ServedEncoder

FIRST = "a" * 40
SECOND = "b" * 40
SHARDS = [f"model-0000{i}-of-00002.safetensors" for i in (1, 2)]
DOWNLOAD = """
import sys
from cluster.checkpoint import hub
hub.download_weights(hub.resolve(sys.argv[1], None))
"""


@pytest.fixture
def hub(tmp_path, monkeypatch):
    state = SimpleNamespace(commits={}, downloads=[], failing=[], name=f"org/{tmp_path.name}")
    with listening(hub_app(state.commits, state.downloads, state.failing)) as (host, port):
        url = f"http://{host}:{port}"
        template = constants.HUGGINGFACE_CO_URL_TEMPLATE.replace(constants.ENDPOINT, url)
        monkeypatch.setattr(constants, "HUGGINGFACE_CO_URL_TEMPLATE", template)
        monkeypatch.setattr(constants, "ENDPOINT", url)
        monkeypatch.setattr(hf_api.api, "endpoint", url)
        monkeypatch.setattr(constants, "HF_HUB_OFFLINE", False)
        monkeypatch.setattr(constants, "HF_HUB_CACHE", str(tmp_path / "cache"))
        yield state


def publish(source, folder):
    """Copy a checkpoint as two shards, and add files that must not be downloaded."""
    shutil.copytree(source, folder, ignore=shutil.ignore_patterns("model.safetensors"))
    weights = load_file(source / "model.safetensors")
    index = {"metadata": {}, "weight_map": {n: SHARDS[i % 2] for i, n in enumerate(weights)}}
    for shard in SHARDS:
        part = {n: t for n, t in weights.items() if index["weight_map"][n] == shard}
        save_file(part, folder / shard, {"format": "pt"})
    (folder / "model.safetensors.index.json").write_text(json.dumps(index))
    for name in ("README.md", "pytorch_model.bin", "optimizer.pt"):
        (folder / name).write_text("unused")
    return folder


def load(hub, **settings):
    return OfflineScorer.load(EngineConfig(model=hub.name, dtype="float32", **settings))


@pytest.mark.slow
@pytest.mark.parametrize("name", ["ArmoRM", "OpenRLHF, normalised", "Nemotron-Reward"])
def test_a_sharded_custom_head_scores_by_its_formula(hub, tmp_path, random_checkpoint, name):
    family = FAMILIES[name]
    source = save_family(tmp_path / "source", random_checkpoint, family)
    hub.commits[FIRST] = publish(source, tmp_path / "published")
    config = EngineConfig(model=hub.name, head=family.named)
    client_encoder = ChatEncoder.load(config)
    checks = {check.name: check.state for check in model_checks(config)}
    assert checks["weights"] == "note"
    assert checks["memory for it"] == "ok"
    assert not set(SHARDS) & set(hub.downloads)

    scorer = load(hub, head=family.named)
    scores = scorer.score(CHATS)
    expected = published(source, family, scorer.encode(CHATS))
    assert [score.reward for score in scores] == pytest.approx(expected, abs=2e-4)
    assert scores[0].revision == FIRST
    assert scorer.info.encoder == client_encoder.fingerprint
    assert not {"pytorch_model.bin", "optimizer.pt"} & set(hub.downloads)
    assert {check.state for check in model_checks(config)} == {"ok"}


@pytest.mark.parametrize("sign", ["training_args.bin", "README.md"])
def test_an_adapters_trainer_is_recognized_as_in_a_folder(hub, tmp_path, smallest_checkpoint, sign):
    def count_tokens(model):
        return ChatEncoder.load(EngineConfig(model=str(model))).encode(CHATS[0]).n_tokens

    folder = save_eos_adapter(tmp_path / "adapter", smallest_checkpoint)
    add_sign_of_trl(folder, sign)
    hub.commits[FIRST] = folder
    without_eos = count_tokens(smallest_checkpoint) - 1

    assert count_tokens(folder) == without_eos
    assert count_tokens(hub.name) == without_eos
    [cached] = tmp_path.glob(f"cache/*/snapshots/{FIRST}")
    assert count_tokens(cached) == without_eos


@pytest.mark.parametrize("flag", ["--pad-token", "--bos"])
def test_a_published_full_model_follows_its_own_files(hub, tmp_path, smallest_checkpoint, flag):
    folder = shutil.copytree(smallest_checkpoint, tmp_path / "model")
    if flag == "--bos":
        template = folder / "chat_template.jinja"
        template.write_text(template.read_text().replace("bos_token", "''"))
        (folder / "training_args.bin").touch()
    else:
        edit_config(folder, "tokenizer_config.json", pad_token="<|eot_id|>")
    hub.commits[FIRST] = folder
    text = AutoTokenizer.from_pretrained(folder).apply_chat_template(CHATS[0], tokenize=False)
    classify = pipeline("text-classification", str(folder), dtype="float32", device="cpu")
    [expected] = classify(text, function_to_apply="none", add_special_tokens=flag == "--bos")

    with pytest.raises(ModelRefused, match=flag):
        OfflineScorer.load(EngineConfig(model=str(folder)))
    cached = snapshot_download(hub.name)
    downloaded = snapshot_download(hub.name, local_dir=tmp_path / "download")

    for model in (hub.name, cached, downloaded):
        [score] = OfflineScorer.load(EngineConfig(model=model, dtype="float32")).score(CHATS[:1])
        assert score.reward == pytest.approx(expected["score"], abs=1e-4)


def test_a_new_load_follows_the_branch_unless_it_is_pinned(hub, tmp_path, random_checkpoint):
    hub.commits[FIRST] = publish(random_checkpoint, tmp_path / "first")
    assert load(hub).info.revision == FIRST
    hub.commits[SECOND] = publish(random_checkpoint, tmp_path / "second")
    edit_config(hub.commits[SECOND], max_position_embeddings=99)
    moved = load(hub, revision="main").info
    pinned = load(hub, revision=FIRST).info
    assert moved.revision == SECOND
    assert moved.max_tokens == 99
    assert pinned.revision == FIRST
    assert pinned.max_tokens == 2048


def test_an_interrupted_download_is_reported_offline_and_completed_online(
    hub, tmp_path, random_checkpoint, monkeypatch, caplog
):
    monkeypatch.setattr("cluster.checkpoint.hub.PROGRESS_INTERVAL_S", 0)
    hub.commits[FIRST] = publish(random_checkpoint, tmp_path / "first")

    with caplog.at_level(logging.INFO, "cluster.progress"):
        load(hub)
    assert f"Downloading {hub.name} at commit {FIRST}" in caplog.text
    assert f"MiB of {hub.name}" in caplog.text

    monkeypatch.setattr(constants, "HF_HUB_OFFLINE", True)
    assert load(hub).info.revision == FIRST

    next((tmp_path / "cache").rglob(SHARDS[1])).unlink()
    with pytest.raises(ModelRefused, match=f"download {SHARDS[1]}, .*: HF_HUB_OFFLINE is set"):
        load(hub)

    monkeypatch.setattr(constants, "HF_HUB_OFFLINE", False)
    assert load(hub).info.revision == FIRST


@pytest.fixture
def served_encoder(hub, tmp_path, random_checkpoint, monkeypatch):
    """Return a function that gets the tokenizer as a client actor does, from an empty cache."""
    no_waits = SimpleNamespace(**vars(time) | {"sleep": lambda seconds: None})
    monkeypatch.setattr("huggingface_hub.utils._http.time", no_waits)
    hub.commits[FIRST] = publish(random_checkpoint, tmp_path / "first")
    fingerprint = ChatEncoder.load(EngineConfig(model=str(random_checkpoint))).fingerprint
    info = SimpleNamespace(model=hub.name, revision=FIRST, encoder=fingerprint)

    async def fetch_served(deadline):
        return SimpleNamespace(info=info, engine=EngineConfig(model=hub.name, revision=FIRST))

    encoder = ServedEncoder(fetch_served)
    return lambda: asyncio.run(encoder.get(None))


@pytest.mark.parametrize("file", ["tokenizer.json", "chat_template.jinja"])
def test_a_download_that_an_outage_cut_short_is_not_used_and_is_completed_later(
    hub, served_encoder, file
):
    hub.failing[:] = [file]
    with pytest.raises(ModelRefused, match="cannot download the config and tokenizer"):
        served_encoder()
    hub.failing[:] = ["/"]
    with pytest.raises(ModelRefused, match=r"the cached copy of .* lacks .*, and the Hub .*503"):
        served_encoder()
    hub.failing.clear()
    assert served_encoder()


@pytest.mark.parametrize(
    ("cached", "reason"),
    [(["config.json"], "lacks the tokenizer, and the Hub"), (["*.json"], "no chat template")],
)
def test_a_copy_that_another_program_left_incomplete_is_completed_after_an_outage(
    hub, served_encoder, cached, reason
):
    snapshot_download(hub.name, allow_patterns=cached)
    hub.failing[:] = ["/"]
    with pytest.raises(ModelRefused, match=reason):
        served_encoder()
    hub.failing.clear()
    assert served_encoder()


def test_a_policys_tokenizer_loads_after_an_outage(hub, served_encoder):
    snapshot_download(hub.name, allow_patterns=["config.json"])
    hub.failing[:] = ["/"]
    with pytest.raises(ConfigError, match="lacks the tokenizer, and the Hub"):
        load_policy(hub.name)
    hub.failing.clear()
    assert load_policy(hub.name)


@pytest.mark.thorough
@pytest.mark.parametrize("cached", [[], ["config.json"], ["*.json", "*.jinja"]], ids=str)
def test_an_unwritable_cache_is_named_as_the_cause(hub, tmp_path, random_checkpoint, cached):
    hub.commits[FIRST] = random_checkpoint
    cache = tmp_path / "cache"
    cache.mkdir()
    if cached:
        snapshot_download(hub.name, allow_patterns=cached)
    subprocess.run(["chmod", "-R", "a-w", cache], check=True)
    variables = {"HF_ENDPOINT": constants.ENDPOINT, "HF_HUB_CACHE": cache, "HF_HUB_OFFLINE": "0"}

    done = run(["-c", DOWNLOAD, hub.name], os.environ | variables, program=UNPRIVILEGED_PYTHON)

    message = done.stderr.splitlines()[-1]
    assert f"cannot write to the Hub cache {cache}" in message
    assert "HF_HOME" in message
    assert "network" not in message
