"""Expands a sample or a group into a judge's prompts, and reduces the verdicts to rewards.

A task is a generator. It yields prompts, receives a verdict or an error for each, and returns one
result per response. It does not know where the judge runs. Its prompts are not rendered yet, so
that limits and deadlines apply first.
"""

from __future__ import annotations

import math
from collections.abc import Callable, Generator, Mapping, Sequence
from functools import partial
from itertools import combinations
from statistics import fmean
from typing import Any, NamedTuple

from cluster.config.judges import JudgeConfig
from cluster.data.fields import get_field
from cluster.data.media import has_media
from cluster.data.response import Response
from cluster.data.results import catch_invalid
from cluster.errors import IncompleteInput, RewardError, TooLong
from cluster.rewards.groups import make_lone_member_error
from cluster.rewards.judges.criteria import Criterion, read_criteria
from cluster.rewards.judges.prompt import NEUTRAL_RESPONSE, Prompt, PromptRenderer, get_baseline
from cluster.rewards.judges.transcript import format_response
from cluster.rewards.judges.verdict import Rating, Result


class Round(NamedTuple):
    """The prompts whose verdicts a task waits for, as functions that render them.

    An outage ends the task with that error. If it `needs_all` verdicts, so does any other error.
    """

    prompts: Sequence[Callable[[], Prompt]]
    needs_all: bool = False


Task = Generator[Round, list[Result], list[Result]]
CountTokens = Callable[[Prompt], int | RewardError]
"""Returns the length of a prompt, or the error that the judge would give it."""
Pair = tuple[int, int]
"""The positions of two members of a group, in the order in which the judge sees them."""

MAX_COMPARISONS = 4096
"""The limit on the comparisons in one group. All pairs of 64 responses fit, in both orders."""


class Tasks:
    """Creates the tasks of one judge. A task raises a RewardError that concerns all its responses.

    Args:
        config: The judge's settings.
        renderer: Renders its prompts.
        variables: Additional variables for its templates.
        count_tokens: If given, it finds a response that is too long before it is expanded.
    """

    def __init__(
        self,
        config: JudgeConfig,
        renderer: PromptRenderer,
        variables: Mapping[str, Any],
        count_tokens: CountTokens | None = None,
    ) -> None:
        self._config = config
        self._renderer = renderer
        self._variables = variables
        self._count_tokens = count_tokens
        self._rubrics: dict[int, tuple[Any, list[Criterion] | RewardError]] = {}

    def create(self, responses: Sequence[Response]) -> Task:
        """Return the task for a group if the judge compares groups, or else for one response."""
        if self._config.compare:
            return self._rank(responses)
        [response] = responses
        if self._config.against:
            return self._compare_with_baseline(response, self._config.against)
        if self._config.criteria:
            return self._apply_rubric(response, self._config.criteria)
        return self._rate(response)

    def _rate(self, response: Response) -> Task:
        return (yield Round([partial(self._renderer.render, response, **self._variables)]))

    def _apply_rubric(self, response: Response, field: str) -> Task:
        criteria = self._read_criteria(response.fields, field)
        render = partial(self._renderer.bind(response), **self._variables)
        if len(criteria) > 1:
            longest = max((criterion.text for criterion in criteria), key=len)
            if isinstance(error := self._measure(partial(render, criterion=longest)), TooLong):
                raise error
        verdicts = yield Round([partial(render, criterion=c.text) for c in criteria], True)
        met = [
            1 - verdict if criterion.expects_no else verdict
            for criterion, verdict in zip(criteria, _require_verdicts(verdicts), strict=True)
        ]
        earned = math.fsum(c.weight * share for c, share in zip(criteria, met, strict=True))
        possible = math.fsum(max(criterion.weight, 0) for criterion in criteria)
        return [Rating(earned / possible, {str(i): float(share) for i, share in enumerate(met)})]

    def _read_criteria(self, fields: Mapping[str, Any], name: str) -> list[Criterion]:
        """Read a rubric once for all responses that share it."""
        value = get_field(fields, name)
        if id(value) not in self._rubrics:
            # Holding the value keeps its id from being reused.
            self._rubrics[id(value)] = value, catch_invalid(read_criteria, fields, name)
        _, criteria = self._rubrics[id(value)]
        if isinstance(criteria, RewardError):
            raise criteria.with_traceback(None)
        return criteria

    def _measure(self, render: Callable[[], Prompt]) -> int | RewardError:
        return self._count_tokens(render()) if self._count_tokens else 0

    def _compare_with_baseline(self, response: Response, field: str) -> Task:
        baseline = get_baseline(response, field)
        prompts = [self._pair(response, response, baseline, None)]
        if self._config.both_orders:
            prompts.append(self._pair(response, baseline, response, None))
        verdicts = yield Round(prompts)
        shares = [_split(verdict)[i] for i, verdict in enumerate(_require_verdicts(verdicts))]
        return [Rating(fmean(shares), dict(zip(("first", "second"), shares, strict=False)))]

    def _rank(self, group: Sequence[Response]) -> Task:
        """Compare a group's members. One that makes its comparisons fail is left out of all."""
        self._list_pairs(range(len(group)))  # The limit on comparisons comes before any work.
        n_shared = _count_shared_messages(group)
        if self._config.part != "episode":  # A simulated user may open each episode differently.
            _require_shared_prompt(group, n_shared)
        if any(has_media(member.context[n_shared:]) for member in group):
            raise IncompleteInput(
                "the members of a group have different images, but a comparison shows only those "
                "of the shared prompt; use a judge that rates each response, or set `media: ignore`"
            )
        texts = [format_response(member, n_shared) for member in group]

        def show(i: int, j: int | None = None) -> Callable[[], Prompt]:
            second = NEUTRAL_RESPONSE if j is None else group[j]
            return self._pair(group[i], group[i], second, n_shared)

        verdicts: dict[Pair, Result] = {}
        errors = self._find_too_long(texts, show) if self._count_tokens else {}
        while len(members := [i for i in range(len(group)) if i not in errors]) > 1:
            pairs = self._list_pairs(members)
            new = [pair for pair in pairs if pair not in verdicts]
            verdicts |= zip(new, (yield Round([show(*pair) for pair in new])), strict=True)
            failed = _find_sample_faults({pair: verdicts[pair] for pair in pairs})
            if not failed:
                ratings = _average({pair: verdicts[pair] for pair in pairs})
                return [errors.get(i) or ratings[i] for i in range(len(group))]
            suspects = sorted({i for pair in failed for i in pair})
            alone = yield Round([show(i) for i in suspects])
            errors |= _blame(failed, dict(zip(suspects, alone, strict=True)), texts)
        return [errors.get(i) or make_lone_member_error() for i in range(len(group))]

    def _find_too_long(
        self, texts: Sequence[str], show: Callable[..., Callable[[], Prompt]]
    ) -> dict[int, RewardError]:
        """Return the error of each member that does not fit beside its longest shorter opponent."""
        sizes = [self._measure(show(i)) for i in range(len(texts))]
        counts = {i: n for i, n in enumerate(sizes) if isinstance(n, int)}
        errors: dict[int, RewardError] = {
            i: error for i, error in enumerate(sizes) if isinstance(error, TooLong)
        }
        order = sorted(counts, key=lambda i: _measure_member(i, counts, texts))
        rank = {member: place for place, member in enumerate(order)}
        opponents: dict[int, Pair] = {}
        pairs = self._list_pairs(list(counts)) if len(counts) > 1 else []
        for pair in sorted(pairs, key=lambda pair: min(rank[i] for i in pair)):
            opponents[max(pair, key=rank.__getitem__)] = pair
        for i, pair in opponents.items():
            if isinstance(error := self._measure(show(*pair)), TooLong):
                errors[i] = error
        return errors

    def _list_pairs(self, members: Sequence[int]) -> list[Pair]:
        n_orders = 1 + self._config.both_orders
        n = len(members)
        is_ring = self._config.compare == "ring"
        if (n_pairs := n_orders * (n if is_ring else math.comb(n, 2))) > MAX_COMPARISONS:
            raise IncompleteInput(
                f"a group of {n} responses needs {n_pairs} comparisons, more than the limit of "
                f"{MAX_COMPARISONS}; send smaller groups" + ("" if is_ring else ", or use a ring")
            )
        ring = zip(members, [*members[1:], members[0]], strict=True)
        pairs = ring if is_ring else combinations(members, 2)
        # In sorted order, the prompts that start with the same response are neighbours.
        return sorted({order for i, j in pairs for order in [(i, j), (j, i)][:n_orders]})

    def _pair(
        self, response: Response, first: Response | str, second: Response | str, n: int | None
    ) -> Callable[[], Prompt]:
        return partial(self._renderer.render_pair, response, first, second, n, **self._variables)


def _blame(
    failed: Mapping[Pair, RewardError], alone: Mapping[int, Result], texts: Sequence[str]
) -> dict[int, RewardError]:
    """Return the error of each member that made a comparison fail.

    That is each member that fails in the same way against a neutral response (`alone`). If neither
    does, it is the one with more tokens of a pair that is too long, and both of any other pair.
    """
    faults = _find_sample_faults(alone)
    counts = {i: getattr(verdict, "n_tokens", 0) for i, verdict in alone.items()}
    blamed: dict[int, RewardError] = {}
    for pair, error in failed.items():
        is_long = isinstance(error, TooLong)
        culprits = [
            i for i in pair if i in faults and (isinstance(faults[i], TooLong) or not is_long)
        ]
        if culprits:
            blamed |= {i: faults[i] for i in culprits}
        elif is_long:
            known = counts if all(counts[i] for i in pair) else {}
            blamed[max(pair, key=partial(_measure_member, counts=known, texts=texts))] = error
        else:
            blamed |= dict.fromkeys(pair, error)
    return blamed


def _measure_member(
    i: int, counts: Mapping[int, int], texts: Sequence[str]
) -> tuple[int, int, str, int]:
    """Return a key that orders members by tokens, and by bytes where those are equal or unknown."""
    return counts.get(i, 0), len(texts[i].encode(errors="replace")), texts[i], i


def _require_verdicts(results: Sequence[Result]) -> list[float]:
    """Return the verdicts, or raise an error. An outage comes first, so that nothing hides it."""
    if errors := [result for result in results if isinstance(result, RewardError)]:
        raise min(errors, key=lambda error: error.sample_fault)
    return [result for result in results if not isinstance(result, RewardError)]


def _find_sample_faults(results: Mapping[Any, Result]) -> dict[Any, RewardError]:
    """Return the errors that the samples caused. Raises any other error."""
    errors = {key: result for key, result in results.items() if isinstance(result, RewardError)}
    _require_verdicts([error for error in errors.values() if not error.sample_fault])
    return errors


def _split(verdict: Any) -> tuple[float, float]:
    """Return what a comparison gives its first and its second response."""
    return float(verdict), getattr(verdict, "parts", {}).get("second", 1 - verdict)


def _average(verdicts: Mapping[Pair, Result]) -> dict[int, Rating]:
    shares: dict[int, dict[str, float]] = {i: {} for pair in verdicts for i in pair}
    for (i, j), verdict in verdicts.items():
        shares[i][f"first vs {j}"], shares[j][f"second vs {i}"] = _split(verdict)
    return {i: Rating(fmean(parts.values()), parts) for i, parts in shares.items()}


def _count_shared_messages(group: Sequence[Response]) -> int:
    """Return how many messages all members begin with."""
    columns = zip(*(member.context for member in group), strict=False)
    n_shared = 0
    for first, *others in columns:
        if any(other != first for other in others):
            break
        n_shared += 1
    return n_shared


def _require_shared_prompt(group: Sequence[Response], n_shared: int) -> None:
    """Raise IncompleteInput if the members seem to answer different prompts."""
    is_whole = all(len(member.context) == n_shared for member in group)
    if not is_whole and not any(m["role"] == "user" for m in group[0].context[:n_shared]):
        raise IncompleteInput(
            f"the members of a group differ in message {n_shared}, before they share a user "
            "message; give responses to different prompts different group ids, or set "
            "`judge.part: episode` to compare episodes of one task"
        )
