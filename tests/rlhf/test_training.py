"""Bradley-Terry training: from files of pairs to a model that transformers and the engine load."""

import importlib
import json
import math
import re
from collections import Counter
from dataclasses import asdict, replace
from itertools import pairwise
from pathlib import Path
from types import SimpleNamespace

import numpy as np
import pytest
import torch
from accelerate import Accelerator
from click.testing import CliRunner
from safetensors.torch import load, save_file
from support.dying import killed_in
from support.groups import read_lines, write_lines
from support.heads import PLAIN, SUMMARY, save_family
from support.preferences import write_pairs

from cluster.cli import main
from cluster.config import EngineConfig
from cluster.data.groups import Reject
from cluster.engine.encoder import ChatEncoder
from cluster.engine.engine import Engine
from cluster.engine.packing import pack
from cluster.errors import ConfigError, InvalidInput
from cluster.rlhf.config import TrainConfig
from cluster.rlhf.training.model import load_starting_model
from cluster.rlhf.training.pairs import (
    Pair,
    PairStore,
    forwards,
    n_steps,
    read_pairs,
    steps,
    write_store,
)
from cluster.rlhf.training.run import train_reward_model
from cluster.rlhf.training.trainer import (
    ScoredPairs,
    Trainer,
    accuracy_table,
    bradley_terry_loss,
    make_accelerator,
)
from cluster.types import Encoding

FILES = ("model.safetensors", "value_head.safetensors")


def make_config(folder, model):
    return TrainConfig(
        model=str(model),
        train=write_pairs(folder / "train.jsonl", "train", 2),
        evaluation=write_pairs(folder / "evaluation.jsonl", "held_out", 1),
        out=str(folder / "trained"),
        device="cpu",
        mixed_precision="no",
        dtype="float32",
        pairs_per_step=16,
        max_steps=5,
        evaluate_every=2,
        lr=1e-3,
        warmup_ratio=0.3,
        min_lr_ratio=0.2,
    )


@pytest.fixture
def config(tmp_path, smallest_checkpoint, monkeypatch):
    """Its picture is not rendered, which takes longer than its steps."""
    monkeypatch.setattr("cluster.rlhf.training.trainer.save_figure", lambda *_: None)
    return make_config(tmp_path, smallest_checkpoint)


@pytest.fixture(scope="module")
def run(tmp_path_factory, smallest_checkpoint):
    """A finished run on a file whose first row is broken, and what it said."""
    config = make_config(tmp_path_factory.mktemp("run"), smallest_checkpoint)
    path = Path(config.train)
    path.write_text("{broken\n" + path.read_text())
    reports, said = [], []
    judged = train_reward_model(config, reports.append, said.append)
    return SimpleNamespace(
        config=config, out=Path(config.out), judged=judged, reports=reports, said="\n".join(said)
    )


def test_the_written_model_gives_the_rewards_that_were_judged(run):
    config = EngineConfig(model=str(run.out), device="cpu", dtype="float32", numerics="fast")
    scores = Engine.load(config).score([one.pair.chosen for one in run.judged])
    assert [s.reward for s in scores] == pytest.approx([j.chosen for j in run.judged], abs=1e-4)


def test_the_log_has_every_step_and_evaluation_and_is_drawn(run):
    log = read_lines(run.out / "log.jsonl")
    assert [row for row in log if "evaluation" not in row] == list(map(asdict, run.reports))
    assert [row["step"] for row in log if "evaluation" in row] == [2, 4, 5]
    share = sum(one.right for one in run.judged) / len(run.judged)
    assert log[-1]["evaluation"]["accuracy"] == share
    assert f"step 5  evaluation: {round(share * len(run.judged))} of {len(run.judged)}" in run.said
    assert (run.out / "training.png").read_bytes().startswith(b"\x89PNG")


def test_broken_rows_are_told_and_end_nothing(run):
    assert "line 1: train.jsonl: not JSON" in run.said
    [rejected] = read_lines(run.out / "rejects.jsonl")
    assert rejected["error"]["line"] == 1
    assert not (run.out / ".pairs").exists()


def test_a_finished_run_takes_no_step_until_it_is_given_more(run):
    said = []
    again = train_reward_model(run.config, lambda _: pytest.fail("a step"), said.append)
    assert f"{run.out} is finished, with 5 steps" in said[-1]
    assert [j.chosen for j in again] == pytest.approx([j.chosen for j in run.judged], abs=1e-4)
    train_reward_model(replace(run.config, max_steps=6), lambda _: None, said.append)
    assert said[-1] == f"wrote {run.out}"


def test_each_step_has_the_learning_rate_of_transformers_trainer(run):
    from transformers import get_cosine_with_min_lr_schedule_with_warmup

    optimizer = torch.optim.SGD([torch.zeros(1)], lr=run.config.lr)
    total = run.reports[0].n_steps
    theirs = get_cosine_with_min_lr_schedule_with_warmup(
        optimizer, math.ceil(0.3 * total), total, min_lr_rate=0.2
    )
    for report in run.reports:
        assert report.lr == pytest.approx(theirs.get_last_lr()[0])
        optimizer.step()
        theirs.step()


def test_a_run_of_one_step_learns_and_one_that_is_stopped_there_says_that_it_does_not(config):
    reports, said = [], []
    config = replace(config, evaluation=None, max_steps=1)
    train_reward_model(replace(config, pairs_per_step=512), reports.append, said.append)
    assert [(report.n_steps, report.lr) for report in reports] == [(1, config.lr)]
    assert "learning rate of 0" not in "".join(said)
    train_reward_model(replace(config, out=f"{config.out}-stopped"), say=said.append)
    assert "learning rate of 0" in "".join(said)


@pytest.mark.parametrize(("margin", "centering"), [(0.0, 0.0), (0.5, 0.0), (0.5, 0.1)])
def test_trl_loads_what_is_written_and_finds_the_same_loss(run, tmp_path, margin, centering):
    """By the trainer's own collator and `compute_loss`; margins count only where asked for."""
    trl, datasets = map(importlib.import_module, ("trl", "datasets"))
    config = replace(
        run.config, model=run.config.out, margin=margin > 0, center_rewards_coefficient=centering
    )
    start = load_starting_model(config)
    pairs = [replace(one, margin=0.5) for one in read_pairs(config.train, start.encoder)[1:10]]
    rows = [
        {
            "chosen_ids": one.chosen.input_ids.tolist(),
            "rejected_ids": one.rejected.input_ids.tolist(),
            "margin": margin,
        }
        for one in pairs
    ]
    settings = trl.RewardConfig(
        output_dir=str(tmp_path),
        use_cpu=True,
        bf16=False,
        activation_checkpointing=False,
        report_to="none",
        max_length=None,
        center_rewards_coefficient=centering or None,
    )
    data = datasets.Dataset.from_list(rows)
    trainer = trl.RewardTrainer(str(run.out), settings, train_dataset=data)
    assert trainer.processing_class.truncation_side == "left"
    with torch.no_grad():
        batch = trainer.data_collator(list(trainer.train_dataset))
        theirs = trainer.compute_loss(trainer.model.eval(), batch).item()
    assert Trainer(start.model, config, 1).step(pairs).loss == pytest.approx(theirs, rel=1e-5)


def test_answers_with_a_score_train_by_regression_also_beside_pairs(config):
    """The step is that of the mean over all rows, by the plain model."""
    answers = [f"Number {n}." for n in range(12)]
    rows = [{"prompt": "Count.", "response": a, "Score": n % 3} for n, a in enumerate(answers)]
    several = {"prompt": "Count on.", "responses": answers[:3], "score": [1, "2", 3.0]}
    wrong = {"prompt": "Count.", "response": "x", "score": "high"}
    few = {"prompt": "Count.", "responses": answers[:2], "score": [1]}
    write_lines(Path(config.train), [*rows, several, wrong, few])
    said, reports = [], []
    config = replace(config, evaluation=None, evaluation_share=0.5, max_steps=8, epochs=8)
    judged = train_reward_model(config, reports.append, said.append)
    told = "\n".join(said)
    assert "`score` is 'high'" in told
    assert "`score` must have a number for each of the 2 answers, not 1" in told
    assert re.search(r"(12|3) answers with a score to train on, (3|12) to evaluate on", told)
    assert re.search(r"evaluation: mean absolute error \d\.\d+ over \d+ answers", told)
    assert reports[-1].error < reports[0].error
    assert {(report.accuracy, report.margin) for report in reports} == {(None, None)}
    errors = [abs(one.chosen - one.pair.score) for one in judged]
    last = read_lines(Path(config.out) / "log.jsonl")[-1]["evaluation"]
    assert last == {"answers": len(judged), "error": pytest.approx(np.mean(errors))}

    start = load_starting_model(config)
    pairs = [*read_pairs(config.train, start.encoder)[:13]]
    write_pairs(Path(config.train), "train", 1)
    mixed = [*pairs, *read_pairs(config.train, start.encoder)[:3]]
    trainer = Trainer(start.model, replace(config, forward_tokens=50), 1)
    before = trainer.judge(mixed)
    loss = sum((one.chosen - one.pair.score) ** 2 for one in before[:13])
    sides = torch.tensor([[one.chosen, one.rejected] for one in before[13:]]).T
    loss += 3 * bradley_terry_loss(*sides).item()
    report = trainer.step(mixed)
    assert report.loss == pytest.approx(loss / 16, rel=1e-5)
    assert report.accuracy == sum(one.right for one in before[13:]) / 3


@pytest.mark.slow
def test_a_run_killed_while_it_writes_a_checkpoint_ends_with_the_bytes_of_a_whole_one(
    tmp_path, config
):
    lora = {"rank": 4, "dropout": 0.1}
    settings = asdict(config) | {
        "checkpoint_every": 2,
        "max_steps": 5,
        "dtype": "bfloat16",
        "lora": lora,
    }

    def command(out, **changes):
        file = tmp_path / f"{out}.yaml"
        file.write_text(json.dumps(settings | {"out": str(tmp_path / out)} | changes))
        return ["train", str(file)]

    whole = CliRunner().invoke(main, command("whole"))
    assert whole.exit_code == 0, whole.output
    killed_in(Accelerator.save_state, 2, command("killed"))
    other = CliRunner().invoke(main, command("killed", lr=1e-4))
    assert (other.exit_code, "another lr" in other.output) == (2, True)
    assert "resumes after step 2" in CliRunner().invoke(main, command("killed")).output
    for name in ("model.safetensors", "log.jsonl", "config.json"):
        one, two = (tmp_path / out / name for out in ("whole", "killed"))
        assert one.read_bytes() == two.read_bytes(), name
    saved = tmp_path / "killed/checkpoints/step-000004/model"
    assert Engine.load(EngineConfig(model=str(saved), device="cpu")).info.dtype == "bfloat16"


def test_a_run_goes_on_with_the_head_that_it_began_with(
    tmp_path, config, random_checkpoint, monkeypatch
):
    """Earlier releases put a linear `score` in the place of every other head."""
    begin = save_family(tmp_path / "begin", random_checkpoint, PLAIN)
    save_file(SUMMARY, begin / "value_head.safetensors")

    def train(out, steps):
        said, made = [], tmp_path / out
        changed = {"out": str(made), "max_steps": steps, "checkpoint_every": 2, "evaluation": None}
        train_reward_model(replace(config, model=str(begin), **changed), say=said.append)
        return [(made / name).read_bytes() for name in FILES if (made / name).exists()], said

    whole, _ = train("whole", 3)
    train("stopped", 2)
    again, said = train("stopped", 3)
    assert "resumes after step 2" in said
    assert again == whole
    assert len(again) == 2
    with monkeypatch.context() as earlier:
        earlier.setattr("cluster.rlhf.training.model.head_to_train", lambda _: None)
        train("earlier", 2)
    (weights,), said = train("earlier", 3)
    assert "resumes after step 2" in said
    assert "score.weight" in load(weights)


@pytest.mark.parametrize(
    ("rows", "changes", "error", "told"),
    [
        (None, {}, ConfigError, "no file of pairs"),
        ("", {}, ConfigError, "pair"),
        ('{"prompt": "a"}\n', {}, ConfigError, "pair"),
        ("{broken\n", {"strict": True}, InvalidInput, r"train\.jsonl"),
        ("", {"evaluation": "train"}, ConfigError, "means nothing"),
    ],
)
def test_data_that_cannot_be_trained_on_is_refused(config, rows, changes, error, told):
    path = Path(config.train)
    good = path.read_text() if changes else ""
    path.unlink() if rows is None else path.write_text(good + rows)
    if "evaluation" in changes:
        config = replace(config, evaluation=config.train)
    with pytest.raises(error, match=told):
        train_reward_model(config, strict="strict" in changes)
    assert not list(Path(config.out).glob("*.safetensors"))


def test_processes_wait_for_hours_while_the_main_one_tokenizes(config):
    assert make_accelerator(config).init_handler.timeout.total_seconds() > 3600


def test_processes_that_would_train_alone_are_refused(config, monkeypatch):
    monkeypatch.setenv("WORLD_SIZE", "2")
    alone = SimpleNamespace(num_processes=1)
    monkeypatch.setattr("cluster.rlhf.training.trainer.Accelerator", lambda **_: alone)
    with pytest.raises(ConfigError, match="each would train alone"):
        train_reward_model(config)


def test_whole_prompts_are_set_apart_and_cut_pairs_are_counted(config):
    rows = [
        {"prompt": f"Question {n}?", "chosen": "yes " * 20, "rejected": f"no {i}"}
        for n in range(10)
        for i in range(3)
    ]
    write_lines(Path(config.train), rows)
    config = replace(config, evaluation=None, evaluation_share=0.2, max_tokens=24)
    said = []
    judged = train_reward_model(config, say=said.append)
    assert said[:2] == [
        "24 pairs to train on, 6 to evaluate on",
        "24 of those to train on are cut to 24 tokens",
    ]
    assert sorted(Counter(one.pair.prompt_key for one in judged).values()) == [3, 3]


def test_a_step_is_that_of_the_mean_loss_by_the_plain_model_however_it_is_cut(config):
    found = []
    for numerics, forward_tokens in (("reference", 100_000), ("fast", 1), ("fast", 100_000)):
        cut = replace(config, numerics=numerics, forward_tokens=forward_tokens, max_grad_norm=1e9)
        start = load_starting_model(cut)
        pairs = read_pairs(config.train, start.encoder)[:24]
        trainer = Trainer(start.model, cut, 1)
        before = trainer.judge(pairs)
        report = trainer.step(pairs)
        rewards = torch.tensor([[one.chosen, one.rejected] for one in before]).T
        assert report.loss == pytest.approx(bradley_terry_loss(*rewards).item(), rel=1e-5)
        assert report.accuracy == pytest.approx(sum(one.right for one in before) / 24)
        found.append([p.grad for p in start.model.parameters() if p.requires_grad])
    plain, *packed = found
    for gradients in packed:
        torch.testing.assert_close(gradients, plain, atol=1e-5, rtol=1e-3)


def test_bfloat16_rewards_are_subtracted_in_float32():
    chosen, rejected = torch.tensor([10.0]).bfloat16(), torch.tensor([3.015625]).bfloat16()
    exact = math.log1p(math.exp(-(10.0 - 3.015625)))
    assert bradley_terry_loss(chosen, rejected).item() == pytest.approx(exact, rel=1e-3)


def made_pair(prompt, chosen, rejected=0, **more):
    """Of 10 tokens of a prompt and 5 of each response."""
    sides = ([prompt] * 10 + [response] * 5 for response in (chosen, rejected))
    return Pair(*(Encoding(np.array(ids, np.int32), 10) for ids in sides), **more)


def test_accuracy_is_told_by_kind_a_tie_is_wrong_and_the_best_must_beat_all_others():
    table = accuracy_table(
        [
            ScoredPairs(made_pair(1, 1, 2, kind="maths"), 1.0, 0.0),
            ScoredPairs(made_pair(1, 1, 3, kind="maths"), 1.0, 1.0),  # a tie: 1 is not on top
            ScoredPairs(made_pair(1, 2, 3, kind="maths"), 0.0, 1.0),  # of two worse ones
            ScoredPairs(made_pair(1, 4, 5, kind="maths"), 2.0, 1.0),
            ScoredPairs(made_pair(1, 6, 7, kind="chat"), 1.0, 0.0),
        ]
    )
    assert [line.split() for line in table][1:] == [
        ["maths", "0.500", "0.500"],
        ["chat", "1.000", "1.000"],
        ["overall", "0.600", "(5", "pairs)"],
    ]


def test_a_row_that_is_no_pair_is_told_by_its_line_and_costs_no_other(tmp_path):
    good = {"prompt": "Hi", "chosen": "Hello!", "rejected": "Go away."}
    rows = [
        good | {"Margin ": "0.5"},  # as a table has it
        "{ not json",
        {"prompt": "Hi", "chosen": "Hello!"},
        good | {"rejected": "Hello!"},
        good | {"margin": "wide"},
        good | {"chosen": 3},
        good | {"rejected": ["No.", "What?"]},
    ]
    encoder = ChatEncoder.load(EngineConfig(model="tiny"))
    found = read_pairs(write_lines(tmp_path / "pairs.jsonl", rows), encoder)
    assert [one.margin for one in found if isinstance(one, Pair)] == [0.5, 0.0, 0.0]
    assert [row.number for row in found if isinstance(row, Reject)] == [2, 3, 4, 5, 6]


PAIRS = [made_pair(prompt, chosen) for prompt in range(7) for chosen in (1, 2, 3)]


def test_an_epoch_sees_every_pair_once_and_those_about_one_prompt_together():
    seen = [one for step in steps(PAIRS, 4, 2, seed=0) for one in step]
    assert Counter(map(id, seen)) == dict.fromkeys(map(id, PAIRS), 2)
    assert sum(a.prompt_key != b.prompt_key for a, b in pairwise(seen[: len(PAIRS)])) == 6
    again, other = ([id(one) for step in steps(PAIRS, 4, 2, n) for one in step] for n in (0, 1))
    assert again == list(map(id, seen)) != other
    assert len(list(steps(PAIRS, 4, 2, 0))) == n_steps(len(PAIRS), 4, 2)


@pytest.mark.parametrize("budget", [1, 20, 45, 1000])
def test_forwards_keep_the_order_and_the_budget(budget):
    runs = list(forwards(PAIRS, budget))
    assert [one for run in runs for one in run] == PAIRS
    for run in runs:
        unique = pack([side for one in run for side in (one.chosen, one.rejected)], "invariant")
        assert len(run) == 1 or unique.n_unique_tokens <= budget


def test_pairs_are_read_from_disk_as_they_were_written_and_in_the_same_steps(tmp_path):
    whole = [replace(one, margin=n / 2, kind="é" * (n % 3)) for n, one in enumerate(PAIRS)]
    cut = Encoding(np.array([2**31 - 1], np.int32), n_bos=1, truncated=True)
    written = [*whole, replace(whole[0], rejected=cut)]
    assert write_store(tmp_path, written) == len(written)
    store = PairStore.open(tmp_path)
    assert store.n_truncated == 1

    def shown(pairs):
        return [repr(replace(one, prompt="")) for one in pairs]

    assert shown(store.subset(range(1, len(store)))) == shown(written[1:])
    for read, expected in zip(steps(store, 3, 2, 0), steps(written, 3, 2, 0), strict=True):
        assert shown(read) == shown(expected)
