"""A stage's training by TRL: what it goes on from, and which rows it cannot use."""

import json
from dataclasses import asdict, replace

import pytest

from cluster.errors import ConfigError
from cluster.rlhf import runs
from cluster.rlhf.config import LoraSettings, SftConfig
from cluster.rlhf.stage_training import IN_THIS_PROCESS, Job, train_stage

ROWS = [
    {
        "prompt": [{"role": "user", "content": "Say " + "so " * n}],
        "completion": [{"role": "assistant", "content": "so"}],
    }
    for n in (1, 2, 3, 4, 5, 50)
]
LORA = {"lora": LoraSettings(rank=2)}


@pytest.fixture
def train(tmp_path, small_policy, monkeypatch):
    """Three steps in a folder, or until a line is said; gives the losses and what was said."""
    monkeypatch.setattr(runs, "PROGRESS_EVERY_S", 0.0)

    def train(name, until="never", **changes):
        heard = []

        def say(line):
            heard.append(line)
            if until in line:
                raise KeyboardInterrupt

        folder, policy = tmp_path / name, str(small_policy)
        folder.mkdir(exist_ok=True)
        job = Job(policy, policy, folder, tmp_path / "log", 0, say)
        trainer = replace(IN_THIS_PROCESS, save_steps=1, **changes)
        train_stage(job, ROWS, trainer, device="cpu", sft=SftConfig(batch=2, lr=1e-2))
        return json.loads((folder / "losses.json").read_text()), "\n".join(heard)

    return train


@pytest.mark.parametrize(
    ("before", "now", "told"),
    [
        ({}, LORA, "begins again, since `trainer` has another lora"),
        (LORA, {}, "begins again, since `trainer` has another lora"),
        ({}, {"micro_batch": 1, "gradient_checkpointing": True}, "goes on after step 1 of 3"),
    ],
)
def test_a_half_trained_stage_ends_as_its_new_trainer_would_have_made_it(train, before, now, told):
    with pytest.raises(KeyboardInterrupt):
        train("changed", "step 2 of 3", **before)
    losses, said = train("changed", **now)
    assert losses == pytest.approx(train("whole", **now)[0], rel=1e-5)
    assert told in said


def test_so_does_one_of_which_only_the_task_is_known(train, tmp_path):
    with pytest.raises(KeyboardInterrupt):
        train("older", "step 2 of 3")
    (tmp_path / "older/trainer.json").unlink()
    (tmp_path / "older/task.json").write_text(json.dumps({"trainer": asdict(IN_THIS_PROCESS)}))
    assert "has another lora" in train("older", **LORA)[1]


def test_prompts_that_fill_the_length_of_training_are_told_of(train):
    assert "1 of 6 rows are not trained on" in train("some", max_length=40)[1]
    with pytest.raises(ConfigError, match="all 6 prompts fill `trainer"):
        train("all", max_length=2)
