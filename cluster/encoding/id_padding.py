"""Padding in a caller's token ids, which come without an attention mask.

Padding is removed if its token is known. Any other run that looks like padding is refused.
"""

from __future__ import annotations

from typing import Any

from cluster.errors import InvalidInput
from cluster.types import TokenIds

MIN_RUN = 3
"""A chat may begin with two BOS tokens, and end with two EOS tokens."""
_REMEDY = "which looks like padding; send the ids without it, as in ids[mask.bool()].tolist()"


class IdPadding:
    """Finds the padding of ids for one model.

    Args:
        tokenizer: The model's tokenizer.
        pad_id: The model's pad token.
        first_id: The token with which the model's chats begin, which is no padding there.
        has_adapters: Whether a final run may be an adapter's padding, which its replica removes.
    """

    def __init__(
        self, tokenizer: Any, pad_id: int | None, first_id: int, has_adapters: bool = False
    ) -> None:
        self._has_adapters = has_adapters
        pads = {pad_id, tokenizer.pad_token_id, tokenizer.eos_token_id}
        self._leading_pads = pads - {tokenizer.bos_token_id, first_id}
        special = (i for i, token in tokenizer.added_tokens_decoder.items() if token.special)
        self._possible_pads = {0, *special}  # torch's `pad_sequence` pads with 0.

    def count_leading(self, ids: TokenIds) -> int:
        """Return the number of pad tokens before the first other token."""
        if int(ids[0]) not in self._leading_pads:
            return 0
        return int((ids != ids[0]).argmax())

    def check(self, ids: TokenIds) -> InvalidInput | None:
        """Return an error if `ids`, whose known padding was removed, seem to have more."""
        if ids[0] == ids[-1] and (ids == ids[0]).all():
            return None  # Load tests repeat one id, and padding would surround other ids.
        if self._is_run(ids[:MIN_RUN]):
            return InvalidInput(f"the token ids begin with a run of id {ids[0]}, {_REMEDY}")
        if not self._has_adapters and self._is_run(ids[-MIN_RUN:]):
            # A policy can write such a run.
            message = f"the token ids end with a run of id {ids[-1]}, {_REMEDY}"
            return InvalidInput(message).blame_sample()
        return None

    def _is_run(self, ids: TokenIds) -> bool:
        first = int(ids[0])
        return first in self._possible_pads and ids.tolist() == [first] * MIN_RUN
