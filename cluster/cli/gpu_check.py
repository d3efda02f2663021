"""The `gpu-check` command."""

from __future__ import annotations

import sys
from importlib.util import find_spec
from pathlib import Path
from typing import Any, get_args

import click

from cluster.data.files.outputs import check_outputs
from cluster.types import Numerics

NO_GPU_STATUS = 3


@click.command("gpu-check")
@click.option(
    "--model",
    metavar="MODEL",
    help="Reward model to check: a folder, a Hub name or name@revision. Default: a random model "
    "of Llama-3-8B's shape, which takes 16 GB of temporary files, and the built-in model.",
)
@click.option(
    "--device",
    type=click.Choice(["cuda", "cpu"]),
    default="cuda",
    show_default=True,
    help="Device to test. With cpu, the same steps run on small models.",
)
@click.option(
    "--numerics",
    "chosen",
    type=click.Choice(get_args(Numerics)),
    multiple=True,
    help="Check the engine in this numerics mode; repeatable. With --full, this also skips the "
    "matmul sizes and the speed of Transformers. Default: invariant, or all with --full.",
)
@click.option(
    "--full",
    is_flag=True,
    help="Also check every numerics mode, unfused layers, no CUDA graphs and FP8, list the "
    "batch-invariant matmul sizes, and compare the speed with plain Transformers.",
)
@click.option(
    "--tests/--no-tests",
    default=False,
    show_default=True,
    help="Run the CUDA tests, which need a clone of the repository and pytest.",
)
@click.option(
    "--vllm",
    metavar="PYTHON",
    help="Python interpreter with vLLM, to compare speed and rewards. Default: this one, if it "
    "has vLLM.",
)
@click.option(
    "--minutes",
    type=click.FloatRange(0, 600),
    default=30.0,
    show_default=True,
    help="Time limit in minutes. Steps that have not finished by then are reported as timed out.",
)
@click.option(
    "--out",
    type=click.Path(dir_okay=False, path_type=Path),
    default="gpu-check.md",
    show_default=True,
    help="Markdown file to write the report to.",
)
def gpu_check(out: Path, vllm: str | None, **options: Any) -> None:
    """Test the engine on this machine's GPU and write a report.

    Compares the rewards with plain Transformers, checks that batching, prefix sharing and cache
    hits change no reward, and measures memory. It times six RL steps and one chat, in turns with
    vLLM if that is available. The report names the execution plan and every fallback to a slower
    path. Ray is not started.

    Exit status: 0 all checks passed; 1 a check failed; 2 invalid usage; 3 no GPU was found.
    """
    from cluster.lab.gpu_check.run import Options, explain_missing_device, run_checks

    check_outputs([out])
    if problem := explain_missing_device(options["device"]):
        click.echo(f"gpu-check: {problem}", err=True)
        sys.exit(NO_GPU_STATUS)
    out.parent.mkdir(parents=True, exist_ok=True)
    if vllm is None and find_spec("vllm"):
        vllm = sys.executable
    text, passed = run_checks(Options(vllm=vllm, **options))
    click.echo(text, nl=False)
    out.write_text(text)
    verdict = "all checks passed" if passed else "a check failed"
    click.echo(f"\ngpu-check: {verdict}; the report is in {out.resolve()}", err=True)
    sys.exit(0 if passed else 1)
