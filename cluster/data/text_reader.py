"""Reads a policy's text back into messages: a prompt and its response, or one whole text.

Templated text is read with the first of these that explains it completely: the policy's template,
the reward model's template, a built-in frame. Text with markers that nothing explains is an error.
The content of messages is never parsed.
"""

from __future__ import annotations

import logging
import re
from collections.abc import Callable
from dataclasses import replace
from functools import cache, lru_cache, partial
from itertools import islice
from typing import Any, NamedTuple

from cluster.data.conversation import append_response
from cluster.data.results import catch_invalid
from cluster.data.sample import Reading, ToolUse
from cluster.data.text import frames
from cluster.data.text.generation import (
    GenerationFormat,
    continue_turn,
    find_plain_prefill,
    strip_empty_reasoning,
)
from cluster.data.text.template_parser import ParsedPrompt, TemplateParser
from cluster.errors import InvalidInput
from cluster.types import ChatWithTools, ForeignTemplate, Message

logger = logging.getLogger(__name__)

POLICY = "policy"
"""The name of the policy's template in `Score.retemplated`."""
CACHED_PROMPTS = 64
"""How many parsed prompts are kept, since the responses to one prompt arrive together."""
MAX_HEADER_PIECES = 6
_HEADER_PIECE = re.compile(r"<[^<>]{1,40}>|\w{1,20}|\s{1,4}|:")
_ROLES = ("system", "user", "assistant")
_SMOLLM3_HEADER = "<|im_start|>system\n## Metadata\n\nKnowledge Cutoff Date: "
"""SmolLM3 has Qwen's markers, but leaves this turn open."""
_ANY_ENDING = GenerationFormat((*frames.ANY_GENERATION.stops, *frames.PADDING_TOKENS))
SET_POLICY = "set `policy` to the policy's Hub name or folder (engine.policy in a service)"


class _Prompt(NamedTuple):
    """A parsed text up to the policy's turn, and the function that reads that turn."""

    chat: ChatWithTools
    rest: str | None
    read_response: Callable[[str], Message]
    template: str
    tools: ToolUse

    def complete(self, turn: str | None) -> Reading:
        """Return the conversation that ends with the policy's `turn`. Raises InvalidInput."""
        chat = self.chat
        messages = [*chat.messages] if turn is None else [*chat.messages, self.read_response(turn)]
        if not messages:
            raise InvalidInput(
                "the text has only a chat template's default text; send a prompt and a response"
            )
        whole = ChatWithTools(messages, chat.tools) if chat.tools else messages
        return Reading(whole, self.template, self.tools)


def find_tool_use(chat: ChatWithTools) -> ToolUse:
    """Return `parsed` if a chat that was read from text has definitions, calls or results."""
    has_tools = chat.tools or any("tool_calls" in m or m["role"] == "tool" for m in chat.messages)
    return "parsed" if has_tools else ""


class TextReader:
    """Reads text back into messages. Instances are thread-safe.

    Args:
        policy: The policy's template, if it is known.
        own: The reward model's template, if there is a model.
        frame: The only built-in frame to try. By default, all are tried.
    """

    def __init__(
        self,
        policy: TemplateParser | None = None,
        own: TemplateParser | None = None,
        frame: ForeignTemplate | None = None,
    ) -> None:
        self.policy = policy
        self._own = own
        self._frame = frame
        self._is_shared = policy is not None and policy.has_source_of(own)
        self._parse_prompt = lru_cache(CACHED_PROMPTS)(self._parse_prompt_once)

    def read_prompt(self, prompt: str) -> tuple[ChatWithTools, str] | None:
        """Return a templated prompt's chat and its prefill, or None if it is not templated.

        Raises:
            InvalidInput: The prompt has markers that no template explains.
        """
        parsed = self._parse_prompt(prompt)
        return parsed and (parsed.chat, strip_empty_reasoning(parsed.rest or ""))

    def read_pair(self, prompt: Any, messages: list[Message], response: str) -> Reading:
        """Read a validated pair. `messages` are the prompt's, unless it is templated text."""
        parsed = self._parse_prompt(prompt) if isinstance(prompt, str) else None
        if parsed is None:
            chat = append_response(messages, self._read_bare_response(response))
            has_prefill = isinstance(prompt, str) and bool(find_plain_prefill(prompt))
            return Reading(chat, has_prefill=has_prefill)
        if parsed.rest is None:
            prompt, response, parsed = self._move_header(prompt, response, parsed)
        if response.startswith(" ") and self.opens_with_space(prompt):
            response = response[1:]
        return parsed.complete(continue_turn(parsed.rest or "", response))

    def opens_with_space(self, prompt: str) -> bool:
        """Return whether a space after `prompt` comes from the template or from decoding."""
        is_decoded = self.policy and self.policy.spacing.ends_with_decoded_header(prompt)
        return is_decoded or frames.opens_with_space(prompt)

    def _move_header(self, prompt: str, response: str, parsed: _Prompt) -> tuple[str, str, _Prompt]:
        """Move the header of the policy's turn to a prompt that lacks the generation prompt."""
        for piece in islice(_HEADER_PIECE.finditer(response), MAX_HEADER_PIECES):
            longer = prompt + response[: piece.end()]
            found = catch_invalid(self._parse_prompt_once, longer)
            if isinstance(found, _Prompt) and found.rest == "" and found.chat == parsed.chat:
                return longer, response[piece.end() :], found
        return prompt, response, parsed

    def _read_bare_response(self, response: str) -> Message:
        """Read the response to a prompt that is not templated."""
        if self.policy is None:
            return frames.ANY_GENERATION.read(frames.ANY_GENERATION.strip_stops(response))
        generation = self.policy.generation
        response = continue_turn(self.policy.infer_prefill(response), response)
        return generation.read(generation.strip_stops(response))

    def _parse_prompt_once(self, prompt: str) -> _Prompt | None:
        if self.policy and (parsed := self.policy.parse_prompt(prompt, self._is_shared)):
            return _from_template(self.policy, parsed, POLICY)
        if self._own and (parsed := self._own.parse_prompt(prompt, is_target=True)):
            return self._from_own_template(parsed, prompt)
        if self.policy and self.policy.claims(prompt):
            # A rollout's calls could not be read if the definitions stayed text.
            if not self.policy.has_definitions(prompt) and (found := self._parse_variant(prompt)):
                return found
            raise _build_policy_error(prompt)
        if not frames.begins_templated(prompt):
            return None
        if framed := frames.parse_frames(prompt, self._frame):
            return _from_frame(framed)
        raise _build_unknown_error(
            frames.find_template_marker(prompt) or frames.first_token(prompt)
        )

    def read_text(self, text: str) -> Reading:
        """Read a text in which nothing marks where the response starts.

        Raises:
            InvalidInput: The text cannot be read. That is the sample's fault if it could be read
                with another response.
        """
        try:
            return self._read_text(text)
        except InvalidInput as error:
            if self._reads_other_response(text):
                error.blame_sample()
            raise

    def _reads_other_response(self, text: str) -> bool:
        start = frames.find_last_response(text)
        if not start:
            return False
        other = catch_invalid(self._read_text, f"{text[:start]} Yes.")
        return isinstance(other, Reading) and bool(other.messages)

    def _read_text(self, text: str) -> Reading:
        if self.policy and (parsed := self.policy.parse_text(text, self._is_shared)):
            prompt = _from_template(self.policy, parsed, POLICY)
            return _drop_default_system(prompt, text).complete(parsed.rest)
        own = self._own
        # Mistral's template would read Llama-2's spaces as part of the response.
        is_llama2 = "[/INST] " in text and text.rstrip().endswith(" </s>")
        if own and not is_llama2 and (parsed := own.parse_text(text, is_target=True)):
            prompt = _drop_default_system(self._from_own_template(parsed, text), text)
            has_other_tools = prompt.tools == "unread" and not own.has_definitions(text)
            is_own = prompt.chat == parsed.chat and not has_other_tools
            rendered = own.complete_text(text, parsed) if is_own else None
            if rendered is None:
                return prompt.complete(parsed.rest)
            reading = catch_invalid(prompt.complete, parsed.rest)
            if isinstance(reading, InvalidInput):
                return Reading(rendered)
            return reading._replace(verbatim=rendered)
        is_policys = self.policy is not None and self.policy.claims(text)
        marker = frames.find_template_marker(text) or frames.first_token(text)
        framed = None if is_policys else marker and frames.parse_frames(text, self._frame, True)
        if framed:
            return _from_frame(framed).complete(framed.rest)
        if is_policys and (variant := self._parse_variant(text, has_response=True)):
            return variant.complete(variant.rest)
        if own and marker and _has_only_own(own, text) and (not is_policys or own.claims(text)):
            return Reading(own.close_text(text))
        if is_policys:
            raise _build_policy_error(text)
        if marker:
            raise _build_unknown_error(marker)
        if own and (stop := _find_foreign_stop(own, text)):
            raise _build_stop_error(stop)
        return Reading(text)

    def _parse_variant(self, text: str, has_response: bool = False) -> _Prompt | None:
        """Parse text that a trainer's own template wrote with the policy's markers."""
        assert self.policy is not None
        framed = frames.parse_frames(text, self._frame, has_response)
        if framed is None or any(m["role"] not in _ROLES for m in framed.messages):
            return None
        _warn_about_variant(framed.template)
        prompt = _from_frame(framed)
        strip_stops = self.policy.generation.strip_stops
        return prompt._replace(read_response=lambda turn: prompt.read_response(strip_stops(turn)))

    def _from_own_template(self, parsed: ParsedPrompt, text: str) -> _Prompt:
        """Use the reward model's reading of a text that a related template may have written."""
        assert self._own is not None
        prompt = _from_template(self._own, parsed, "")
        if self.policy:
            return prompt
        messages = frames.strip_template_defaults(list(parsed.chat.messages), text)
        return prompt._replace(
            chat=replace(parsed.chat, messages=messages),
            tools="unread" if frames.has_tool_definitions(messages) else prompt.tools,
        )


def _drop_default_system(prompt: _Prompt, text: str) -> _Prompt:
    """Remove another template's default system message, which LLaMA-Factory adds to its text."""
    first = list(prompt.chat.messages[:1])
    rest = prompt.chat.messages[1:]
    if not (rest and first[0]["content"].strip()) or frames.strip_template_defaults(first, text):
        return prompt
    return prompt._replace(chat=replace(prompt.chat, messages=rest))


@cache
def _warn_about_variant(frame: str) -> None:
    logger.warning(
        "The chat template of `policy` did not write this text, so it is read with the built-in "
        "frame %r. This is expected if the trainer has its own templates, as LLaMA-Factory does. "
        "Otherwise, check `policy`.",
        frame,
    )


def _find_foreign_stop(own: TemplateParser, text: str) -> str | None:
    """Return the stop or padding token of another model with which `text` ends, if any."""
    ending = text[len(_ANY_ENDING.strip_stops(text)) :]
    stops = (stop for stop in _ANY_ENDING.stops if stop in ending)
    return next((stop for stop in stops if not own.has_token(stop)), None)


def _has_only_own(own: TemplateParser, text: str) -> bool:
    """Return whether the markers of a text that cannot be parsed are all the reward model's."""
    if _SMOLLM3_HEADER in text and not own.writes("Reasoning Mode: "):
        return False
    if marker := frames.find_template_marker(text):
        return all(map(own.writes, {marker, *frames.list_markers(text)}))
    token = frames.first_token(text) or ""
    return own.has_token(token) or own.writes(token)


def _from_template(parser: TemplateParser, parsed: ParsedPrompt, name: str) -> _Prompt:
    read_response = partial(parser.read_response, parsed.chat)
    return _Prompt(parsed.chat, parsed.rest, read_response, name, find_tool_use(parsed.chat))


def _from_frame(framed: frames.FramedPrompt) -> _Prompt:
    generation = frames.get_generation_format(framed.template)

    def read_response(turn: str) -> Message:
        return generation.read(strip_empty_reasoning(generation.strip_stops(turn)))

    chat = ChatWithTools(framed.messages)
    tools = "unread" if frames.has_tool_definitions(framed.messages) else find_tool_use(chat)
    return _Prompt(chat, framed.rest, read_response, framed.template, tools)


def _build_unknown_error(marker: str | None) -> InvalidInput:
    if marker == frames.NO_SPECIAL_TOKENS:
        return InvalidInput(
            f"the text was rendered with another model's chat template, but {marker}, so it "
            "cannot be read back into messages reliably; decode the policy's text with its special "
            "tokens, send messages, or set `engine.retemplate: never` to score every text as it "
            "was sent"
        )
    return InvalidInput(
        f"the text was rendered with another model's chat template (detected by {marker}) and "
        f"cannot be read back into messages reliably; {SET_POLICY}, send messages, or set "
        "`engine.retemplate: never` to score every text as it was sent"
    )


def _build_stop_error(stop: str) -> InvalidInput:
    return InvalidInput(
        f"the text ends with another model's stop token {stop}, but no known chat template wrote "
        f"it; {SET_POLICY}, send messages, or set `engine.retemplate: never` to score every text "
        "as it was sent"
    )


def _build_policy_error(text: str) -> InvalidInput:
    return InvalidInput(
        f"the chat template of `policy` does not render any messages as the text {text[:60]!r}..., "
        "although the text has its markers; check that `policy` has the template that the trainer "
        "uses and that no message contains a turn marker, or send messages"
    )
