"""A replica backend that scores with vLLM, behind the service's tokenizer and error contract.

Invariant: as with `Engine`, `score` returns one raw logit or one error for each conversation.

vLLM runs in a child process, which exits when the replica does. If it or one of its ranks fails,
the replica is replaced and any running batch is sent again. If none was running, no sample is
blamed.
"""

from __future__ import annotations

import math
import time
from collections.abc import Mapping, Sequence
from dataclasses import replace
from functools import partial
from pathlib import Path
from tempfile import TemporaryDirectory
from typing import Any

from cluster import progress
from cluster.checkpoint import (
    LOCAL_REVISION_PREFIX,
    build_adapter_configs,
    download,
    load_config,
    pin,
    resolve_model_folder,
)
from cluster.checkpoint.formats import get_quantization_method
from cluster.config import EngineConfig
from cluster.data.results import valid_items, with_errors
from cluster.encoding.adapter_encoding import require_same_encoding
from cluster.encoding.ambiguities import require_trained_input
from cluster.encoding.encoder import ChatEncoder
from cluster.encoding.score_revisions import compute_score_revision, identify_adapter_scores
from cluster.encoding.trained_padding import resolve_trained_padding
from cluster.engine.device.known_answers import CHATS, AnswerSource
from cluster.engine.device.selection import compute_dtype, require_device, resolve_device
from cluster.engine.vllm.adapters import check_adapter, copy_adapter
from cluster.engine.vllm.checks import (
    check_weights,
    read_saved_shapes,
    refuse,
    require_supported_model,
)
from cluster.engine.vllm.parity import compute_expected, encode_trial, require_same_rewards
from cluster.engine.vllm.process import WorkerProcess
from cluster.engine.weights.memory import read_free_bytes
from cluster.errors import (
    InvalidInput,
    ModelRefused,
    NotFinite,
    NotReady,
    RewardError,
    UnknownAdapter,
)
from cluster.types import SCORING_VERSION, Encoding, ModelInfo, Packed, PromptCacheStats, Score

MAX_CPU_CACHE_BYTES = 4 * 2**30
"""The largest default KV cache on a CPU, where vLLM's own default takes nearly all memory."""
DEFAULT_GPU_MEMORY_UTILIZATION = 0.92
"""Without a share, vLLM 0.36 fills the GPU, which leaves no room for a weight update."""


def prepare(config: EngineConfig) -> tuple[EngineConfig, Mapping[str, tuple[int, ...]]]:
    """Download and check the model and its adapters, without vLLM and without using the device.

    Returns:
        `config` pinned to commits, and the shapes that a weight update must have.

    Raises:
        ModelRefused: vLLM would not compute this model's rewards exactly.
    """
    config = pin(config)
    require_supported_model(config)
    download(config)
    shapes = check_weights(config)
    for adapter in build_adapter_configs(config).values():
        check_adapter(adapter, config)
        require_same_encoding(ChatEncoder.load(config), adapter, config)
    return config, shapes


def build_options(config: EngineConfig, max_tokens: int) -> dict[str, Any]:
    """Translate the engine settings into arguments of `vllm.LLM`."""
    device = resolve_device(config.device)
    is_cpu = device.type == "cpu"
    dtype = str(compute_dtype(config, device)).removeprefix("torch.")
    is_quantized = bool(get_quantization_method(load_config(config)))
    if is_quantized and config.compute == "auto":
        dtype = config.dtype  # vLLM's quantized kernels take no float32 inputs.
    options: dict[str, Any] = {
        "dtype": dtype,
        "max_model_len": max_tokens,
        "tensor_parallel_size": config.tensor_parallel,
        "distributed_executor_backend": "mp" if config.tensor_parallel > 1 else "uni",
        "enforce_eager": config.layers == "model" or (is_cpu and config.layers == "auto"),
        "enable_sleep_mode": not is_cpu,
        "hf_overrides": {"num_labels": 1, "head_dtype": config.head_dtype},
    }
    if is_quantized:  # By default, vLLM ignores tensors that a quantized checkpoint lacks.
        options["model_loader_extra_config"] = {"enable_weights_track": True}
    if config.prompt_cache_mib == 0:
        options["enable_prefix_caching"] = False
    if config.prompt_cache_mib:
        # With an explicit size, vLLM uses the share only to demand that much free memory.
        options["gpu_memory_utilization"] = 0.01
        options["kv_cache_memory_bytes"] = config.prompt_cache_mib * 2**20
    elif is_cpu:
        options["kv_cache_memory_bytes"] = min(MAX_CPU_CACHE_BYTES, read_free_bytes("cpu") // 4)
    else:
        share = config.gpu_memory_utilization or DEFAULT_GPU_MEMORY_UTILIZATION
        options["gpu_memory_utilization"] = share
    if ranks := [check_adapter(each, config) for each in build_adapter_configs(config).values()]:
        options |= {"enable_lora": True, "max_loras": len(ranks), "max_lora_rank": max(ranks)}
    return options


class VllmBackend:
    """A model that vLLM runs in a child process. It is not thread-safe.

    Attributes:
        shapes: The shape of each tensor that `load_weights` needs, or nothing if the model cannot
            be updated in place.
    """

    needs_all_tensors = True
    """vLLM returns NaN after it reloads only a part of a fused layer."""

    def __init__(self, config: EngineConfig) -> None:
        """Start vLLM, load the model and its adapters, and compare it with Transformers.

        Raises:
            ModelRefused: The model is not supported, or vLLM fails on it or gives other rewards.
        """
        require_device(config.device)
        self._config, self.shapes = prepare(config)
        self._loaded_revisions = self._read_revisions()
        self._paddings = {
            name: resolve_trained_padding(self._config, adapter)
            for name, adapter in build_adapter_configs(self._config).items()
        }
        self._adapter_copies = TemporaryDirectory(prefix="reward-cluster-adapters-")
        self.prompt_stats = PromptCacheStats()
        encoder = ChatEncoder.load(self._config)
        for adapter in (None, *build_adapter_configs(self._config).values()):
            require_trained_input(encoder, self._config, adapter)
        progress.log.info("Loading %s with vLLM.", config.model)
        self._worker = WorkerProcess()
        trial = encode_trial(encoder)
        self._fixed_chats = valid_items(encoder.encode_all(CHATS))
        options = build_options(self._config, encoder.max_tokens)
        try:
            expected = compute_expected(self._worker, self._config, options["dtype"], trial)
            self.info = self._load(encoder, options)
            rewards = self._warm_up(trial)
            if expected:
                require_same_rewards(self._config, options["dtype"], rewards, expected)
            if self.changed():
                raise refuse(config, "its files changed during loading", "Deploy it again")
        except ModelRefused:
            self._worker.stop()
            raise
        except RewardError as error:
            self._worker.stop()
            raise ModelRefused(
                f"replica.backend: vllm cannot load {config.model!r}: {error.message.rstrip('.')}. "
                "The Replica's log has the details. If memory is short, change "
                "engine.prompt_cache_mib or max_tokens"
            ) from None

    def _load(self, encoder: ChatEncoder, options: Mapping[str, Any]) -> ModelInfo:
        config = self._config
        revisions = dict(self._loaded_revisions)
        device = resolve_device(config.device)
        model = str(resolve_model_folder(config).absolute())
        self._load_arguments = device.type, {"model": model, **options}
        for i, adapter in enumerate(build_adapter_configs(config).values()):
            copy_adapter(adapter, Path(self._adapter_copies.name, str(i)))
        loaded = self._start_vllm()
        version = f"vLLM {loaded['version']}"
        devices = f"{config.tensor_parallel} x " if config.tensor_parallel > 1 else ""
        layers = "eager" if options["enforce_eager"] else "compiled"
        cache = "prefix cache" if loaded["prefix_cache"] else "no prefix cache"
        return ModelInfo(
            model=config.model,
            revision=revisions.pop(""),
            architecture=load_config(config).architectures[0],
            dtype=options["dtype"],
            compute_dtype=options["dtype"],
            device=str(device),
            hardware=f"{devices}{loaded['hardware']}, {version}",
            numerics="fast",
            vocab_size=encoder.vocab_size,
            max_tokens=encoder.max_tokens,
            n_parameters=sum(map(math.prod, read_saved_shapes(config).values())),
            encoder=encoder.fingerprint,
            adapters=revisions,
            scoring_version=SCORING_VERSION,
            answer_only=config.answer_only,
            execution_plan=f"{version}, {layers} layers, {cache}",
        )

    def _start_vllm(self) -> Any:
        """Load the checkpoint and the adapters' copies in the worker, and return its report."""
        loaded = self._worker.call("load", *self._load_arguments)
        self._worker.watch_ranks(loaded["rank_pids"])
        for i, name in enumerate(self._config.adapters):
            self._worker.call("add_adapter", name, str(Path(self._adapter_copies.name, str(i))))
        return loaded

    def _warm_up(self, trial: Sequence[Encoding]) -> list[float]:
        """Score one chat with each adapter, and return the base model's rewards for `trial`."""
        results = self.score([*trial, *(replace(trial[0], adapter=a) for a in self.info.adapters)])
        if error := next((each for each in results if isinstance(each, RewardError)), None):
            raise error
        return [result.reward for result in valid_items(results[: len(trial)])]

    @property
    def lost_process(self) -> str:
        """Which of this backend's processes has ended, or "" if none has."""
        return "" if self._worker.is_running else "a process of vLLM has exited"

    def score(self, encodings: Sequence[Encoding]) -> list[Score | RewardError]:
        """Score each encoding with the adapter that it names, or with the base model.

        Raises:
            DeviceLost: vLLM failed, and this backend cannot be used again.
        """
        converted = [
            padding.convert(each) if (padding := self._paddings.get(each.adapter)) else each
            for each in encodings
        ]
        results = with_errors(converted, self._score_converted(valid_items(converted)))
        return [r.at(i) if isinstance(r, RewardError) else r for i, r in enumerate(results)]

    def _score_converted(self, encodings: Sequence[Encoding]) -> list[Score | RewardError]:
        started = time.perf_counter()
        rewards: dict[int, float] = {}
        # vLLM returned wrong rewards for the base model in a batch that also had adapters.
        for adapter in self._loaded_revisions:
            own = {i: e for i, e in enumerate(encodings) if e.adapter == adapter}
            rewards.update(zip(own, self._compute_rewards(list(own.values())), strict=True))
        forward_s = time.perf_counter() - started
        return [
            self._build_score(i, encoding, rewards[i], forward_s)
            if i in rewards
            else UnknownAdapter.among(encoding.adapter, self.info.adapters).at(i)
            for i, encoding in enumerate(encodings)
        ]

    def _compute_rewards(self, encodings: Sequence[Encoding]) -> list[float]:
        if not encodings:
            return []
        ids = [e.input_ids for e in encodings]
        adapters = [e.adapter for e in encodings]
        rewards, cached = zip(*self._worker.call("score", ids, adapters), strict=True)
        stats = self.prompt_stats
        n_hits = sum(map(bool, cached))
        self.prompt_stats = PromptCacheStats(
            hits=stats.hits + n_hits,
            misses=stats.misses + len(ids) - n_hits,
            hit_tokens=stats.hit_tokens + sum(cached),
            computed_tokens=stats.computed_tokens + sum(map(len, ids)) - sum(cached),
        )
        return list(rewards)

    def list_answer_sources(self) -> dict[str, AnswerSource]:
        """Return each adapter by name, and the model as "", for a replica's known-answer check."""
        revisions = {"": self.info.revision, **self.info.adapters}
        return {
            name: AnswerSource(
                replace(self.info, revision=revision),
                self._fixed_chats,
                partial(self._compute_answers, name),
            )
            for name, revision in revisions.items()
        }

    def _compute_answers(self, adapter: str, chats: Sequence[Encoding]) -> list[float]:
        ids = [chat.input_ids for chat in chats]
        use_cache = False
        results = self._worker.call("score", ids, [adapter] * len(ids), use_cache)
        return [logit for logit, _ in results]

    def _build_score(
        self, index: int, encoding: Encoding, reward: float, forward_s: float
    ) -> Score | RewardError:
        if not math.isfinite(reward):
            return NotFinite(
                f"the model returned NaN or infinity for this conversation of {encoding.n_tokens} "
                f"tokens (reward: {reward}); check that the weights are finite, or set "
                "`dtype: float32` to avoid an overflow",
                index,
            )
        model, revision = self.info.source(encoding.adapter)
        return Score(
            reward=reward,
            n_tokens=encoding.n_tokens,
            n_bos=encoding.n_bos,
            truncated=encoding.truncated,
            queue_s=0.0,
            forward_s=forward_s,
            model=model,
            revision=revision,
            numerics="fast",
            retemplated=encoding.retemplated,
            scoring_version=SCORING_VERSION,
            encoder=self.info.encoder,
        )

    def load_weights(self, tensors: Mapping[str, Packed], version: str) -> None:
        """Replace all weights and reset the prefix cache. Adapters then use the new weights too."""
        if tensors.keys() != self.shapes.keys():
            raise InvalidInput(
                f"replica.backend: vllm needs a weight update with {len(self.shapes)} tensors, but "
                f"this one has {len(tensors)}; send a complete update, or deploy a checkpoint"
            )
        # A replica whose update failed retries it, and is not replaced meanwhile.
        if not self._worker.is_running:
            self._worker.stop()
            self._worker = WorkerProcess()
            self._start_vllm()
        for name, packed in tensors.items():
            self._worker.call("stage", name, *packed)
        self._worker.call("reload_weights")
        adapters = {
            name: f"{revision.partition('+')[0]}+{version}"
            for name, revision in self.info.adapters.items()
        }
        self.info = replace(self.info, revision=version, adapters=adapters)

    def sleep(self, keep: bool) -> None:
        """Offload the weights to host memory if `keep` is set, and otherwise end vLLM's process."""
        if keep:
            self._worker.call("sleep")
        else:
            self._worker.stop()

    def wake(self) -> None:
        """Restore the weights. Raises NotReady, and stays asleep, if the GPU lacks the memory."""
        if missing := self._worker.call("wake"):
            raise NotReady(f"vLLM needs {progress.format_bytes(missing)} more free GPU memory")

    def changed(self) -> set[str]:
        """Return the names of the adapters whose local files changed, with "" for the model."""
        try:
            current = self._read_revisions()
        except (ModelRefused, OSError):  # A deleted folder has no new weights to load.
            return set()
        return {
            name
            for name, revision in current.items()
            if revision != self._loaded_revisions[name] and LOCAL_REVISION_PREFIX in revision
        }

    def _read_revisions(self) -> dict[str, str]:
        config = self._config
        base = compute_score_revision(self._config)
        adapters = {
            name: identify_adapter_scores(config, name, base)[1] for name in config.adapters
        }
        return {"": base, **adapters}
