"""The known-answer check: whether a replica still computes what it did when its weights were new.

Invariant: outputs are compared only with reproducible, finite outputs of the same process, weights
and execution plan. Whatever else could explain a difference makes the check inconclusive.

It runs after a failed batch or a NaN, before a failed batch is retried, before an update, on a
wake, and before a batch if it is due. A check that lacks memory neither passes nor fails, because
a trainer may hold that memory, and is due again at once. The answers are kept through a reload,
unless the revision, adapter, encoder or execution plan has changed.
"""

from __future__ import annotations

import logging
import math
import re
import time
from collections.abc import Mapping, Sequence
from dataclasses import replace
from itertools import compress
from typing import Any, NamedTuple

from cluster.engine.device.known_answers import AnswerSource, compute_limit, measure_difference
from cluster.errors import DeviceLost
from cluster.serving.replica.loaded import LoadedWeights
from cluster.types import Encoding

logger = logging.getLogger("ray.serve.reward_cluster")

CHECK_INTERVAL_S = 60.0
MAX_FAILURES = 2
"""A replica is faulty after this many failed checks in a row."""
N_REPEATS = 4
"""How often new answers are computed again. Kernels that vary can agree once by chance."""
MAX_NOISE_SHARE = 0.1
"""If a repeat differs by more than this share of the limit, a later one may exceed the limit."""
_NO_MEMORY = re.compile("out of memory|alloc|CUBLAS_STATUS_NOT_INITIALIZED", re.IGNORECASE)
"""Errors that may mean a full device. Triton, cuDNN and cuBLAS each have their own words."""


class _Answers(NamedTuple):
    """The outputs of one model or adapter, and everything that they may depend on.

    Attributes:
        limit: The largest difference that passes.
        warning: What the check leaves out and why, or "".
    """

    origin: tuple[object, ...]
    chats: Sequence[Encoding]
    outputs: Sequence[float]
    limit: float
    warning: str = ""


class AnswerCheck:
    """Records and checks the answers of one replica. Call `run` only in the device thread.

    Attributes:
        failure: Why the replica is faulty, or "". It never recovers.
        passed_at: The time of the last good check, in seconds since the epoch.
        lacks_memory: Whether the latest check ran out of memory.
    """

    def __init__(self, enabled: bool) -> None:
        self.failure = ""
        self.passed_at = time.time()
        self.lacks_memory = False
        self._enabled = enabled
        self._known: dict[str, _Answers] = {}
        self._n_failures = 0
        self._due_at = math.inf

    @property
    def is_due(self) -> bool:
        """Whether the last check is old, or was inconclusive."""
        return time.monotonic() >= self._due_at

    def list_warnings(self) -> list[str]:
        """Return what the check leaves out, and why. Any thread may call this."""
        return [known.warning for known in list(self._known.values()) if known.warning]

    def run(self, loaded: LoadedWeights) -> None:
        """Compare the answers of the model and each adapter, or record those that are new."""
        sources = _list_sources(loaded) if self._enabled else {}
        if not sources:
            return
        self._known = {name: known for name, known in self._known.items() if name in sources}
        self._due_at = -math.inf
        self.lacks_memory = False
        try:
            self._check_until_conclusive(loaded, sources)
        except MemoryError:
            self.lacks_memory = True
        except DeviceLost as error:  # The backend's `lost_process` has the replica replaced.
            logger.warning("The known-answer check did not finish: %s", error)

    def _check_until_conclusive(
        self, loaded: LoadedWeights, sources: Mapping[str, AnswerSource]
    ) -> None:
        while not self.failure:
            problems = (self._check(loaded, name, source) for name, source in sources.items())
            problem = next(filter(None, problems), "")
            if not problem:
                self._n_failures = 0
                self.passed_at = time.time()
                self._due_at = time.monotonic() + CHECK_INTERVAL_S
                return
            self._n_failures += 1
            if self._n_failures >= MAX_FAILURES:
                self.failure = problem
            else:
                logger.warning("Repeating the known-answer check, because %s.", problem)

    def _check(self, loaded: LoadedWeights, adapter: str, source: AnswerSource) -> str:
        """Return what is wrong with the answers of one model or adapter, or ""."""
        subject = f"adapter {adapter!r}" if adapter else "the model"
        # Even if the layers compute in float32, the head may round to the weights' dtype.
        dtype = "bfloat16" if loaded.engine.quantization else source.info.dtype
        info = replace(
            source.info,
            adapters={},
            adapter_plans={},
            adapter_heads={},
            fallbacks=(),
            not_packed="",
        )
        origin = (info, loaded.checkpoint, loaded.parts)
        known = self._known.get(adapter)
        if known is None or known.origin != origin:
            known = _record(source, dtype, subject, origin)
            self._known[adapter] = known
            if known.warning:
                logger.warning("%s", known.warning)
            return ""
        # A reload could encode the chats differently, if the template shows the date.
        difference, problem = _compare(source._replace(chats=known.chats), known.outputs)
        if not problem and difference > known.limit:
            problem = f"was off by {difference:.3g} (the limit is {known.limit:.3g})"
        return problem and f"{subject} {problem}"


def _list_sources(loaded: LoadedWeights) -> Mapping[str, AnswerSource]:
    backend: Any = loaded.backend
    # A user's subclass or wrapper also has the method, but must get no input of ours.
    is_built_in = "list_answer_sources" in vars(type(backend))
    return backend.list_answer_sources() if is_built_in and not loaded.update_error else {}


def _record(source: AnswerSource, dtype: str, subject: str, origin: tuple[object, ...]) -> _Answers:
    """Return the outputs, and as strict a limit as their repeats allow."""
    outputs, problem = _compute(source)
    finite = list(filter(math.isfinite, outputs))
    limit = compute_limit(dtype, finite) if finite else math.inf
    noise = 0.0
    if not problem:
        noise, problem = _compare(source, outputs)
    if problem:
        warning = (
            f"The known-answer check skips {subject} until its weights change, because it "
            f"{problem} right after loading. If only one replica logs this, test its GPU."
        )
        return _Answers(origin, source.chats, (), math.inf, warning)
    for _ in range(N_REPEATS - 1):
        difference, problem = _compare(source, outputs)
        if not problem:  # A fault after a good repeat is for the next check to confirm.
            noise = max(noise, difference)
    if noise > MAX_NOISE_SHARE * limit:
        warning = (
            f"The known-answer check tests {subject} only for errors and non-finite outputs, "
            "because its outputs varied right after loading. Some kernels do that. If only one "
            "replica logs this, test its GPU."
        )
        return _Answers(origin, source.chats, outputs, math.inf, warning)
    return _Answers(origin, source.chats, outputs, limit)


def _compare(source: AnswerSource, known: Sequence[float]) -> tuple[float, str]:
    """Compute the outputs. Return their difference from the finite `known` ones, and any fault."""
    is_finite = list(map(math.isfinite, known))
    if not any(is_finite):
        return 0.0, ""
    outputs, problem = _compute(source)
    if problem:
        return 0.0, problem
    expected = list(compress(known, is_finite))
    difference = measure_difference(list(compress(outputs, is_finite)), expected)
    return difference, "" if math.isfinite(difference) else "returned NaN or infinity"


def _compute(source: AnswerSource) -> tuple[Sequence[float], str]:
    """Return the outputs, and a description of any error.

    Raises:
        MemoryError: The device lacks the memory.
        DeviceLost: A process of the backend has ended.
    """
    try:
        outputs = source.compute(source.chats)
    except (DeviceLost, MemoryError):
        raise
    except Exception as error:
        if _NO_MEMORY.search(str(error)):
            raise MemoryError from error
        logger.warning("The known-answer check raised an error.", exc_info=True)
        return (), f"raised {type(error).__name__}"
    if outputs is None:
        raise MemoryError
    return outputs, ""
