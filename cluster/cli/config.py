"""`reward-cluster config`: print every setting with its default, or the expansion of a file."""

from __future__ import annotations

import re
from importlib import import_module
from pathlib import Path
from typing import Any

import click

CONFIGS: dict[str, tuple[str | None, str | None]] = {
    "serve": ("cluster.config:ClusterConfig", "serve.yaml"),
    "engine": ("cluster.config:EngineConfig", None),
    "rewards": ("cluster.config:RewardConfig", None),
    "head": ("cluster.checkpoint.heads.heads:Head", None),
    "train": ("cluster.rlhf.config:TrainConfig", "train.yaml"),
    "ppo": ("cluster.rlhf.config:PpoRun", "ppo.yaml"),
    "raft": ("cluster.rlhf.config:RaftRun", "raft.yaml"),
    "dpo": ("cluster.rlhf.config:DpoRun", "dpo.yaml"),
    "fake-gpu": (None, "serve_fake_gpu.yaml"),
    "shared": (None, "serve_shared.yaml"),
    "vllm": (None, "serve_vllm.yaml"),
    "fsdp": (None, "fsdp.yaml"),
}
"""Maps each NAME argument to its config class (`module:class`) and its packaged example file."""


@click.command()
@click.argument("name", metavar="NAME|FILE")
@click.option("--example", is_flag=True, help="Print a short example instead of every key.")
def config(name: str, example: bool) -> None:
    """Print the settings of NAME as commented YAML, with every key and its default.

    Save the output, edit the keys that you need, and delete the rest. A key that is commented out
    adapts by itself, and setting it fixes its value. A section that is off is commented out too,
    so such a key in it has two `#`. NAME is one of:

    \b
      serve, train, ppo, raft, dpo
                 a config file for that command; every key is also a flag
      engine     the `engine` section of `serve` and the `reward` section of
                 `ppo`, `raft` and `dpo`; also flags of commands that load a model
      rewards    one entry in the `rewards` section of `serve`
      head       a file for --head, which describes a custom reward head
      fake-gpu   an example service that simulates GPU latency
      shared     an example service on a trainer's GPU
      vllm       an example service whose replicas run vLLM
      fsdp       example `accelerate launch` settings for 8 GPUs

    With FILE, a config file of `serve` or `run`, print the Ray Serve config that it stands for.
    Ray's `serve run`, `serve deploy` and a RayService accept that.

    The file for `serve` runs `tiny` on one CPU. Its --example is a Ray Serve config for GPUs.
    """
    from cluster.config.loader import commented_yaml, packaged

    if name not in CONFIGS:
        _print_expansion(Path(name), example)
        return
    class_path, file = CONFIGS[name]
    if example and file is None:
        raise click.UsageError(f"`{name}` has no example file; omit --example to print every key")
    if file is not None and (example or class_path is None):
        click.echo(packaged(file).read_text(), nl=False)
    elif name == "serve":
        from cluster.launch.serve.serve_config import format_every_setting

        click.echo(format_every_setting(), nl=False)
    else:
        text = commented_yaml(config_class(name))
        if name in ("ppo", "raft", "dpo"):  # Their learning rates depend on the policy, if unset.
            text = re.sub(r"^( +)((?:value_)?lr: )", r"\1# \2", text, flags=re.M)
        click.echo(text, nl=False)


def _print_expansion(path: Path, example: bool) -> None:
    if not path.exists() or path.is_dir():
        raise click.UsageError(f"{str(path)!r} is not a file, and not one of {', '.join(CONFIGS)}")
    if example:
        raise click.UsageError("--example applies only to a NAME; omit it")
    from cluster.launch.serve.serve_config import format_expansion

    click.echo(format_expansion(path), nl=False)


def config_class(name: str) -> type[Any]:
    """Return the configuration class that `reward-cluster config NAME` prints."""
    path = CONFIGS[name][0]
    assert path is not None
    module, attribute = path.split(":")
    cls: type[Any] = getattr(import_module(module), attribute)
    return cls
