"""Serve a model with `serve run` and the shipped config, and compare its rewards with Transformers.

This process connects to the service as a separate Ray job, and scores HH-RLHF conversations through
the actor handle. Port 8000 must be free. The exit status is 1 if a token count differs, or if a
reward is further from Transformers' float32 reward than rounding explains.
"""

import argparse
import json
import os
import signal
import subprocess
import sys
import threading
import time
from collections.abc import Sequence
from contextlib import suppress
from pathlib import Path
from tempfile import TemporaryDirectory

import httpx
import psutil
import ray
import yaml
from hh import read_chats

from cluster import connect, rewards_of

HERE = Path(__file__).resolve().parent
STARTUP_TIMEOUT_S = 900
MODEL_URL = "http://127.0.0.1:8000/v1/model"
FLOAT32_TOLERANCE = 1e-4


class MemoryMonitor(threading.Thread):
    """Records the peak resident memory of the largest process, and of a whole process tree."""

    def __init__(self, pid: int) -> None:
        super().__init__(daemon=True)
        self._root = psutil.Process(pid)
        self.largest = self.total = 0

    def run(self) -> None:
        while self._root.is_running():
            private = mapped = 0
            with suppress(psutil.Error):
                for process in (self._root, *self._root.children(recursive=True)):
                    memory = process.memory_info()
                    self.largest = max(self.largest, memory.rss)
                    private += memory.rss - memory.shared
                    mapped = max(mapped, memory.shared)  # Shared libraries count once.
            self.total = max(self.total, private + mapped)
            time.sleep(0.5)


def write_config(path: Path, model: str, **engine: str) -> None:
    """Write the shipped config with another model, and with the engine settings that are set."""
    config = yaml.safe_load((HERE.parents[1] / "serve_config.yaml").read_text())
    (application,) = config["applications"]
    application["args"]["engine"] |= {key: value for key, value in engine.items() if value}
    replica = next(block for block in application["deployments"] if block["name"] == "Replica")
    replica["user_config"] = {"model": model}
    path.write_text(yaml.safe_dump(config))


def wait_until_ready(service: subprocess.Popen[bytes]) -> float:
    started = time.monotonic()
    while service.poll() is None and time.monotonic() < started + STARTUP_TIMEOUT_S:
        with suppress(httpx.HTTPError):
            if httpx.get(MODEL_URL, trust_env=False).is_success:
                return time.monotonic() - started
        time.sleep(1)
    sys.exit("The service did not become ready; see its output above.")


def ray_address(service: subprocess.Popen[bytes]) -> str:
    """Return the address of the Ray cluster that the `serve run` process started."""
    for process in psutil.Process(service.pid).children(recursive=True):
        with suppress(psutil.Error):
            for argument in process.cmdline():
                if argument.startswith("--gcs-address="):
                    return str(argument.partition("=")[2])
    sys.exit("`serve run` joined an existing Ray cluster. Stop it, or unset RAY_ADDRESS.")


def largest_difference(first: Sequence[float], second: Sequence[float]) -> float:
    return max(abs(a - b) for a, b in zip(first, second, strict=True))


def main(work: Path) -> None:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("model", help="Hub name or absolute path of the model to serve")
    parser.add_argument("data", type=Path, help="path of a .jsonl.gz file of the HH-RLHF dataset")
    parser.add_argument("--device", default="cpu", help="device on which the service runs")
    parser.add_argument(
        "--label", default="", help="label to use as the reward, for a multi-label model"
    )
    parser.add_argument(
        "--dtype", default="", help="dtype of the weights (default: that of serve_config.yaml)"
    )
    parser.add_argument("--pairs", type=int, default=32, help="number of preference pairs to score")
    parser.add_argument(
        "--max-characters", type=int, default=1200, help="skip pairs with a longer transcript"
    )
    args = parser.parse_args()
    chats = read_chats(args.data, args.pairs, args.max_characters)
    write_config(
        work / "config.yaml", args.model, device=args.device, label=args.label, dtype=args.dtype
    )

    command = [Path(sys.executable).with_name("serve"), "run", work / "config.yaml"]
    with subprocess.Popen(command, env={"RAY_AUTH_MODE": "token", **os.environ}) as service:
        memory = MemoryMonitor(service.pid)
        memory.start()
        try:
            ready_s = wait_until_ready(service)
            os.environ["RAY_ADDRESS"] = ray_address(service)
            dtype = httpx.get(MODEL_URL, trust_env=False).json()["dtype"]
            scores = ray.get(connect().score.remote(chats))
            rewards = rewards_of(scores)
        finally:
            ray.shutdown()
            service.send_signal(signal.SIGTERM)

    files = work / "chats.json", work / "results.json"
    files[0].write_text(json.dumps(chats))
    subprocess.run(
        [sys.executable, HERE / "reference.py", args.model, *files, dtype, args.label], check=True
    )
    reference = json.loads(files[1].read_text())
    token_counts, plain, exact = (reference[key] for key in ("token_counts", "rewards", "float32"))
    same_counts = [score.n_tokens for score in scores] == token_counts
    error = largest_difference(rewards, exact)
    rounding = largest_difference(plain, exact)
    passed = same_counts and error <= max(2 * rounding, FLOAT32_TOLERANCE)
    print(
        f"{len(chats)} conversations, {sum(token_counts)} tokens, same token counts: {same_counts}",
        f"rewards from {min(exact):.3g} to {max(exact):.3g}, served in {dtype}",
        f"largest difference from Transformers in {dtype}: "
        f"{largest_difference(rewards, plain):.2g}",
        f"largest difference from Transformers in float32: service {error:.2g}, "
        f"Transformers in {dtype} {rounding:.2g}",
        f"ready after {ready_s:.0f} s",
        f"peak memory: replica {memory.largest / 1e9:.2f} GB, with Ray {memory.total / 1e9:.2f} GB",
        "PASSED" if passed else "FAILED",
        sep="\n",
    )
    sys.exit(not passed)


if __name__ == "__main__":
    with TemporaryDirectory() as folder:
        main(Path(folder))
