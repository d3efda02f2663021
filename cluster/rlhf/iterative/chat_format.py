"""The request fields that get a policy's whole turn from a server, and the reading of its reply."""

from __future__ import annotations

import json
from collections.abc import Sequence
from dataclasses import dataclass, field
from typing import Any

from cluster.data.text.generation import strip_trailing
from cluster.data.text.grammar import compile_alternatives
from cluster.rlhf.iterative.completions import Completion
from cluster.rlhf.markup import ResponseMarkup
from cluster.rlhf.policy import PolicyTokenizer, Sample, read_eos_ids

DO_SAMPLE = {"do_sample": True, "top_k": 0, "repetition_penalty": 1.0}
"""Settings for the nonstandard request field `generation_config`. Without them, `transformers
serve` uses the checkpoint's defaults, and ignores the temperature if they are greedy."""
KEEP_TOKENS = "skip_special_tokens"
"""The request field without which a server removes the special tokens from a response."""


@dataclass(frozen=True, slots=True)
class ChatFormat:
    """What a server's responses depend on besides the weights. A run's policies all share it.

    Attributes:
        fingerprint: A hash of the tokenizer and its chat template.
        stop_ids: The tokens that end a response.
        missing: The text of each token that ends a turn, but that the checkpoint does not name as
            an EOS.
        requested_ids: Their ids, at which a server may stop only on request.
        markup: What the policy can write besides plain text.
    """

    fingerprint: str = ""
    stop_ids: Sequence[int] = ()
    missing: Sequence[str] = ()
    requested_ids: Sequence[int] = ()
    markup: ResponseMarkup = field(default_factory=ResponseMarkup)

    @staticmethod
    def of(model: str, policy: PolicyTokenizer) -> ChatFormat:
        eos_ids = read_eos_ids(model)
        missing_ids = sorted(policy.turn.end - {*eos_ids})
        missing = policy.tokenizer.convert_ids_to_tokens(missing_ids)
        stop_ids = policy.list_stop_ids(eos_ids)
        markup = ResponseMarkup.of(policy.tokenizer, stop_ids)
        return ChatFormat(policy.fingerprint, stop_ids, missing, missing_ids, markup)

    @property
    def needs_special_tokens(self) -> bool:
        """Whether text without them may hide where the reasoning or the turn ends."""
        return self.markup.has_special_reasoning or bool(self.missing)

    def describe(self) -> dict[str, Any]:
        """Return what must be the same for a server's stored responses to be reused."""
        names = ("fingerprint", "stop_ids", "missing", "requested_ids")
        described = {name: getattr(self, name) for name in names}
        return described | ({KEEP_TOKENS: False} if self.needs_special_tokens else {})

    def to_request_fields(self) -> dict[str, Any]:
        """Return the nonstandard fields of vLLM and SGLang, and that of `transformers serve`."""
        stop_ids = list(self.stop_ids)
        settings = DO_SAMPLE | ({"eos_token_id": stop_ids} if self.missing else {})
        fields = {
            "generation_config": json.dumps(settings),
            KEEP_TOKENS: False,
            "spaces_between_special_tokens": False,
        }
        return fields | ({"stop_token_ids": stop_ids} if stop_ids else {})

    def to_sample(self, completion: Completion) -> Sample:
        """Return what the policy wrote in its turn, even if the server went on after that."""
        written = self.markup.join(completion.reasoning, completion.text)
        turn, *later = compile_alternatives(self.missing).split(written, maxsplit=1)
        text = strip_trailing(turn, self.markup.stops, 1)
        finished = completion.finish_reason == "stop" or bool(later)
        return Sample(self.markup.trim(text), finished, ())
