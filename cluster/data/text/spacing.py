"""Restores the whitespace around turn markers in a text that a tokenizer has decoded.

Phi-3's markers absorb the line break after them, and SentencePiece decodes a space in its place.
Whitespace at the start of a message is absorbed too, and cannot be restored.
"""

from __future__ import annotations

from collections.abc import Callable, Iterable

from cluster.data.text.grammar import compile_alternatives


class Spacing:
    """How one tokenizer changes the markup of its chat template.

    Args:
        round_trip: Encodes a text and decodes it again.
        header: The markup before the policy's turn.
        markup: The texts that the template writes before the content of a message.
    """

    def __init__(
        self, round_trip: Callable[[str], str], header: str, markup: Iterable[str]
    ) -> None:
        def decode(text: str, following: str = "") -> str:
            decoded = round_trip(f"x{text}{following}").partition("x")[2].removesuffix(following)
            return decoded if "".join(decoded.split()) == "".join(text.split()) else text

        self._header = header
        self._decoded_header = decode(header)
        changed = () if header in self._decoded_header else sorted({header, *markup})
        self._originals = {decode(text, word): text for text in changed for word in ("", "x")}
        self._decoded = compile_alternatives(self._originals)

    def restore(self, text: str) -> str:
        """Return `text` with the template's whitespace, if its headers show that it was decoded."""
        if not self._originals or self._header in text or self._decoded_header not in text:
            return text
        return self._decoded.sub(lambda match: self._originals[match[0]], text)

    def ends_with_decoded_header(self, prompt: str) -> bool:
        """Return whether decoding has left the space after a prompt's header to the response."""
        header = self._decoded_header
        return f"{header} " in self._originals and prompt.endswith(header)
