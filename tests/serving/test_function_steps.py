"""The steps that a service's functions see: from merged calls, a real GRPOTrainer and `rescore`."""

import asyncio
import json
from pathlib import Path

import pytest
from support.serving import client_of, deployed, get

from cluster import AsyncHttpClient, AsyncRewardService, HttpClient, RewardService, rewards_of
from cluster.errors import IncompleteInput
from cluster.integrations.trl import reward_func
from cluster.offline.second_opinion import rescore_file

APP = "stepped"
POLICY = Path(__file__).parents[1] / "release/6470f96e/policy"
CODE = """
def single(response, step):
    return step

def group(completions, step, **kwargs):
    return [100 * step] * len(completions)
"""
TOTAL_PER_STEP = 101
GROUP = [("Q", "A"), ("Q", "B")]


@pytest.fixture(scope="module")
def stepped_url(ray_cluster, configure, http_port, tmp_path_factory):
    file = tmp_path_factory.mktemp("functions") / "stepped.py"
    file.write_text(CODE)
    rewards = {
        "model": {"model": True, "weight": 0},
        "single": {"call": f"{file}:single"},
        "group": {"call": f"{file}:group", "group": True},
    }
    with deployed(configure(rewards=rewards), APP, {}, route_prefix=f"/{APP}"):
        yield f"http://127.0.0.1:{http_port}/{APP}"


@pytest.mark.ray
async def test_concurrent_calls_with_equal_samples_keep_their_steps(stepped_url):
    steps = [0, 1, 2] * 8
    expected = [[TOTAL_PER_STEP * step] * 2 for step in steps]
    with client_of(APP) as actor:
        futures = [actor.score_group.remote("Q", ["A", "B"], step=step) for step in steps]
        assert [*map(rewards_of, get(futures))] == expected

        for client in (AsyncHttpClient(stepped_url), AsyncRewardService(client=actor)):
            async with client:
                calls = [client.score(GROUP, step=step, groups=[0, 0]) for step in steps]
                assert [*map(rewards_of, await asyncio.gather(*calls))] == expected
                with pytest.raises(IncompleteInput, match="no training step"):
                    await client.score(GROUP, groups=[0, 0], strict=True)


@pytest.mark.ray
async def test_a_stream_states_its_step_once(stepped_url):
    options = {"rewards": ["single"], "step": 4}
    with client_of(APP) as actor, HttpClient(stepped_url) as over_http:
        refs = actor.score_stream.options(num_returns="streaming").remote(GROUP, **options)
        assert [score.reward for _, score in map(get, refs)] == [4, 4]

        for client in (over_http, RewardService(client=actor)):
            assert [score.reward for _, score in client.stream(GROUP, **options)] == [4, 4]
        for client in (AsyncHttpClient(stepped_url), AsyncRewardService(client=actor)):
            async with client:
                assert [s.reward async for _, s in client.stream(GROUP, **options)] == [4, 4]


@pytest.mark.ray
def test_rescore_gives_each_row_its_own_step(stepped_url, tmp_path):
    row = {"prompt": "Q", "responses": ["A", "B"], "rewards": [0.0, 1.0]}
    rows = [row | {"step": 3}, row | {"step": 4}, row | {"burst": 5}]
    source = tmp_path / "in.jsonl"
    source.write_text("".join(json.dumps(each) + "\n" for each in rows))

    rescore_file(str(source), tmp_path / "out.jsonl", url=stepped_url)
    third, fourth, burst = map(json.loads, (tmp_path / "out.jsonl").read_text().splitlines())
    assert third["other_rewards"] == [3 * TOTAL_PER_STEP] * 2
    assert fourth["other_rewards"] == [4 * TOTAL_PER_STEP] * 2
    assert "no training step" in burst["other_errors"][0]["message"]


@pytest.mark.ray
@pytest.mark.slow
@pytest.mark.filterwarnings("ignore::FutureWarning", "ignore::UserWarning")
def test_functions_see_the_steps_of_trls_log(stepped_url, tmp_path):
    from datasets import Dataset
    from trl import GRPOConfig, GRPOTrainer

    prompts = [[{"role": "user", "content": f"Count to {i}."}] for i in range(4)]
    data = Dataset.from_dict({"prompt": prompts})
    config = GRPOConfig(
        str(tmp_path),
        max_steps=3,
        per_device_train_batch_size=4,
        per_device_eval_batch_size=4,
        num_generations=4,
        max_completion_length=4,
        eval_strategy="steps",
        eval_steps=2,
        save_strategy="no",
        logging_steps=1,
        use_cpu=True,
        bf16=False,
        gradient_checkpointing=False,
        report_to="none",
    )
    with HttpClient(stepped_url) as client:
        reward = reward_func(client.score, group_size=4)
        trainer = GRPOTrainer(str(POLICY), reward, config, data, data.take(1))
        trainer.train()

    def read_log(key):
        rows = trainer.state.log_history
        return {row["step"]: row[key] / TOTAL_PER_STEP for row in rows if key in row}

    assert read_log("reward") == {1: 1, 2: 2, 3: 3}
    evaluations = read_log("eval_reward")
    assert evaluations[2] == 2
