"""PPO-style trainer: rollout workers submit rewards as futures, and a learner receives them.

Usage: reward-cluster run tiny -- python ppo_trainer.py [STEPS]
For a service elsewhere, set REWARD_CLUSTER_URL instead.
"""

import sys
from statistics import mean
from typing import Any

import ray

from cluster import connect, rewards_of


class RolloutWorker:
    def __init__(self) -> None:
        self.client: Any = connect()  # All workers of the job share this actor.

    def roll_out(self, a: int) -> tuple[str, list[str], Any]:
        prompt = f"What is {a} + 5?"
        responses = [f"{a} + 5 = {a + 5 + error}" for error in (0, 1, 7, 20)]  # the "policy"
        future = self.client.score_group.remote(prompt, responses)  # returns immediately
        return prompt, responses, future


class Learner:
    def update(self, prompt: str, responses: list[str], results: list[Any]) -> str:
        rewards: Any = rewards_of(results)  # Ray has resolved the future.
        reward, best = max(zip(rewards, responses, strict=True))
        return (
            f"{prompt} rewards {rewards}, best: {best!r}, advantage {reward - mean(rewards):+.3f}"
        )


def main(n_steps: int) -> None:
    ray.init()
    workers: list[Any] = [ray.remote(RolloutWorker).remote() for _ in range(2)]
    learner: Any = ray.remote(Learner).remote()
    updates = []
    for step in range(n_steps):
        rollouts = [worker.roll_out.remote(3 + 2 * step + i) for i, worker in enumerate(workers)]
        # The next step generates while these rewards are computed.
        updates += [learner.update.remote(*rollout) for rollout in ray.get(rollouts)]
    for update in updates:
        print(ray.get(update))


if __name__ == "__main__":
    main(int(sys.argv[1]) if len(sys.argv) > 1 else 3)
