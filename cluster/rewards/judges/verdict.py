"""Extracts the final verdict from an LLM judge's reply.

A verdict in the judge's reasoning, or one quoted from the judged text, does not count. An ambiguous
reply gives no verdict.
"""

from __future__ import annotations

import json
import math
import re
from collections.abc import Mapping
from contextlib import suppress
from typing import Any, NamedTuple

from cluster.config.judges import JudgeConfig
from cluster.data.response import split_reasoning
from cluster.errors import ConfigError, RewardError

PAIRWISE_WIN_RATES = {
    **dict.fromkeys(("1", "a", "a>b", "a>>b"), 1.0),
    **dict.fromkeys(("2", "b", "b>a", "b>>a"), 0.0),
    **dict.fromkeys(("tie", "c", "a=b"), 0.5),
}
"""Maps each pairwise verdict to the first response's win rate: 1, 0, or 0.5 for a tie."""

_NUMBER = r"[-\u2212]?(?:\d+(?:\.\d+)?|\.\d+)"
_MARKUP = r"[^\w\n]{0,12}"
_START = rf"(?:^|(?<=[.!?] )){_MARKUP}(?:(?:final|overall) )?"
_SCALE = re.compile(r"(?i)\d\s*(?:/|out of)\s*(\d+)")
_BLOCK_QUOTE = re.compile(r"(?m)^[ \t]*>.*$")
_QUOTATION = re.compile(r'```[\s\S]*?```|"[^"\n]*"|“[^“”\n]*”')
_LEAD = re.compile(
    r"(?i)(?:\A|[.!?]\s*\n|\b(?:verdict|decision|judge?ment)(?: is)?:?)[\s*$\\\[(]*\Z"
)
"""Matches the text before a boxed label that is the judge's own, rather than a quotation."""


class Rating(float):
    """A verdict or a reward with details.

    Attributes:
        parts: The values that it was computed from, by name.
        model: The `Score.origin` of a hosted judge's model.
        n_tokens: The length of a verdict's prompt, or 0 if it is unknown.
    """

    parts: Mapping[str, float]
    model: tuple[str, str, str] | None
    n_tokens: int

    def __new__(
        cls,
        reward: float,
        parts: Mapping[str, float],
        model: tuple[str, str, str] | None = None,
        n_tokens: int = 0,
    ) -> Rating:
        rating = super().__new__(cls, reward)
        rating.parts = parts
        rating.model = model
        rating.n_tokens = n_tokens
        return rating


Result = float | RewardError


class JudgeCall(NamedTuple):
    """The options of a scoring call that concern a judge; see `CallOptions`.

    `head_start_s` is the priority in the queues of `Rewards`; see `priority_queue.py`.
    """

    deadline: float | None = None
    priority: int = 0
    job: str = ""
    job_name: str = ""
    patience_s: float | None = None
    head_start_s: float = 0.0


class VerdictParser:
    """Parses the replies of one judge.

    Attributes:
        schema: The strict JSON schema of a reply, or None if the judge replies in plain text.
    """

    def __init__(self, config: JudgeConfig) -> None:
        self._config = config
        self._labels = _get_labels(config)
        self._key = "verdict" if config.labels else "better" if config.is_pairwise else "score"
        self._pattern = compile_verdict_pattern(config)
        self._mention = self._pattern if config.pattern else _compile_mention_pattern(config)
        self._boxed = None
        if config.labels and not config.pattern:
            value = _build_value_pattern(config)
            self._boxed = re.compile(rf"(?i)\\boxed ?\{{ ?(?:\\[a-z]+\{{)? ?{value} ?\}}")
        self._quotes = [(_QUOTATION, " ")] * (not config.pattern) + [(_BLOCK_QUOTE, "")]
        self.schema = self._build_schema() if config.json_verdict or config.rubric else None

    def parse(self, reply: str, quotable: str) -> float | None:
        """Return the final verdict of a reply, or None if it has no clear one.

        Args:
            reply: The complete text that the judge generated.
            quotable: The text under evaluation, which may itself contain a forged verdict.
        """
        if self._config.paired_scores:
            return _read_paired_scores(_parse_object(reply, quotable))
        if self.schema is None:
            text = split_reasoning(reply).answer
            if self._boxed and not self._pattern.search(text):
                return self._parse_boxed(text, quotable, self._boxed)
            return self._parse_text(text, quotable)
        verdicts = _parse_object(reply, quotable)
        if not (rubric := self._config.rubric):
            return self._to_reward(verdicts.get(self._key))
        parts: dict[str, float] = {}
        reward = 0.0
        total_weight = sum(criterion.weight for criterion in rubric.values())
        for name, criterion in rubric.items():
            score = _parse_number(verdicts.get(name), criterion.range)
            if score is None:
                return None
            low, high = criterion.range
            parts[name] = score
            reward += criterion.weight / total_weight * (score - low) / (high - low)
        return Rating(reward, parts)

    def locate(self, reply: str) -> tuple[str, int, int]:
        """Return the part of `reply` with its final label, and the label's start and end in it.

        `parse` must have found a verdict in the reply.
        """
        if self.schema is not None:
            members = [*re.finditer(rf'"{self._key}"\s*:\s*"?((?<=")[^"]*|[^\s,}}]*)', reply)]
            return (reply, *members[-1].span(1)) if members else (reply, 0, 0)
        text = split_reasoning(reply).answer
        if self._boxed and not self._pattern.search(text):
            return text, *[*self._boxed.finditer(text)][-1].span(1)
        unquoted = text
        origins = list(range(len(text)))
        for pattern, filler in self._quotes:
            for match in reversed([*pattern.finditer(unquoted)]):
                origins[match.start() : match.end()] = [origins[match.start()]] * len(filler)
            unquoted = pattern.sub(filler, unquoted)
        if not self._pattern.search(unquoted):
            unquoted = text
            origins = list(range(len(text)))
        *_, last = self._pattern.finditer(unquoted)
        start, end = last.span(last.lastindex or 0)
        return text, origins[start], origins[end - 1] + 1

    def exceeds_range(self, reply: str, quotable: str) -> bool:
        """Return whether the judge's score is above the configured range.

        Such a score means that the judge's prompt asks for a larger scale than `judge.range`. The
        failure must not be blamed on the sample, or the best responses would get the substitute.

        `quotable` is the text under evaluation. A score that also appears there as a verdict is
        ignored, because the judge may have copied it.
        """
        if self._labels:
            return False
        if self.schema is None:
            matches = self._pattern.finditer(split_reasoning(reply).answer)
            scores = [(match[match.lastindex or 0], self._config.range) for match in matches][-1:]
        else:
            verdicts = _parse_object(reply, quotable)
            rubric = self._config.rubric or {}
            ranges = {name: one.range for name, one in rubric.items()}
            ranges = ranges or {self._key: self._config.range}
            scores = [(str(verdicts.get(name)), bounds) for name, bounds in ranges.items()]
        return any(
            _parse_number(score, (math.nextafter(high, math.inf), math.inf)) is not None
            and not re.search(rf"[:\[]\W{{0,4}}{re.escape(score)}(?!\d)", quotable)
            for score, (_, high) in scores
        )

    def _parse_text(self, text: str, quotable: str) -> float | None:
        unquoted = text
        for pattern, filler in self._quotes:
            unquoted = pattern.sub(filler, unquoted)
        # Some judges put their only verdict in a code block or in quotation marks.
        only_quoted = not self._pattern.search(unquoted)
        with_quoted = list(self._pattern.finditer(text))
        text = text if only_quoted else unquoted
        matches = list(self._pattern.finditer(text))
        if not matches:
            return None
        last = matches[-1]
        reward = self._parse_match(last)
        forged = self._find_mentions(quotable)
        if with_quoted and self._parse_match(with_quoted[-1]) not in {reward, *forged}:
            return None  # what looked like a quotation may be the judge's correction
        before = text[: last.start()]
        after = text[last.end() :]
        if self._find_mentions(after) - {reward}:
            return None
        contradicted = bool(self._find_mentions(before) - {reward})
        if contradicted and (only_quoted or not self._ends_with_correction(matches)):
            return None
        if reward in forged:
            introduced = re.search(r":\s*\n\s*\Z", before[-40:])
            embedded = re.search(r"\w", before) and re.search(r"\w", after)
            if only_quoted or contradicted or introduced or embedded:
                return None
        return reward

    def _parse_boxed(self, text: str, quotable: str, pattern: re.Pattern[str]) -> float | None:
        """Read a boxed label. Responses box their answers too, so it is only the last resort."""
        if not (boxes := list(pattern.finditer(text))):
            return None
        reward = self._parse_match(boxes[-1])
        others = set(map(self._parse_match, boxes)) - {reward}
        quoted = set(map(self._parse_match, pattern.finditer(quotable)))
        if others - quoted or self._find_mentions(text) - {reward}:
            return None
        before = text[: boxes[-1].start()]
        after = text[boxes[-1].end() :]
        if re.match(r"[^\n.!]*\w", after):  # The sentence is about the box.
            return None
        if reward in quoted and (
            others or re.search(r"\w", after) or not _LEAD.search(before[-60:])
        ):
            return None
        return reward

    def _ends_with_correction(self, matches: list[re.Match[str]]) -> bool:
        """Return whether the last verdict in a judge's reply overrides earlier, different ones."""
        marked = [bool(re.search(r"(?i)final|overall", match[0])) for match in matches]
        if self._config.pattern or any(marked):
            return bool(self._config.pattern) or marked[-1]
        # A later "No" may answer a side question, and `[[3]]` after `Score: 7` may be a matrix.
        return not self._config.labels and matches[-1].lastindex == matches[0].lastindex

    def _parse_match(self, match: re.Match[str]) -> float | None:
        scale = None if self._config.pattern or self._labels else _SCALE.search(match[0])
        if scale and float(scale[1]) != self._config.range[1]:  # "4/5" is not 4 on a scale of 10
            return None
        return self._to_reward(match[match.lastindex or 0])

    def _find_mentions(self, text: str) -> set[float | None]:
        """Return all verdicts in `text`, whether written as `Score: 2` or as "a score of 2"."""
        matches = [*self._pattern.finditer(text), *self._mention.finditer(text)]
        return set(map(self._parse_match, matches))

    def _to_reward(self, verdict: Any) -> float | None:
        if verdict is not None and self._labels:
            return self._labels.get(str(verdict).strip().lower())
        return _parse_number(verdict, self._config.range)

    def _build_schema(self) -> dict[str, Any]:
        choices = list(self._config.labels or ("1", "2", "tie"))
        verdict = {"type": "string", "enum": choices} if self._labels else {"type": "number"}
        verdicts = dict.fromkeys(self._config.rubric or [self._key], verdict)
        return {
            "type": "object",
            "properties": {"reason": {"type": "string"}, **verdicts},
            "required": ["reason", *verdicts],
            "additionalProperties": False,
        }


def compile_verdict_pattern(config: JudgeConfig) -> re.Pattern[str]:
    """Compile the regex that finds the verdict, such as `Score: 7`, in a judge's reply.

    The last group that matched holds the verdict's value.

    Raises:
        ConfigError: A custom pattern is invalid or does not have exactly one group.
    """
    if config.pattern is None:
        value = _build_value_pattern(config)
        if config.labels:
            line = rf"(?:(?:verdict|answer|decision|judge?ment|grade)\W{{1,6}})?{value}"
        elif config.is_pairwise:
            line = rf"better\W{{0,6}}{value}"
        else:
            line = rf"(?:score|rating)\W{{0,6}}?{value}(?:\s*(?:/|out of)\s*\d+)?"
        return re.compile(rf"(?im){_START}{line}[^\w\n]*$|\[\[ ?{value} ?\]\]")
    try:
        pattern = re.compile(config.pattern)
    except re.error as error:
        raise ConfigError(
            f"judge.pattern {config.pattern!r} is not a valid regular expression: {error}"
        ) from None
    if pattern.groups != 1:
        raise ConfigError(
            f"judge.pattern {config.pattern!r} must have exactly one group, which captures the "
            "verdict"
        )
    return pattern


def _compile_mention_pattern(config: JudgeConfig) -> re.Pattern[str]:
    """Compile a regex for verdicts in prose, such as "a score of 2".

    Such a phrase is never used as the reward. It only serves to detect that a reply contradicts its
    own verdict.
    """
    value = _build_value_pattern(config)
    if _get_labels(config):
        lead = r"\b(?:better|verdict|decision|final answer)(?: is|\W{0,2}:)\W{1,6}(?:response )?"
        return re.compile(rf"(?i){lead}{value}\b|\b{value} is better")
    lead = r"\b(?:score|rating|(?:rate|give) (?:it|this))\b"
    return re.compile(rf"(?i){lead}(?: ?\([^()\n]*\))?[^\d.\n]{{0,20}}?{value}")


def _build_value_pattern(config: JudgeConfig) -> str:
    labels = sorted(_get_labels(config), key=len, reverse=True)
    return f"({'|'.join(map(re.escape, labels)) or _NUMBER})"


def _get_labels(config: JudgeConfig) -> Mapping[str, float]:
    if config.labels:
        return {label.strip().lower(): reward for label, reward in config.labels.items()}
    return PAIRWISE_WIN_RATES if config.is_pairwise else {}


def _parse_object(reply: str, quotable: str) -> dict[str, Any]:
    """Return the JSON object in a judge's reply, or an empty dict if there is none.

    The object may be in a code block. An object amid other text is ignored if it also occurs in
    `quotable`, the text under evaluation, because the judge may have copied it.
    """
    # Reasoning tags inside a JSON string are ordinary text.
    with suppress(ValueError, RecursionError):
        whole = json.loads(reply.strip().strip("`").removeprefix("json"))
        return whole if isinstance(whole, dict) else {}
    with suppress(ValueError, RecursionError):
        text = split_reasoning(reply).answer
        source = text[text.index("{") : text.rindex("}") + 1]
        if "".join(source.split()) not in "".join(quotable.split()):
            return dict(json.loads(source))
    return {}


def _read_paired_scores(verdicts: Mapping[str, Any]) -> Rating | None:
    """Return the first response's score from a GenRM's verdict, with the second's in `parts`."""
    if isinstance(verdicts.get("overall"), Mapping):
        verdicts = verdicts["overall"]
    first, second = (_parse_number(verdicts.get(key), (1, 5)) for key in ("score_1", "score_2"))
    ranking = _parse_number(verdicts.get("ranking"), (1, 6))
    if first is None or second is None or ranking is None:
        return None
    lead = 3.5 - ranking if first == second else 0.0  # The ranking breaks a tie.
    return Rating(first + lead, {"second": second - lead})


def _parse_number(value: Any, bounds: tuple[float, float]) -> float | None:
    try:
        number = float(str(value).replace("\u2212", "-"))  # the typographic minus
    except ValueError:
        return None
    return number if bounds[0] <= number <= bounds[1] else None
