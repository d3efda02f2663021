"""Compare a turn of `verl_turns` with one plain call to a service that is awake.

Usage, with verl and tiktoken: python ops/model_check/verl_turn.py LLAMA3/tokenizer.model LLMBAR

A step has 5,120 samples of 1,000 tokens. The turn includes verl's real queue, decoding, and the
calls to wake and to sleep. The eight GPUs are simulated, so no weights are copied.
"""

# A turn took 1.26 times as long as the plain call. About 7 of its 24 s were in verl's queue and
# other work around the scoring. This is the median of three rounds on 2 cores of an Intel Xeon at
# 2.0 GHz, which the trainer's side and the whole service shared (2026-12-31).

import sys
import tempfile
import time
from functools import partial
from pathlib import Path
from typing import Any

import torch
import transfer_queue
from omegaconf import OmegaConf
from step_workload import GROUP_SIZE, make_step, read_sentences, save_model, simulated_service
from verl.utils.tensordict_utils import list_of_dict_to_tensordict

from cluster import HttpClient, rewards_of
from cluster.integrations.verl_batches import score_in_queue
from cluster.integrations.verl_step import StepScorer

N_SAMPLES = 5120
N_TOKENS = 1000
N_ROUNDS = 3


def store(step: list[Any], number: int) -> Any:
    """Put a step into the queue as verl's agent loops do, and return its batch."""
    keys = []
    rows = []
    for i, rollout in enumerate(step):
        group = f"{number}-{i // GROUP_SIZE}"
        keys.append(f"{group}_{i % GROUP_SIZE}_0")
        row = {"uid": group, "raw_prompt": rollout.prompt, "data_source": "chat", "num_turns": 2}
        row["reward_model"] = {"ground_truth": ""}
        row["extra_fields"] = {"reward_extra_info": {"acc": 0.0}}
        row["prompts"] = torch.tensor(rollout.prompt_ids).long()
        row["responses"] = torch.tensor(rollout.response_ids).long()
        row["rm_scores"] = torch.zeros(len(rollout.response_ids))
        rows.append(row)
    fields = list_of_dict_to_tensordict(rows)
    return transfer_queue.kv_batch_put(keys, "train", fields, [{"status": "success"}] * len(keys))


def main(vocabulary: Path, llmbar: Path, folder: Path) -> None:
    sentences = read_sentences(llmbar)
    tokenizer = save_model(vocabulary, folder)
    with simulated_service(folder) as url, HttpClient(url) as client:
        storage = {"SimpleStorage": {"num_data_storage_units": 1}}
        transfer_queue.init(OmegaConf.create({"backend": storage}))
        scorer = StepScorer({"reward": {"reward_kwargs": {"url": url}}}, tokenizer, False)
        client.score([("Hi", "Hello")])
        for number in range(N_ROUNDS):
            step = make_step(tokenizer, sentences, N_SAMPLES, N_TOKENS, number)
            batch = store(step, number)
            client.wake()
            started = time.perf_counter()
            rewards_of(client.score([each.chat for each in step]))
            plain_s = time.perf_counter() - started
            client.sleep()
            started = time.perf_counter()
            metrics = score_in_queue(batch, partial(scorer.take_turn, step=number, phase="train"))
            turn_s = time.perf_counter() - started
            print(f"turn {turn_s:.1f} s, call {plain_s:.1f} s: {turn_s / plain_s:.2f}", metrics)


if __name__ == "__main__":
    with tempfile.TemporaryDirectory() as temporary:
        main(*map(Path, (*sys.argv[1:], temporary)))
