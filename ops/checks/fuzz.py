"""Fuzzes the parsers of requests, conversations, templated text, rows and verdicts.

    python ops/fuzz.py [--seconds 60] [--seed 0] [--target rows]

A parser must return a result or raise a `RewardError`, in time that is linear in its input. Each
case changes a valid example at random, and repeats or nests some of its parts. It runs at two
sizes, and its target and seed reproduce it. Everything runs in this process, without a network.
"""

from __future__ import annotations

import gc
import json
import signal
import sys
import time
import traceback
import warnings
from collections.abc import Callable, Iterator, Sequence
from contextlib import suppress
from dataclasses import dataclass
from functools import cache
from itertools import count, islice
from random import Random
from typing import Any, get_args

import click

from cluster.client.http.request import serialize_items
from cluster.config import EngineConfig, HttpConfig
from cluster.config.judges import JudgeConfig
from cluster.config.loader import parse_config
from cluster.data.converter import BUILT_IN, Converter
from cluster.data.files.formats import ask_of
from cluster.data.files.json_rows import parse_text
from cluster.data.files.jsonl import Row, to_json_line
from cluster.data.response import parse_response
from cluster.data.results import catch_invalid
from cluster.data.text.query import split_query
from cluster.encoding.encoder import ChatEncoder
from cluster.encoding.policy import build_policy_parser
from cluster.encoding.tokenizer import load_tokenizer
from cluster.errors import RewardError
from cluster.rewards.judges.verdict import VerdictParser
from cluster.serving.http.dialects.table import ENDPOINTS
from cluster.serving.http.item_parser import parse_single_conversation
from cluster.serving.http.json_body import parse_object
from cluster.serving.http.request_parser import (
    build_dialect_query,
    check_query_groups,
    parse_rank_request,
    parse_score_request,
)
from cluster.types import Dialect

REPEATS = 500
"""A case repeats its parts this often, and then `GROWTH` times as often."""
GROWTH = 8
MAX_SLOWDOWN = 4 * GROWTH
"""The larger run fails if it is this much slower, and takes over `MIN_SECONDS` of CPU time."""
MIN_SECONDS = 0.1
MAX_SECONDS = 5.0
"""Any run is stopped after this time."""

TEMPLATE = (
    "{% if tools %}<|im_start|>system\n{% for tool in tools %}{{ tool | tojson }}\n{% endfor %}"
    "<|im_end|>\n{% endif %}{% for m in messages %}<|im_start|>{{ m.role }}\n{{ m.content }}"
    "{% for call in m.tool_calls or [] %}<tool_call>{{ call.function | tojson }}</tool_call>"
    "{% endfor %}<|im_end|>\n{% endfor %}"
    "{% if add_generation_prompt %}<|im_start|>assistant\n{% endif %}"
)
FRAGMENTS = (
    *" \n\t\r\"'`\\[]{}<>(:,.-0a\0\ud800é“",
    *("<think>", "</think>", "<tool_call>", "</tool_call>", "<|im_start|>", "<|im_end|>", "<s>"),
    *("</s>", "[INST]", "[/INST]", "<|eot_id|>", "<|endoftext|>", "<pad>", "\n\nHuman: ", "```"),
    *("\n\nAssistant: ", "<|im_start|>user\n", "Score: 7", "score (", "[[", "1e999", '{"a":', ". "),
    *("{'role': ", "array(", " out of ", "> "),
)
VALUES: tuple[Any, ...] = (None, True, 0, -1, 1.5, 10**30, "", "x", "user", [], {}, [[]], [1, 2])

USER = {"role": "user", "content": "Hi"}
REPLY = {"role": "assistant", "content": "Hello."}
FUNCTION = {"name": "f", "arguments": {"x": [1]}}
CALL = {"role": "assistant", "content": "", "tool_calls": [{"function": FUNCTION}]}
TOOLS = [{"type": "function", "function": {"name": "f", "parameters": {"type": "object"}}}]
EPISODE = [USER, CALL, {"role": "tool", "content": "1"}, REPLY]
API_ITEMS = [
    {"role": "user", "content": [{"type": "input_text", "text": "Hi"}]},
    {"type": "reasoning", "summary": [{"text": "Let me think about this question for a moment."}]},
    {"type": "function_call", "name": "f", "arguments": '{"x": [1]}', "call_id": "1"},
    {"type": "function_call_output", "output": "1", "call_id": "1"},
    REPLY,
]
SHAREGPT = [
    {"from": "human", "value": "Hi"},
    {"from": "function_call", "value": json.dumps(FUNCTION)},
    {"from": "observation", "value": "1"},
    {"from": "gpt", "value": "Hello."},
]
TEXTS = (
    "<|im_start|>user\nHi<|im_end|>\n<|im_start|>assistant\n<think>\nHm.\n</think>\nYes<|im_end|>",
    '<|im_start|>system\n{"name": "f"}\n<|im_end|>\n<|im_start|>user\nHi<|im_end|>\n<|im_start|>'
    f"assistant\n<tool_call>{json.dumps(FUNCTION)}</tool_call><|im_end|>\n",
    "<|begin_of_text|><|start_header_id|>user<|end_header_id|>\n\nHi<|eot_id|>"
    "<|start_header_id|>assistant<|end_header_id|>\n\nYes<|eot_id|>",
    "<s>[INST] <<SYS>>\nBe terse.\n<</SYS>>\n\nHi [/INST] Yes </s>",
    "<bos><start_of_turn>user\nHi<end_of_turn>\n<start_of_turn>model\nYes<end_of_turn>\n",
    "<|start|>user<|message|>Hi<|end|><|start|>assistant<|channel|>final<|message|>Yes<|return|>",
    "\n\nHuman: Hi\n\nAssistant: Yes",
)
ITEMS = (
    {"messages": EPISODE, "tools": TOOLS, "fields": {"answer": [1]}, "group": 1},
    {"messages": API_ITEMS, "chat_template_kwargs": {"tools_first": [True]}},
    {"messages": SHAREGPT},
    {"prompt": [USER], "response": "Hello.", "tools": TOOLS},
    {"text": TEXTS[0]},
    {"ids": [5, 6]},
)
GROUP = {"prompt": [USER, REPLY, USER], "responses": ["Yes", "No"], "tools": TOOLS}
REQUESTS = (
    *({"conversations": [item], "priority": 0, "deadline_s": 9, "step": 1} for item in ITEMS),
    {"conversations": [GROUP], "per_turn": True, "rewards": ["a"], "adapter": "", "job": "j"},
    {"conversations": [GROUP], "transforms": [{"name": "centre", "parameters": {}}]},
    GROUP,
    {"query": [TEXTS[0]], "prompts": [TEXTS[0][:50]], "labels": ["1"]},
    {"prompt": [USER], "response": "Yes", "label": {"a": 1}},
    {"model": "m", "input": ["Hi"], "messages": [USER, REPLY], "truncate_prompt_tokens": 9},
    {"text_1": "Hi", "text_2": ["Yes"], "query": "Hi", "documents": ["Yes"], "top_n": 1},
    {"inputs": [["Hi", "Yes"]], "text": ["Hi"], "input_ids": [[1, 2]], "texts": ["Yes"]},
    {"inputs": [{"name": "sentences", "datatype": "BYTES", "shape": [1, 1], "data": [["Hi"]]}]},
)
ROWS = (
    {"messages": EPISODE, "tools": json.dumps(TOOLS), "id": [1]},
    {"messages": json.dumps(EPISODE)},
    {"messages": repr(EPISODE)},
    {"conversations": SHAREGPT, "system": "Be terse."},
    {"prompt": [USER], "chosen": [REPLY], "rejected": "No."},
    {"chosen": TEXTS[-1], "rejected": TEXTS[-1] + "?"},
    {"prompt": "Hi", "responses": ["Yes", {"text": "No"}]},
    {"instruction": "Hi", "input": "", "output": "Yes", "history": [["a", "b"]]},
    {"input": "user\nHi\nassistant\n", "output": "Yes", "score": 1, "step": 1},
    {"responses_create_params": {"input": "Hi"}, "response": {"output": API_ITEMS[1:]}},
)
JUDGES: tuple[dict[str, Any], ...] = (
    {},
    {"json_verdict": True},
    {"labels": {"yes": 1, "no": 0}},
    {"rubric": {"style": {"text": "Is it clear?"}}},
)
REPLIES = (
    'It says "Score: 9". I rate it (fairly) 7.\n> quoted\nFinal score: 7/10',
    "<think>Hm.</think>\nVerdict: yes [[yes]]",
    '```json\n{"reason": "Clear.", "score": 7, "style": 3}\n```',
)


class Mutator:
    """Changes examples. One seed gives the same changes, whatever the number of `repeats`."""

    def __init__(self, seed: int, repeats: int) -> None:
        self.random = Random(seed)
        self._repeats = repeats

    def change_text(self, text: str) -> str:
        """Insert, delete or repeat up to three parts of a text."""
        random = self.random
        pieces = [*text, ""]
        for _ in range(random.randint(1, 3)):
            start = random.randrange(len(pieces))
            end = min(len(pieces), start + random.randint(1, 60))
            fragment = "".join(random.choices(FRAGMENTS, k=random.randint(1, 2)))
            match random.randrange(5):
                case 0:
                    pieces[start:end] = [""] * (end - start)
                case 1:
                    pieces[start] += fragment
                case 2:
                    pieces[start] = text[start:end] * self._repeats + pieces[start]
                case 3:
                    pieces[start] += "[" * self._repeats + "]" * self._repeats
                case _:
                    pieces[start] += fragment * self._repeats
        return "".join(pieces)

    def change_json(self, example: Any) -> str:
        """Replace, drop, nest or repeat up to three values, and return the result as JSON."""
        random = self.random
        root = json.loads(json.dumps([example]))
        places = list(_list_places(root[0]))
        # No repeated value contains another repetition, which would square the size.
        for parent, key in random.sample(places, min(len(places), random.randint(1, 3))):
            value = parent[key]
            kind = random.randrange(6)
            if kind == 0:
                parent[key] = random.choice(VALUES)
            elif kind == 1:
                depth = random.choice((90, 125, 140, 300, 900, self._repeats))
                opening, closing = random.choice((("[", "]"), ('{"function":', "}")))
                parent[key] = _Raw(opening * depth + "0" + closing * depth)
            elif isinstance(value, str) and (kind < 4 or isinstance(parent, dict)):
                parent[key] = self.change_text(value)
            elif isinstance(parent, list):
                parent[key] = _Raw(",".join([_dump(value, 400)] * self._repeats))
            elif isinstance(value, list) and value:
                parent[key] = _Raw(f"[{','.join([_dump(value, 400)[1:-1]] * self._repeats)}]")
            else:
                parent[key] = _Raw("")
        return _dump(root[0])


class _Raw(str):
    """A value that is already JSON, or "" for a key to drop."""


def _list_places(value: Any) -> Iterator[tuple[Any, Any]]:
    keys = value if isinstance(value, dict) else range(len(value) * isinstance(value, list))
    for key in keys:
        yield value, key
        if isinstance(value[key], dict | list):
            yield from _list_places(value[key])


def _dump(value: Any, max_chars: int | None = None) -> str:
    """Serialize a changed example. With `max_chars`, earlier large changes become null."""
    if isinstance(value, dict):
        pairs = ((json.dumps(key), _dump(one, max_chars)) for key, one in value.items())
        return "{" + ",".join(f"{key}:{text}" for key, text in pairs if text) + "}"
    if isinstance(value, list):
        return "[" + ",".join(_dump(one, max_chars) for one in value) + "]"
    text = value if isinstance(value, _Raw) else json.dumps(value)
    return "null" if max_chars and len(text) > max_chars // 2 else text


_ENGINE = EngineConfig(model="tiny", chat_template=TEMPLATE, max_tokens=1024)


@cache
def _load_encoder() -> ChatEncoder:
    return ChatEncoder.load(_ENGINE)


@cache
def _load_converter() -> Converter:
    tokenizer = load_tokenizer(_ENGINE)
    tokenizer.add_tokens(["<|im_start|>", "<|im_end|>"], special_tokens=True)
    return Converter(build_policy_parser(tokenizer))


@cache
def _load_verdict_parsers() -> list[VerdictParser]:
    configs = (parse_config(JudgeConfig, settings) for settings in JUDGES)
    return [*map(VerdictParser, configs)]


def _parse_request(text: str) -> None:
    body = parse_object(text.encode())
    limits = HttpConfig()
    for parse in (parse_score_request, parse_rank_request):
        with suppress(RewardError):
            check_query_groups(parse(body, limits), body)
    for endpoint in (one for name in get_args(Dialect) for one in ENDPOINTS[name]):
        with suppress(RewardError):
            if endpoint.accepts(body):
                parsed = endpoint.parse(body)
                conversations = list(islice(parsed.conversations_N, limits.max_items + 1))
                build_dialect_query(conversations, parsed.priority, limits)


def _parse_conversation(text: str) -> None:
    with suppress(RecursionError):  # A Python caller's values can be deeper than a request's.
        item = None
        item = json.loads(text)
    if not isinstance(item, dict):
        return
    fields = {"fields": item.pop("fields", None), "group": item.pop("group", None)}
    conversation = parse_single_conversation(item)
    try:
        encoded = _load_encoder().encode_all([conversation, ("Hi", "Hello.")])
        sent = serialize_items([conversation, ("Hi", "Hello.")], [fields, {}])
    except RewardError as error:
        raise AssertionError("one conversation failed its call") from error
    assert not isinstance(encoded[1], RewardError)
    assert isinstance(sent[1], bytes)
    _ = parse_response(conversation).answer


def _parse_templated(text: str) -> None:
    middle = len(text) * 3 // 4
    catch_invalid(split_query, text, text[1:middle] + " ")
    for converter in (BUILT_IN, _load_converter()):
        catch_invalid(converter.read, text)
        catch_invalid(converter.read, (text[:middle], text[middle:]))
    _ = parse_response(("Hi", text)).answer


def _parse_row(text: str) -> None:
    row = parse_text(1, text)
    if isinstance(row, Row):
        to_json_line(row.value)
        ask_of(row.value)


def _parse_verdict(text: str) -> None:
    for parser in _load_verdict_parsers():
        for reply, quotable in ((text, "Hello."), (REPLIES[0], text)):
            reward = parser.parse(reply, quotable)
            assert reward is None or 0 <= reward <= 10
            parser.exceeds_range(reply, quotable)


@dataclass(frozen=True)
class Target:
    """A parser and its valid examples, which are texts or JSON values."""

    parse: Callable[[str], None]
    examples: Sequence[Any]

    def generate(self, seed: int, repeats: int) -> str:
        """Return the input of the case `seed`."""
        mutator = Mutator(seed, repeats)
        example = mutator.random.choice(self.examples)
        return (mutator.change_text if isinstance(example, str) else mutator.change_json)(example)

    def run(self, text: str) -> float:
        """Parse `text`, and return the CPU seconds. Any exception is a fault of the parser."""
        started = time.process_time()
        with suppress(RewardError), warnings.catch_warnings(action="ignore"):
            self.parse(text)
        return time.process_time() - started


TARGETS = {
    "requests": Target(_parse_request, REQUESTS),
    "conversations": Target(_parse_conversation, ITEMS),
    "text": Target(_parse_templated, TEXTS),
    "rows": Target(_parse_row, ROWS),
    "verdicts": Target(_parse_verdict, REPLIES),
}


class _Stopped(BaseException):
    """A run exceeded `MAX_SECONDS`. Parsers do not catch this class."""


def _stop(*_: object) -> None:
    raise _Stopped(f"over {MAX_SECONDS:g} s")


def find_fault(target: Target, seed: int) -> str | None:
    """Run one case at both sizes, and describe its fault, if any."""
    small, large = (target.generate(seed, n) for n in (REPEATS, GROWTH * REPEATS))
    signal.signal(signal.SIGVTALRM, _stop)
    signal.setitimer(signal.ITIMER_VIRTUAL, MAX_SECONDS)
    try:
        target.run(target.generate(seed, 2))
        small_s = target.run(small)
        large_s = target.run(large)
        if large_s > max(MIN_SECONDS, MAX_SLOWDOWN * small_s):  # A busy machine causes outliers.
            large_s = min(large_s, target.run(large))
    except (Exception, _Stopped) as error:
        place = traceback.extract_tb(error.__traceback__)[-2 if type(error) is _Stopped else -1]
        return f"{error!r:.100} at {place.filename}:{place.lineno}"
    finally:
        signal.setitimer(signal.ITIMER_VIRTUAL, 0)
    if large_s > max(MIN_SECONDS, MAX_SLOWDOWN * small_s):
        return f"{len(small)} characters take {small_s:.3f} s, and {len(large)} {large_s:.2f} s"
    return None


@click.command(help=__doc__)
@click.option("--seconds", default=60.0, help="The CPU time to spend on all targets together.")
@click.option("--seed", default=0, help="The seed of the first case.")
@click.option("--target", "names", multiple=True, type=click.Choice(list(TARGETS)))
def main(seconds: float, seed: int, names: Sequence[str]) -> None:
    names = names or list(TARGETS)
    n_faults = 0
    _load_encoder(), _load_converter(), _load_verdict_parsers()
    gc.disable()  # A collection takes time in proportion to the imported libraries.
    for name in names:
        end = time.process_time() + seconds / len(names)
        for case in count(seed):
            if fault := find_fault(TARGETS[name], case):
                n_faults += 1
                click.echo(f"--target {name} --seed {case}: {fault}")
                click.echo(f"    with 2 repeats: {TARGETS[name].generate(case, 2)!a:.400}")
            gc.collect(0)
            if time.process_time() > end:
                click.echo(f"{name}: {case - seed + 1} cases")
                break
    sys.exit(bool(n_faults))


if __name__ == "__main__":
    main()
