"""Serves futures for over an hour under the shipped config, and reports what grows.

Jobs follow each other on one node, with simulated GPUs and short pauses, so that
replicas start and stop at every step. With `redis-server` on the PATH, the head stores its state
there. The script exits with 1 if a reward is lost or wrong.
"""

from __future__ import annotations

import contextlib
import os
import re
import shutil
import signal
import subprocess
import sys
import tempfile
import time
from collections import Counter
from collections.abc import Iterator
from pathlib import Path
from typing import Any

import click
import httpx
import numpy as np
import psutil
import ray
import yaml
from check import REVISION, SHIPPED, simulate_gpus, submit
from node_autoscaler import single_node
from soak_job import iter_groups

import cluster
from cluster.encoding.tokenizer import import_transformers_without_torch
from cluster.launch.serve.local_cluster import free_port
from cluster.runtime.names import APP, NAMESPACE
from cluster.runtime.placement import list_nodes
from cluster.runtime.ray_private import get_session_dir
from cluster.serving.replica.backends import fake_reward

HERE = Path(__file__).resolve().parent
TINY = Path(cluster.__file__).parent / "assets" / "tiny"
MAX_REPLICAS = 5
FAKE_GPU = {"flops_per_token": 3e-4, "flops": 1.0, "load_s": 1.0}
"""At 3,300 tokens/s, a step of short samples needs all replicas."""
FEWER_REPORTS = {
    "RAY_SERVE_CONTROL_LOOP_INTERVAL_S": "0.5",
    "RAY_SERVE_METRICS_EXPORT_INTERVAL_MS": "2000",
    "REPORTER_UPDATE_INTERVAL_MS": "60000",
}
"""These save most of the CPU time of an idle Ray, so that the run fits on a small machine."""
MIB = 2**20


@contextlib.contextmanager
def run_redis(folder: str) -> Iterator[int | None]:
    """Run Redis as `redis.yaml` does for the next head, and yield its port, or None without it."""
    if not shutil.which("redis-server"):
        yield None
        return
    port = free_port()
    command = ["redis-server", "--bind", "127.0.0.1", "--port", str(port), "--appendonly", "yes"]
    with subprocess.Popen(command, cwd=folder, stdout=subprocess.DEVNULL) as redis:
        os.environ["RAY_REDIS_ADDRESS"] = f"127.0.0.1:{port}"
        try:
            yield port
        finally:
            redis.kill()


def read_log_variables() -> dict[str, str]:
    """Return the log settings of the pods of `rayservice.yaml`."""
    text = (HERE.parent / "Dockerfile").read_text()
    rotation = {"RAY_ROTATION_MAX_BYTES": "33554432", "RAY_ROTATION_BACKUP_COUNT": "1"}
    return dict(re.findall(r"(RAY_event_stats_\w+)=(\S+)", text)) | rotation


def run_job(address: str, folder: str, options: dict[str, float]) -> dict[str, Any]:
    """Run `soak_job.py` as a Ray job of its own, and return what it has saved."""
    output = f"{folder}/job.npz"
    flags = [f"--{name}={value}" for name, value in options.items()]
    subprocess.run([sys.executable, HERE / "soak_job.py", address, output, *flags], check=True)
    with np.load(output) as saved:
        return dict(saved)


def count_wrong(rewards: Any, job: int, steps: int, groups: int) -> int:
    """Return how many of a job's rewards differ from those of Transformers' token ids."""
    import_transformers_without_torch()
    from transformers import AutoTokenizer

    tokenizer: Any = AutoTokenizer.from_pretrained(TINY)
    chat = [{"role": "user", "content": "{0}"}, {"role": "assistant", "content": "{1}"}]
    template = tokenizer.apply_chat_template(chat, tokenize=False)
    expected = []
    for step in range(steps):
        for prompt, responses in iter_groups(job, step, groups):
            texts = [template.format(prompt, response) for response in responses]
            encoded = tokenizer.backend_tokenizer.encode_batch(texts, add_special_tokens=False)
            expected += [fake_reward(each.ids, REVISION) for each in encoded]
    return sum(got != wanted for got, wanted in zip(rewards.tolist(), expected, strict=True))


def count_replica_starts() -> int:
    """Return the number of replicas that Serve's controller has logged as started."""
    logs = Path(get_session_dir() or "", "logs", "serve").glob("controller_*.log*")
    lines = (line for log in logs for line in log.read_text().splitlines())
    return sum("deployment='Replica'" in line and "started successfully" in line for line in lines)


def measure_memory() -> dict[str, float]:
    """Return the resident MiB of each process that this one has started, without shared memory."""
    sizes = {}
    n_seen = Counter[str]()
    for process in sorted(psutil.Process().children(recursive=True), key=lambda each: each.pid):
        with contextlib.suppress(psutil.Error, IndexError):
            words = process.cmdline()
            script = next((word for word in words[:4] if word.endswith(".py")), words[0])
            name = Path(script.split()[0]).name
            name = re.sub(r"(ray::[\w:]+).*", r"\1", name)
            memory = process.memory_info()
            n_seen[name] += 1
            sizes[f"MiB of {name} ({n_seen[name]})"] = (memory.rss - memory.shared) / MIB
    return sizes


def measure_pages(port: int) -> dict[str, float]:
    """Return the sizes of `GET /metrics`, and of the node's own page."""
    [node] = list_nodes()
    ports = {"/metrics": port, "the node's page": node["MetricsExportPort"]}
    sizes = {}
    for name, each in ports.items():
        response = httpx.get(f"http://127.0.0.1:{each}/metrics", timeout=60, trust_env=False)
        lines = response.text.splitlines() if response.is_success else []
        sizes[f"series of {name}"] = float(sum(not line.startswith("#") for line in lines))
        sizes[f"KiB of {name}"] = len(response.content) / 1024
    return sizes


def measure_storage(redis_port: int | None) -> dict[str, float]:
    """Return the sizes of the logs and of Redis's data."""
    files = [each for each in Path(get_session_dir() or "", "logs").rglob("*") if each.is_file()]
    sizes = {"log files": len(files), "MiB of logs": sum(f.stat().st_size for f in files) / MIB}
    if redis_port is not None:
        command = ["redis-cli", "-p", str(redis_port), "info", "memory"]
        [used] = re.findall(r"used_memory:(\d+)", subprocess.check_output(command, text=True))
        sizes["KiB of Redis's data"] = int(used) / 1024
    return sizes


def print_table(rows: list[dict[str, float]]) -> None:
    """Print the measurements after the first job, the middle one and the last."""
    columns = rows[0], rows[(len(rows) - 1) // 2], rows[-1]
    click.echo("\n| measure | first job | middle | end |\n|---|---|---|---|")
    for name in rows[-1]:
        cells = [f"{column[name]:,.1f}" if name in column else "" for column in columns]
        click.echo(f"| {name} | {' | '.join(cells)} |")


@click.command(help=__doc__)
@click.option("--jobs", default=10, type=click.IntRange(1), help="The number of jobs.")
@click.option("--steps", default=2, type=click.IntRange(1), help="The steps of each job.")
@click.option("--groups", default=400, type=click.IntRange(1), help="Futures of 64 in a step.")
@click.option("--pause-s", default=135.0, help="The shortest pause before a step.")
def main(jobs: int, steps: int, groups: int, pause_s: float) -> None:
    signal.signal(signal.SIGTERM, lambda *_: sys.exit(1))
    os.environ.update(read_log_variables(), **FEWER_REPORTS)
    config = yaml.safe_load(SHIPPED.read_text())
    simulate_gpus(config, FAKE_GPU, {"max_replicas": MAX_REPLICAS})
    with contextlib.ExitStack() as stack:
        folder = stack.enter_context(tempfile.TemporaryDirectory())
        redis_port = stack.enter_context(run_redis(folder))
        address = stack.enter_context(single_node(MAX_REPLICAS))
        submit(config, address)
        named: Any = ray.get_actor(APP, namespace=NAMESPACE)
        probe = ray.get(named.rewards.remote([("Ready?", "Yes.")]))
        started_at = time.time()
        paused_at = started_at - pause_s
        rows: list[dict[str, float]] = []
        n_wrong = 0
        for job in range(jobs):
            options = {"job": job, "steps": steps, "groups": groups}
            saved = run_job(address, folder, options | {"pause-s": pause_s, "paused-at": paused_at})
            paused_at = float(saved["paused_at"])
            if ray.get(named.rewards.remote([("Ready?", "Yes.")])) != probe:
                raise click.ClickException("the named actor's reward has changed")
            n_wrong += count_wrong(saved["rewards"], job, steps, groups)
            row = {"minutes": (paused_at - started_at) / 60, "jobs": job + 1}
            row |= {"samples": (job + 1) * len(saved["rewards"]), "wrong rewards": n_wrong}
            row["replica starts"] = count_replica_starts()
            row["longest step of the job, in s"] = float(max(saved["waits_s"]))
            row |= measure_pages(config["http_options"]["port"])
            rows.append(row | measure_storage(redis_port) | measure_memory())
            click.echo({name: round(value, 1) for name, value in rows[-1].items()}, err=True)
        print_table(rows)
    sys.exit(1 if n_wrong else 0)


if __name__ == "__main__":
    main()
