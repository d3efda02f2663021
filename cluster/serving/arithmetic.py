"""What decides the rounding of a replica's rewards, and how replicas differ in it.

Invariant: replicas with the same weights, arithmetic and torch build give the same bits, unless
their numerics are `fast`. The result cache, the batcher's warning and `status` all use this module.
"""

from __future__ import annotations

import re
from collections import Counter, defaultdict
from collections.abc import Collection, Iterator, Mapping, Sequence

from cluster.types import ModelInfo, Numerics

_SEPARATOR = ", "
_CUDA_GRAPHS = ", CUDA graphs up to "
"""Starts the optional last part of an execution plan, which changes no bit."""
_THREADS = re.compile(r"\d+ threads")


def describe_arithmetic(info: ModelInfo, adapter: str = "") -> str:
    """Return the hardware, dtype, forward pass and plan behind a model's or an adapter's scores."""
    plan = info.adapter_plans.get(adapter, info.execution_plan)
    kernels = plan.partition(_CUDA_GRAPHS)[0]
    parts = (info.hardware, info.compute_dtype, f"{info.forward} forward", kernels)
    return _SEPARATOR.join(filter(None, parts))


def promises_equal_bits(numerics: Numerics) -> bool:
    """Return whether one arithmetic always gives a chat the same reward."""
    return numerics != "fast"


def name_differences(arithmetics: Collection[str]) -> list[str]:
    """Return a phrase for each of several distinct arithmetics, such as `with 4 threads`."""
    all_parts = [Counter(each.split(_SEPARATOR)) for each in arithmetics]
    common = all_parts[0].copy()
    for parts in all_parts:
        common &= parts
    own_parts = [parts - common for parts in all_parts]
    differing = dict.fromkeys(part for own in own_parts for part in own)
    return [
        f"with {_SEPARATOR.join(own)}" if own else f"without {_SEPARATOR.join(differing)}"
        for own in own_parts
    ]


def list_rounding_warnings(replicas: Sequence[ModelInfo]) -> list[str]:
    """Return how, and probably why, replicas of the same weights round differently.

    Adapters that differ in the same way as their base, or as each other, share one warning.
    """
    models_by_problem: dict[str, list[str]] = defaultdict(list)
    for (model, adapter, _, _), infos in _group_by_weights(replicas).items():
        counts = Counter(describe_arithmetic(info, adapter) for info in infos)
        if len(counts) > 1:
            problem = f"{_describe_counts(counts)}. {_explain(infos)}"
            models_by_problem[problem].append(model)
    return [
        f"Replicas of {', '.join(models)} round differently, so a reward's last bits depend on its "
        f"replica: {problem}"
        for problem, models in models_by_problem.items()
    ]


def _group_by_weights(
    replicas: Sequence[ModelInfo],
) -> dict[tuple[str, str, str, Numerics], list[ModelInfo]]:
    """Return the replicas by model, adapter, revision and numerics."""
    groups = defaultdict(list)
    for info in replicas:
        if promises_equal_bits(info.numerics):
            for adapter in _list_scorers(info):
                model, revision = info.source(adapter)
                groups[model, adapter, revision, info.numerics].append(info)
    return groups


def _list_scorers(info: ModelInfo) -> Iterator[str]:
    if not info.headless:
        yield ""
    yield from info.adapters


def _describe_counts(counts: Mapping[str, int]) -> str:
    arithmetics = sorted(counts)
    pairs = zip(arithmetics, name_differences(arithmetics), strict=True)
    return "; ".join(f"{counts[arithmetic]} {phrase}" for arithmetic, phrase in pairs)


def _explain(infos: Sequence[ModelInfo]) -> str:
    """Return the likely cause of a difference, and its remedy."""
    devices = {info.hardware.partition(_SEPARATOR)[0] for info in infos}
    if len(devices) > 1:
        return (
            "The cause is mixed devices. Run all replicas on one kind, for example with "
            "`accelerator_type` in their `ray_actor_options`."
        )
    threads = {count for info in infos for count in _THREADS.findall(info.hardware)}
    if len(threads) > 1:
        return "The cause is their thread counts. Give every node the same `OMP_NUM_THREADS`."
    fallbacks = [set(info.fallbacks) for info in infos]
    if unshared := set.union(*fallbacks) - set.intersection(*fallbacks):
        quoted = ", ".join(f'"{fallback}"' for fallback in sorted(unshared))
        return (
            f"The likely cause is a fallback that only some took: {quoted}. Free the memory or "
            "install what they lacked, and restart the service."
        )
    return (
        "Unless a change of the engine's settings is being deployed, give every node the same "
        "packages and free memory, and restart the service."
    )
