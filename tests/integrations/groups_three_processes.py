"""Call TRL's hook in three processes with slices of several sizes, and print each outcome.

python groups_three_processes.py RENDEZVOUS_FILE
"""

import json
import multiprocessing
import os
import sys
import time
from datetime import timedelta

import torch.distributed as dist

from cluster import Score
from cluster.errors import NotReady
from cluster.integrations import rendezvous as meeting
from cluster.integrations.trl import reward_func


def score(chats, groups):
    assert all(groups.count(group) == 4 for group in groups)
    return [
        Score(
            reward=int(text) % 4,
            n_tokens=0,
            n_bos=0,
            truncated=False,
            queue_s=0,
            forward_s=0,
            model="",
            revision="",
            numerics="reference",
        )
        for _, text in chats
    ]


def run(rank, case):
    def fail(chats, groups):
        raise NotReady("down") if case == "outage" else ValueError(lambda: "cannot be pickled")

    sizes = [*map(int, case.split(","))] if case[0].isdigit() else [2, 1, 1]
    own = range(sum(sizes[:rank]), sum(sizes[: rank + 1]))
    prompts = [] if (case, rank) == ("no prompt", 1) else [f"Prompt {i // 4}" for i in own]
    function = reward_func(fail if case in ("outage", "lambda") else score, group_size=4)
    try:
        return function(prompts, [*map(str, own)])
    except Exception as error:
        return type(error).__name__


def main(rank, rendezvous):
    os.environ["GLOO_SOCKET_IFNAME"] = "lo"
    dist.init_process_group("gloo", f"file://{rendezvous}", rank=rank, world_size=3)
    cases = ("4,4,2", "no prompt", "lambda", "outage", "4,4,4", "4,2,2", "2,4,2", "2,5,5", "0,3,1")
    meeting.GRACE_S = 600
    seen = {case: run(rank, case) for case in cases}
    meeting.GRACE_S = 0.1
    dist.barrier()
    seen["alone"] = run(0, "4") if rank == 0 else None
    dist.barrier()
    store = dist.distributed_c10d._get_default_store()
    if rank == 0:  # The others are waiting for the next batch by now.
        while json.loads(store.get("reward_cluster/groups"))[2][1:] != [1, 1]:
            time.sleep(0.01)
        seen["alone meanwhile"] = run(0, "4")
    seen["2,1,1"] = run(rank, "2,1,1")
    dist.barrier()
    if rank == 0:
        store.set_timeout(timedelta(seconds=0.5))
        seen["half alone"] = run(0, "2")
    os.write(1, f"\nSEEN {json.dumps([rank, seen])}\n".encode())
    dist.barrier()


if __name__ == "__main__":
    fork = multiprocessing.get_context("fork")
    processes = [fork.Process(target=main, args=(rank, sys.argv[1])) for rank in range(3)]
    for process in processes:
        process.start()
    for process in processes:
        process.join()
    sys.exit(any(process.exitcode for process in processes))
