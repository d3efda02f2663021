"""The request fields that make a generation server sample a policy and stop with its turn."""

from __future__ import annotations

import json
from collections.abc import Sequence
from dataclasses import dataclass
from typing import Any

from cluster.rlhf.policy import PolicyTokenizer, read_eos_ids

DO_SAMPLE = {"do_sample": True, "top_k": 0, "repetition_penalty": 1.0}
"""Settings for the nonstandard request field `generation_config`. Without them, `transformers
serve` uses the checkpoint's defaults, and ignores the temperature if they are greedy."""


@dataclass(frozen=True, slots=True)
class ChatFormat:
    """What a server's responses depend on besides the weights. A run's policies all share it.

    Attributes:
        fingerprint: A hash of the tokenizer and its chat template.
        stop_ids: The tokens that end a response.
        missing: The text of each token that ends a turn, but that the checkpoint does not name as
            an EOS.
        requested_ids: Those of them at which a server stops only on request. It knows the
            tokenizer's EOS by itself.
    """

    fingerprint: str = ""
    stop_ids: Sequence[int] = ()
    missing: Sequence[str] = ()
    requested_ids: Sequence[int] = ()

    @staticmethod
    def of(model: str, policy: PolicyTokenizer) -> ChatFormat:
        eos_ids = read_eos_ids(model)
        missing_ids = sorted(policy.turn.end - {*eos_ids})
        missing = policy.tokenizer.convert_ids_to_tokens(missing_ids)
        requested_ids = [i for i in missing_ids if i != policy.tokenizer.eos_token_id]
        return ChatFormat(policy.fingerprint, policy.list_stop_ids(eos_ids), missing, requested_ids)

    def to_request_fields(self) -> dict[str, Any]:
        """Return the nonstandard fields of vLLM and SGLang, and that of `transformers serve`."""
        stop_ids = list(self.stop_ids)
        settings = DO_SAMPLE | ({"eos_token_id": stop_ids} if self.missing else {})
        fields = {"generation_config": json.dumps(settings)}
        return fields | ({"stop_token_ids": stop_ids} if stop_ids else {})
