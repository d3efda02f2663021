"""Best-of-n selection for supervised fine-tuning.

Ties go to the earlier row, then to the earlier response. For control experiments, a selector can
rank the same candidates by random numbers instead of by their rewards.

Selecting the best responses of each prompt follows RAFT (Dong et al. 2023, arXiv 2304.06767), which
LMFlow's raft_aligner calls `local` mode. Selecting the best int(n * fraction) of all n responses,
across prompts, follows LMFlow's `top` mode. As in RLHFlow/RAFT's get_bon_data.py, the response
follows its prompt as an assistant turn.
"""

from __future__ import annotations

from collections.abc import Iterable, Iterator
from dataclasses import dataclass, replace
from random import Random
from typing import Any, Protocol

from cluster.data.files.groups import Response, ResponseGroup
from cluster.errors import ConfigError


@dataclass(frozen=True, slots=True)
class Picked:
    """A selected response, and the `group` (a prompt with its responses) that it came from."""

    group: ResponseGroup
    response: Response


class Selector(Protocol):
    """A strategy that selects responses for fine-tuning, such as `TopK`. It preserves row order."""

    def pick(self, groups: Iterable[ResponseGroup]) -> Iterator[Picked]: ...


@dataclass(frozen=True, slots=True)
class TopK:
    """Selects the `k` best responses of every prompt, best first.

    Attributes:
        k: Responses per prompt; 1 is best-of-n. A prompt with fewer contributes all of them.
        random_seed: If set, responses are drawn at random instead. A row's draw depends only on the
            seed and its line number.
    """

    k: int = 1
    random_seed: int | None = None

    def __post_init__(self) -> None:
        if self.k < 1:
            raise ConfigError(
                f"the number of responses to select per prompt (k) must be at least 1, got {self.k}"
            )

    def pick(self, groups: Iterable[ResponseGroup]) -> Iterator[Picked]:
        for group in groups:
            keys = _ranking_keys(group, self.random_seed)
            order = sorted(range(len(keys)), key=lambda i: -keys[i])  # stable: the first wins
            yield from (Picked(group, group.responses[i]) for i in order[: self.k])


@dataclass(frozen=True, slots=True)
class TopFraction:
    """Selects the best int(n * fraction) of all n responses, regardless of their prompts.

    All groups are held in memory. `random_seed` works as in `TopK`.
    """

    fraction: float
    random_seed: int | None = None

    def __post_init__(self) -> None:
        if not 0 < self.fraction <= 1:
            raise ConfigError(
                "the fraction of responses to select must be above 0 and at most 1, got "
                f"{self.fraction}"
            )

    def pick(self, groups: Iterable[ResponseGroup]) -> Iterator[Picked]:
        ranked = [
            (-key, Picked(group, response))
            for group in groups
            for key, response in zip(
                _ranking_keys(group, self.random_seed), group.responses, strict=True
            )
        ]
        n_kept = int(len(ranked) * self.fraction + 1e-9)  # 0.29 of 100 is 29, not 28
        order = sorted(range(len(ranked)), key=lambda i: ranked[i][0])
        yield from (ranked[i][1] for i in sorted(order[:n_kept]))


@dataclass(frozen=True, slots=True)
class Threshold:
    """Selects every response with a reward of at least `least`, in row order."""

    least: float

    def pick(self, groups: Iterable[ResponseGroup]) -> Iterator[Picked]:
        for group in groups:
            yield from (Picked(group, r) for r in group.responses if r.reward >= self.least)


@dataclass(frozen=True, slots=True)
class Candidates:
    """A filter on the responses that may be selected.

    A response that its file marks as cut off never passes. By default, all others do.

    Attributes:
        first_n: Consider only the first n responses of a row, for example for best-of-n curves.
        min_chars: Minimum response length. LMFlow uses 2.
        forbidden: Substrings that disqualify a response. LMFlow uses "#".
    """

    first_n: int | None = None
    min_chars: int = 0
    forbidden: tuple[str, ...] = ()

    def of(self, group: ResponseGroup) -> ResponseGroup:
        """Return a copy of `group` with only the responses that pass this filter, possibly none."""
        kept = (r for r in group.responses[: self.first_n] if self._allows(r))
        return replace(group, responses=tuple(kept))

    def _allows(self, response: Response) -> bool:
        if response.is_cut_off:
            return False
        contents = [message["content"] for message in response.messages]
        return response.n_chars >= self.min_chars and not any(
            text in content for text in self.forbidden for content in contents
        )


def sft_chat(picked: Picked) -> dict[str, Any]:
    """Format a selected response as a chat for fine-tuning.

    Returns:
        A row with `messages` (the prompt's, then the response's), `loss_mask`, the raw `reward`,
        `line` (the line number in the input) and `index` (the response's position in that row),
        and `group` (the group id) if groups span rows. It has `tools` and `chat_template_kwargs` if
        the prompt does.
        `loss_mask` has one number per message: 1 for the response's assistant messages, whose
        content and end-of-turn token are trained on, and 0 for all others.
    """
    group = picked.group
    response = picked.response
    return {
        "messages": [*group.prompt, *response.messages],
        "loss_mask": [0] * len(group.prompt)
        + [int(message["role"] == "assistant") for message in response.messages],
        **group.template_columns,
        **_origin(picked),
    }


def sft_completion(picked: Picked) -> dict[str, Any]:
    """Format a selected response as `prompt` and `completion` for TRL's SFTTrainer."""
    return {
        "prompt": list(picked.group.prompt),
        "completion": list(picked.response.messages),
        **picked.group.template_columns,
        **_origin(picked),
    }


def _origin(picked: Picked) -> dict[str, Any]:
    group = picked.group
    response = picked.response
    return {
        "reward": response.reward,
        "line": group.get_line(response),
        "index": response.index,
        **name_group(response),
    }


def name_group(response: Response) -> dict[str, Any]:
    """Return the `group` column of an output row, which only groups that span rows have."""
    return {} if response.group_id is None else {"group": response.group_id}


def _ranking_keys(group: ResponseGroup, random_seed: int | None) -> list[float]:
    """Return the ranking key of each response: its reward, or a random number."""
    if random_seed is None:
        return [response.reward for response in group.responses]
    random = Random(f"{random_seed} {group.number}")
    return [random.random() for _ in group.responses]
