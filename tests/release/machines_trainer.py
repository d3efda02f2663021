"""A trainer with its own Ray: it gets a future for each chat of each `step-N.json` that appears."""

import json
import time
from itertools import count
from pathlib import Path

import ray

from cluster import connect, rewards_of

ray.init(num_cpus=1, include_dashboard=False)
client = connect()
for step in count():
    file = Path(f"step-{step}.json")
    while not file.exists():
        time.sleep(0.2)
    print(f"step {step} has begun", flush=True)
    chats = json.loads(file.read_text())
    futures = [client.score.remote([chat]) for chat in chats]
    rewards = [rewards_of(ray.get(future))[0] for future in futures]
    Path(f"rewards-{step}.json").write_text(json.dumps(rewards))
    print(f"step {step} is complete", flush=True)
