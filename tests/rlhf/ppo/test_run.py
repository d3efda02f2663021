"""PPO runs on a real Ray with a real service: whole, killed, with workers that die, with errors."""

import asyncio
import json
import os
import runpy
import signal
from collections.abc import Callable, Iterator, Sequence
from contextlib import contextmanager, nullcontext
from dataclasses import asdict, replace
from http.server import ThreadingHTTPServer
from pathlib import Path
from typing import Any, ClassVar
from unittest.mock import Mock, patch

import pytest
import ray
from support.dying import killed_in
from support.serving import client_of, deployed

from cluster.config import ClusterConfig
from cluster.data.groups import Prompt
from cluster.errors import ConfigError, InvalidInput, NotReady, RewardError
from cluster.rlhf.config import PpoConfig, PpoRun
from cluster.rlhf.policy import Policy
from cluster.rlhf.ppo import rollouts, run
from cluster.rlhf.ppo.learner import Learner
from cluster.rlhf.ppo.rollouts import Collector, weights_of
from cluster.rlhf.ppo.run import StepRow, run_ppo, train_ppo
from cluster.rlhf.runs import save_figure
from cluster.settings import parse_config
from cluster.types import Component, Conversation, Message, Score

pytestmark = pytest.mark.ray
MEASURED = ("generating_s", "waiting_s", "learning_s", "step_s")


class Keeping(Collector):
    """Takes the workers of an earlier run: they know nothing of it, and each starts for seconds."""

    kept: ClassVar[list[Any]] = []

    def __init__(self, config: PpoConfig, start: str, client: Any, say: Callable[..., Any]) -> None:
        if not self.kept:
            super().__init__(replace(config, workers=2, bf16=False), start, client, say)
            self.kept.extend(self._workers)
        self._config, self._client, self._say = config, client, say
        self._workers = self.kept[: config.workers]


@pytest.fixture(scope="module", autouse=True)
def _workers_end() -> Iterator[None]:
    yield
    Keeping.kept.clear()


@pytest.fixture(autouse=True)
def _workers_stay(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(run, "Collector", Keeping)
    monkeypatch.setattr(run, "save_figure", lambda *_: None)  # takes longer than the steps


def settings(tmp_path: Path, small_policy: Path, **ppo: Any) -> PpoRun:
    small = {
        "steps": 3,
        "prompts": 6,
        "chunk": 2,
        "workers": 1,
        "sampling": {"n": 2, "max_new_tokens": 8},
        "mini_batch_size": 4,
        "checkpoint_every": 2,
    }
    values = {"out": str(tmp_path / "run"), "policy": str(small_policy), "ppo": small | ppo}
    return parse_config(PpoRun, values)


def done(config: PpoRun, client: Any) -> list[StepRow]:
    rows: list[StepRow] = []
    run_ppo(config, client, rows.append)
    return rows


def timeless(folder: str) -> list[dict[str, Any]]:
    lines = (Path(folder) / "log.jsonl").read_text().splitlines()
    rows = [json.loads(line) for line in lines]
    return [{k: v for k, v in row.items() if k not in MEASURED} for row in rows]


def test_with_futures_and_without_the_same_is_learnt_and_written(
    client: Any, tmp_path: Path, small_policy: Path
) -> None:
    runs = []
    for name, ppo in (("a", {"futures": True, "workers": 2}), ("b", {"futures": False})):
        config = settings(tmp_path / name, small_policy, **ppo)
        rows = done(config, client)
        assert [row.step for row in rows] == [1, 2, 3]
        assert all(row.responses == 12 and row.failed == 0 for row in rows)
        assert done(config, client) == []  # it is finished
        runs.append((timeless(config.out), weights_of(Policy.load(f"{config.out}/policy"))))
    assert runs[0][0] == runs[1][0]
    start = weights_of(Policy.load(str(small_policy)))
    for name, value in runs[0][1].items():
        assert (value == runs[1][1][name]).all()
    assert any((value != start[name]).any() for name, value in runs[0][1].items())


def test_a_worker_that_dies_in_the_middle_of_its_calls_loses_no_response(
    client: Any, tmp_path: Path, small_policy: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    config = settings(tmp_path, small_policy, workers=2).ppo
    weights = weights_of(Policy.load(str(small_policy)))
    prompts = [Prompt(i, [Message(role="user", content=f"Say {i}.")]) for i in range(6)]
    rollouts = Keeping(config, str(small_policy), client, print)
    calm = rollouts.collect(weights, prompts, 1)
    pids = [ray.get(rollouts._workers[1].pid.remote())]
    score, left = rollouts._score, [*pids]

    def score_once_it_is_dead(*asked: Any) -> Any:
        while left:
            os.kill(left.pop(), signal.SIGKILL)
        return score(*asked)

    monkeypatch.setattr(rollouts, "_score", score_once_it_is_dead)
    for each in pids:
        os.kill(each, signal.SIGSTOP)  # it is given its calls, and answers none
    again = rollouts.collect(weights, prompts, 1)
    assert set(pids).isdisjoint(ray.get([worker.pid.remote() for worker in rollouts._workers]))
    assert again.rollouts == calm.rollouts
    assert [r.reward for r in again.results if isinstance(r, Score)] == [
        r.reward for r in calm.results if isinstance(r, Score)
    ]
    assert len(again.results) == 12


def altered(client: Any, change: Callable[..., Score | RewardError]) -> Any:
    """A client whose scores go through `change` with their index and row, except the one by which
    a run asks which model answers."""

    def score(conversations: Any, *terms: Any, fields: Any = None, **more: Any) -> Any:
        results = ray.get(client.score.remote(conversations))
        if more != {"rewards": []}:
            rows = zip(results, fields or [{}] * len(results), strict=True)
            results = [change(result, i, row) for i, (result, row) in enumerate(rows)]
        return ray.put(results)

    return Mock(**{"score.remote": score})


def refusing(score: Score, index: int, row: Any) -> Score | RewardError:
    return replace(score, reward=2.0) if index % 3 else InvalidInput("no")


@ray.remote
class Silent:
    """A client that knows its model and answers nothing else: its service has gone."""

    def __init__(self, client: Any) -> None:
        self._client = client

    async def score(
        self, conversations: Sequence[Conversation], *terms: Any, **more: Any
    ) -> list[Any]:
        if len(conversations) > 1:
            await asyncio.sleep(600)
        results: list[Any] = await self._client.score.remote(list(conversations))
        return results


def test_a_service_that_has_gone_ends_the_run_and_keeps_it(
    client: Any, tmp_path: Path, small_policy: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(rollouts, "SAY_EVERY_S", 0.2)
    config = settings(tmp_path, small_policy, steps=2, checkpoint_every=1, patience_s=1.0)
    done(replace(config, ppo=replace(config.ppo, steps=1, patience_s=600.0)), client)
    remote: Any = Silent
    said: list[str] = []
    with pytest.raises(NotReady, match="left 3 of 3 calls unanswered for 1 s"):
        run_ppo(config, remote.remote(client), print, False, said.append)
    assert said[0].startswith("waiting for rewards: 3 calls")
    assert [row.step for row in done(config, client)] == [2]


def test_a_step_most_of_whose_responses_have_no_reward_ends_the_run(
    client: Any, tmp_path: Path, small_policy: Path
) -> None:
    config = settings(tmp_path, small_policy, steps=1, chunk=6, max_failed_share=0.3)
    with pytest.raises(InvalidInput, match="no"):
        done(config, altered(client, refusing))


def test_a_response_without_a_score_is_no_reward(
    client: Any, tmp_path: Path, small_policy: Path
) -> None:
    config = settings(tmp_path, small_policy, steps=1, chunk=6)
    said: list[str] = []
    rows: list[StepRow] = []
    run_ppo(config, altered(client, refusing), rows.append, False, said.append)
    [row] = rows
    assert (row.responses, row.failed, row.failures) == (12, 4, {"invalid_input": 4})
    assert said == ["a response has no reward: no [invalid_input]"]
    assert (row.reward, row.reward_std) == (2.0, 0.0)


def changing(score: Score, index: int, row: Any) -> Score:
    return replace(score, revision="another")


def test_rewards_of_another_model_end_the_run(
    client: Any, tmp_path: Path, small_policy: Path
) -> None:
    with pytest.raises(ConfigError, match="another"):
        done(settings(tmp_path, small_policy, steps=1), altered(client, changing))


def composed(score: Score, index: int, row: Any) -> Score:
    right = Component(float(row["answer"]), "rule exact")
    quality = Component(None, "judge", "scoring_failed", "no verdict")
    return replace(score, components={"right": right, "quality": quality})


def test_rows_give_rewards_their_fields_and_each_reward_is_logged_by_name(
    client: Any, tmp_path: Path, small_policy: Path
) -> None:
    rows = tmp_path / "prompts.jsonl"
    asked = [{"prompt": f"Say {i}.", "answer": str(i), "note": "x"} for i in range(6)]
    rows.write_text("".join(json.dumps(row) + "\n" for row in asked))
    config = replace(
        settings(tmp_path, small_policy, steps=2), prompts=str(rows), fields=("answer",)
    )
    steps = done(config, altered(client, composed))
    assert [row.components for row in steps] == [{"right": 2.5}] * 2
    assert [row["reward/right"] for row in timeless(config.out)] == [2.5, 2.5]
    with pytest.raises(ConfigError, match="prompts"):
        done(replace(config, fields=()), client)
    with pytest.raises(ConfigError, match="--app"):
        train_ppo(config)


def test_the_example_trains_on_a_model_a_rule_and_a_judge(
    ray_cluster: Any,
    configure: Any,
    tmp_path: Path,
    small_policy: Path,
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    @contextmanager
    def on_the_shared_ray(config: ClusterConfig) -> Iterator[Any]:
        fake = replace(config, engine=configure().engine, replica=configure().replica)
        with deployed(fake, "example", {}), client_of("example") as client:
            yield client

    monkeypatch.setattr("cluster.serving.deployment.local_cluster.local_service", on_the_shared_ray)
    example = Path(__file__).parents[3] / "ops/examples/several_rewards.py"
    small = asdict(settings(tmp_path, small_policy, steps=2))
    given = {name: small[name] for name in ("out", "policy", "ppo")}
    given["ppo"] = {name: small["ppo"][name] for name in ("steps", "prompts", "sampling")}
    with ThreadingHTTPServer(("127.0.0.1", 0), runpy.run_path(str(example))["Judge"]) as judge:
        monkeypatch.setattr("http.server.ThreadingHTTPServer", lambda *_: judge)
        runpy.run_path(str(example))["main"](**given)
        judge.shutdown()
    rows = timeless(small["out"])
    assert [row["step"] for row in rows] == [1, 2]
    for row in rows:
        parts = {name: row[f"reward/{name}"] for name in ("quality", "brevity", "style")}
        assert row["failed"] == 0
        assert 0 <= parts["brevity"] <= 1 <= parts["style"] <= 10
        total = 0.1 * parts["quality"] + parts["brevity"] + 0.1 * parts["style"]
        assert row["reward"] == pytest.approx(total)


def test_transforms_and_groups_are_learnt_from_and_the_raw_reward_is_logged(
    client: Any, tmp_path: Path, small_policy: Path
) -> None:
    ppo = {"steps": 1, "advantage_estimator": "grpo", "bf16": True, "micro_train_batch_size": 3}
    plain = settings(tmp_path / "plain", small_policy, **ppo)
    centred = settings(tmp_path / "centred", small_policy, **ppo, transforms=[{"name": "centre"}])
    rows = [done(plain, client)[0], done(centred, client)[0]]
    assert rows[0].reward == rows[1].reward == rows[0].transformed_reward != 0
    assert rows[1].transformed_reward == pytest.approx(0, abs=1e-9)
    with pytest.raises(ConfigError, match=r"Input should be .affine"):
        settings(tmp_path, small_policy, transforms=[{"name": "center"}])


def test_the_control_learns_from_the_same_responses_with_their_rewards_shuffled(
    client: Any, tmp_path: Path, small_policy: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(run, "local_service", lambda *_, **__: nullcontext(client))
    monkeypatch.setattr(run, "save_figure", save_figure)
    with patch.object(Learner, "update", autospec=True, side_effect=Learner.update) as update:
        [report] = train_ppo(replace(settings(tmp_path, small_policy, steps=1), control=True))
    (responses, rewards), (same, shuffled) = (call.args[1:3] for call in update.call_args_list)
    assert (responses, sorted(rewards)) == (same, sorted(shuffled))
    assert rewards != shuffled
    for folder in (report.folder, report.folder / "control"):
        assert (folder / "ppo.png").read_bytes().startswith(b"\x89PNG")


def test_a_command_killed_while_it_writes_a_checkpoint_ends_where_an_unbroken_run_ends(
    client: Any,
    tmp_path: Path,
    small_policy: Path,
    plain_app: str,
    ray_cluster: Any,
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    loop = {"steps": 4, "prompts": 4, "checkpoint_every": 1}
    whole = settings(tmp_path / "whole", small_policy, **loop)
    broken = settings(tmp_path / "broken", small_policy, **loop)
    config = tmp_path / "broken.yaml"
    config.write_text(json.dumps({k: v for k, v in asdict(broken).items() if k != "reward"}))
    monkeypatch.setenv("RAY_ADDRESS", ray_cluster.address)
    killed_in(Learner.save, 3, ["ppo", config, "--app", plain_app])

    @contextmanager
    def own_service(config: ClusterConfig, **_: Any) -> Iterator[Any]:
        assert config.engine == whole.reward
        yield client

    monkeypatch.setattr(run, "local_service", own_service)
    train_ppo(whole)
    with pytest.raises(ConfigError, match="another lr"):
        done(settings(tmp_path / "broken", small_policy, **loop, lr=1e-5), client)
    rows = done(broken, client)
    assert [row.step for row in rows] == [3, 4]
    assert timeless(whole.out) == timeless(broken.out)
    weights = [Path(one.out, "policy/model.safetensors").read_bytes() for one in (whole, broken)]
    assert weights[0] == weights[1]
