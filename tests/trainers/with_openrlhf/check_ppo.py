"""OpenRLHF's PPO recipe, which finds the service on its own Ray cluster."""

import json

import pytest
from trainers.history import check_curve
from trainers.runs import Run, count
from trainers.service import serving
from trainers.toy import N_VALIDATION


@pytest.fixture(scope="module")
def run(tmp_path_factory):
    with serving(tmp_path_factory.mktemp("openrlhf")) as service:
        run = Run(service, "openrlhf")
        for name, label in {"train": "", "test": {"reward_phase": "eval"}}.items():
            file = run.folder / f"prompts/{name}.jsonl"
            rows = [json.loads(line) | {"label": label} for line in file.read_text().splitlines()]
            file.write_text("".join(f"{json.dumps(row)}\n" for row in rows))
        # Toy steps may follow each other without a pause, so evaluations separate their bursts.
        flags = "--data.label_key label --eval.steps 1 --eval.n_samples_per_prompt 1"
        yield run.start_openrlhf(*flags.split(), steps=4).finish()


def test_each_sample_gets_its_reward(run):
    run.check()


def test_openrlhf_holds_every_gpu(run):
    assert run.free_gpus == 0


def test_the_bursts_equal_the_logged_steps(run):
    status = run.service.get("/v1/status")
    log = run.program.log
    counts = count(run.read_samples())
    check_curve(status["runs"], log, "Global step ", "'rollout/reward_mean': ", counts)
    evaluated = dict.fromkeys(counts, N_VALIDATION)
    check_curve(status["evaluations"], log, "global_step ", "_pass1': ", evaluated)
