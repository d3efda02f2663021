"""`train` with LoRA: small checkpoints, and an adapter that PEFT and the service's engine load."""

import shutil
from pathlib import Path
from unittest.mock import patch

import pytest
import torch
from safetensors.torch import load_file
from support.groups import write_lines
from support.scoring import load_engine, rewards
from transformers import (
    AutoModelForSequenceClassification,
    AutoTokenizer,
    LlamaConfig,
    LlamaForCausalLM,
)

from cluster import train_reward_model
from cluster.checkpoint import locate
from cluster.errors import ConfigError
from cluster.rlhf.config import LoraSettings, TrainConfig
from cluster.rlhf.training.checkpoints import save_trained

CHAT = [{"role": "user", "content": "Hi"}, {"role": "assistant", "content": "Hello"}]
PAIRS = [{"prompt": f"Say {n}.", "chosen": str(n), "rejected": "No."} for n in range(4)]
WITHOUT_BOS = "{% for m in messages %}{{ m.content }}<|eot_id|>{% endfor %}"


@pytest.fixture(autouse=True)
def files(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    monkeypatch.setattr("cluster.rlhf.training.run.draw", lambda *_: None)
    write_lines(Path("pairs.jsonl"), PAIRS)
    write_lines(Path("held.jsonl"), [{"prompt": "Hi", "chosen": "Hello", "rejected": "No."}])


def save_chat_model(pads_with_end_of_turn=False):
    """Save a model without a pad token of its own, so that training resizes its embeddings."""
    tokenizer = AutoTokenizer.from_pretrained(locate("tiny"))
    tokenizer.pad_token = "<|eot_id|>"
    sizes = {"hidden_size": 16, "intermediate_size": 16, "num_attention_heads": 2}
    config = LlamaConfig(
        vocab_size=len(tokenizer),
        num_hidden_layers=1,
        initializer_range=0.3,
        pad_token_id=tokenizer.pad_token_id if pads_with_end_of_turn else None,
        **sizes,
    )
    torch.manual_seed(0)
    LlamaForCausalLM(config).save_pretrained("start")
    tokenizer.save_pretrained("start")


def train(**changes):
    """Train for three steps, and return the trainer's reward for `CHAT`."""
    files = {"model": "start", "train": "pairs.jsonl", "evaluation": "held.jsonl", "out": "out"}
    numerics = {"device": "cpu", "dtype": "float32", "mixed_precision": "no"}
    lora = LoraSettings(rank=2, dropout=0.1)
    config = TrainConfig(
        **files | changes, **numerics, lora=lora, epochs=3, checkpoint_every=1, lr=1e-2
    )
    [judged] = train_reward_model(config)
    return judged.chosen


def served(model, adapter=None):
    adapters = {"new": adapter} if adapter else {}
    engine = load_engine(model, device="cpu", dtype="float32", adapters=adapters)
    [reward] = rewards(engine.adapters.get("new", engine), engine.encoder.encode_all([CHAT]))
    return reward


def test_the_adapter_scores_as_in_training_with_peft_and_in_the_engine():
    from peft import PeftModel

    save_chat_model()
    trained = pytest.approx(train(), abs=1e-4)

    base = AutoModelForSequenceClassification.from_pretrained("start", num_labels=1)
    ids = AutoTokenizer.from_pretrained("start").apply_chat_template(CHAT, return_dict=False)
    assert (
        PeftModel.from_pretrained(base, "out/adapter")(torch.tensor([ids])).logits.item() == trained
    )
    assert served("start", adapter="out/adapter") == trained
    assert served("out/checkpoints/step-000003/model") == trained
    assert served("out") == trained


@pytest.mark.thorough
@pytest.mark.parametrize(
    "changes", [{}, {"bos": "none"}, {"chat_template": WITHOUT_BOS}], ids=["pad", "bos", "template"]
)
def test_a_copy_of_the_adapter_reads_the_tokens_of_its_training(changes):
    save_chat_model(pads_with_end_of_turn=True)
    trained = train(**changes)
    assert served(shutil.copytree("out/adapter", "copy")) == pytest.approx(trained, abs=1e-4)


def test_a_checkpoint_has_only_trained_tensors_and_resumes_after_the_model_has_moved():
    save_chat_model()
    whole = train(out="whole")
    train(max_steps=2)

    checkpoint = Path("out/checkpoints/step-000002")
    [weights] = checkpoint.rglob("*.safetensors")
    assert [min(tensor.shape) for tensor in load_file(weights).values()] == [2, 2] * 7 + [1]
    state = {path.name for path in (checkpoint / "state").iterdir()}
    assert state == {"optimizer.bin", "random_states_0.pkl"}

    Path("start").rename("moved")
    assert train(model="moved") == whole
    assert served("out/adapter") == pytest.approx(whole, abs=1e-4)


def write_whole_checkpoint(trainer, start, checkpoints):
    def save(folder):
        trainer.accelerator.save_state(folder / "state")
        save_trained(trainer, start.tokenizer, folder / "model", torch.float32)

    checkpoints.write(trainer.step_number, save)


def test_a_stored_checkpoint_with_all_weights_resumes():
    save_chat_model()
    with patch("cluster.rlhf.training.run.write_checkpoint", write_whole_checkpoint):
        train(max_steps=2)
    assert train() == train(out="whole")


def test_an_adapter_that_the_run_did_not_write_is_not_replaced():
    save_chat_model()
    Path("out/adapter").mkdir(parents=True)
    Path("out/adapter/adapter_config.json").write_text("{}")
    with pytest.raises(ConfigError, match="holds a model that this command did not write"):
        train()
