"""The demo: score a file of chats through the actor client on a local cluster and print a table.

It runs the same processes as a production service, with one replica.
"""

from __future__ import annotations

import textwrap
import time
from collections.abc import Iterator, Mapping, Sequence
from dataclasses import dataclass
from importlib.resources import files
from pathlib import Path
from typing import Any

import ray
from rich.console import Console
from rich.table import Table

from cluster.checkpoint import BUILT_IN_MODELS
from cluster.config import ClusterConfig, EngineConfig
from cluster.data.conversation import check_messages
from cluster.data.files.formats import parse_prompt, parse_responses
from cluster.data.files.jsonl import BrokenRow
from cluster.data.files.reader import read_rows
from cluster.errors import InvalidInput, RewardError
from cluster.launch.serve.foreground import wait_until_signalled
from cluster.launch.serve.local_cluster import local_service
from cluster.types import Chat, Score

TEST_MODEL_NOTE = """\
The test model only detects obviously corrupted responses; select a real one with --model."""
NEXT_STEPS = """
Next:
  reward-cluster score chats.jsonl --model MODEL        score your own chats from a file
  reward-cluster verify --model HUB_ID                  check another model before use"""
KEEP_HINT = """\
  reward-cluster demo --keep                            keep the service up, with its web console"""


def run_demo(
    source: Path | None,
    engine: EngineConfig,
    console: Console,
    http_port: int | None = None,
) -> bool:
    """Score every group of responses in `source` and print the results.

    Args:
        source: The input file. None uses the packaged chats.
        engine: The model and its settings.
        console: Receives the output.
        http_port: If set, serve HTTP on this loopback port until SIGINT or SIGTERM.

    Returns:
        Whether every response received a reward.

    Raises:
        InvalidInput: A row is malformed.
    """
    groups = list(read_demo_groups(source or packaged_chats()))
    console.print("Starting a local Ray cluster with one replica, a batcher and a client actor ...")
    started = time.perf_counter()
    with local_service(ClusterConfig(engine=engine), http_port=http_port) as client:
        remote: Any = client
        ray.get(remote.ready.remote())
        console.print(f"Ready after {time.perf_counter() - started:.1f} s.\n")
        sent = time.perf_counter()
        futures = [remote.score.remote(group.conversations) for group in groups]
        results: list[list[Result]] = ray.get(futures)
        seconds = time.perf_counter() - sent
        console.print(build_reward_table(groups, results))
        console.print(summarize_results(results, seconds))
        if any(group.expected is not None for group in groups):
            console.print(describe_agreement(groups, results))
        if engine.model in BUILT_IN_MODELS:
            console.print(TEST_MODEL_NOTE, highlight=False)
        console.print(NEXT_STEPS, highlight=False, soft_wrap=True)
        if http_port is None:
            console.print(KEEP_HINT, highlight=False)
        else:
            console.print(f"\nThe service stays up at http://127.0.0.1:{http_port}/ until Ctrl-C.")
            wait_until_signalled()
    return all(isinstance(item, Score) for items in results for item in items)


@dataclass(frozen=True, slots=True)
class DemoGroup:
    """A prompt and its responses. `expected` is the index of the one that should score highest."""

    prompt: Chat
    responses: Sequence[str]
    expected: int | None = None

    @property
    def conversations(self) -> list[tuple[Chat, str]]:
        """The chats to score, one per response."""
        return [(self.prompt, response) for response in self.responses]


def packaged_chats() -> Path:
    """Return the path of the demo's built-in chats, whose best responses are model-labelled."""
    return Path(str(files("cluster") / "assets" / "demo.jsonl"))


def read_demo_groups(source: Path) -> Iterator[DemoGroup]:
    """Read rows with `prompt` (messages or a string), `responses` and optionally `expected`.

    Older files use `person` for `expected`.

    Raises:
        InvalidInput: A row is malformed. The message names the line.
    """
    for row in read_rows(source):
        try:
            group = _parse_group({} if isinstance(row, BrokenRow) else row.value)
        except InvalidInput as error:
            raise InvalidInput(f"{source}, line {row.number}: {error}") from None
        yield group


def _parse_group(row: Mapping[str, Any]) -> DemoGroup:
    prompt = check_messages(parse_prompt(row))
    responses = list(parse_responses(row).values())
    if not all(isinstance(each, str) for each in responses):
        raise InvalidInput("`responses` must be a list of strings")
    return DemoGroup(prompt, responses, _parse_expected(row, len(responses)))


def _parse_expected(row: Mapping[str, Any], n_responses: int) -> int | None:
    name = "person" if "person" in row else "expected"
    index = row.get(name)
    if index is None:
        return None
    if type(index) is not int or not 0 <= index < n_responses:
        last = n_responses - 1
        raise InvalidInput(f"`{name}` must be a response index from 0 to {last}, got {index!r}")
    return index


Result = Score | RewardError


def build_reward_table(groups: Sequence[DemoGroup], results: Sequence[Sequence[Result]]) -> Table:
    """Build a table with one row per response, marking the best and the expected one."""
    table = Table(title="Rewards", show_lines=False)
    table.add_column("prompt", ratio=2)
    table.add_column("response", ratio=3)
    table.add_column("reward", justify="right", no_wrap=True)
    table.add_column("tokens", justify="right", no_wrap=True)
    table.add_column("model", no_wrap=True)
    table.add_column("expected", no_wrap=True)
    for group, items in zip(groups, results, strict=True):
        best = find_best(items)
        for i, (response, item) in enumerate(zip(group.responses, items, strict=True)):
            table.add_row(
                _shorten(str(group.prompt[-1]["content"]), 65) if i == 0 else "",
                _shorten(response, 90) or "(empty)",
                f"{item.reward:+.3f}" if isinstance(item, Score) else item.code,
                str(item.n_tokens) if isinstance(item, Score) else "",
                "best" if i == best else "",
                "best" if i == group.expected else "",
                end_section=i == len(items) - 1,
            )
    return table


def find_best(items: Sequence[Result]) -> int | None:
    """Return the index of the highest reward, or None if every item failed."""
    rewards = {i: item.reward for i, item in enumerate(items) if isinstance(item, Score)}
    return max(rewards, key=rewards.__getitem__, default=None)


def describe_agreement(groups: Sequence[DemoGroup], results: Sequence[Sequence[Result]]) -> str:
    """Describe how often the expected response has the highest reward."""
    both = zip(groups, results, strict=True)
    same = [
        find_best(items) == group.expected for group, items in both if group.expected is not None
    ]
    return f"The expected response has the highest reward for {sum(same)} of {len(same)} prompts."


def summarize_results(results: Sequence[Sequence[Result]], seconds: float) -> str:
    """Describe in one line what was scored and how long it took."""
    scores = [item for items in results for item in items if isinstance(item, Score)]
    n_tokens = sum(score.n_tokens for score in scores)
    model = f" by {scores[0].model} at {scores[0].revision}, {scores[0].numerics}" if scores else ""
    return (
        f"{len(scores)} of {sum(map(len, results))} responses scored{model}: {n_tokens} tokens in "
        f"{seconds:.2f} s through client.score.remote(...) futures."
    )


def _shorten(text: str, width: int) -> str:
    return textwrap.shorten(text, width, placeholder=" ...")
