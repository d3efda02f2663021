"""What replicas on shared GPUs report about themselves, and its summary for the user."""

from __future__ import annotations

from collections.abc import Iterator, Sequence
from dataclasses import dataclass

from cluster.serving.status.snapshots import ReplicaGpus

SHORT_UUID = len("GPU-5ebe9f43")


@dataclass(frozen=True, slots=True)
class Footprint:
    """The memory that one replica takes.

    Attributes:
        gpu: What it holds on each of its GPUs, or "" if its model does not run there.
        host: What all replicas need of the host's memory, or "".
    """

    where: ReplicaGpus
    gpu: str = ""
    host: str = ""


def summarize(footprints: Sequence[Footprint]) -> Iterator[str]:
    """Yield one line for all replicas that hold the same, and one for the host."""
    ordered = sorted(footprints, key=lambda each: each.where.sort_key)
    for held in dict.fromkeys(each.gpu for each in ordered):
        replicas = [each.where for each in ordered if each.gpu == held]
        names = [name for each in replicas for name in _name_gpus(each)]
        gpus = ", ".join(names)
        is_one = len(names) == 1
        who = "the replica" if len(replicas) == 1 else f"one of {len(replicas)} replicas"
        if held:
            yield f"On {'GPU' if is_one else 'each of the GPUs'} {gpus}, {who} holds {held}."
        else:
            subject = f"GPU {gpus} is" if is_one else f"GPUs {gpus} are"
            yield f"{subject} not used, because engine.device or replica.backend rules it out."
    yield from [each.host for each in ordered if each.host][:1]


def _name_gpus(replica: ReplicaGpus) -> Sequence[str]:
    if not replica.uuids:
        return replica.names
    pairs = zip(replica.names, replica.uuids, strict=True)
    return [f"{gpu} ({uuid[:SHORT_UUID]})" for gpu, uuid in pairs]
