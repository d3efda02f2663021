"""Renders the prompts of a call's tasks in windows, so that only a few are in memory at a time."""

from __future__ import annotations

import time
from collections import defaultdict, deque
from collections.abc import Iterable, Sequence
from dataclasses import dataclass, field

from cluster.errors import RewardError
from cluster.rewards.judges.prompt import Prompt
from cluster.rewards.judges.tasks import Round, Task
from cluster.rewards.judges.verdict import Result

WINDOW_PROMPTS = 512
"""A window ends at this many prompts, at `WINDOW_CHARS`, or after `WINDOW_S` of rendering."""
WINDOW_CHARS = 250_000
WINDOW_S = 0.1


@dataclass(slots=True)
class _Progress:
    """A task, the positions of its responses, and the state of its current round."""

    task: Task
    positions: Sequence[int]
    round: Round | None = None
    n_rendered: int = 0
    verdicts: dict[int, Result] = field(default_factory=dict)
    is_finished: bool = False


@dataclass(slots=True)
class Window:
    """Prompts that are judged together, each with its task and its index in the task's round."""

    prompts: list[Prompt] = field(default_factory=list)
    owners: list[tuple[_Progress, int]] = field(default_factory=list)

    def split(self) -> list[Window]:
        """Return a window for each task."""
        windows: dict[int, Window] = defaultdict(Window)
        for prompt, owner in zip(self.prompts, self.owners, strict=True):
            windows[id(owner[0])].prompts.append(prompt)
            windows[id(owner[0])].owners.append(owner)
        return list(windows.values())


class Expansion:
    """Advances tasks, given each with the positions of its responses.

    A task that has failed renders no further prompts. `render_window` may run in another thread,
    during which only `stop` may be called, and after that `deliver`.
    """

    def __init__(self, tasks: Iterable[tuple[Task, Sequence[int]]]) -> None:
        self._ready = deque(_Progress(*each) for each in tasks)
        self._results: dict[int, Result] = {}
        self._is_stopped = False

    @property
    def has_work(self) -> bool:
        """Whether a task can advance without waiting for a verdict."""
        return bool(self._ready)

    def render_window(self) -> Window:
        """Advance the tasks until a window is full. It may be empty."""
        window = Window()
        n_chars = 0
        end = time.thread_time() + WINDOW_S
        while self._ready and not self._is_stopped:
            progress = self._ready.popleft()
            if prompt := self._advance(progress):
                window.prompts.append(prompt)
                window.owners.append((progress, progress.n_rendered - 1))
                n_chars += sum(len(message["content"]) for message in prompt.messages)
                if progress.round and progress.n_rendered < len(progress.round.prompts):
                    self._ready.appendleft(progress)
            is_full = len(window.prompts) >= WINDOW_PROMPTS or n_chars >= WINDOW_CHARS
            if is_full or time.thread_time() > end:
                break
        return window

    def deliver(self, window: Window, verdicts: Sequence[Result]) -> None:
        """Pass a window's verdicts to their tasks. A task ends as soon as it has its last one."""
        delivered = list(zip(window.owners, verdicts, strict=True))
        # An outage comes first, so that a sample's own error does not hide it.
        delivered.sort(key=lambda each: getattr(each[1], "sample_fault", False))
        for (progress, index), verdict in delivered:
            if progress.is_finished or progress.round is None:
                continue
            progress.verdicts[index] = verdict
            is_fatal = progress.round.needs_all or not getattr(verdict, "sample_fault", True)
            if isinstance(verdict, RewardError) and is_fatal:
                self._finish(progress, [verdict] * len(progress.positions))
            elif len(progress.verdicts) == len(progress.round.prompts):
                self._start_round(progress)
                if not progress.is_finished:
                    self._ready.appendleft(progress)

    def pop_results(self) -> dict[int, Result]:
        """Remove and return the results of the finished tasks by position."""
        results = self._results
        self._results = {}
        return results

    def stop(self) -> dict[int, Result]:
        """Stop rendering, and return the results that have not been popped."""
        self._is_stopped = True
        return self._results.copy()

    def _advance(self, progress: _Progress) -> Prompt | None:
        """Return the task's next prompt, or None if it has ended."""
        if progress.round is None and not progress.is_finished:
            self._start_round(progress)
        if progress.round is None:
            return None
        progress.n_rendered += 1
        try:
            return progress.round.prompts[progress.n_rendered - 1]()
        except RewardError as error:
            self._finish(progress, [error] * len(progress.positions))
            return None

    def _start_round(self, progress: _Progress) -> None:
        """Run a task until it needs verdicts or ends. Only its first step may render prompts."""
        try:
            if progress.round is None:
                progress.round = next(progress.task)
            while len(progress.verdicts) == len(progress.round.prompts):
                verdicts = [verdict for _, verdict in sorted(progress.verdicts.items())]
                progress.round = progress.task.send(verdicts)
                progress.n_rendered = 0
                progress.verdicts = {}
        except StopIteration as end:
            self._finish(progress, end.value)
        except RewardError as error:
            self._finish(progress, [error] * len(progress.positions))

    def _finish(self, progress: _Progress, results: Sequence[Result]) -> None:
        # One update, so that `stop` sees all of a group or none of it.
        self._results.update(dict(zip(progress.positions, results, strict=True)))
        progress.task.close()
        progress.is_finished = True
        progress.round = None
        progress.verdicts = {}
