"""Builds the chats of TRL's completions, with their reasoning tags if the service needs them.

TRL's text lacks the special tokens, and a `<think>` that the template wrote. If the service needs
them, a completion with reasoning is therefore read from its ids, as in verl's manager.
That takes the trainer's tokenizer. AsyncGRPOTrainer passes none, so the named policy's stands in.
"""

from __future__ import annotations

import re
from collections.abc import Mapping, Sequence
from functools import lru_cache, partial
from typing import Any
from weakref import WeakKeyDictionary

from cluster.data.conversation import make_user_message
from cluster.data.final_answer import has_reasoning
from cluster.data.response import split_reasoning
from cluster.data.rollout import read_rollout
from cluster.data.text.generation import THINK
from cluster.errors import InvalidInput
from cluster.integrations.answer_only import (
    NAME_THE_POLICY,
    TagAttempt,
    check_unmarked,
    choose_chat,
    fetch_readers,
    needs_tags,
    warn_about_reasoning,
)
from cluster.integrations.dropped_tags import has_ended, has_tags, is_plain_answer
from cluster.integrations.policy_text import find_converter, find_policy
from cluster.integrations.policy_tokens import PolicyTokens, restore_special_tokens
from cluster.integrations.readers import Readers
from cluster.integrations.samples import build_conversation, to_messages
from cluster.integrations.service import HookService
from cluster.types import Conversation, Message

_REASONING_WORD = re.compile("(?i)think|reasoning")
_RENDER_THE_PROMPTS = "apply the chat template to the dataset's prompts"
_UNKNOWN_VARIABLES = "TRL's hook cannot know whether `chat_template_kwargs` turn thinking on"
_UNKNOWN_TEMPLATE = (
    "a response ended without `</think>`, so TRL's hook cannot know whether the trainer uses the "
    "named policy's template, which opens `<think>`"
)
_PASS_THE_VARIABLES = (
    "name a policy with the trainer's template, and give the trainer `functools.partial(function, "
    "chat_template_kwargs=config.chat_template_kwargs)`"
)
_policies: WeakKeyDictionary[Any, PolicyTokens] = WeakKeyDictionary()


def build_chats(
    score: Any, prompts: Sequence[Any], completions: Sequence[Any], columns: Mapping[str, Any]
) -> list[Conversation]:
    """Return the chats to pass to the function `score`, given TRL's arguments. This can block."""
    chats = [build_conversation(*pair) for pair in zip(prompts, completions, strict=True)]
    scorer = _find_scorer(score)
    reader = _make_reader(scorer, columns) if _has_ids(columns, len(chats)) else None
    if reader is None:
        return chats
    for i, row in enumerate(zip(prompts, completions, columns["completion_ids"], strict=True)):
        with TagAttempt(reader.readers, reader.policy_reasons):
            if restored := reader.read(*row):
                chats[i] = choose_chat(scorer, reader.readers, chats[i], restored)
    return chats


def warn_without_ids(score: Any, chats: Sequence[Conversation], columns: Mapping[str, Any]) -> None:
    """Warn if `score` needed the token ids of the chats that it has scored. This can block."""
    scorer = _find_scorer(score)
    if not _has_ids(columns, len(chats)):
        check_unmarked(
            scorer,
            chats,
            "TRL's hook did not get `completion_ids`",
            "use a current GRPOTrainer or RLOOTrainer, and pass on all its keyword arguments. For "
            f"a template that opens `<think>`, it is enough to {_RENDER_THE_PROMPTS}",
        )
    elif _find_trainer(columns) is None and not _find_named_policy(scorer):
        check_unmarked(
            scorer,
            chats,
            "TRL's hook has no tokenizer for `completion_ids`",
            f"{NAME_THE_POLICY}. With GRPOTrainer or RLOOTrainer, it is enough to pass on all "
            "their keyword arguments",
        )


def _find_scorer(score: Any) -> Any:
    while isinstance(score, partial):
        score = score.func
    return getattr(score, "__self__", None)


def _has_ids(columns: Mapping[str, Any], n: int) -> bool:
    ids = columns.get("completion_ids")
    return ids is not None and len(ids) == n


def _find_trainer(columns: Mapping[str, Any]) -> Any:
    """Return the trainer if it has a tokenizer, or else None."""
    trainer = getattr(columns.get("log_metric"), "__self__", None)
    return None if getattr(trainer, "processing_class", None) is None else trainer


def _find_named_policy(scorer: Any) -> str | None:
    return find_policy(scorer._policy if isinstance(scorer, HookService) else None)


def _make_reader(scorer: Any, columns: Mapping[str, Any]) -> _CompletionReader | None:
    """Return a reader if `scorer` needs the tags and the policy's tokenizer is known."""
    trainer = _find_trainer(columns)
    if trainer is None:
        return _make_named_reader(scorer, columns)
    readers = _fetch_tag_readers(scorer, trainer.processing_class)
    if readers is None:
        return None
    with TagAttempt(readers, _mentions_reasoning(trainer.processing_class)):
        if trainer not in _policies:
            _policies[trainer] = _load_policy(trainer)
        variables = getattr(trainer, "chat_template_kwargs", None) or {}
        return _CompletionReader(readers, _policies[trainer], variables, trainer)
    return None


def _make_named_reader(scorer: Any, columns: Mapping[str, Any]) -> _CompletionReader | None:
    name = _find_named_policy(scorer)
    if not name:
        return None
    if isinstance(scorer, HookService):  # It loads the policy anyway.
        readers = _fetch_tag_readers(scorer, _load_named_policy(name).tokenizer)
    else:
        readers = fetch_readers(scorer)
    if readers is None or not needs_tags(readers):
        return None
    with TagAttempt(readers, policy_reasons=True):  # That is the reason to name a policy here.
        policy = _load_named_policy(name)
        return _CompletionReader(readers, policy, _find_given_variables(columns), None)
    return None


def _find_given_variables(columns: Mapping[str, Any]) -> Mapping[str, Any] | None:
    """Return the `chat_template_kwargs` that the user has bound to the function, or else None."""
    if "chat_template_kwargs" not in columns:
        return None
    given = columns["chat_template_kwargs"]
    if given is None:
        return {}
    return given if isinstance(given, Mapping) else None  # TRL ignores a column of this name.


def _fetch_tag_readers(scorer: Any, processor: Any) -> Readers | None:
    """Return the readers of `scorer` if they need the tags."""
    readers = fetch_readers(scorer)
    if readers is None and _mentions_reasoning(processor):
        warn_about_reasoning(
            "TRL's hook cannot find out whether the scorer has that setting",
            "upgrade the service, and give `reward_func` a client's own `score` method or none",
        )
    return readers if needs_tags(readers) else None


def _mentions_reasoning(processor: Any) -> bool:
    template = getattr(processor, "chat_template", None)
    return _REASONING_WORD.search(str(template)) is not None


class _CompletionReader:
    """Reads the completions of one call. The template's `variables` are None if unknown."""

    def __init__(
        self,
        readers: Readers,
        policy: PolicyTokens,
        variables: Mapping[str, Any] | None,
        trainer: Any,
    ) -> None:
        self.readers = readers
        self.policy_reasons = _mentions_reasoning(policy.tokenizer)
        self._is_answer_only = readers is Readers.ANSWER_ONLY
        self._policy = policy
        self._has_trainer = trainer is not None
        self._variables = variables
        self._has_own_rollouts = getattr(trainer, "rollout_func", None) is not None
        self._rendered: dict[str, str] = {}

    def read(self, prompt: Any, completion: Any, ids: Sequence[int]) -> Conversation | None:
        """Return the chat with its reasoning marked, or None if TRL's text is to be scored."""
        if isinstance(completion, str):
            completion = [{"role": "assistant", "content": completion}]
        if not completion or not _is_unparsed(completion[-1]):
            return None
        *earlier, last = completion
        try:
            if earlier:
                return self._read_after_tools(prompt, earlier, last["content"], ids)
            return self._read_first_turn(prompt, last["content"], ids)
        except InvalidInput as error:
            if not error.sample_fault:  # The service reports that kind of error itself.
                cause = "TRL's hook cannot read a prompt with the policy's chat template"
                self._warn(cause, f"correct this error: {error}")
            return None

    def _warn(self, cause: str, remedy: str) -> None:
        if self._is_answer_only or self.policy_reasons:
            warn_about_reasoning(cause, remedy, self.readers)

    def _read_first_turn(self, prompt: Any, text: str, ids: Sequence[int]) -> Conversation | None:
        converter = self._policy.converter
        written = restore_special_tokens(self._policy.tokenizer, ids, text)
        if written is None:
            if not self._has_trainer and text.strip() not in self._policy.decode(ids):
                cause = "the named policy's tokenizer gives another text for `completion_ids`"
                self._warn(cause, NAME_THE_POLICY)
            return None
        if not self._is_answer_only and is_plain_answer(converter, written):
            return None
        if isinstance(prompt, str):
            reading = read_rollout(converter, prompt, written, 0)
            turn = reading.messages[-1]
            chat = reading.to_conversation()
        elif _ends_with_assistant(prompt) and split_reasoning(text).prefill:
            return None  # An opening tag would make the prompt's last turn a part of the answer.
        else:
            seen = self._render(prompt)
            if self._has_own_rollouts:
                seen = self._remove_prefill(seen, text)
            elif doubt := self._doubt_prefill(seen, written, ids):
                self._warn(doubt, _PASS_THE_VARIABLES)
                return None
            # Only the response is needed. The prompt stays TRL's, with its media.
            placeholder = [make_user_message("?")]
            turn = read_rollout(converter, seen, written, 0, placeholder).messages[-1]
            chat = build_conversation(prompt, [turn])
        return chat if has_reasoning(turn) or has_tags(converter, written) else None

    def _read_after_tools(
        self, prompt: Any, earlier: list[Any], text: str, ids: Sequence[int]
    ) -> Conversation | None:
        written = self._policy.decode(ids)
        has_no_tag = split_reasoning(text).reasoning is None
        if not self._is_answer_only and has_no_tag and has_ended(self._policy.converter, written):
            return None  # as in `is_plain_answer`
        if self._has_trainer:
            turn = _read_turn_after_tools(text, written)
        else:
            turn = self._render_turn_after_tools([*to_messages(prompt), *earlier], text, ids)
        return build_conversation(prompt, [*earlier, turn]) if has_reasoning(turn) else None

    def _remove_prefill(self, prompt: str, response: str) -> str:
        """Remove the template's `<think>`, unless the response shows that the policy reasoned."""
        stripped = prompt.rstrip()
        if not stripped.endswith(THINK) or split_reasoning(response).reasoning is not None:
            return prompt
        cause = "TRL's hook cannot know whether `rollout_func` ends its prompts with `<think>`"
        self._warn(cause, _RENDER_THE_PROMPTS)
        return stripped.removesuffix(THINK)

    def _doubt_prefill(self, prompt: str, written: str, ids: Sequence[int]) -> str:
        """Return why `prompt` may not tell whether `written` starts in a `<think>`, or ""."""
        if self._variables is not None or split_reasoning(written).reasoning is not None:
            return ""
        if _has_think_switch(self._policy):
            return _UNKNOWN_VARIABLES
        has_stop = len(ids) > 0 and int(ids[-1]) in self._policy.stop_ids
        return _UNKNOWN_TEMPLATE if has_stop and prompt.rstrip().endswith(THINK) else ""

    def _render_turn_after_tools(
        self, history: list[Any], text: str, ids: Sequence[int]
    ) -> Message:
        """Return the last turn with its template's tag. AsyncGRPO's ids lack generation prompts."""
        if _was_edited(self._policy.decode(ids), text):
            return {"role": "assistant", "content": text}
        seen = self._render(history)
        prefill = ""
        if doubt := self._doubt_prefill(seen, text, ids):
            self._warn(doubt, _PASS_THE_VARIABLES)
        elif seen.rstrip().endswith(THINK):
            prefill = THINK
        return {"role": "assistant", "content": prefill + text.removeprefix(prefill)}

    def _render(self, prompt: Any) -> str:
        key = repr(prompt)
        variables = self._variables or {}
        if key not in self._rendered:
            try:
                self._rendered[key] = self._policy.tokenizer.apply_chat_template(
                    prompt, add_generation_prompt=True, tokenize=False, **variables
                )
            except Exception as error:  # A template may raise any exception.
                message = f"the template raised {error!r:.200}; {_RENDER_THE_PROMPTS}"
                raise InvalidInput(message) from error
        return self._rendered[key]


def _read_turn_after_tools(text: str, written: str) -> Message:
    """Return the last turn with the tag before it. `written` includes its generation prompt."""
    before = written.rpartition(text.strip())[0] if text.strip() else written
    prefill = THINK if before.rstrip().endswith(THINK) else ""
    return {"role": "assistant", "content": prefill + text}


def _was_edited(written: str, text: str) -> bool:
    """Return whether the last turn's `text` differs from `written`, or has lost its reasoning."""
    if not text.strip():
        return False
    before, found, _ = written.rpartition(text.strip())
    return not found or before.rstrip().endswith("</think>")


def _ends_with_assistant(prompt: Any) -> bool:
    messages = to_messages(prompt)
    return bool(messages) and messages[-1].get("role") == "assistant"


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


@lru_cache(maxsize=4)
def _load_named_policy(name: str) -> PolicyTokens:
    from cluster.engine.encoding.policy import find_eos_ids, find_stop_ids, load_policy_tokenizer

    find_converter(name)  # This loads the tokenizer under a lock.
    tokenizer = load_policy_tokenizer(name)
    model = tokenizer.name_or_path
    return PolicyTokens(tokenizer, stop_ids=find_stop_ids(model), eos_ids=find_eos_ids(model))


@lru_cache(maxsize=4)
def _has_think_switch(policy: PolicyTokens) -> bool:
    """Return whether a variable may decide if the template ends a prompt with `<think>`."""
    from jinja2 import Environment

    from cluster.engine.encoding.template_roles import list_template_sources

    source = "".join(list_template_sources(policy.tokenizer))
    names = {text for _, kind, text in Environment().lex(source) if kind == "name"}
    names.discard("reasoning_content")
    return THINK in source and any(map(_REASONING_WORD.search, names))


def _is_unparsed(message: Any) -> bool:
    """Return whether TRL has found neither reasoning nor tool calls in an assistant's turn."""
    if not isinstance(message, Mapping) or message.get("role") != "assistant":
        return False
    filled = {key for key, value in message.items() if value}
    return isinstance(message.get("content"), str) and filled <= {"role", "content"}
