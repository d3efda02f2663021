"""OpenRLHF's asynchronous trainer and its dynamic filter, with the guide's sum of two rewards."""

import os
import re
from collections import defaultdict
from types import SimpleNamespace

import pytest
import yaml
from trainers import reference
from trainers.reasoning import GUIDE
from trainers.reward_code.documented import read_blocks
from trainers.runs import BATCH_SIZE, Run
from trainers.service import VARIABLES, serving

OWN_FILE = """
import torch

def reward_func(queries, prompts, labels):
    pairs = zip(queries, prompts)
    responses = [query.removeprefix(prompt).removesuffix("<|im_end|>") for query, prompt in pairs]
    return {"rewards": torch.tensor([sum(map(ord, each)) % 2.0 for each in responses])}
"""
N_PROMPTS = 96
FLAGS = f"""
    --train.async_enable --algo.dynamic_filtering_enable --algo.advantage.estimator group_norm
    --rollout.n_samples_per_prompt 2 --rollout.batch_size {BATCH_SIZE // 2}
    --data.max_samples {N_PROMPTS}
""".split()


@pytest.fixture(scope="module")
def run(tmp_path_factory):
    folder = tmp_path_factory.mktemp("async")
    (folder / "my_reward.py").write_text(OWN_FILE)
    rewards = yaml.safe_load(re.search(r"quality: \{.*", GUIDE)[0])
    with pytest.MonkeyPatch.context() as patch:
        patch.setitem(VARIABLES, "PYTHONPATH", f"{VARIABLES['PYTHONPATH']}{os.pathsep}{folder}")
        with serving(folder, {"args.rewards": rewards}, n_gpus=2) as service:
            run = Run(service, "openrlhf")
            policy = SimpleNamespace(name_or_path=str(run.folder / "policy"))
            file = folder / "reward.py"
            file.write_text(read_blocks("OpenRLHF", policy)[0])
            yield run.start_openrlhf(*FLAGS, "--reward.remote_url", file).finish()


def own(row):
    return sum(map(ord, row["output"])) % 2


def test_each_reward_is_the_users_own_plus_the_models_share(run):
    samples = run.read_samples()
    *sizes, _ = map(len, samples.values())  # The last step has the prompts that remain.
    assert len(sizes) >= 3
    assert set(sizes) == {BATCH_SIZE}
    assert "GenerateSamplesActor" in run.program.log
    rows = [row for step in samples.values() for row in step]
    expected = [own(row) + 0.02 * min(max(reference.score(row), -10), 10) for row in rows]
    assert [row["score"] for row in rows] == pytest.approx(expected, abs=1e-4)
    assert len(rows) / 2 + run.program.log.count("Filtered out") == N_PROMPTS


def test_the_filter_reads_only_the_users_own_reward(run):
    groups = defaultdict(set)
    for rows in run.read_samples().values():
        for row in rows:
            groups[row["input"]].add(own(row))
    assert {len(values) for values in groups.values()} == {2}
    assert set(re.findall(r"Filtered out: avg_reward=(\S+),", run.program.log)) == {"0.00", "1.00"}
