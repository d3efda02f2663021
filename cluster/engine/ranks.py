"""Processes of a model that is split over several devices (`tensor_parallel`).

The engine's process is rank 0. It starts one process for each other rank,

    python -m cluster.engine.ranks FD     a `multiprocessing` connection

and hands them every batch that it computes. All run the same packed forward, each on its part of
the weights (`shards`), and rank 0 alone reads the rewards.

If one of them fails, the others would wait for it in a sum: rank 0 then ends all of them and raises
DeviceLost, for this batch and every later one. They end with rank 0, however it ends, because their
connection to it closes.
"""

from __future__ import annotations

import contextlib
import os
import subprocess
import sys
import traceback
import weakref
from collections.abc import Iterator, Sequence
from dataclasses import dataclass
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
from cluster.engine.fp8 import FP8, require_kernel
from cluster.engine.invariance import forbid_split_k, lay_out
from cluster.engine.loading import load_module
from cluster.engine.model import PackedRewardModel, compute_dtype, resolve_device
from cluster.engine.packing import Batch, pack
from cluster.engine.proofs import (
    BOUND,
    MIN_SHARED_TOKENS,
    distance,
    first_layers,
    layers_of,
    n_kept,
    trial_chats,
    why_not_packed,
)
from cluster.engine.shards import cuts, split
from cluster.errors import ConfigError, DeviceLost, ModelRefused, RewardError

distributed: Any = torch.distributed  # the groups' own classes are not typed

TIMEOUT = timedelta(minutes=5)
"""For one sum, and for all ranks to find each other."""


@dataclass(frozen=True, slots=True)
class Place:
    """What a rank is told. folder: where the ranks find each other. threads: of a CPU."""

    config: EngineConfig
    rank: int
    folder: str
    threads: int

    @property
    def device(self) -> torch.device:
        first = resolve_device(self.config.device)
        return first if first.type == "cpu" else torch.device(first.type, self.rank)


def load_split(config: EngineConfig, max_tokens: int) -> PackedRewardModel:
    """The model of `config` over `tensor_parallel` devices, proven to compute what the whole does.

    max_tokens: of the longest chat to come. Raises ModelRefused, and ConfigError if this process
    has too few devices.
    """
    n_ranks, device = config.tensor_parallel, resolve_device(config.device)
    if device.type == "cuda" and torch.cuda.device_count() < n_ranks:
        raise ConfigError(
            f"tensor_parallel is {n_ranks}, and this process has {torch.cuda.device_count()} GPU: "
            f"give a replica num_gpus: {n_ranks}, or set tensor_parallel to what there is"
        )
    if fp8 := bool(config.quantization):
        require_kernel(device, compute_dtype(config, device))
    module = _whole(config)
    name, n_parameters = type(module).__name__, sum(p.numel() for p in module.parameters())
    cuts(module, n_ranks, fp8)
    whole = PackedRewardModel(module, config.numerics)
    if reason := why_not_packed(whole, max_tokens):
        raise ModelRefused(
            f"{name} cannot be split over devices, because packing is not proven right for it: "
            f"{reason}. Leave out tensor_parallel"
        )
    batch = pack(trial_chats(module.config, max_tokens), config.numerics, MIN_SHARED_TOKENS)
    kept, bound = n_kept(module), BOUND[FP8 if fp8 else whole.dtype]
    with torch.inference_mode(), first_layers(module, kept):
        expected_ND = whole.pooled(batch).float()
    ranks = Ranks(config)
    model = ranks.join(module)
    with torch.inference_mode(), first_layers(module, kept):
        apart = distance(model.pooled(batch).cpu(), expected_ND)
    if apart > bound:
        raise ModelRefused(
            f"{name} cannot be split over devices: its hidden states then differ by {apart:.2g} of "
            "their norm. Leave out tensor_parallel"
        )
    model.n_devices, model.n_parameters = n_ranks, n_parameters
    return model


class Ranks:
    """The other ranks' processes, as rank 0 sees them."""

    def __init__(self, config: EngineConfig) -> None:
        self._folder = TemporaryDirectory(prefix="reward-cluster-ranks-")
        threads = torch.get_num_threads()
        self._places = [
            Place(config, rank, self._folder.name, threads)
            for rank in range(config.tensor_parallel)
        ]
        started = [_start(place) for place in self._places[1:]]
        self._connections = [connection for connection, _ in started]
        self._processes = [process for _, process in started]
        self._ended: list[str] = []
        self.end = weakref.finalize(self, _end, self._connections, self._processes, self._folder)

    def join(self, module: Any) -> PackedRewardModel:
        """Rank 0's part of `module`, which runs its forwards together with the others. Raises
        ModelRefused if a part cannot be loaded."""
        self._wait()
        layers = layers_of(module)
        assert layers is not None, "a plan names them"
        self._layers = layers
        try:
            group, model = _join(self._places[0], module)
        except RuntimeError as error:  # out of memory, too
            self.end()
            raise ModelRefused(f"the part of rank 0 cannot be loaded: {error}") from error
        self._wait()
        for rank, process in enumerate(self._processes, 1):
            Thread(target=_watch, args=(rank, process, group, self._ended), daemon=True).start()
        model.together, model.end_others = self.compute, self.end
        return model

    def _wait(self) -> None:
        """Until every other rank has done its next step of loading."""
        for rank, connection in enumerate(self._connections, 1):
            try:
                refused: RewardError | None = connection.recv()
            except (EOFError, OSError):
                refused = ModelRefused(
                    f"the process of rank {rank} ended while it loaded its part; the log says why"
                )
            if refused is not None:
                self.end()
                raise refused

    @contextlib.contextmanager
    def compute(self, batch: Batch) -> Iterator[None]:
        """Within, rank 0 computes `batch`, and so do the others. Raises DeviceLost if one fails."""
        device = self._places[0].device
        try:
            for connection in self._connections:
                connection.send((batch, len(getattr(*self._layers))))
            yield
            if device.type == "cuda":  # what a sum gave without all ranks is not to be read
                torch.cuda.synchronize(device)
            if self._ended:
                raise BrokenPipeError(self._ended[0])
        except BaseException as error:
            self._ended.append(f"{type(error).__name__}: {error}")  # `end` adds others
            self.end()
            if not isinstance(error, Exception):
                raise
            raise DeviceLost(
                f"a model over {len(self._places)} devices cannot go on, since one of them failed "
                f"({self._ended[0]}). Load it again; if memory ran out, lower max_tokens or "
                "token_budget"
            ) from error


def _start(place: Place) -> tuple[Connection, subprocess.Popen[bytes]]:
    ours, theirs = Pipe()
    with contextlib.closing(theirs):
        process = subprocess.Popen(
            [sys.executable, "-m", "cluster.engine.ranks", str(theirs.fileno())],
            pass_fds=[theirs.fileno()],
            stdin=subprocess.DEVNULL,
            start_new_session=True,  # Ctrl-C is for rank 0
            env=os.environ | {"PYTHONPATH": os.pathsep.join(filter(None, sys.path))},
        )
    ours.send(place)
    return ours, process


def _watch(rank: int, process: subprocess.Popen[bytes], group: Any, ended: list[str]) -> None:
    """Until it ends; then no sum may wait for it. Holds nothing that keeps `Ranks` alive."""
    status = process.wait()
    ended.append(f"the process of rank {rank} ended with status {status}")
    if group.name() == "nccl":  # gloo notices by itself
        group.abort()


def _end(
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


def _whole(config: EngineConfig) -> Any:
    """The module in host memory, where its weights are pages of the checkpoint's files."""
    module = load_module(config, getattr(torch, config.dtype), torch.device("cpu"))
    return module.eval().requires_grad_(False)


def _join(place: Place, module: Any) -> tuple[Any, PackedRewardModel]:
    """The group of all ranks, and the part of `module` that is this one's."""
    device, n_ranks = place.device, place.config.tensor_parallel
    store = distributed.FileStore(str(Path(place.folder) / "store"), n_ranks)
    if device.type == "cuda":
        torch.cuda.set_device(device)
        options = distributed.ProcessGroupNCCL.Options()
        options._timeout = TIMEOUT
        group = distributed.ProcessGroupNCCL(store, place.rank, n_ranks, options)
    else:
        options = distributed.ProcessGroupGloo._Options()
        options._timeout = TIMEOUT
        options._devices = [distributed.ProcessGroupGloo.create_device(hostname="127.0.0.1")]
        group = distributed.ProcessGroupGloo(store, place.rank, n_ranks, options)
    split(module, place.rank, group, device, bool(place.config.quantization))
    return group, PackedRewardModel.ready(module, place.config)


# The program of the other ranks.


def main(connection: Connection) -> None:
    """Compute what rank 0 computes, until it ends."""
    place: Place = connection.recv()
    todo: SimpleQueue[tuple[Batch, int]] = SimpleQueue()
    Thread(target=_receive, args=(connection, todo), daemon=True).start()
    torch.set_num_threads(place.threads)
    if place.config.numerics == "invariant":
        forbid_split_k()
    try:
        module = _whole(place.config)
    except RewardError as error:
        connection.send(error)
        return
    connection.send(None)
    _, model = _join(place, module)
    if place.device.type == "cpu":
        lay_out(module.base_model)
    connection.send(None)
    while True:
        batch, n_layers = todo.get()
        with torch.inference_mode(), first_layers(module, n_layers):
            model.pooled(batch)


def _receive(connection: Connection, todo: SimpleQueue[tuple[Batch, int]]) -> None:
    """In a thread of its own, so that this process ends with rank 0 whatever it is doing."""
    with contextlib.suppress(EOFError, OSError):
        while True:
            todo.put(connection.recv())
    os._exit(0)


if __name__ == "__main__":
    try:
        main(Connection(int(sys.argv[1])))
    except Exception:
        traceback.print_exc()
        os._exit(1)  # without waiting for sums that will not come
