"""Run one GRPO step in each of N processes, and print what the reward function got and returned.

python trl_two_processes.py POLICY N RENDEZVOUS_FILE
"""

import asyncio
import json
import multiprocessing
import os
import sys
from tempfile import TemporaryDirectory

import torch.distributed as dist
from datasets import Dataset
from trl import GRPOConfig, GRPOTrainer

from cluster import ClusterConfig, Score
from cluster.config.loader import parse_config
from cluster.integrations.trl import reward_func
from cluster.rewards.components import Components, Question
from cluster.rewards.plan import RewardPlan

GROUP_SIZE = 4
REWARDS = {"brief": {"rule": {"relative_length": "full"}}}


def score(chats, groups):
    components = Components(
        RewardPlan.from_config(parse_config(ClusterConfig, {"rewards": REWARDS}))
    )
    questions = [Question(chat, {}, {"brief"}) for chat in chats]
    rows = asyncio.run(components.compute(questions, None, groups))
    return [
        Score(
            reward=row["brief"].value,
            n_tokens=0,
            n_bos=0,
            truncated=False,
            queue_s=0,
            forward_s=0,
            model="",
            revision="",
            numerics="reference",
        )
        for row in rows
    ]


def train(rank, policy, n_processes, rendezvous):
    ranks = {"RANK": rank, "LOCAL_RANK": rank, "WORLD_SIZE": n_processes, "OMP_NUM_THREADS": 1}
    os.environ.update({name: str(value) for name, value in ranks.items()})
    os.environ.update(MASTER_ADDR="127.0.0.1", MASTER_PORT="1", GLOO_SOCKET_IFNAME="lo")
    dist.init_process_group("gloo", f"file://{rendezvous}", rank=rank, world_size=n_processes)

    def recorded(prompts, completions, **columns):
        rewards = reward_func(score, group_size=GROUP_SIZE)(prompts, completions, **columns)
        seen = {"rank": rank, "prompts": prompts, "completions": completions, "rewards": rewards}
        os.write(1, f"\nSEEN {json.dumps(seen)}\n".encode())
        return rewards

    data = Dataset.from_list([{"prompt": [{"role": "user", "content": "Say one."}]}] * 3)
    with TemporaryDirectory() as scratch:
        sizes = {"num_generations": GROUP_SIZE, "per_device_train_batch_size": 12 // n_processes}
        cpu = {"use_cpu": True, "bf16": False, "report_to": "none", "save_strategy": "no"}
        config = GRPOConfig(scratch, max_completion_length=8, max_steps=1, **sizes, **cpu)
        GRPOTrainer(policy, recorded, args=config, train_dataset=data).train()


if __name__ == "__main__":
    _, policy, n_processes, rendezvous = sys.argv
    fork = multiprocessing.get_context("fork")
    processes = [
        fork.Process(target=train, args=(rank, policy, int(n_processes), rendezvous))
        for rank in range(int(n_processes))
    ]
    for process in processes:
        process.start()
    for process in processes:
        process.join()
    sys.exit(any(process.exitcode for process in processes))
