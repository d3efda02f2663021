"""The `reward-cluster bench` commands, which report speed as ratios within one run."""

from __future__ import annotations

import json
from collections.abc import Mapping
from contextlib import suppress
from pathlib import Path
from typing import Any, Literal, get_args

import click

from cluster.cli.bench_tables import VIEWS
from cluster.cli.terminal import table_console, text_console
from cluster.data.jsonl import write_json
from cluster.lab.bench.workloads import DEFAULT, Workload

HOP_REQUESTS = 40
"""The number of requests that --hops sends."""

json_option = click.option(
    "--json",
    "json_file",
    type=click.Path(dir_okay=False, path_type=Path),
    help="Also write the figures to this file.",
)


@click.group()
def bench() -> None:
    """Measure speed as ratios within one run, since machines differ and are noisy."""


def _parse_json_objects(_: object, __: object, texts: tuple[str, ...]) -> list[dict[str, Any]]:
    with suppress(ValueError):
        objects = [json.loads(text) for text in texts]
        if all(isinstance(each, dict) for each in objects):
            return objects
    raise click.BadParameter("give a JSON object, such as '{\"block_size\": 32}'")


@bench.command()
@click.option("--model", help="Measure this checkpoint (a Hub name or a folder) on real text.")
@click.option(
    "--texts",
    type=click.Path(exists=True, dir_okay=False, path_type=Path),
    help="With --model, an HH-RLHF file to take text from. Default: Python's language reference.",
)
@click.option(
    "--compute",
    type=click.Choice(["auto", "model", "float32"]),
    default="auto",
    help="With --model, the compute dtype of both the engine and vLLM.",
)
@click.option(
    "--vllm-options",
    metavar="JSON",
    multiple=True,
    callback=_parse_json_objects,
    help="With --model, arguments of vllm.LLM. Repeat it to compare with the fastest of several.",
)
@click.option(
    "--preset",
    type=click.Choice(["small", "cpu", "8b"]),
    help="Model shape, random weights: 4M or 24M layer parameters, or Llama-3-8B for a GPU. "
    "Default: cpu, or small with --heads and --adapters.",
)
@click.option("--device", default="auto", show_default=True, help="auto, cpu, cuda, cuda:N.")
@click.option(
    "--token-budget", default=8192, show_default=True, help="Unique tokens per forward pass."
)
@click.option(
    "--rounds",
    type=click.IntRange(min=1),
    help="Number of rounds; medians are reported. Default: 3, or 12 with --heads or --adapters.",
)
@click.option(
    "--box",
    default=8.0,
    show_default=True,
    help="Time limit in seconds per round and candidate. Slow ones score part of the workload.",
)
@click.option(
    "--workload",
    "names",
    type=click.Choice(get_args(Workload)),
    multiple=True,
    help="Workload to run; repeatable. Default: grouped, ungrouped, streaming. "
    "long-32k takes minutes on a CPU.",
)
@click.option(
    "--only", multiple=True, help="Measure only candidates whose name contains this; repeatable."
)
@click.option(
    "--count",
    "gpu",
    type=click.Choice(["h100", "h200"]),
    help="Estimate a forward pass on this GPU by counting operations. No GPU is needed.",
)
@click.option("--vllm", metavar="PYTHON", help="Also measure vLLM, using this Python interpreter.")
@click.option("--adapters", is_flag=True, help="Measure one and two LoRA adapters.")
@click.option("--heads", is_flag=True, help="Measure multi-label, multi-layer and step heads.")
@json_option
def engine(
    model: str | None,
    texts: Path | None,
    compute: Any,
    vllm_options: list[dict[str, Any]],
    preset: Any,
    device: str,
    token_budget: int,
    rounds: int | None,
    box: float,
    names: tuple[Workload, ...],
    only: tuple[str, ...],
    gpu: str | None,
    vllm: str | None,
    adapters: bool,
    heads: bool,
    json_file: Path | None,
) -> None:
    """Measure the engine against plain Transformers or vLLM, on rollouts of several shapes.

    With --model, a real checkpoint runs five workloads of real text; otherwise the weights and
    tokens are random. --count measures nothing: it counts the kernels, FLOPs and bytes of several
    batches, and gives the shortest time that the GPU's data sheet allows. --heads and --adapters
    measure only the cost of those features.
    """
    from cluster.config import EngineConfig
    from cluster.engine.model import resolve_device
    from cluster.lab.bench.checkpoint import bench_checkpoint
    from cluster.lab.bench.count import count_forward
    from cluster.lab.bench.engine import bench_engine
    from cluster.lab.bench.heads import ROUNDS, bench_heads

    if (heads or adapters) and (gpu or vllm or names or only):
        raise click.UsageError(
            "--heads and --adapters run separately; leave out --count, --only, --vllm and "
            "--workload"
        )
    if model and (preset or gpu or names or only or heads or adapters):
        raise click.UsageError(
            "--model has its own workloads; leave out --preset, --count, --workload, --only, "
            "--heads and --adapters"
        )
    if (not model and (texts or compute != "auto")) or (vllm_options and not (model and vllm)):
        raise click.UsageError(
            "--texts and --compute need --model; --vllm-options also needs --vllm"
        )
    resolved = resolve_device(device)
    if model:
        config = EngineConfig(
            model=model, device=device, compute=compute, token_budget=token_budget
        )
        result = bench_checkpoint(config, texts, rounds or 3, _log, vllm, vllm_options)
    elif gpu:
        result = count_forward(preset or "cpu", gpu)
    elif heads or adapters:
        features = {"heads": heads, "adapters": adapters}
        result = bench_heads(preset or "small", resolved, rounds or ROUNDS, _log, **features)
    else:
        result = bench_engine(
            *(preset or "cpu", resolved, token_budget, rounds or 3, box),
            *(only, _log, vllm, names or DEFAULT),
        )
    _show(result, json_file)


@bench.command()
@click.option(
    "--fake-gpu", type=click.IntRange(1), help="Measure the control plane with N fake GPUs."
)
@click.option("--hops", is_flag=True, help="Time each step of one HTTP request.")
@click.option(
    "--posts", type=click.IntRange(16), help="Measure OpenRLHF's one-sample posts, N at a time."
)
@click.option(
    "--gpu-speed", default=1.0, show_default=True, help="Fake GPU speed relative to an H200."
)
@click.option(
    "--batchers",
    type=click.IntRange(1),
    default=1,
    show_default=True,
    help="Number of batchers, with --fake-gpu.",
)
@click.option("--seconds", default=10.0, show_default=True, help="Seconds per step of --fake-gpu.")
@click.option(
    "--calls",
    type=click.IntRange(3),
    default=8,
    show_default=True,
    help="Calls per round, with 16 conversations each.",
)
@click.option("--rounds", type=click.IntRange(min=1), default=3, show_default=True)
@json_option
def cluster(
    fake_gpu: int | None,
    hops: bool,
    posts: int | None,
    gpu_speed: float,
    batchers: int,
    seconds: float,
    calls: int,
    rounds: int,
    json_file: Path | None,
) -> None:
    """Measure the service against the engine alone, or measure one part of the service.

    --fake-gpu measures only the control plane: a fake GPU sleeps as long as an 8B model would take
    on an H200 (ReplicaConfig.fake_gpu). --hops sends one conversation at a time over HTTP and takes
    timestamps in every process. --posts compares one sample per request, as OpenRLHF sends them,
    with whole groups per request and with a server that works like OpenRLHF's.
    """
    from cluster.lab.bench.cluster import bench_cluster
    from cluster.lab.bench.control_plane import bench_control_plane
    from cluster.lab.bench.hops import bench_hops
    from cluster.lab.bench.posts import bench_posts

    if sum(map(bool, (fake_gpu, hops, posts))) > 1:
        raise click.UsageError("give only one of --fake-gpu, --hops and --posts")
    if hops:
        result = bench_hops("cpu", HOP_REQUESTS, _log)
    elif posts:
        result = bench_posts("cpu", posts, rounds, _log)
    elif fake_gpu:
        result = bench_control_plane(fake_gpu, batchers, gpu_speed, seconds, _log)
    else:
        result = bench_cluster("cpu", calls, rounds, _log)
    _show(result, json_file)


@bench.command()
@click.option("--preset", type=click.Choice(["cpu"]), help="Use random weights of this shape.")
@click.option("--prompts", type=click.IntRange(min=2), default=16, show_default=True)
@click.option("--rounds", type=click.IntRange(min=1), default=3, show_default=True)
@click.option(
    "--count",
    "gpu",
    type=click.Choice(["h100", "h200"]),
    help="Estimate an FSDP step of an 8B model on this GPU type. Takes minutes and needs no GPU.",
)
@click.option("--gpus", type=click.IntRange(2, 512), help="Number of GPUs for --count. Default: 8.")
@click.option(
    "--curve",
    type=click.Path(dir_okay=False, path_type=Path),
    help="Plot both trainers' loss on the same batches to this image file.",
)
@json_option
def training(
    preset: Literal["cpu"] | None,
    prompts: int,
    rounds: int,
    gpu: str | None,
    gpus: int | None,
    curve: Path | None,
    json_file: Path | None,
) -> None:
    """Measure training on preference pairs against TRL's RewardTrainer (extra: train).

    Without --preset the built-in model is trained. Prompts have 100 to 600 tokens and 4 responses
    each; one workload takes all 6 pairs of each prompt, the other one pair of each.
    """
    if gpus and not gpu:
        raise click.UsageError("--gpus needs --count")
    if curve and (gpu or preset):
        raise click.UsageError("--curve uses a fixed model; leave out --count and --preset")
    from cluster.lab.bench.training import bench_training, loss_curves

    if gpu:
        from cluster.lab.bench.training_count import count_training

        result = count_training(preset or "8b", gpu, gpus or 8, log=_log)
    elif curve:
        result = loss_curves(curve, log=_log)
    else:
        result = bench_training(preset, prompts, rounds, _log)
    _show(result, json_file)


@bench.command()
@click.option(
    "--gpus",
    type=click.IntRange(1),
    multiple=True,
    default=(8, 64, 512),
    show_default=True,
    help="Number of H200s to simulate; repeatable.",
)
@click.option(
    "--call-ms",
    default=3.0,
    show_default=True,
    help="The batcher's CPU time for one Ray call and its response, in milliseconds.",
)
@click.option(
    "--seconds", default=8.0, show_default=True, help="Seconds to simulate for each size."
)
@json_option
def scale(gpus: tuple[int, ...], call_ms: float, seconds: float, json_file: Path | None) -> None:
    """Simulate services with many GPUs to find how many batchers they need.

    One real batcher runs and its CPU time is measured. The GPUs and the other batchers are
    simulated. Each call has 64 sequences of 500 tokens.
    """
    from cluster.lab.bench.scale import bench_scale

    _show(bench_scale(gpus, call_ms / 1e3, seconds, _log), json_file)


@bench.command()
@click.option("--rounds", type=click.IntRange(min=1), default=5, show_default=True)
@json_option
def dialects(rounds: int, json_file: Path | None) -> None:
    """Measure the share of a request that each compatible API spends parsing and rendering.

    Requests go over HTTP, one at a time, to a fake GPU that sleeps as long as an 8B model would
    take on an H200. Each has 64 items of 500 tokens, or one item if the client posts single
    samples.
    """
    from cluster.lab.bench.dialects import bench_dialects

    _show(bench_dialects(rounds, _log), json_file)


@bench.command()
@click.option(
    "--samples", type=click.IntRange(8), default=2048, show_default=True, help="Samples per round."
)
@click.option("--rounds", type=click.IntRange(min=1), default=3, show_default=True)
@json_option
def rules(samples: int, rounds: int, json_file: Path | None) -> None:
    """Measure rule-based rewards in a service without a model (extra: rewards).

    Compares `math` with a plain process pool on the same cores. Also measures three cheap rules
    (regex, length, repetition), and their memory use at ten times the load.
    """
    from cluster.lab.bench.rules import bench_rules

    _show(bench_rules(samples, rounds, _log), json_file)


def _log(text: str) -> None:
    text_console(stderr=True).print(text)


def _show(result: Mapping[str, Any], json_file: Path | None) -> None:
    console = table_console()
    for part in VIEWS[result["bench"]](result):
        console.print(part)
    if json_file:
        write_json(json_file, result)
