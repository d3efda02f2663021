"""What the `Rewards` deployment reports about its functions' code and its backends."""

from __future__ import annotations

from collections.abc import Iterable, Mapping
from dataclasses import dataclass, field
from typing import Any

MAX_NAMED_FILES = 3


@dataclass(slots=True)
class RewardState:
    """The state of rules, functions and judges. It travels as a dict.

    Attributes:
        code: The digest of each function's files, by its reward's name.
        edited: Those of the files that have changed since they were deployed.
        load_error: Why the last deployment kept the earlier code, or "".
        outages: The latest failure of each reward whose samples are being retried.
        bottlenecks: What the samples of each reward have recently waited long for.
        sleep_level: The sleep level of the functions with `gpus`, or 0 if there are none.
    """

    code: dict[str, str] = field(default_factory=dict)
    edited: list[str] = field(default_factory=list)
    load_error: str = ""
    outages: dict[str, str] = field(default_factory=dict)
    bottlenecks: dict[str, str] = field(default_factory=dict)
    sleep_level: int = 0

    @classmethod
    def from_records(cls, records: Iterable[Mapping[str, Any] | None]) -> RewardState:
        """Combine the reports of the replicas that responded."""
        state = cls()
        for record in filter(None, records):
            state.code |= record.get("code", {})
            state.edited = sorted({*state.edited, *record.get("edited", ())})
            state.load_error = state.load_error or record.get("load_error", "")
            state.outages |= record.get("outages", {})
            state.bottlenecks |= record.get("bottlenecks", {})
            state.sleep_level = max(state.sleep_level, record.get("sleep_level", 0))
        return state

    def describe_outages(self) -> list[str]:
        """Return a line for each reward that holds samples up, by failing or as a bottleneck."""
        outages = {name: describe_outage(name, failure) for name, failure in self.outages.items()}
        return [line for _, line in sorted((self.bottlenecks | outages).items())]

    def describe_edits(self) -> list[str]:
        """Return one line if the files differ from the code that runs, or else none."""
        if not self.edited:
            return []
        files = ", ".join(self.edited[:MAX_NAMED_FILES])
        if (n_more := len(self.edited) - MAX_NAMED_FILES) > 0:
            files += f" and {n_more} more"
        return [
            f"the service runs an earlier version of {files}; run `reward-cluster serve` again to "
            "use the edited code"
        ]


def describe_outage(name: str, failure: str) -> str:
    """Say that samples wait because the reward `name` fails with the message `failure`."""
    return f"the reward {name!r} is failing and being retried: {failure}"


def request_reward_state(client: object, deadline_s: float) -> RewardState:
    """Ask a blocking client's service. Raises RewardError if it cannot answer."""
    request = getattr(client, "_reward_state", None)
    state = RewardState.from_records([request(deadline_s)] if request else [])
    state.bottlenecks.clear()  # The job's output has them once, and a hook would repeat them.
    return state
