"""Replica backends: the engine, vLLM, and a simulated GPU for tests and benchmarks.

A backend scores encodings on one device and does not depend on Ray. A factory builds a backend from
an `EngineConfig`. The engine is imported lazily, so the `sleep` backend does not load torch.
"""

from __future__ import annotations

import atexit
import gc
import sys
import time
import zlib
from collections.abc import Callable, Mapping, Sequence
from dataclasses import replace
from importlib import import_module
from importlib.util import find_spec
from typing import Any, Protocol, runtime_checkable

import numpy as np

from cluster.config import EngineConfig, FakeGpuConfig
from cluster.engine.batch.pending import PendingScores
from cluster.errors import ModelRefused, RewardError, UnknownAdapter
from cluster.types import SCORING_VERSION, Encoding, ModelInfo, Packed, Score, TokenIds


class Backend(Protocol):
    """One loaded model on one device.

    A backend may have an integer attribute `progress` that changes while `score` advances. A
    replica is replaced if that counter stands still for `replica.stuck_after_s` during a batch. If
    there is no counter, the whole batch must finish within that time.
    """

    @property
    def info(self) -> ModelInfo:
        """The loaded model. Every score carries its revision."""

    def score(self, encodings: Sequence[Encoding]) -> list[Score | RewardError]:
        """Return a score for each encoding, in order, or an error if it cannot be scored."""


@runtime_checkable
class SupportsAdapters(Protocol):
    """A backend whose adapters can change while it serves."""

    def with_adapters(self, config: EngineConfig) -> Backend:
        """Return a new backend that shares these weights and has the adapters of `config`."""


@runtime_checkable
class SupportsSleep(Protocol):
    """A backend that can release its device memory. Other backends are assumed to hold none."""

    def sleep(self, keep: bool) -> None:
        """Release the device memory.

        Args:
            keep: Whether to offload the weights to host memory. If false, the weights are discarded
                and the backend cannot be used again.
        """

    def wake(self) -> None:
        """Restore the weights. If the device lacks the memory, raise and stay asleep."""


@runtime_checkable
class SupportsCacheSizing(Protocol):
    """A backend whose cache takes device memory that a rolling update needs for the next model.

    Attributes:
        lacked_memory: Whether a lack of memory may have affected how the model was loaded.
    """

    lacked_memory: bool

    def release_prefix_cache(self) -> None:
        """Free the cache's memory until the next batch."""

    def size_prefix_cache(self) -> None:
        """Size the cache for the memory that is free now."""


@runtime_checkable
class SupportsFileChanges(Protocol):
    """A backend that can tell whether its model files have changed on disk since it loaded them.

    Users' own backends (see `make_backend`) implement the protocols in this module, so the method
    names are public API.
    """

    def changed(self) -> set[str]:
        """Return the names of the adapters whose files changed on disk, with "" for the model."""


@runtime_checkable
class SupportsWeightUpdates(Protocol):
    """A backend whose weights can be replaced in place.

    If it has a true attribute `needs_all_tensors`, partial updates are rejected, and `load_weights`
    gets all tensors in one call. An attribute `optional_shapes` lists further tensors, which even a
    complete update may omit.
    """

    @property
    def shapes(self) -> Mapping[str, tuple[int, ...]]:
        """The shape of every replaceable tensor, by name."""

    def load_weights(self, tensors: Mapping[str, Packed], version: str) -> None:
        """Overwrite the named weights with `tensors`, and report `version` as the new revision.

        The names and shapes of the tensors must match `shapes`.
        """


def start_scoring(backend: Backend, encodings: Sequence[Encoding]) -> PendingScores:
    """Start to score `encodings`. Only the engine returns before its device has finished."""
    # A user's subclass or wrapper also has the method, but its own `score` must run.
    if "start_scoring" in vars(type(backend)):
        engine: Any = backend
        pending: PendingScores = engine.start_scoring(encodings)
        return pending
    scores = backend.score(encodings) if encodings else []
    return PendingScores(None, lambda: scores)


def needs_all_tensors(backend: Backend) -> bool:
    """Return whether `backend` accepts only complete weight updates."""
    return getattr(backend, "needs_all_tensors", False)


BackendFactory = Callable[[EngineConfig], Backend]
"""Loads a backend. A factory that downloads files also has a `fetch` method; see `EngineFactory`.
"""


class SleepBackend:
    """A simulated GPU that sleeps as long as a batch's FLOPs would take, and returns fake rewards.

    The queues, processes, serialization and batching around it are real.
    """

    def __init__(self, config: EngineConfig, gpu: FakeGpuConfig) -> None:
        time.sleep(gpu.load_s)
        self._gpu = gpu
        self.info = ModelInfo(
            model=config.model,
            revision=config.revision or "none",
            architecture="sleep",
            dtype=config.dtype,
            compute_dtype=config.dtype,
            device="fake",
            numerics=config.numerics,
            vocab_size=2**31 - 1,
            max_tokens=config.max_tokens or 8192,
            n_parameters=int(gpu.flops_per_token / 2),
            adapters={name: f"{at}+{config.revision}" for name, at in config.adapters.items()},
            scoring_version=SCORING_VERSION,
            answer_only=config.answer_only,
            images=config.images,
        )

    def score(self, encodings: Sequence[Encoding]) -> list[Score | RewardError]:
        started = time.perf_counter()
        n_tokens = sum(e.n_tokens for e in encodings)
        time.sleep(self._gpu.launch_s + n_tokens * self._gpu.flops_per_token / self._gpu.flops)
        forward_s = time.perf_counter() - started
        return [self._score(encoding, forward_s) for encoding in encodings]

    @property
    def shapes(self) -> Mapping[str, tuple[int, ...]]:
        return {"model.weight": (2, 3), "score.weight": (1, 2)}

    def load_weights(self, tensors: Mapping[str, Packed], version: str) -> None:
        self.info = replace(self.info, revision=version)

    def _score(self, encoding: Encoding, forward_s: float) -> Score | RewardError:
        info = self.info
        if encoding.adapter and encoding.adapter not in info.adapters:
            return UnknownAdapter.among(encoding.adapter, info.adapters)
        model, revision = info.source(encoding.adapter)
        return Score(
            reward=fake_reward(encoding.input_ids, revision),
            n_tokens=encoding.n_tokens,
            n_bos=encoding.n_bos,
            truncated=encoding.truncated,
            queue_s=0.0,
            forward_s=forward_s,
            model=model,
            revision=revision,
            numerics=info.numerics,
            scoring_version=SCORING_VERSION,
            encoder=info.encoder,
            head_settings=info.head_settings,
        )


def fake_reward(input_ids: TokenIds, revision: str) -> float:
    """Return a reward in [-4, 4) that depends only on the token ids and the revision."""
    ids = np.ascontiguousarray(input_ids, dtype=np.int32)
    return zlib.crc32(ids.tobytes(), zlib.crc32(revision.encode())) / 2**29 - 4


def get_backend_factory(name: str, gpu: FakeGpuConfig) -> BackendFactory:
    """Return the factory of the backend `name`, which is `engine`, `vllm` or `sleep`."""
    factories: dict[str, BackendFactory] = {
        "engine": EngineFactory(),
        "vllm": VllmFactory(),
        "sleep": lambda config: SleepBackend(config, gpu),
    }
    return factories[name]


def _import_engine() -> None:
    """Import the engine, torch and Transformers with the garbage collector paused.

    Their objects live as long as the process, so scanning them is wasted, now and later.
    """
    if "cluster.engine.engine" in sys.modules or not gc.isenabled():
        return
    gc.disable()
    try:
        import_module("cluster.engine.engine")
        gc.freeze()
        atexit.register(gc.unfreeze)  # Triton would report its frozen objects as leaks
    finally:
        gc.enable()


class EngineFactory:
    """Downloads and loads real models."""

    def fetch(self, config: EngineConfig) -> EngineConfig:
        """Download the files without using the device, and return `config` pinned to commits."""
        _import_engine()
        from cluster.checkpoint import fetch
        from cluster.engine.device.selection import check_device

        check_device(config.device)
        return fetch(config)

    def __call__(self, config: EngineConfig) -> Backend:
        from cluster.engine.engine import Engine

        if config.verify_at_start:
            from cluster.checkpoint import build_adapter_configs, is_headless
            from cluster.engine.parity import require_parity

            base = [] if is_headless(config) else [replace(config, adapters={})]
            for model in (*base, *build_adapter_configs(config).values()):
                require_parity(model)
        return Engine.load(config)


class VllmFactory:
    """Downloads models and loads them into vLLM."""

    takes_whole_gpu = True
    """vLLM reserves most of a GPU for its cache, whatever the size of the weights."""

    def fetch(self, config: EngineConfig) -> EngineConfig:
        """Download and check the files, so that a rejected model never displaces the served one."""
        from cluster.engine.device.selection import check_device
        from cluster.engine.vllm.backend import prepare

        check_device(config.device)
        return prepare(config)[0]

    def __call__(self, config: EngineConfig) -> Backend:
        from cluster.engine.vllm.backend import VllmBackend

        if find_spec("vllm") is None:
            raise ModelRefused(
                f"replica.backend is vllm, but vLLM is not installed for {sys.executable}. Set "
                "runtime_env.py_executable in the Replica's ray_actor_options to the Python of an "
                "environment with vLLM; `reward-cluster config vllm` prints an example"
            )
        return VllmBackend(config)
