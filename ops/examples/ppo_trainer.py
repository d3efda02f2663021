"""PPO-style trainer: rollout workers submit rewards as futures, and a learner receives them.

Usage: reward-cluster run tiny -- python ppo_trainer.py [STEPS]
"""

import sys
from statistics import mean
from typing import Any

import ray

from cluster import connect, rewards_of


class RolloutWorker:
    def roll_out(self, a: int) -> tuple[str, list[str], Any]:
        prompt = f"What is {a} + 5?"
        responses = [f"{a} + 5 = {a + 5 + error}" for error in (0, 1, 7, 20)]  # the "policy"
        client: Any = connect()  # All workers of the job share this actor.
        return prompt, responses, client.score_group.remote(prompt, responses)  # a future


class Learner:
    def update(self, prompt: str, responses: list[str], results: list[Any]) -> str:
        rewards: Any = rewards_of(results)  # Ray has resolved the future.
        top, best = max(zip(rewards, responses, strict=True))
        return f"{prompt} rewards {rewards}, best: {best!r}, advantage {top - mean(rewards):+.3f}"


if __name__ == "__main__":
    ray.init()
    workers: list[Any] = [ray.remote(RolloutWorker).remote() for _ in range(2)]
    learner: Any = ray.remote(Learner).remote()
    n_steps = int(sys.argv[1]) if len(sys.argv) > 1 else 3
    updates = []
    for step in range(n_steps):  # A step generates while the last one's rewards are computed.
        rollouts = [worker.roll_out.remote(3 + 2 * step + i) for i, worker in enumerate(workers)]
        updates += [learner.update.remote(*rollout) for rollout in ray.get(rollouts)]
    for update in updates:
        print(ray.get(update))
