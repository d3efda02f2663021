"""Dashboard and alerts: their metrics exist, and every query returns data of a live service."""

from __future__ import annotations

import json
import re
import shutil
import subprocess
from contextlib import contextmanager, suppress
from pathlib import Path

import httpx
import numpy as np
import pytest
import ray
import yaml
from support.serving import PATIENCE_S, sequences, until

from cluster.serving.deployment.local_cluster import free_port
from cluster.serving.metrics import ALL, COMPONENT_METRICS, PROMPT_METRICS

OPS = Path(__file__).resolve().parents[2] / "ops"
RULES = OPS / "prometheus" / "rules.yaml"
SUFFIXES = {"counter": ("_total",), "gauge": ("",), "histogram": ("_bucket", "_sum", "_count")}
OWN = {
    f"ray_{metric.name}{suffix}"
    for metric in (*ALL, *PROMPT_METRICS, *COMPONENT_METRICS)
    for suffix in SUFFIXES[metric.kind]
}
RAY_SERVES = {
    "ray_serve_deployment_replica_healthy",
    "ray_serve_deployment_status",
    "ray_serve_proxy_status",
}

needs_prometheus = pytest.mark.skipif(
    not (shutil.which("prometheus") and shutil.which("promtool")),
    reason="no prometheus and promtool in PATH (Debian, Ubuntu: the package prometheus)",
)


def alerts():
    (group,) = yaml.safe_load(RULES.read_text())["groups"]
    return {rule["alert"]: rule["expr"] for rule in group["rules"]}


def panel_queries():
    panels = json.loads((OPS / "grafana" / "dashboard.json").read_text())["panels"]
    return [target["expr"] for panel in panels for target in panel["targets"]]


def observed(alert):
    """What an alert's expression compares: a healthy service has data there and no alert."""
    absent = re.fullmatch(r"absent\((.*)\)", alert)
    return absent[1] if absent else re.fullmatch(r"(.*) (?:<|>|!=) [\d.]+", alert)[1]


def test_every_metric_of_dashboard_and_alerts_is_defined():
    everything = (OPS / "grafana" / "dashboard.json").read_text() + RULES.read_text()
    assert set(re.findall(r"\bray_\w+", everything)) - OWN == RAY_SERVES


@needs_prometheus
def test_each_alert_fires_in_trouble_and_none_in_a_healthy_service(tmp_path):
    healthy = {
        "ray_reward_queued_items": "0x60",
        'ray_serve_deployment_status{deployment="Replica"}': "6x60",
        "ray_serve_proxy_status": "2x60",
        "ray_reward_oldest_item_seconds": "1x60",
        "ray_reward_struck_replicas": "0x60",
        "ray_reward_weights_refused": "0x60",
        'ray_reward_errors_total{code="invalid_input"}': "0+9x60",
    }
    silent = {"RewardServiceSilent", "RewardControllerSilent"}
    trouble = {
        "ray_reward_queued_items": "9x60",
        'ray_serve_deployment_status{deployment="Replica"}': "4x60",
        "ray_serve_proxy_status": "3x60",
        "ray_reward_oldest_item_seconds": "121x60",
        "ray_reward_struck_replicas": "1x60",
        "ray_reward_weights_refused": "1x60",
        'ray_reward_errors_total{code="scoring_failed"}': "0+9x60",
    }

    def case(series, firing):
        return {
            "interval": "1m",
            "input_series": [{"series": name, "values": each} for name, each in series.items()],
            "promql_expr_test": [
                {
                    "expr": 'count by (alertname) (ALERTS{alertstate="firing"})',
                    "eval_time": "30m",
                    "exp_samples": [
                        {"labels": f'{{alertname="{name}"}}', "value": 1} for name in firing
                    ],
                }
            ],
        }

    cases = [case(healthy, []), case({}, silent), case(trouble, alerts().keys() - silent)]
    tests = {"rule_files": [str(RULES)], "tests": cases}
    path = tmp_path / "tests.yaml"
    path.write_text(yaml.safe_dump(tests))
    done = subprocess.run(["promtool", "test", "rules", path], capture_output=True, text=True)
    assert done.returncode == 0, done.stdout + done.stderr


@contextmanager
def prometheus(folder):
    """A Prometheus on loopback that scrapes this Ray every second; yields a client of it."""
    port, (node,) = free_port(), [node for node in ray.nodes() if node["Alive"]]
    config = {
        "global": {"scrape_interval": "1s", "evaluation_interval": "1s"},
        "rule_files": [str(RULES)],
        "scrape_configs": [
            {
                "job_name": "ray",
                "static_configs": [{"targets": [f"127.0.0.1:{node['MetricsExportPort']}"]}],
            }
        ],
    }
    (folder / "prometheus.yml").write_text(yaml.safe_dump(config))
    command = [
        "prometheus",
        f"--config.file={folder / 'prometheus.yml'}",
        f"--storage.tsdb.path={folder / 'data'}",
        f"--web.listen-address=127.0.0.1:{port}",
    ]
    with (folder / "log").open("w") as log, subprocess.Popen(command, stderr=log) as process:
        try:
            with httpx.Client(base_url=f"http://127.0.0.1:{port}", timeout=PATIENCE_S) as client:
                until(lambda: "ready to receive" in (folder / "log").read_text())
                yield client
        finally:
            process.terminate()


@needs_prometheus
@pytest.mark.ray
def test_every_query_returns_data_of_a_live_service(client, plain_app, tmp_path):
    rng = np.random.default_rng(0)
    queries = {*panel_queries(), *map(observed, alerts().values())}
    with prometheus(tmp_path) as server:

        def has_data(query):
            known = {"$application": plain_app, "$__rate_interval": "1m"}
            for name, value in known.items():
                query = query.replace(name, value)
            answer = server.get("/api/v1/query", params={"query": query}).raise_for_status()
            values = [float(each["value"][1]) for each in answer.json()["data"]["result"]]
            return any(value == value for value in values)

        def all_have():
            ray.get(client.score.remote(sequences(4, rng)))
            queries.difference_update([query for query in queries if has_data(query)])
            return not queries

        with suppress(AssertionError):
            until(all_have)
    assert queries == set()
