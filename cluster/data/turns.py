"""Per-turn rewards: expands a conversation into its prefixes and combines their scores.

Each prefix ends at an assistant turn and gets the ids of an ordinary conversation, so its reward is
the same as if it were scored separately, even if the chat template rewrites earlier turns. Callers
submit all prefixes together, and the engine computes the tokens that they share only once.
"""

from __future__ import annotations

from collections.abc import Callable, Sequence
from dataclasses import dataclass, replace
from typing import NamedTuple, Protocol

import numpy as np

from cluster.data.admission import Admission, is_assistant
from cluster.data.results import catch_invalid, valid_items
from cluster.data.sample import Checked, Sample
from cluster.errors import InvalidInput, RevisionChanged, RewardError, TooLong
from cluster.types import Chat, ChatWithTools, Encoding, Score, TokenIds

MAX_EXPANDED_CHARS = 2**25
"""The limit on the total characters in all per-turn prefixes of one conversation.

Every prefix has its own ids, and a template that rewrites earlier turns has to render each one, so
memory and work grow with the square of the length. This allows 100 turns over about 150,000 tokens.
"""


class TurnEncoder(Protocol):
    """The methods of `ChatEncoder` that `encode_samples` uses."""

    def encode_all(self, conversations: Sequence[Sample]) -> Sequence[Encoding | RewardError]: ...

    def read_chat(self, sample: Sample) -> Checked: ...

    def encode_prefixes(
        self, chat: Chat | ChatWithTools, whole: Encoding | None, ends: Sequence[int]
    ) -> Sequence[Encoding | RewardError]: ...


@dataclass(frozen=True, slots=True)
class EncodedTurns:
    """The token sequences that are scored to get the per-turn rewards of one conversation.

    Attributes:
        encodings: For each assistant turn, the tokenized conversation up to the end of that turn.
            If the conversation does not end with an assistant turn, all of it is added last.
        n_turns: The number of assistant turns.
        n_tokens: The total number of tokens, not counting the prefix that each sequence shares
            with the previous one.
    """

    encodings: Sequence[Encoding]
    n_turns: int
    n_tokens: int

    def combine(self, results: Sequence[Score | RewardError]) -> Score | RewardError:
        """Return the conversation's score with `turn_rewards`, or an error if any turn failed."""
        errors = {i: error for i, error in enumerate(results) if isinstance(error, RewardError)}
        if errors:
            # An outage takes precedence, so that no substitute reward can replace it.
            i = min(errors, key=lambda i: errors[i].sample_fault)
            return _prefix_with_turn(errors[i], i) if i < self.n_turns else errors[i]
        scores = [result for result in results if isinstance(result, Score)]
        if len({score.origin for score in scores}) > 1:
            return RevisionChanged(
                "the model weights changed while the turns of the conversation were scored; retry "
                "the call"
            )
        return replace(
            scores[-1],
            truncated=any(score.truncated for score in scores),
            turn_rewards=tuple(score.reward for score in scores[: self.n_turns]),
        )


class _Turns(NamedTuple):
    """A chat, its length after each assistant turn, and the characters in those prefixes."""

    chat: Chat | ChatWithTools
    ends: list[int]
    n_chars: int


def encode_samples(
    encoder: TurnEncoder,
    samples: Sequence[Sample],
    adapter: str = "",
    count_expansion: Callable[[int], object] = lambda _: None,
) -> list[Encoding | EncodedTurns | RewardError]:
    """Tokenize samples, and tag them with the LoRA adapter that is to score them, if any.

    A `per_turn` sample gets one token sequence per assistant turn. It is first tokenized whole, so
    that one that is too long is rejected before that extra work. `count_expansion` then receives
    the characters in all prefixes, and may raise to prevent the work.
    """
    wholes = _tag(encoder.encode_all(samples), adapter)
    turns = {
        i: catch_invalid(_find_turns, encoder, sample)
        for i, sample in enumerate(samples)
        if sample.per_turn and isinstance(wholes[i], Encoding)
    }
    count_expansion(sum(one.n_chars for one in valid_items(turns.values())))
    results: list[Encoding | EncodedTurns | RewardError] = [*wholes]
    for i, found in turns.items():
        whole = wholes[i]
        if isinstance(found, _Turns) and isinstance(whole, Encoding):
            results[i] = _encode_turns(encoder, samples[i], found, whole)
        elif isinstance(found, RewardError):
            results[i] = found
    return results


def _tag(
    encoded: Sequence[Encoding | RewardError], adapter: str
) -> Sequence[Encoding | RewardError]:
    if not adapter:
        return encoded
    return [replace(e, adapter=adapter) if isinstance(e, Encoding) else e for e in encoded]


def _encode_turns(
    encoder: TurnEncoder, sample: Sample, turns: _Turns, whole: Encoding
) -> EncodedTurns | RewardError:
    ends = [end for end in turns.ends if end < len(_get_messages(turns.chat))]
    # The ids of a text that was scored as it is may differ from those of its messages.
    reusable = None if sample.form == "text" else whole
    prefixes = encoder.encode_prefixes(turns.chat, reusable, ends) if ends else ()
    encodings = []
    for i, encoding in enumerate(_tag(prefixes, whole.adapter)):
        if isinstance(encoding, RewardError):
            return _prefix_with_turn(encoding, i)
        encodings.append(encoding)
    encodings.append(whole)
    n_tokens = 0
    previous = whole.input_ids[:0]
    for encoding in encodings:
        n_tokens += encoding.n_tokens - _count_shared_tokens(previous, encoding.input_ids)
        previous = encoding.input_ids
    return EncodedTurns(encodings, len(turns.ends), n_tokens)


def _find_turns(encoder: TurnEncoder, sample: Sample) -> _Turns:
    chat = encoder.read_chat(sample)
    if not isinstance(chat, list | ChatWithTools):
        raise InvalidInput(
            "per_turn cannot find the turns in token ids, or in text that is not read back into "
            "messages; send messages"
        )
    ends = [i + 1 for i, message in enumerate(_get_messages(chat)) if is_assistant(message)]
    if not ends:
        raise InvalidInput("per_turn needs a conversation with at least one assistant message")
    if (n_chars := Admission().count_expanded_chars(Sample.of(chat))) > MAX_EXPANDED_CHARS:
        raise TooLong(
            f"scoring all {len(ends)} assistant turns would tokenize about {n_chars} characters, "
            f"more than the {MAX_EXPANDED_CHARS} that per_turn allows; instead of using "
            "per_turn, cut the conversation after each turn that you need and score those copies"
        )
    return _Turns(chat, ends, n_chars)


def _get_messages(chat: Chat | ChatWithTools) -> Chat:
    return chat.messages if isinstance(chat, ChatWithTools) else chat


def _prefix_with_turn(error: RewardError, turn: int) -> RewardError:
    """Return a copy of the error whose message names the turn, counting from 0."""
    named = error.at(error.item or 0)
    named.message = f"assistant turn {turn}: {error.message}"
    named.args = (named.message, *named.args[1:])
    return named


def _count_shared_tokens(a: TokenIds, b: TokenIds) -> int:
    n = min(len(a), len(b))
    differences = np.flatnonzero(a[:n] != b[:n])
    return int(differences[0]) if len(differences) else n
