"""A run on a real service with two batchers: its history, status, samples and second opinion."""

import json

import httpx
import psutil
import pytest
from click.testing import CliRunner
from support.serving import deployed, until

from cluster import HttpClient, RewardService
from cluster.cli import main
from cluster.lab.chaos.processes import find_pids
from cluster.serving.status.status import snapshot

APP = "watched"


class LosesFirstReply(httpx.HTTPTransport):
    """A gateway that times out once, after which the client sends the request in halves."""

    has_lost = False

    def handle_request(self, request):
        reply = super().handle_request(request)
        has_lost = self.has_lost
        self.has_lost = True
        reply.read()
        return reply if has_lost else httpx.Response(504)


@pytest.mark.ray
def test_a_run_is_followed_from_its_history_to_a_second_opinion(
    ray_cluster, http_port, configure, tmp_path, monkeypatch
):
    monkeypatch.setenv("REWARD_CLUSTER_JOB", "[run]")
    config = configure(recording={"folder": str(tmp_path / "samples")})
    url = f"http://127.0.0.1:{http_port}/{APP}"
    options = {"route_prefix": f"/{APP}", "batcher_options": {"num_replicas": 2}}

    def get_steps():
        return [step for run in snapshot(APP).runs for step in run.steps if step.recording]

    with deployed(config, APP, {}, **options), HttpClient(url) as client:
        means = []
        for step in range(3):
            chats = [(f"Q{i % 2}", "word " * (step + i)) for i in range(6)]
            means.append(sum(client.score([c], step=step)[0].reward for c in chats) / 6)

        until(lambda: [step.n_samples for step in get_steps()] == [6] * 3)
        steps = get_steps()
        assert [step.rewards["reward"].mean for step in steps] == pytest.approx(means)
        assert all(0 < step.waited_s <= step.ended_at - step.started_at + 1e-3 for step in steps)
        assert snapshot(APP).usage[APP].items > 0

        words = ["status", "--url", url, "--once", "--interval", "0.1"]
        until(lambda: "0 of 6" in CliRunner().invoke(main, words).output)
        printed = CliRunner().invoke(main, words, env={"COLUMNS": "200"}).output
        assert "steps of job [run]" in printed
        assert f"{means[2]:.3f} ±" in printed

        def count_samples():
            query = {"recording": steps[0].recording, "first": 0, "last": 2}
            lines = httpx.get(f"{url}/v1/samples", params=query, timeout=60).text.splitlines()
            return sum(len(json.loads(line)["responses"]) for line in lines)

        until(lambda: count_samples() == 18)
        words = ["rescore", str(tmp_path / "samples"), str(tmp_path / "out.jsonl"), "--url", url]
        monkeypatch.setenv("REWARD_CLUSTER_JOB", "second opinion")
        assert "18 of 18 responses got the same reward" in CliRunner().invoke(main, words).output

        monkeypatch.setenv("REWARD_CLUSTER_JOB", "[run]")
        with httpx.Client(base_url=url, transport=LosesFirstReply(), timeout=600) as lossy:
            HttpClient(client=lossy).score(chats, step=2, phase="eval", groups=[0, 1] * 3)
        client.score(chats[:1], step=3, phase="eval")
        RewardService(APP).score(chats[:2], step=4, phase="eval")
        until(lambda: [len(run.steps) for run in snapshot(APP).evaluations] == [3])
        assert [step.n_samples for step in snapshot(APP).evaluations[0].steps] == [6, 1, 2]

        for pid in find_pids("Batcher", APP):
            psutil.Process(pid).kill()
        until(lambda: any(run.job == "[run]" and run.steps for run in snapshot(APP).runs))
