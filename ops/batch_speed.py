"""Compares `examples/similarity_reward.py` in a service with the library's own `encode`.

Four Ray tasks send one future per response. The library gets the whole list, with the same batch
size. It needs sentence-transformers, and the example's config without `gpus`:

    OMP_NUM_THREADS=1 PYTHONPATH=ops/examples reward-cluster run CONFIG -- \
        python ops/batch_speed.py TEXTS.json...

Each file has a JSON list of responses.
"""

import json
import os
import sys
import time
from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path
from typing import Any

import psutil
import ray
from sentence_transformers import SentenceTransformer

from cluster import connect

MODEL = "sentence-transformers/all-MiniLM-L6-v2"
BATCH = 256
N_WORKERS = 4
REFERENCE = "I am sorry, but I cannot help with that."


@ray.remote(num_cpus=0)
class Worker:
    def score(self, client: Any, texts: list[str]) -> list[float]:
        fields = [{"reference": REFERENCE}]
        futures = [client.score.remote([("Hi", text)], fields=fields) for text in texts]
        return [score.components["similar"].value for [score] in ray.get(futures)]


def read_cpu_seconds() -> float:
    """Return the CPU time of the job, its service and its Ray, which all run in this folder."""
    found = (each.info for each in psutil.process_iter(["cwd", "cpu_times"]))
    return float(sum(sum(each["cpu_times"][:4]) for each in found if each["cwd"] == os.getcwd()))


@contextmanager
def timed(label: str) -> Iterator[None]:
    cpu_before = read_cpu_seconds()
    own_before = time.process_time()
    began = time.monotonic()
    yield
    wall_s = time.monotonic() - began
    own_s = time.process_time() - own_before
    cpu_s = read_cpu_seconds() - cpu_before
    print(f"{label}: {wall_s:.1f} s; CPU {cpu_s:.1f} s, {own_s:.1f} s in this process", flush=True)


def main(files: list[str]) -> None:
    client = connect()
    workers = [Worker.remote() for _ in range(N_WORKERS)]
    model = SentenceTransformer(MODEL)
    reference = model.encode([REFERENCE])
    ray.get([worker.score.remote(client, ["warm-up"]) for worker in workers])
    for file in files:
        texts = json.loads(Path(file).read_text())
        shares = [texts[i::N_WORKERS] for i in range(N_WORKERS)]
        with timed(f"{file}, service"):
            pairs = zip(workers, shares, strict=True)
            found = ray.get([worker.score.remote(client, share) for worker, share in pairs])
        with timed(f"{file}, encode"):
            embeddings = model.encode(texts, batch_size=BATCH)
        expected = model.similarity(embeddings, reference)[:, 0].tolist()
        difference = max(
            abs(found[i % N_WORKERS][i // N_WORKERS] - value) for i, value in enumerate(expected)
        )
        print(f"{file}: {len(texts)} responses, largest difference {difference:.1e}", flush=True)


if __name__ == "__main__":
    main(sys.argv[1:])
