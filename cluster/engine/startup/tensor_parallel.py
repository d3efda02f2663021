"""Tensor parallelism: one model sharded over several devices, with one process for each.

The engine's process is rank 0. It starts a worker process for each other rank,

    python -m cluster.engine.startup.tensor_parallel FD     (FD is a `multiprocessing` connection)

and sends the workers every batch. All ranks run the same packed forward pass on their shard of the
weights, and only rank 0 reads the rewards.

If a rank fails, the others would wait for it in a collective. So rank 0 ends all workers, and
raises DeviceLost for this batch and every later one. Workers exit whenever rank 0 does, because
their connection closes.
"""

from __future__ import annotations

import contextlib
import os
import subprocess
import sys
import traceback
import weakref
from collections.abc import Iterator, Sequence
from dataclasses import dataclass, replace
from datetime import timedelta
from multiprocessing import Pipe
from multiprocessing.connection import Connection
from pathlib import Path
from queue import SimpleQueue
from tempfile import TemporaryDirectory
from threading import Thread
from typing import Any

import torch
import torch.distributed

from cluster.config import EngineConfig
from cluster.engine.batch.packing import Batch, pack
from cluster.engine.device.memory_limit import MemoryLimit
from cluster.engine.device.process_locks import held_descriptors
from cluster.engine.device.selection import compute_dtype, configure_cublas, resolve_device
from cluster.engine.device.tolerances import MAX_RELATIVE_ERROR
from cluster.engine.device.torch_private import require_private
from cluster.engine.forward.packed import PackedForward
from cluster.engine.forward.plan import Plan
from cluster.engine.invariance import transpose_weights
from cluster.engine.startup.attention_choice import name_attention, select_for_ranks
from cluster.engine.startup.record import Startup
from cluster.engine.startup.self_checks import (
    MIN_SHARED_TOKENS,
    build_trial_chats,
    check_packing,
    count_trial_layers,
    limit_layers,
    measure_relative_error,
    trace_attention,
)
from cluster.engine.weights.fp8 import FP8, require_fp8_matmul
from cluster.engine.weights.layer_list import locate_layers
from cluster.engine.weights.loaded_model import LoadedModel, freeze_decoder, require_score_head
from cluster.engine.weights.loading import load_module
from cluster.engine.weights.sharding import plan_shards, shard_module
from cluster.engine.weights.weight_storage import copy_mapped_weights
from cluster.errors import ConfigError, DeviceLost, ModelRefused, RewardError

distributed: Any = torch.distributed  # The process group classes have no type annotations.

COLLECTIVE_TIMEOUT = timedelta(minutes=5)
"""The timeout for one collective, and for the rendezvous of the ranks."""


@dataclass(frozen=True, slots=True)
class RankSettings:
    """The settings of one rank.

    Attributes:
        folder: A temporary folder for the file store through which the ranks find each other.
        threads: The number of CPU threads.
    """

    config: EngineConfig
    rank: int
    folder: str
    threads: int

    @property
    def device(self) -> torch.device:
        first = resolve_device(self.config.device)
        return first if first.type == "cpu" else torch.device(first.type, self.rank)


def load_sharded(config: EngineConfig, max_tokens: int) -> tuple[PackedForward, Startup]:
    """Load the model over `tensor_parallel` devices, and check it against the unsharded model.

    Args:
        max_tokens: The length of the longest conversation that the model will receive.

    Returns:
        A pass on all ranks that has only its attention selected, and the record of its checks.

    Raises:
        ModelRefused: The model cannot be sharded, or its results then differ.
        ConfigError: This process has too few devices.
    """
    n_ranks = config.tensor_parallel
    device = resolve_device(config.device)
    if device.type == "cuda" and torch.cuda.device_count() < n_ranks:
        raise ConfigError(
            f"tensor_parallel is {n_ranks}, but this process can use only "
            f"{torch.cuda.device_count()} GPU(s); lower tensor_parallel or, in a service, set "
            f"num_gpus: {n_ranks} for the Replica deployment"
        )
    if fp8 := bool(config.quantization):
        require_fp8_matmul(device, compute_dtype(config, device))
    module = _load_unsharded(config)
    name = type(module).__name__
    plan_shards(module, n_ranks, fp8)
    require_score_head(module)
    unsharded = LoadedModel.of(module)
    startup = Startup.of(unsharded, max_tokens)
    plan = _make_plan(config, name_attention("auto", unsharded.device, unsharded.dtype))
    whole = PackedForward(unsharded, plan)
    if reason := startup.check(check_packing, whole, max_tokens):
        raise ModelRefused(
            f"{name} does not support tensor parallelism, because it cannot score several "
            f"conversations packed into one forward pass: {reason}. Set tensor_parallel to 1"
        )
    batch = pack(build_trial_chats(module.config, max_tokens), config.numerics, MIN_SHARED_TOKENS)
    n_first = count_trial_layers(module)
    bound = MAX_RELATIVE_ERROR[FP8 if fp8 else unsharded.dtype]
    with torch.inference_mode(), limit_layers(module, n_first):
        expected_ND = whole.compute_pooled(batch).float()
        calls = trace_attention(whole, max_tokens) if device.type == "cuda" else []
    dtype = compute_dtype(config, device)
    attention = select_for_ranks(config.attention, calls, device, dtype, startup)
    workers = RankWorkers(replace(config, attention=attention))
    shard = workers.load_shards(module)
    model = replace(
        shard, n_parameters=unsharded.n_parameters, n_devices=n_ranks, other_ranks=workers
    )
    forward = PackedForward(model, _make_plan(config, attention))
    with torch.inference_mode(), limit_layers(module, n_first):
        deviation = measure_relative_error(forward.compute_pooled(batch).cpu(), expected_ND)
    if deviation > bound:
        raise ModelRefused(
            f"{name} does not support tensor parallelism: sharding changes its hidden states by "
            f"{deviation:.2g} of their norm. Set tensor_parallel to 1"
        )
    return forward, startup


def _make_plan(config: EngineConfig, attention: str) -> Plan:
    assert config.numerics != "reference"
    return Plan(attention, config.numerics)


class RankWorkers:
    """Rank 0's handle on the worker processes of the other ranks."""

    def __init__(self, config: EngineConfig) -> None:
        self._folder = TemporaryDirectory(prefix="reward-cluster-ranks-")
        threads = torch.get_num_threads()
        self._settings = [
            RankSettings(config, rank, self._folder.name, threads)
            for rank in range(config.tensor_parallel)
        ]
        started = [_start_worker(settings) for settings in self._settings[1:]]
        self._connections = [connection for connection, _ in started]
        self._processes = [process for _, process in started]
        self.failures: list[str] = []
        self._stop = weakref.finalize(
            self, _stop_workers, self._connections, self._processes, self._folder
        )

    def stop(self) -> None:
        self._stop()

    def load_shards(self, module: Any) -> LoadedModel:
        """Load every rank's shard, and return rank 0's.

        Raises:
            ModelRefused: A shard cannot be loaded.
        """
        self._wait_for_workers()
        layers = locate_layers(module)
        assert layers is not None, "a tensor-parallel plan implies a list of layers"
        self._layers = layers
        try:
            group, model = _join_group(self._settings[0], module)
        except RuntimeError as error:  # This includes running out of memory.
            self.stop()
            raise ModelRefused(
                f"tensor-parallel rank 0 cannot load its shard of the model: {error}"
            ) from error
        self._wait_for_workers()
        for rank, process in enumerate(self._processes, 1):
            Thread(
                target=_watch_worker, args=(rank, process, group, self.failures), daemon=True
            ).start()
        return model

    def _wait_for_workers(self) -> None:
        """Wait until every worker has finished its next loading step."""
        for rank, connection in enumerate(self._connections, 1):
            try:
                error: RewardError | None = connection.recv()
            except (EOFError, OSError):
                error = ModelRefused(
                    f"the worker process of tensor-parallel rank {rank} exited while loading its "
                    "shard of the model; see its output in the log"
                )
            if error is not None:
                self.stop()
                raise error

    @contextlib.contextmanager
    def run(self, batch: Batch) -> Iterator[None]:
        """Run `batch` on the workers while rank 0 runs it within the block.

        Raises:
            DeviceLost: A rank failed.
        """
        device = self._settings[0].device
        try:
            for connection in self._connections:
                connection.send((batch, len(getattr(*self._layers))))
            yield
            # Wait for the collectives, so that a lost rank is noticed before the rewards are read.
            if device.type == "cuda":
                torch.cuda.synchronize(device)
            if self.failures:
                raise BrokenPipeError(self.failures[0])
        except BaseException as error:
            # Record the cause first, because stopping the workers appends their exit statuses.
            self.failures.append(f"{type(error).__name__}: {error}")
            self.stop()
            if not isinstance(error, Exception):
                raise
            raise DeviceLost(
                f"one of the {len(self._settings)} tensor-parallel ranks failed "
                f"({self.failures[0]}), so the model must be reloaded; if memory ran out, lower "
                "max_tokens or token_budget"
            ) from error


def _start_worker(settings: RankSettings) -> tuple[Connection, subprocess.Popen[bytes]]:
    ours, theirs = Pipe()
    with contextlib.closing(theirs):
        process = subprocess.Popen(
            [sys.executable, "-m", "cluster.engine.startup.tensor_parallel", str(theirs.fileno())],
            pass_fds=[theirs.fileno(), *held_descriptors],
            stdin=subprocess.DEVNULL,
            start_new_session=True,  # Only rank 0 handles Ctrl-C.
            env=os.environ | {"PYTHONPATH": os.pathsep.join(filter(None, sys.path))},
        )
    ours.send(settings)
    return ours, process


def _watch_worker(
    rank: int, process: subprocess.Popen[bytes], group: Any, failures: list[str]
) -> None:
    """Wait for a worker to exit, then record the failure and abort pending collectives.

    This is not a method, so that its thread does not keep the `RankWorkers` object alive.
    """
    status = process.wait()
    failures.append(f"the worker process of rank {rank} exited with status {status}")
    if group.name() == "nccl":  # Gloo detects a lost rank itself.
        group.abort()


def _stop_workers(
    connections: Sequence[Connection],
    processes: Sequence[subprocess.Popen[bytes]],
    folder: TemporaryDirectory[str],
) -> None:
    for connection in connections:
        connection.close()
    for process in processes:
        process.kill()
    for process in processes:
        process.wait()
    folder.cleanup()


def _load_unsharded(config: EngineConfig) -> Any:
    """Load the whole module on the CPU, with its weights mapped from the checkpoint files."""
    module = load_module(config, getattr(torch, config.dtype), torch.device("cpu"))
    return module.eval().requires_grad_(False)


def _join_group(settings: RankSettings, module: Any) -> tuple[Any, LoadedModel]:
    """Join the process group, and return the group and this rank's shard of `module`."""
    device = settings.device
    n_ranks = settings.config.tensor_parallel
    purpose = "use tensor_parallel"
    require_private("_C._distributed_c10d.Backend._allgather_base", purpose)
    store = distributed.FileStore(str(Path(settings.folder) / "store"), n_ranks)
    if device.type == "cuda":
        torch.cuda.set_device(device)
        options = distributed.ProcessGroupNCCL.Options()
        options._timeout = COLLECTIVE_TIMEOUT
        group = distributed.ProcessGroupNCCL(store, settings.rank, n_ranks, options)
    else:
        options = require_private("distributed.ProcessGroupGloo._Options", purpose)()
        options._timeout = COLLECTIVE_TIMEOUT
        options._devices = [distributed.ProcessGroupGloo.create_device(hostname="127.0.0.1")]
        group = distributed.ProcessGroupGloo(store, settings.rank, n_ranks, options)
    shard_module(module, settings.rank, group, device, bool(settings.config.quantization))
    return group, freeze_decoder(module, settings.config)


def main(connection: Connection) -> None:
    """Run a worker process, which computes each batch that rank 0 sends until rank 0 exits."""
    settings: RankSettings = connection.recv()
    batches: SimpleQueue[tuple[Batch, int]] = SimpleQueue()
    Thread(target=_receive, args=(connection, batches), daemon=True).start()
    torch.set_num_threads(settings.threads)
    configure_cublas(settings.config)
    limit = MemoryLimit(settings.config, settings.device)
    try:
        if settings.device.type == "cuda":
            torch.cuda.set_device(settings.device)  # or this rank would get a context on GPU 0
        limit.enforce()
        module = _load_unsharded(settings.config)
    except RewardError as error:
        connection.send(error)
        return
    connection.send(None)
    _, model = _join_group(settings, module)
    if settings.device.type == "cpu":
        transpose_weights(module.base_model)
        copy_mapped_weights(module)
    forward = PackedForward(model, _make_plan(settings.config, settings.config.attention))
    connection.send(None)
    while True:
        limit.hold()
        batch, n_layers = batches.get()
        with torch.inference_mode(), limit_layers(module, n_layers):
            forward.compute_pooled(batch)


def _receive(connection: Connection, batches: SimpleQueue[tuple[Batch, int]]) -> None:
    """Queue batches in a separate thread, so that even a busy worker exits with rank 0."""
    with contextlib.suppress(EOFError, OSError):
        while True:
            batches.put(connection.recv())
    os._exit(0)


if __name__ == "__main__":
    try:
        main(Connection(int(sys.argv[1])))
    except Exception:
        traceback.print_exc()
        os._exit(1)  # A normal exit would wait for pending collectives.
