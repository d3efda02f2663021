"""Prepares a conversation for one reward model, as messages that its template renders whole."""

from __future__ import annotations

from collections.abc import Callable
from typing import Any

from cluster.data.conversation import Reader, normalize_role
from cluster.data.converter import Converter
from cluster.data.final_answer import remove_reasoning
from cluster.data.media import has_media
from cluster.data.pad_runs import shorten_reading
from cluster.data.results import catch_invalid
from cluster.data.sample import Checked, Reading, Sample
from cluster.data.text.frames import begins_templated
from cluster.data.text.tools_as_text import write_tools_as_text
from cluster.data.text_reader import SET_POLICY
from cluster.encoding.completeness import Completeness
from cluster.encoding.default_system import add_default_system
from cluster.encoding.policy import build_own_parser, load_policy
from cluster.errors import InvalidInput
from cluster.types import Chat, ChatWithTools, Retemplate


class Inputs:
    """Converts conversations for the encoder of one model.

    Args:
        tokenizer: The model's tokenizer.
        completeness: The adapter for its chat template, or None if it has no template.
        retemplate: The `engine.retemplate` setting.
        policy: The `engine.policy` setting.
        answer_only: The `engine.answer_only` setting.
        system: The system message of chats that have none.
        needs_response: Whether a chat without an assistant turn is refused.

    Attributes:
        converter: Reads this model's samples. It is None with `retemplate: never`.
        settings: What the conversion depends on besides the tokenizer, for its fingerprint.
    """

    def __init__(
        self,
        tokenizer: Any,
        completeness: Completeness | None,
        retemplate: Retemplate,
        policy: str | None,
        answer_only: bool = False,
        system: str = "",
        needs_response: bool = False,
    ) -> None:
        self.answer_only = answer_only
        self._system = system
        self._needs_response = needs_response
        self._completeness = completeness
        self.converter: Converter | None = None
        self.settings: dict[str, str] = {}
        if retemplate == "auto":
            parser = load_policy(policy) if policy else None
            own = build_own_parser(tokenizer) if completeness else None
            self.converter = Converter(parser, own)
            self.settings = {"policy": parser.describe()} if parser else {}
        if answer_only:
            self.settings["rates"] = "answer"

    def is_complete(self, chat: Chat | ChatWithTools) -> bool:
        """Return whether the template renders all of a validated chat without a conversion."""
        if self._system:
            return False
        if self.answer_only:
            reading = Reading(chat if isinstance(chat, ChatWithTools) else list(chat))
            if catch_invalid(remove_reasoning, Sample.of(chat), reading) is not reading:
                return False
        return not self._completeness or catch_invalid(self._completeness.adapt, chat) == chat

    def read_chat(self, sample: Sample) -> Checked:
        """Return what the turns of a sample are cut from. Raises InvalidInput."""
        if self.converter is None and begins_templated(sample.text_prompt or ""):
            return "".join(sample.body)  # With `retemplate: never`, its turns stay text.
        return self._fit_tools(shorten_reading(self._read(sample, Reader(None))))

    def prepare(
        self, sample: Sample, reader: Reader, check: Callable[[Checked], None] | None = None
    ) -> tuple[Checked, str]:
        """Return the messages, text or token ids to encode, and the template they were read from.

        `check` can reject the validated conversation before anything renders it.

        Raises:
            InvalidInput: The sample cannot be read or rendered, or has no response.
        """
        reading = self._read(sample, reader)
        if self.answer_only:
            reading = remove_reasoning(sample, reading)
        reading = shorten_reading(reading)
        if check:
            check(reading.verbatim or reading.chat)
        adapted = self._adapt(reading)  # It names a misspelt role.
        if self._needs_response and _lacks_response(reading.messages):
            raise InvalidInput(
                "the chat has no assistant turn, so the reward model has no response to rate; add "
                "the response as an assistant message, or send a (prompt, response) pair"
            )
        return adapted

    def prepare_for_judge(self, messages: Any) -> Checked:
        """Return a hosted judge's messages. The judge's own settings decide about reasoning."""
        return self._adapt(self._read(Sample.of(messages), Reader(None)))[0]

    def _adapt(self, reading: Reading) -> tuple[Checked, str]:
        reading = add_default_system(reading, self._system)
        if reading.verbatim or not reading.messages:
            return reading.verbatim or reading.chat, reading.template
        chat: Any = self._fit_tools(reading)
        return self._completeness.adapt(chat) if self._completeness else chat, reading.template  # type: ignore[return-value]

    def read_with_media(self, sample: Sample, reader: Reader) -> Reading:
        """Validate a sample, and read its text. Raises InvalidInput."""
        if self.converter is not None:
            return self.converter.read(sample, reader)
        return Reading(reader("".join(sample.body) if sample.is_joined else sample))

    def _read(self, sample: Sample, reader: Reader) -> Reading:
        reading = self.read_with_media(sample, reader)
        if has_media(reading.messages):
            raise InvalidInput(
                "the sample has an image, video or audio, which the reward model cannot see; for "
                "a model with a vision tower, set `engine.images` (--images). To score the text "
                "alone, remove it (in a file, --columns images=), or serve the model as "
                "`rewards: {quality: {model: true, media: ignore}}`"
            )
        return reading

    def _fit_tools(self, reading: Reading) -> Checked:
        """Return the chat, with tools that were read from text as text if the model needs that."""
        completeness = self._completeness
        chat: Any = reading.chat
        if reading.tools == "unread" and completeness and completeness.renders_tools:
            raise InvalidInput(
                "the prompt has tool definitions, which only the policy's chat template can "
                f"separate from its messages; {SET_POLICY}, or send messages"
            )
        if reading.tools == "parsed" and not (completeness and completeness.accepts(chat)):
            return write_tools_as_text(chat)
        return reading.chat


def _lacks_response(messages: Chat) -> bool:
    """Text and token ids have no messages."""
    roles = (normalize_role(each["role"]) for each in reversed(messages))
    return bool(messages) and "assistant" not in roles
