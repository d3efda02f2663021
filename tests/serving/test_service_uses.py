"""What asks a running service for rewards: the commands with `--app`, TRL's GRPO, trainers' hooks,
Ray Data, and the doctor."""

from __future__ import annotations

import asyncio
import json
import runpy
from pathlib import Path

import pytest
import ray
from click.testing import CliRunner
from support.groups import read_lines, write_lines
from support.processes import actors
from support.serving import PATIENCE_S

from cluster.cli import main
from cluster.config import EngineConfig
from cluster.doctor import app_checks, snapshot_checks
from cluster.engine.encoder import ChatEncoder
from cluster.integrations import nemo_rl, service
from cluster.integrations.ray_data import RewardProcessorConfig, build_processor
from cluster.integrations.service import HookService
from cluster.serving.client.connect import RewardService, disconnect
from cluster.serving.replica.backends import fake_reward
from cluster.serving.status import snapshot

pytestmark = [pytest.mark.ray, pytest.mark.filterwarnings("ignore::DeprecationWarning:ray")]
GRPO = Path(__file__).resolve().parents[2] / "ops" / "examples" / "trl_grpo.py"
CHATS = [("Hi", "Hello!"), ("Hi", "Bananas.")]


@pytest.fixture(scope="module")
def reward(byte_tokenizer):
    """What the fake GPUs answer to a conversation."""
    encoder = ChatEncoder.load(EngineConfig(model=byte_tokenizer))
    return lambda chat: fake_reward(encoder.encode(chat).input_ids, "r1")


@pytest.fixture
def app(plain_app, monkeypatch):
    """As hooks find it."""
    monkeypatch.delenv(service.URL_VARIABLE, raising=False)
    monkeypatch.setenv(service.APP_VARIABLE, plain_app)
    yield plain_app
    disconnect(plain_app)
    service.hook_service.cache_clear()


def run(*command):
    done = CliRunner().invoke(main, list(map(str, command)))
    assert isinstance(done.exception, SystemExit | None), done.exception
    assert done.exit_code == 0, done.output


def test_annotate_scores_rows_by_the_service_in_order(plain_app, reward, tmp_path):
    rows = [
        {"prompt": f"Question {i}?", "responses": [f"answer {j}" for j in range(1 + i % 3)]}
        for i in range(70)
    ]
    source, out = write_lines(tmp_path / "in.jsonl", rows), tmp_path / "out.jsonl"
    run("annotate", source, out, "--app", plain_app)
    for row, found in zip(rows, read_lines(out), strict=True):
        rewards = [reward((row["prompt"], text)) for text in row["responses"]]
        assert found == row | {"rewards": rewards}


def test_evaluate_judges_by_the_service_and_names_its_model(plain_app, reward, tmp_path):
    rows = [{"prompt": f"{i} + 1?", "chosen": f"{i + 1}.", "rejected": "No."} for i in range(6)]
    source, out = write_lines(tmp_path / "in.jsonl", rows), tmp_path / "out"
    run("evaluate", "pairs", source, "--app", plain_app, "--out", out)
    [results] = out.glob("*/results.jsonl")
    lines = read_lines(results)
    for row, line in zip(rows, lines, strict=True):
        assert line["rewards"] == [reward((row["prompt"], row[k])) for k in ("chosen", "rejected")]
    [report] = json.loads((out / "report.json").read_text())["models"]
    assert report["name"] == f"app {plain_app}"
    assert report["score"] == sum(line["credit"] for line in lines) / 6
    made_from = json.loads((results.parent / "made_from.json").read_text())
    assert made_from["identity"]["revision"] == "r1"


@pytest.mark.filterwarnings("ignore::FutureWarning", "ignore::UserWarning")
@pytest.mark.parametrize("name", ["raft", "dpo"])
def test_a_loop_learns_from_the_services_rewards(plain_app, reward, small_policy, tmp_path, name):
    if name == "dpo":
        pytest.importorskip("trl")
    prompts = write_lines(tmp_path / "prompts.jsonl", [{"prompt": f"Say {i}."} for i in range(6)])
    out = tmp_path / "run"
    values = {
        "policy": str(small_policy),
        "prompts": str(prompts),
        "evaluation_prompts": 2,
        "out": str(out),
        "control": False,
        name: {"stages": 1, "prompts": 3, "sampling": {"n": 3, "max_new_tokens": 60}},
    }
    (config := tmp_path / "loop.yaml").write_text(json.dumps(values))
    run(name, config, "--app", plain_app)
    rows = read_lines(out / name / "stage-001" / "samples.jsonl")
    assert rows
    for row in rows:
        assert row["rewards"] == [reward((row["prompt"], text)) for text in row["responses"]]
    made_from = json.loads((out / name / "made_from.json").read_text())
    assert "r1" in json.dumps(made_from)


@pytest.mark.filterwarnings("ignore::FutureWarning", "ignore::UserWarning")
def test_trls_grpo_trainer_logs_the_mean_of_the_services_rewards(
    plain_app, reward, small_policy, monkeypatch, capsys
):
    pytest.importorskip("trl")
    asked = []

    class Watched(RewardService):
        def __init__(self):
            super().__init__(plain_app)

        def score(self, conversations, *options):
            asked.extend(conversations)
            return super().score(conversations, *options)

    example = runpy.run_path(str(GRPO))
    monkeypatch.setitem(example["main"].__globals__, "RewardService", Watched)
    example["main"](str(small_policy))
    printed = [line for line in capsys.readouterr().out.splitlines() if line.startswith("step ")]
    rewards = list(map(reward, asked))
    means = [sum(rewards[i : i + 8]) / 8 for i in range(0, len(rewards), 8)]
    assert printed == [f"step {n}: mean reward {mean:+.3f}" for n, mean in enumerate(means, 1)]
    assert len(printed) == 2


def test_options_of_an_engine_that_nobody_asks_are_refused(tmp_path):
    source = write_lines(tmp_path / "in.jsonl", [])
    command = ["annotate", str(source), str(tmp_path / "out"), "--app", "x", "--dtype", "float16"]
    done = CliRunner().invoke(main, command)
    assert done.exit_code == 2
    assert "leave out dtype" in done.stderr


def test_in_a_job_a_hook_asks_the_actor_sync_and_async(app, reward):
    found, rewards = HookService(), list(map(reward, CHATS))
    assert found.rewards(CHATS) == asyncio.run(found.rewards_async(CHATS)) == rewards
    look = ray.remote(num_cpus=0)(service.serves)
    for name, serves in ((app, True), ("unheard-of", False)):
        assert service.serves(name) == ray.get(look.remote(name)) == serves


def test_nemo_rls_actor_asks_the_app_that_its_config_names(app, reward):
    actor = nemo_rl.RewardClusterEnvironment.options(num_cpus=0).remote({"app": app})
    logs = [
        [{"role": "user", "content": asked}, {"role": "assistant", "content": said}]
        for asked, said in CHATS
    ]
    result = ray.get(actor.step.remote(logs, [None] * 2))
    assert result.rewards.tolist() == pytest.approx(list(map(reward, CHATS)))
    ray.kill(actor)


@pytest.fixture
def dataset(app):
    """CHATS, and one that is too long."""
    pytest.importorskip("pyarrow")
    data = pytest.importorskip("ray.data")
    chats = [*CHATS, ("Hi", "x" * 50_000)]
    return data.from_items([{"question": asked, "answer": said} for asked, said in chats])


def test_a_data_set_gets_a_reward_a_row_and_an_error_where_it_has_none(app, dataset, reward):
    process = build_processor(
        RewardProcessorConfig(app=app, batch_size=8),
        preprocess=lambda row: {"prompt": row["question"], "response": row["answer"]},
        postprocess=lambda row: {name: row[name] for name in ("answer", "reward", "reward_error")},
    )
    rows = {row["answer"]: row for row in process(dataset).take_all()}
    failed = rows.pop("x" * 50_000)
    assert failed["reward"] is None
    assert failed["reward_error"].endswith("[too_long]")
    for chat in CHATS:
        assert (rows[chat[1]]["reward"], rows[chat[1]]["reward_error"]) == (reward(chat), "")


def test_rays_own_processor_scores_through_the_running_app(app, dataset, reward):
    llm = pytest.importorskip("ray.data.llm")
    config = llm.ServeDeploymentProcessorConfig(
        deployment_name="Ingress",
        app_name=app,
        concurrency=1,
        batch_size=2,
        should_continue_on_error=True,
    )

    def request(row):
        chat = [
            {"role": "user", "content": row["question"]},
            {"role": "assistant", "content": row["answer"]},
        ]
        return {"method": "score_row", "request_kwargs": {"messages": chat}, **row}

    counted = snapshot(app).totals.errors["too_long"]
    rows = llm.build_processor(config, preprocess=request)(dataset).take_all()
    good = [row["reward"] for row in rows if not row["__inference_error__"]]
    assert sorted(good) == sorted(map(reward, CHATS))
    [error] = [row["__inference_error__"] for row in rows if row["__inference_error__"]]
    assert "TooLong" in error
    assert snapshot(app).totals.errors["too_long"] == counted + 1


def test_the_doctor_scores_a_chat_of_a_running_application_and_names_it_beside_a_missing_one(
    plain_app,
):
    found = {check.name: check for check in app_checks(plain_app)}
    assert {check.state for check in found.values()} == {"ok"}, found
    assert found["Replica"].found.startswith("2 running")
    assert found["scoring"].found.startswith("a chat of ")
    assert disconnect(plain_app)
    [missing] = app_checks("another")
    assert missing.state == "problem"
    assert plain_app in missing.found


def test_a_full_disk_of_a_replicas_node_is_a_problem_though_it_serves(plain_app):
    def need(_, mib):
        from cluster.serving import probes

        before, probes.LEAST_FREE_MIB = probes.LEAST_FREE_MIB, mib
        return before

    replica, _ = actors("Replica", plain_app).values()
    before = ray.get(replica.__ray_call__.remote(need, 2**50))
    now = snapshot(plain_app, PATIENCE_S)
    ray.get(replica.__ray_call__.remote(need, before))
    (problem,) = [check for check in snapshot_checks(now) if check.state == "problem"]
    assert (now.serves, problem.name) == (True, "disk")
    assert "is full" in problem.found
