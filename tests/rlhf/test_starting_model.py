"""`train` starts from the model that is served: a step that changes no weight changes no reward."""

import json
import shutil
from pathlib import Path
from unittest.mock import patch

import pytest
from support.checkpoints import edit_config
from support.groups import write_lines
from support.trained import add_sign_of_trl

from cluster import EngineConfig, OfflineScorer, rewards_of, train_reward_model
from cluster.errors import ModelRefused
from cluster.offline.manifest import read_manifest
from cluster.rlhf.config import LoraSettings, TrainConfig

END_OF_TURN_ID = 4
SAMPLE = ("What is 7 + 5?", "It is 12.")
PAIR = {"prompt": SAMPLE[0], "chosen": SAMPLE[1], "rejected": "Bananas"}
START = Path("start")
LORA = LoraSettings(rank=2)


@pytest.fixture(autouse=True)
def files(tmp_path, monkeypatch, random_checkpoint):
    monkeypatch.chdir(tmp_path)
    monkeypatch.setattr("cluster.rlhf.training.run.draw", lambda *_: None)
    shutil.copytree(random_checkpoint, START)
    write_lines(Path("pairs.jsonl"), [PAIR | {"prompt": "Add."}])
    write_lines(Path("held.jsonl"), [PAIR])


def train(**changes):
    """Return the trainer's reward for `SAMPLE`."""
    files = {"model": "start", "train": "pairs.jsonl", "evaluation": "held.jsonl", "out": "out"}
    settings = {"device": "cpu", "dtype": "float32", "mixed_precision": "no", "lr": 1e-12}
    [judged] = train_reward_model(
        TrainConfig(**files, **settings | changes, epochs=2, checkpoint_every=1)
    )
    return judged.chosen


def serve(model, adapter=""):
    adapters = {adapter: f"out/{adapter}"} if adapter else {}
    config = EngineConfig(model=str(model), device="cpu", dtype="float32", adapters=adapters)
    [reward] = rewards_of(OfflineScorer.load(config).score([SAMPLE], adapter=adapter or None))
    return reward


def pad_in_config():
    edit_config(START, pad_token_id=END_OF_TURN_ID)
    edit_config(START, "tokenizer_config.json", pad_token=None)
    (START / "trainer_state.json").write_text("{}")


def pad_as_trl():
    edit_config(START, pad_token_id=END_OF_TURN_ID)
    edit_config(START, "tokenizer_config.json", pad_token="<|eot_id|>")
    add_sign_of_trl(START)


def add_swift_arguments(**arguments):
    saved = {"rlhf_type": "rm", "template_backend": "swift", "swift_version": "4.6.0"}
    (START / "args.json").write_text(json.dumps(saved | arguments))


STARTS = {
    "a pad token that ends the chat": pad_as_trl,
    "such a token in config.json": pad_in_config,
    "a system message": lambda: add_swift_arguments(template="llama3", system="Grade it."),
    "a template of ms-swift": lambda: add_swift_arguments(template="default"),
}


@pytest.mark.thorough
@pytest.mark.parametrize("start", STARTS)
def test_a_resumed_run_and_its_models_read_a_chat_as_the_starting_model(start):
    STARTS[start]()
    expected = pytest.approx(serve(START), abs=1e-4)

    assert train(max_steps=1) == expected
    assert train() == expected
    assert serve("out") == expected
    assert serve(shutil.copytree("out/checkpoints/step-000001/model", "copy")) == expected


@pytest.mark.slow
@pytest.mark.parametrize("start", STARTS)
def test_an_adapter_reads_a_chat_as_the_starting_model_and_can_share_it(start):
    STARTS[start]()
    expected = pytest.approx(serve(START), abs=1e-4)

    assert train(lora=LORA, max_steps=1) == expected
    assert train(lora=LORA) == expected
    assert serve("out") == expected
    assert serve("out/adapter") == expected
    assert serve(START, "adapter") == expected


@pytest.mark.thorough
@pytest.mark.parametrize("lora", [None, LORA], ids=["full", "lora"])
def test_a_run_that_began_at_the_last_token_stays_there(lora):
    """Earlier releases added `[PAD]` whatever the head had been trained on."""
    pad_as_trl()
    with patch("cluster.rlhf.training.model._has_trained_score", return_value=False):
        began_with = train(lora=lora, max_steps=1)

    assert began_with != pytest.approx(serve(START), abs=1e-3)
    assert train(lora=lora) == pytest.approx(began_with, abs=1e-4)
    assert serve("out") == pytest.approx(began_with, abs=1e-4)


@pytest.mark.thorough
def test_a_model_whose_pad_token_is_open_is_refused_until_its_config_decides():
    edit_config(START, pad_token_id=None)
    edit_config(START, "tokenizer_config.json", pad_token="<|eot_id|>")
    with pytest.raises(ModelRefused, match="For `train`, write the pad_token_id"):
        train()

    edit_config(START, pad_token_id=END_OF_TURN_ID, reward_cluster_ending="template")
    assert train() == pytest.approx(serve(START), abs=1e-4)


@pytest.mark.thorough
@pytest.mark.parametrize(("has_bfloat16", "expected"), [(False, "no"), (True, "bf16")])
def test_the_default_precision_suits_the_cpu_on_which_a_run_begins(has_bfloat16, expected):
    instructions = "cluster.rlhf.training.trainer.has_bfloat16_instructions"
    with patch(instructions, return_value=has_bfloat16):
        first = train(mixed_precision="auto", max_steps=1)
    with patch(instructions, return_value=not has_bfloat16):
        resumed = train(mixed_precision="auto")

    assert read_manifest(Path("out"))["mixed_precision"] == expected
    assert resumed == first
    assert (first == pytest.approx(serve(START), abs=1e-5)) == (expected == "no")
