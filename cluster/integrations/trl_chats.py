"""Builds the chats of TRL's completions from what the policy wrote.

TRL's text lacks the special tokens, and a `<think>` that the template wrote. A completion is
therefore read from its ids, as in verl's manager. That takes the trainer's tokenizer.
AsyncGRPOTrainer scores in another process, so the named policy's stands in there.
"""

from __future__ import annotations

import traceback
from collections.abc import Mapping, Sequence
from contextlib import suppress
from functools import partial
from typing import Any
from weakref import WeakKeyDictionary

from cluster.data.response import split_reasoning
from cluster.data.results import catch_invalid
from cluster.data.rollout import read_rollout
from cluster.data.sample import Reading
from cluster.data.text.generation import THINK
from cluster.errors import InvalidInput
from cluster.integrations.policy_tokens import (
    PolicyTokens,
    find_policy_tokens,
    restore_special_tokens,
)
from cluster.integrations.samples import build_conversation, to_messages
from cluster.integrations.service import HookService
from cluster.integrations.turn_reader import TurnReader
from cluster.types import Conversation, Message

_PASS_THE_VARIABLES = (
    "give the trainer `functools.partial(function, chat_template_kwargs=...)` with the variables "
    "of its prompts, or with `{}` if it sets none"
)
_policies: WeakKeyDictionary[Any, PolicyTokens] = WeakKeyDictionary()


def build_chats(
    score: Any, prompts: Sequence[Any], completions: Sequence[Any], columns: Mapping[str, Any]
) -> list[Conversation]:
    """Return the chats to pass to the function `score`, given TRL's arguments. This can block.

    Raises:
        ConfigError: The policy's tokenizer, or a variable of its template, is needed but unknown.
    """
    ids: Any = columns.get("completion_ids")
    has_ids = ids is not None and len(ids) == len(prompts)
    reader = _make_reader(score, columns, has_ids)
    if columns.get("image") is not None:
        prompts = [_add_image(*pair) for pair in zip(prompts, columns["image"], strict=True)]
    rows = zip(prompts, completions, ids if has_ids else [None] * len(prompts), strict=True)
    chats = []
    for prompt, completion, own_ids in rows:
        chat = None
        if reader:
            with suppress(InvalidInput):  # The service reports what is wrong with the sample.
                chat = _read(reader, prompt, completion, own_ids)
        chats.append(build_conversation(prompt, completion) if chat is None else chat)
    return chats


def _add_image(prompt: Any, image: Any) -> Any:
    """Fill the image parts that OnlineDPOTrainer leaves empty."""
    if isinstance(prompt, str) or image is None:
        return prompt

    def fill(part: Any) -> Any:
        keys = [key for key, value in part.items() if value is not None]
        is_empty = keys == ["type"] and part["type"] == "image"
        return {**part, "image": image} if is_empty else part

    return [
        {**message, "content": [*map(fill, message["content"])]}
        if isinstance(message.get("content"), list)
        else message
        for message in prompt
    ]


def _make_reader(score: Any, columns: Mapping[str, Any], has_ids: bool) -> TurnReader | None:
    variables = _find_given_variables(columns)
    trainer: Any = getattr(columns.get("log_metric"), "__self__", None)
    if trainer is None and has_ids:
        trainer = _find_calling_trainer()
    if getattr(trainer, "processing_class", None) is None:
        policy = find_policy_tokens(_get_policy_name(score), has_ids)
        return TurnReader(policy, variables, _PASS_THE_VARIABLES) if policy else None
    if trainer not in _policies:
        _policies[trainer] = _load_policy(trainer)
    if variables is None:
        own = getattr(trainer, "chat_template_kwargs", None)
        renders_prompts = getattr(trainer, "rollout_func", None) is None
        variables = own or ({} if renders_prompts else None)
    return TurnReader(_policies[trainer], variables, _PASS_THE_VARIABLES)


def _find_calling_trainer() -> Any:
    """Return the trainer that is calling the hook, since OnlineDPOTrainer passes no trace of it."""
    for frame, _ in traceback.walk_stack(None):
        if frame.f_code.co_name.startswith("_calculate_rewards"):
            return frame.f_locals.get("self")
    return None


def _get_policy_name(score: Any) -> str | None:
    while isinstance(score, partial):
        score = score.func
    scorer = getattr(score, "__self__", None)
    return scorer._policy if isinstance(scorer, HookService) else None


def _find_given_variables(columns: Mapping[str, Any]) -> Mapping[str, Any] | None:
    """Return the `chat_template_kwargs` that the user has bound to the function, or else None."""
    if "chat_template_kwargs" not in columns:
        return None
    given = columns["chat_template_kwargs"]
    if given is None:
        return {}
    return given if isinstance(given, Mapping) else None  # TRL ignores a column of this name.


def _load_policy(trainer: Any) -> PolicyTokens:
    processor = trainer.processing_class
    tokenizer = getattr(processor, "tokenizer", processor)
    template = getattr(trainer, "chat_template", None) or processor.chat_template
    stop_ids = []
    for owner in (trainer, getattr(trainer, "model", None)):
        config = getattr(owner, "generation_config", None)
        eos = getattr(config, "eos_token_id", None)
        stop_ids += [eos] if isinstance(eos, int) else list(eos or ())
    return PolicyTokens(tokenizer, template, stop_ids)


def _read(
    reader: TurnReader, prompt: Any, completion: Any, ids: Sequence[int] | None
) -> Conversation | None:
    """Return the chat as the policy wrote it, or None if TRL's messages are to be scored."""
    if not isinstance(prompt, str):
        reader.check(to_messages(prompt))
    if isinstance(completion, str):
        completion = [{"role": "assistant", "content": completion}]
    if not completion or not _is_text_turn(completion[-1]):
        return None
    *earlier, last = completion
    if earlier:
        turn = _read_after_tools(reader, prompt, earlier, last, ids)
        return build_conversation(prompt, [*earlier, turn])
    written = _find_written(reader.policy, last, ids)
    if written is None:
        return None
    if isinstance(prompt, str):
        return _read_pair(reader.policy, prompt, written)
    if _ends_with_assistant(prompt) and split_reasoning(last["content"]).prefill:
        return None  # An opening tag would make the prompt's last turn a part of the answer.
    return build_conversation(prompt, [reader.read(prompt, written)])


def _find_written(policy: PolicyTokens, turn: Any, ids: Sequence[int] | None) -> str | None:
    """Return the text from which TRL has made a turn, or None if the user has edited the turn."""
    text: str = turn["content"]
    reasoning = _get_reasoning(turn)
    if ids is None:
        return None if reasoning else text
    written = policy.decode(ids)
    body = policy.strip_stops(written).strip()
    answer = policy.strip_stops(text).strip()  # TRL's parser may leave a stop token.
    if reasoning:
        # TRL's parser also takes an answer that more reasoning follows.
        has_answer = any(part.rstrip().endswith(answer) for part in (body, *body.split(THINK)))
        return written if reasoning in written and has_answer else None
    return written if body == answer else restore_special_tokens(policy.tokenizer, ids, text)


def _read_pair(policy: PolicyTokens, prompt: str, written: str) -> Conversation:
    reading = catch_invalid(read_rollout, policy.converter, prompt, written, 0)
    if isinstance(reading, Reading):
        return reading.to_conversation()
    return prompt, policy.strip_stops(written)  # The service reads it, or says why it cannot.


def _read_after_tools(
    reader: TurnReader, prompt: Any, earlier: list[Any], last: Message, ids: Sequence[int] | None
) -> Message:
    """Return the last turn with its template's `<think>`. TRL has parsed the earlier ones."""
    text = last["content"]
    if _get_reasoning(last) or (ids is not None and _was_edited(reader.policy.decode(ids), text)):
        return last
    before = [{"role": "user", "content": prompt}] if isinstance(prompt, str) else prompt
    start = reader.find_start([*before, *earlier])
    return start.complete(text) if start.prefill.strip() == THINK else last


def _was_edited(written: str, text: str) -> bool:
    """Return whether the last turn's `text` differs from `written`, or has lost its reasoning."""
    if not text.strip():
        return False
    before, found, _ = written.rpartition(text.strip())
    return not found or before.rstrip().endswith("</think>")


def _ends_with_assistant(prompt: Any) -> bool:
    messages = to_messages(prompt)
    return bool(messages) and messages[-1].get("role") == "assistant"


def _is_text_turn(message: Any) -> bool:
    """Return whether a message is an assistant's turn without tool calls or parts."""
    if not isinstance(message, Mapping) or message.get("role") != "assistant":
        return False
    filled = {key for key, value in message.items() if value}
    has_only_text = filled <= {"role", "content", "reasoning_content", "thinking"}
    return has_only_text and isinstance(message.get("content"), str)


def _get_reasoning(turn: Mapping[str, Any]) -> str:
    """Return the reasoning that TRL's parser has found in a turn, or ""."""
    return str(turn.get("reasoning_content") or turn.get("thinking") or "").strip()
