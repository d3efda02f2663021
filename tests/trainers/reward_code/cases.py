"""Runs one case in the trainer's environment, and writes its results to `rewards.json`.

Usage: python -m trainers.reward_code.cases TRAINER KIND POLICY, in an empty folder.
"""

import json
import sys
from collections.abc import Iterator
from pathlib import Path
from typing import Any

from trainers.reward_code import documented, sampled, tool_rollouts
from trainers.reward_code.calls import Chat
from transformers import AutoTokenizer

CASES = {
    ("verl", "documented"): documented.run_verl,
    ("verl", "sampled"): sampled.run_verl,
    ("verl", "tools"): tool_rollouts.run_verl_tools,
    ("openrlhf", "documented"): documented.run_openrlhf,
    ("openrlhf", "sampled"): sampled.run_openrlhf,
    ("trl", "documented"): documented.run_trl,
    ("trl", "sampled"): sampled.run_trl,
    ("swift", "documented"): documented.run_ms_swift,
    ("llamafactory", "documented"): documented.run_llama_factory,
    ("verifiers", "documented"): documented.run_verifiers,
    ("skyrl", "documented"): documented.run_skyrl,
    ("slime", "documented"): documented.run_slime,
    ("slime", "sampled"): sampled.run_slime,
    ("slime", "tools"): tool_rollouts.run_slime_tools,
    ("nemo-rl", "documented"): documented.run_nemo_rl,
    ("areal", "documented"): documented.run_areal,
    ("tinker", "documented"): documented.run_tinker,
}


def build_chat(prompt: list[dict[str, str]], response: str) -> Chat:
    return Chat([*prompt, {"role": "assistant", "content": response}])


def run(
    trainer: str, kind: str, policy: Any
) -> Iterator[tuple[str, list[Chat], list[float], list[float]]]:
    """Yield a name, the chats that can be scored, the `failed` of each other, and all rewards."""
    results = CASES[trainer, kind](policy)
    if kind == "documented":
        chats = [build_chat(documented.PROMPT, text) for text in documented.RESPONSES]
        for name, rewards, failed in results:
            yield name, chats, [] if failed is None else [failed], rewards
    elif kind == "sampled":
        for name, rollouts, rewards in results:
            texts = policy.batch_decode([each.ids for each in rollouts], skip_special_tokens=True)
            yield (
                name,
                list(map(build_chat, (each.prompt for each in rollouts), texts)),
                [],
                rewards,
            )
    else:
        for name, chats, rewards in results:
            yield name, chats, [], rewards


if __name__ == "__main__":
    trainer, kind, policy = sys.argv[1:]
    found = list(run(trainer, kind, AutoTokenizer.from_pretrained(policy)))
    Path("rewards.json").write_text(json.dumps(found))
