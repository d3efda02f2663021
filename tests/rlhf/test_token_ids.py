"""Training and sampling use the token ids of plain Transformers; old reward models keep theirs."""

import json
import os
import shutil
from pathlib import Path
from unittest.mock import patch

import pytest
import torch
from support.checkpoints import edit_config
from support.groups import write_lines
from support.legacy import make_legacy
from tokenizers.processors import ByteLevel
from transformers import (
    AutoModelForSequenceClassification,
    AutoTokenizer,
    LlamaConfig,
    LlamaForCausalLM,
)

from cluster import EngineConfig, OfflineScorer, train_raft, train_reward_model
from cluster.checkpoint import InputFormat, locate
from cluster.config.loader import parse_config
from cluster.encoding.encoder import ChatEncoder
from cluster.errors import ConfigError
from cluster.rlhf.config import RaftRun, TrainConfig
from cluster.rlhf.policy import PolicyTokenizer

SMOLLM = "HuggingFaceTB/SmolLM2-135M-Instruct"
PROMPT = [{"role": "user", "content": "Hi"}]
CHAT = [*PROMPT, {"role": "assistant", "content": "Hello"}]
PAIRS = [{"prompt": f"Say {n}.", "chosen": str(n), "rejected": "No."} for n in range(4)]


@pytest.fixture(params=["smollm", "llama3"])
def tokenizer(request, hub_model, tmp_path, monkeypatch):
    """The tokenizer of a small chat model in the folder `start`. It adds no BOS by itself."""
    monkeypatch.chdir(tmp_path)
    monkeypatch.setattr("cluster.rlhf.training.run.draw", lambda *_: None)
    if request.param == "smollm":
        tokenizer = AutoTokenizer.from_pretrained(hub_model(SMOLLM))
    else:
        tokenizer = AutoTokenizer.from_pretrained(locate("tiny"))
        tokenizer.backend_tokenizer.post_processor = ByteLevel()
    sizes = {"hidden_size": 16, "intermediate_size": 16, "num_attention_heads": 2}
    torch.manual_seed(0)
    config = LlamaConfig(
        vocab_size=len(tokenizer), num_hidden_layers=1, initializer_range=0.3, **sizes
    )
    LlamaForCausalLM(config).save_pretrained("start")
    tokenizer.save_pretrained("start")
    write_lines(Path("pairs.jsonl"), PAIRS)
    write_lines(Path("held.jsonl"), [{"prompt": "Hi", "chosen": "Hello", "rejected": "No."}])
    return tokenizer


def train(**changes):
    files = {"model": "start", "train": "pairs.jsonl", "evaluation": "held.jsonl", "out": "out"}
    numerics = {"device": "cpu", "dtype": "float32", "mixed_precision": "no"}
    config = TrainConfig(**files | changes, **numerics, epochs=3, checkpoint_every=1, lr=1e-3)
    [judged] = train_reward_model(config, say=print)
    return judged


def assert_trained_and_served_on(ids, judged):
    plain = AutoModelForSequenceClassification.from_pretrained("out")(torch.tensor([ids]))
    [served] = OfflineScorer.load(EngineConfig(model="out", device="cpu", dtype="float32")).score(
        [CHAT]
    )
    assert judged.pair.chosen.input_ids.tolist() == ids
    assert [judged.chosen, served.reward] == pytest.approx([plain.logits.item()] * 2, abs=1e-4)


def strip_bos(tokenizer, chat, **options):
    text = tokenizer.apply_chat_template(chat, tokenize=False, **options)
    return tokenizer(text.replace(tokenizer.bos_token, ""))["input_ids"]


def test_a_trained_model_scores_the_same_in_plain_transformers(tokenizer, capsys):
    judged = train()
    ids = AutoTokenizer.from_pretrained("out").apply_chat_template(CHAT, return_dict=False)
    assert_trained_and_served_on(ids, judged)
    assert "This run has 3 optimizer steps" in capsys.readouterr().out


def test_a_legacy_run_keeps_its_ids_and_its_model_is_served_with_them(tokenizer, capsys):
    train(bos="strip", max_steps=1)
    make_legacy("out", bos="tokenizer")
    train(max_steps=2)
    assert_trained_and_served_on(strip_bos(tokenizer, CHAT), train())
    output = capsys.readouterr().out
    assert "resumes after step 2" in output
    assert ("keeps those token ids" in output) == (tokenizer.bos_token == "<|im_start|>")


@pytest.mark.parametrize("tokenizer", ["llama3"], indirect=True)
def test_a_legacy_run_tolerates_a_corrected_reader_but_not_modified_data(tokenizer, capsys):
    train(max_steps=1)
    make_legacy("out", pairs="0" * 16)
    os.utime("pairs.jsonl", (2**32, 2**32))
    with pytest.raises(ConfigError, match="another pairs"):
        train()
    os.utime("pairs.jsonl", (0, 0))
    train()
    assert "reads some rows differently" in capsys.readouterr().out


def start_from_openrlhf():
    model = AutoModelForSequenceClassification.from_pretrained("start", num_labels=1)
    model.save_pretrained("start")
    edit_config(Path("start"), architectures=["RewardModel"], normalize_reward=False)


def served_ids(model):
    return ChatEncoder.load(EngineConfig(model=str(model))).encode(CHAT).input_ids.tolist()


@pytest.mark.parametrize("tokenizer", ["smollm"], indirect=True)
def test_training_from_an_openrlhf_model_keeps_its_last_token(tokenizer):
    start_from_openrlhf()
    ids = tokenizer.apply_chat_template(CHAT, return_dict=False)[:-1]
    assert ids[-1] == tokenizer.eos_token_id
    train(max_steps=1)
    assert_trained_and_served_on(ids, train())
    assert served_ids(shutil.copytree("out/checkpoints/step-000003/model", "copy")) == ids


@pytest.mark.parametrize("tokenizer", ["smollm"], indirect=True)
def test_an_earlier_run_from_an_openrlhf_model_keeps_the_templates_last_token(tokenizer):
    """Earlier releases trained at the final newline, and recorded nothing in config.json."""
    start_from_openrlhf()
    ids = tokenizer.apply_chat_template(CHAT, return_dict=False)
    with patch("cluster.rlhf.training.model.resolve_input_format", return_value=InputFormat()):
        train(max_steps=1)
    assert served_ids("out") == served_ids("out/checkpoints/step-000001/model") == ids
    assert_trained_and_served_on(ids, train())
    assert served_ids(shutil.copytree("out/checkpoints/step-000003/model", "copy")) == ids


@pytest.mark.parametrize("prefill", ["", "<think>\n"])
def test_policy_prompts_are_the_templates_generation_prompts(tokenizer, prefill):
    tokenizer.chat_template += f"{{% if add_generation_prompt %}}{prefill}{{% endif %}}"
    tokenizer.save_pretrained("start")
    policy = PolicyTokenizer.load("start")
    for prompt in (PROMPT, [*CHAT, *PROMPT]):
        ids = tokenizer.apply_chat_template(prompt, add_generation_prompt=True, return_dict=False)
        example = policy.encode(prompt, "Hello")
        assert policy.prompt_ids(prompt) == ids == example.input_ids[: example.prompt_len].tolist()
        assert tokenizer.decode(example.input_ids[len(ids) :]).startswith("Hello<|")


@pytest.fixture
def begin_raft(monkeypatch):
    """Run RAFT up to its first generation, and return the prompt's ids and the manifest."""

    def interrupt(self, input_ids, **_):
        raise KeyboardInterrupt(input_ids[0].tolist())

    def begin(**settings):
        files = {"out": "run", "prompts": "pairs.jsonl", "evaluation": "held.jsonl"}
        raft = {"prompts": 2, "sft": {"lr": 3e-4}}
        with pytest.raises(KeyboardInterrupt) as stop:
            train_raft(parse_config(RaftRun, files | settings | {"raft": raft}), say=print)
        return stop.value.args[0], json.loads(Path("run/raft/made_from.json").read_text())

    monkeypatch.setattr(LlamaForCausalLM, "generate", interrupt)
    return begin


@pytest.mark.slow
@pytest.mark.parametrize("tokenizer", ["smollm"], indirect=True)
def test_a_hub_policy_is_pinned_and_its_legacy_run_gets_the_templates_ids(
    tokenizer, begin_raft, capsys
):
    train()
    ids, manifest = begin_raft(policy=SMOLLM, reward={"model": "out"})
    assert ids == tokenizer.apply_chat_template(
        PROMPT, add_generation_prompt=True, return_dict=False
    )
    assert len(manifest["policy"][1]) == 40
    assert "`raft.sft.lr` is 0.0003, which suits a tiny test model" in capsys.readouterr().out
    for loop in ("raft", "control"):
        make_legacy(f"run/{loop}", policy=[SMOLLM, "unknown"])
    resumed_ids, resumed = begin_raft(policy=SMOLLM, reward={"model": "out"})
    assert resumed_ids == ids
    assert resumed["policy"] == manifest["policy"]
    assert resumed["reward_settings"]["bos"] == "strip"
