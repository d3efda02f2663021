"""Reads a bounded part of a recording's samples, and shortens them for a page."""

from __future__ import annotations

import json
import math
import os
from collections import defaultdict
from collections.abc import Iterator, Mapping, Sequence
from itertools import islice
from operator import itemgetter
from pathlib import Path
from typing import Any, NamedTuple

from cluster.data.files.formats import ask_of
from cluster.data.response import parse_response, split_reasoning
from cluster.errors import InvalidInput, NotApplicable
from cluster.serving.runs.recording import MAX_STEP_BYTES, RECORDING_ID, STEP_FILE

MAX_FILES = 120
MAX_CHARS = 3000
MAX_ITEMS = 12
MAX_DEPTH = 8

Row = dict[str, Any]


class StepFile(NamedTuple):
    number: int
    recording: str
    name: str

    @property
    def unit(self) -> str:
        return self.name.partition("-")[0]


def choose_files(folder: Path, problems: list[str]) -> list[StepFile]:
    """Return evenly spaced steps of the latest runs. Any start of the list covers them evenly."""
    recordings = sorted(filter(RECORDING_ID.fullmatch, os.listdir(folder)), reverse=True)
    ranked = []
    for recording in recordings[:MAX_FILES]:
        try:
            names = os.listdir(folder / recording)
        except OSError as error:
            problems.append(f"Cannot list {recording}: {error.strerror}.")
            continue
        matches = filter(None, map(STEP_FILE.fullmatch, names))
        files = sorted(StepFile(int(match[1]), recording, match[0]) for match in matches)
        for rank, i in enumerate(islice(_bisect_range(len(files)), MAX_FILES)):
            ranked.append((rank, files[i]))
    ranked.sort(key=lambda pair: pair[0])
    return [file for _, file in ranked[:MAX_FILES]]


def _bisect_range(n: int) -> Iterator[int]:
    """Yield each index below `n`: the last, the first, the middle, the quarters and so on."""
    yield from range(n)[-1:]
    yield from range(n - 1)[:1]
    gaps = [(0, n - 1)]
    for low, high in gaps:
        if high - low > 1:
            middle = (low + high) // 2
            yield middle
            gaps += [(low, middle), (middle, high)]


def read_rows(folder: Path, file: StepFile, problems: list[str]) -> list[Row]:
    """Return the intact rows of a file, and add a line to `problems` if it has others."""
    name = f"{file.recording}/{file.name}"
    try:
        with (folder / name).open("rb") as stream:
            lines = stream.read(2 * MAX_STEP_BYTES).splitlines()
    except FileNotFoundError:  # A running service has deleted it to stay within its limit.
        return []
    except OSError as error:
        problems.append(f"Cannot read {name}: {error.strerror}.")
        return []
    parsed = [_parse_row(line) for line in lines if line.strip()]
    rows = [row | {"run": file.recording, file.unit: file.number} for row in parsed if row]
    if not rows or len(rows) < len(parsed):
        problems.append(f"{name} is damaged, and only its {len(rows)} intact rows were read.")
    return rows


def _parse_row(line: bytes) -> Row | None:
    try:
        row: Row = json.loads(line)
        row["rewards"] = [_to_reward(value) for value in row["rewards"]]
        n = len(row["rewards"])
        components = row.get("reward_components") or [None] * n
        row["reward_components"] = [_check_components(each or {}) for each in components]
        row["reward_errors"] = [dict(error) for error in row.get("reward_errors", ())]
        row["kept"] = list(row["kept"])
        optional = [row[key] for key in ("trainer_rewards", "response_lengths") if key in row]
        columns = (row["responses"], components, *optional)
    except (ValueError, TypeError, KeyError, AttributeError, OverflowError, RecursionError):
        return None
    is_whole = n > 0 and all(isinstance(each, list) and len(each) == n for each in columns)
    return row if is_whole else None


def _check_components(components: Mapping[str, Any]) -> Row:
    return {name: one | {"value": _to_reward(one["value"])} for name, one in components.items()}


def _to_reward(value: Any) -> float | None:
    return float(value) if value is not None and math.isfinite(value) else None


def pick_examples(rows: Sequence[Row]) -> list[Row]:
    """Return the groups with a step's highest reward, its lowest and its first failure, shortened.

    A file marks several groups as `best` or `worst`. Here, only these keep such a mark.
    """
    scored = [
        (reward, i) for i, row in enumerate(rows) for reward in row["rewards"] if reward is not None
    ]
    failed = [i for i, row in enumerate(rows) if _list_failed(row)]
    reasons: dict[int, list[str]] = defaultdict(list)
    if scored:
        reasons[max(scored, key=itemgetter(0))[1]].append("best")
        reasons[min(scored, key=itemgetter(0))[1]].append("worst")
    if failed:
        reasons[failed[0]].append("failed")
    return [_shorten_group(rows[i] | {"kept": reasons[i]}) for i in sorted(reasons)]


def _list_failed(row: Row) -> list[int]:
    """Return the indices of the responses whose reward, or a component of it, has failed."""
    return [
        i
        for i, components in enumerate(row["reward_components"])
        if row["rewards"][i] is None or any(map(_has_failed, components.values()))
    ]


def _has_failed(component: Row) -> bool:
    return component["value"] is None and component.get("code") != NotApplicable.code


def _shorten_group(row: Row) -> Row:
    """Keep the best and the worst response, and one that failed."""
    rewards = row["rewards"]
    scored = [i for i, reward in enumerate(rewards) if reward is not None]
    scored.sort(key=rewards.__getitem__)
    kept = sorted({*scored[:1], *scored[-1:], *_list_failed(row)[:1]})
    shared = ("run", "step", "burst", "kept", "prompt", "reward_truncated", "group_size")
    group = {key: row[key] for key in shared if key in row}
    for key in ("responses", "rewards", "response_lengths", "trainer_rewards", "reward_components"):
        if key in row:
            group[key] = [row[key][i] for i in kept]
    if "response_lengths" not in group:
        group["response_lengths"] = [_measure_length(row, each) for each in group["responses"]]
    if "prompt" in group:  # Otherwise a text is a whole conversation.
        separated = [_separate_reasoning(each) for each in group["responses"]]
        if separated != group["responses"]:
            group["separated"] = separated
    renamed = {f"responses[{old}]": f"responses[{new}]" for new, old in enumerate(kept)}
    group["reward_errors"] = [
        error | {"item": renamed[item]}
        for error in row["reward_errors"]
        if (item := str(error.get("item"))) in renamed
    ]
    return {key: _shorten(value, MAX_DEPTH) for key, value in group.items()}


def _measure_length(row: Row, response: Any) -> int | None:
    """Return the length of a response whose row does not state it, or None if it is unreadable."""
    try:
        if "prompt" in row:
            [response] = ask_of({"prompt": row["prompt"], "responses": [response]}).conversations
        return len(parse_response(response).full_text)
    except InvalidInput:
        return None


def _separate_reasoning(response: Any) -> Any:
    """Move inline reasoning to `reasoning_content`, which the page shows apart from the answer."""
    is_text = isinstance(response, str)
    messages = [{"role": "assistant", "content": response}] if is_text else response
    match messages:
        case [*earlier, {"role": "assistant", "content": str(text), **rest}]:
            split = split_reasoning(text)
            if split.reasoning and "reasoning_content" not in rest:
                parts = {"content": split.answer, "reasoning_content": split.reasoning}
                return [*earlier, {"role": "assistant", **parts, **rest}]
    return response


def _shorten(value: Any, depth: int) -> Any:
    """Remove the middle of long texts and lists, because the answer is at the end."""
    if not depth:
        return "[…]"
    if isinstance(value, str) and len(value) > MAX_CHARS:
        half = MAX_CHARS // 2
        return f"{value[:half]} [… {len(value) - MAX_CHARS:,} characters …] {value[-half:]}"
    if isinstance(value, dict):
        return {key: _shorten(item, depth - 1) for key, item in value.items()}
    if not isinstance(value, list):
        return value
    if len(value) > MAX_ITEMS:
        half = MAX_ITEMS // 2
        gap: Any = f"[… {len(value) - MAX_ITEMS:,} more …]"
        if isinstance(value[0], dict) and "role" in value[0]:
            gap = {"role": "…", "content": gap}
        value = [*value[:half], gap, *value[-half:]]
    return [_shorten(item, depth - 1) for item in value]
