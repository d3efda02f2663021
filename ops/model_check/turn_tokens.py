"""Print the computed over the distinct tokens of a turn, for the median step of real verl runs.

Usage: python ops/model_check/turn_tokens.py RUN.csv... with the columns `gpus`, `tokens` and
`response_mean`. Such logs lack the prompts' length, so several are tried. Groups have 8 responses,
and each replica has the 0.7 GiB of cache of a shared GPU. See `group_placement.py` for the rest.
"""

import asyncio
import csv
import sys
from pathlib import Path
from statistics import median

from group_placement import GROUP_SIZE, N_REPLICAS, Gpu, make_step, simulate

from cluster.config import ClusterConfig
from cluster.integrations.verl_step import MAX_CALLS, split_into_calls
from cluster.lab.bench import count, models
from cluster.lab.virtual_time import virtual_time

PROMPT_TOKENS = (100, 400, 1000)


def main(files: list[Path]) -> None:
    module = models.build("8b", count.META)
    budget = ClusterConfig().engine.token_budget
    engines = [count._build_engine(module, "invariant", budget) for _ in range(N_REPLICAS)]
    print("run", *(f"prompts of {n}" for n in PROMPT_TOKENS), sep=" | ")
    for file in files:
        lines = [line for line in file.read_text().splitlines() if not line.startswith("#")]
        rows = list(csv.DictReader(lines))
        n_gpus, n_tokens, n_response = (
            int(median(float(row[name]) for row in rows))
            for name in ("gpus", "tokens", "response_mean")
        )
        cells = []
        for n_prompt in PROMPT_TOKENS:
            step = make_step(
                n_tokens // (n_prompt + n_response) // GROUP_SIZE, n_prompt, n_response
            )
            parts = list(split_into_calls([str(i // GROUP_SIZE) for i in range(len(step))]))
            gpus = [Gpu(engine, 0.7) for engine in engines[:n_gpus]]
            with virtual_time():
                cells.append(asyncio.run(simulate(gpus, 1, step, 0, parts, MAX_CALLS)))
        print(file.stem, *cells, sep=" | ", flush=True)


if __name__ == "__main__":
    main([Path(name) for name in sys.argv[1:]])
