"""Time the control calls of a client actor on which many futures are pending.

Workers submit the futures to a sleeping service with one simulated GPU, which is then woken.
"""

# With about 50,000 futures pending, control calls took 0.5 to 2.1 s. Right after the burst they
# took 5 to 12 s, because `RewardService` first waits for the job's actor and then bypasses it.
# This is one run on 2 shared cores of an Intel Xeon at 2.0 GHz (2026-12-28).

import argparse
import time
from collections.abc import Callable

import ray

from cluster import RewardService, Score, connect
from cluster.config import ClusterConfig, EngineConfig, ReplicaConfig
from cluster.serving.deployment.local_cluster import local_service

FUTURES_PER_WORKER = 5000


@ray.remote(num_cpus=0)
class Worker:
    def __init__(self) -> None:
        self._client = connect()
        self._futures = []

    def submit(self, numbers: range) -> None:
        self._futures = [self._client.score.remote([("Count.", str(i))]) for i in numbers]

    def count_scores(self) -> int:
        done, _ = ray.wait(self._futures, num_returns=len(self._futures), timeout=0)
        return sum(isinstance(result, Score) for [result] in ray.get(done))


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--futures", type=int, default=50_000)
    numbers = range(parser.parse_args().futures)
    config = ClusterConfig(
        engine=EngineConfig(model="tiny", device="cpu"), replica=ReplicaConfig(backend="sleep")
    )
    with local_service(config):
        service = RewardService()
        service.score([("Hi", "Hello")], strict=True)
        service.sleep()
        parts = [numbers[i : i + FUTURES_PER_WORKER] for i in numbers[::FUTURES_PER_WORKER]]
        workers = {Worker.remote(): part for part in parts}
        ray.get([worker.submit.remote(part) for worker, part in workers.items()])

        def report(call: Callable[[], object]) -> None:
            n_done = sum(ray.get([worker.count_scores.remote() for worker in workers]))
            start = time.monotonic()
            result = call()
            outcome = f"{call.__name__}() = {result!s:.9} in {time.monotonic() - start:.2f} s"
            print(f"{len(numbers) - n_done:,} pending: {outcome}", flush=True)

        for call in (service.is_sleeping, service.model, service.reward_plan, service.wake):
            report(call)
        time.sleep(10)  # The actor is now busy with scoring.
        for call in (service.is_sleeping, service.ready, service.model, service.sleep):
            report(call)


if __name__ == "__main__":
    main()
