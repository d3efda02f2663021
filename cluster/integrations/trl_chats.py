"""Builds the chats of TRL's completions, with their reasoning tags if the service needs them.

TRL's text lacks the special tokens, and a `<think>` that the template wrote. For a service with
`answer_only`, a completion with reasoning is therefore read from its ids, as in verl's manager.
"""

from __future__ import annotations

import re
from collections.abc import Mapping, Sequence
from functools import partial
from typing import Any
from weakref import WeakKeyDictionary

from cluster.data.conversation import make_user_message
from cluster.data.final_answer import has_reasoning
from cluster.data.response import split_reasoning
from cluster.data.rollout import read_rollout
from cluster.data.text.generation import THINK
from cluster.errors import InvalidInput
from cluster.integrations.answer_only import check_unmarked, fetch_answer_only, warn_about_reasoning
from cluster.integrations.policy_tokens import PolicyTokens, restore_special_tokens
from cluster.integrations.samples import build_conversation, to_messages
from cluster.types import Conversation, Message

_REASONING_WORD = re.compile("(?i)think|reasoning")
_RENDER_THE_PROMPTS = "apply the chat template to the dataset's prompts"
_policies: WeakKeyDictionary[Any, PolicyTokens] = WeakKeyDictionary()


def build_chats(
    score: Any, prompts: Sequence[Any], completions: Sequence[Any], columns: Mapping[str, Any]
) -> list[Conversation]:
    """Return the chats to pass to the function `score`, given TRL's arguments. This can block."""
    chats = [build_conversation(*pair) for pair in zip(prompts, completions, strict=True)]
    trainer = _find_trainer(columns, len(chats))
    if trainer is None:
        return chats
    answer_only = fetch_answer_only(_find_scorer(score))
    template = str(trainer.processing_class.chat_template)
    if answer_only is None and _REASONING_WORD.search(template):
        warn_about_reasoning(
            "TRL's hook cannot find out whether the scorer has that setting",
            "upgrade the service, and give `reward_func` a client's own `score` method or none",
        )
    if not answer_only:
        return chats
    reader = _CompletionReader(trainer)
    for i, row in enumerate(zip(prompts, completions, columns["completion_ids"], strict=True)):
        try:
            chats[i] = reader.read(*row) or chats[i]
        except InvalidInput as error:
            if not error.sample_fault:  # The service reports that kind of error itself.
                cause = "TRL's hook cannot read a prompt with the policy's chat template"
                warn_about_reasoning(cause, f"correct this error: {error}")
    return chats


def warn_without_ids(score: Any, chats: Sequence[Conversation], columns: Mapping[str, Any]) -> None:
    """Warn if `score` needed the token ids of the chats that it has scored. This can block."""
    if _find_trainer(columns, len(chats)) is not None:
        return
    check_unmarked(
        _find_scorer(score),
        chats,
        "TRL's hook did not get both `completion_ids` and `log_metric`",
        "use a current GRPOTrainer or RLOOTrainer, and pass on all its keyword arguments. For a "
        f"template that opens `<think>`, it is enough to {_RENDER_THE_PROMPTS}",
    )


def _find_scorer(score: Any) -> Any:
    while isinstance(score, partial):
        score = score.func
    return getattr(score, "__self__", None)


def _find_trainer(columns: Mapping[str, Any], n: int) -> Any:
    """Return the trainer if it has a tokenizer and has passed `n` lists of ids, or else None."""
    trainer = getattr(columns.get("log_metric"), "__self__", None)
    ids = columns.get("completion_ids")
    has_ids = ids is not None and len(ids) == n
    has_tokenizer = getattr(trainer, "processing_class", None) is not None
    return trainer if has_ids and has_tokenizer else None


class _CompletionReader:
    """Reads the completions of one call."""

    def __init__(self, trainer: Any) -> None:
        if trainer not in _policies:
            _policies[trainer] = _load_policy(trainer)
        self._policy = _policies[trainer]
        self._variables = getattr(trainer, "chat_template_kwargs", None) or {}
        self._has_own_rollouts = getattr(trainer, "rollout_func", None) is not None
        self._rendered: dict[str, str] = {}

    def read(self, prompt: Any, completion: Any, ids: Sequence[int]) -> Conversation | None:
        """Return the chat with its reasoning marked, or None if TRL's text is to be scored."""
        if isinstance(completion, str):
            completion = [{"role": "assistant", "content": completion}]
        if not completion or not _is_unparsed(completion[-1]):
            return None
        *earlier, last = completion
        text = last["content"]
        written = restore_special_tokens(self._policy.tokenizer, ids, text)
        if earlier:
            turn = self._read_turn_after_tools(text, ids)
        elif written is None:
            return None
        elif isinstance(prompt, str):
            reading = read_rollout(self._policy.converter, prompt, written, 0)
            return reading.to_conversation() if has_reasoning(reading.messages[-1]) else None
        elif _ends_with_assistant(prompt) and split_reasoning(text).prefill:
            return None  # An opening tag would make the prompt's last turn a part of the answer.
        else:
            seen = self._render(prompt)
            if self._has_own_rollouts:
                seen = _remove_prefill(seen, text)
            # Only the response is needed. The prompt stays TRL's, with its media.
            placeholder = [make_user_message("?")]
            turn = read_rollout(self._policy.converter, seen, written, 0, placeholder).messages[-1]
        return build_conversation(prompt, [*earlier, turn]) if has_reasoning(turn) else None

    def _read_turn_after_tools(self, text: str, ids: Sequence[int]) -> Message:
        """Return the last turn with the tag before it. The ids include its generation prompt."""
        written = self._policy.decode(ids)
        before = written.rpartition(text.strip())[0] if text.strip() else written
        prefill = THINK if before.rstrip().endswith(THINK) else ""
        return {"role": "assistant", "content": prefill + text}

    def _render(self, prompt: Any) -> str:
        key = repr(prompt)
        if key not in self._rendered:
            try:
                self._rendered[key] = self._policy.tokenizer.apply_chat_template(
                    prompt, add_generation_prompt=True, tokenize=False, **self._variables
                )
            except Exception as error:  # A template may raise any exception.
                message = f"the template raised {error!r:.200}; {_RENDER_THE_PROMPTS}"
                raise InvalidInput(message) from error
        return self._rendered[key]


def _ends_with_assistant(prompt: Any) -> bool:
    messages = to_messages(prompt)
    return bool(messages) and messages[-1].get("role") == "assistant"


def _remove_prefill(prompt: str, response: str) -> str:
    """Remove the template's `<think>`, unless the response shows that the policy has reasoned."""
    stripped = prompt.rstrip()
    if not stripped.endswith(THINK) or split_reasoning(response).reasoning is not None:
        return prompt
    cause = "TRL's hook cannot know whether `rollout_func` ends its prompts with `<think>`"
    warn_about_reasoning(cause, _RENDER_THE_PROMPTS)
    return stripped.removesuffix(THINK)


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


def _is_unparsed(message: Any) -> bool:
    """Return whether TRL has found neither reasoning nor tool calls in an assistant's turn."""
    if not isinstance(message, Mapping) or message.get("role") != "assistant":
        return False
    filled = {key for key, value in message.items() if value}
    return isinstance(message.get("content"), str) and filled <= {"role", "content"}
