"""The end of a rendered chat, for models that were not trained at the template's last token.

The text is changed before it is tokenized, as in training, because its last characters can merge
into one token.
"""

from __future__ import annotations

from collections.abc import Sequence
from dataclasses import dataclass
from typing import Any

from cluster.checkpoint.input_format import ENDING_KEY, Ending
from cluster.encoding.bos import BosRemoval
from cluster.encoding.templates import ChatTemplate
from cluster.errors import InvalidInput, ModelRefused
from cluster.types import Chat, ChatWithTools


@dataclass(frozen=True, slots=True)
class TextEnding:
    """Gives a rendered text the ending that a model was trained on.

    Attributes:
        eos: The token with which the text must end, or "".
        pad: The pad token, or "" if there is none or it is also `eos`.
    """

    eos: str
    pad: str

    @classmethod
    def build(cls, tokenizer: Any, ending: Ending, pad_id: int | None) -> TextEnding | None:
        """Return the rule for `ending`, or None if texts stay unchanged.

        Raises:
            ModelRefused: The ending needs an EOS token, and the tokenizer has none.
        """
        if ending == "template":
            return None
        if ending == "eos" and not tokenizer.eos_token:
            raise ModelRefused(
                "this model's reward is read at the EOS token, but its tokenizer has none; set "
                f'eos_token in its tokenizer_config.json, or "{ENDING_KEY}": "template" in its '
                "config.json"
            )
        eos = tokenizer.eos_token if ending == "eos" else ""
        has_pad = pad_id is not None and pad_id >= 0
        pad = tokenizer.convert_ids_to_tokens(pad_id) if has_pad else ""
        return cls(eos, pad if pad in tokenizer.get_added_vocab() and pad != eos else "")

    def apply(self, text: str) -> str:
        """Remove the final newlines of `text`, and append the EOS token if it is missing."""
        text = text.rstrip("\n")
        return text if text.endswith(self.eos) else f"{text} {self.eos}"

    def apply_to_padded(self, text: str) -> str:
        """Like `apply`, for a caller's text, which may end with padding."""
        end = len(text)
        while self.pad and text.endswith(self.pad, 0, end):
            end -= len(self.pad)
        return self.apply(text[:end] or text)


class EndedTemplate(ChatTemplate):
    """A chat template whose complete chats get the ending that the model was trained on."""

    def __init__(
        self,
        tokenizer: Any,
        response_tokens: Sequence[str],
        removal: BosRemoval,
        ending: TextEnding,
    ) -> None:
        self._ending = ending
        super().__init__(tokenizer, response_tokens, removal)

    def _render(
        self, chat: Chat | ChatWithTools, generation_prompt: bool = False
    ) -> str | InvalidInput:
        text = super()._render(chat, generation_prompt)
        if generation_prompt or isinstance(text, InvalidInput):
            return text
        return self._ending.apply(text)
