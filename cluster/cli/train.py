"""The commands `train`, for a reward model, and `ppo`, `raft` and `dpo`, for a policy."""

from __future__ import annotations

import sys
from collections.abc import Callable, Sequence
from datetime import timedelta
from functools import partial
from pathlib import Path
from typing import TYPE_CHECKING, Any

import click

from cluster.cli.config_flags import SettingsCommand, given_settings, setting_options
from cluster.cli.file_options import columns_option
from cluster.cli.messages import warn_default_model
from cluster.cli.options import reject_beside_service
from cluster.config_loader import layered, parse_config
from cluster.offline.runs import Say, logged
from cluster.rlhf.config import DpoRun, PpoRun, RaftRun, TrainConfig

if TYPE_CHECKING:
    from cluster.rlhf.iterative.loop import Stage
    from cluster.rlhf.ppo.run import PpoReport, StepRow
    from cluster.rlhf.start import PolicyReport
    from cluster.rlhf.training.trainer import OnStep, StepReport


MIN_GENERATED_ACCURACY, MIN_REAL_ACCURACY = 0.9, 0.85
PRESET_SETTINGS = {"out", "max_steps"}


@click.command(cls=SettingsCommand)
@click.argument(
    "config", required=False, type=click.Path(exists=True, dir_okay=False, path_type=Path)
)
@click.option(
    "--preset", type=click.Choice(["tiny"]), help="Train the built-in model from scratch."
)
@click.option(
    "--texts",
    metavar="FILE|NAME",
    help="Real dialogues for --preset tiny: HH-RLHF's harmless-base/test.jsonl.gz, or the Hub's "
    "copy (Anthropic/hh-rlhf:test) by default.",
)
@click.option("--strict", is_flag=True, help="Stop at the first invalid row.")
@columns_option
@setting_options(TrainConfig, skip=["columns"])
def train(
    config: Path | None, preset: str | None, texts: str | None, strict: bool, **options: Any
) -> None:
    """Train a reward model on preference pairs, with the settings in CONFIG (YAML).

    `reward-cluster config train` prints every key of CONFIG, and the options below override it. For
    multiple GPUs, run `reward-cluster config fsdp > fsdp.yaml`, then `accelerate launch
    --config_file fsdp.yaml --module cluster train CONFIG`. Rerun the command to resume a killed run
    from its last checkpoint. Invalid rows are listed and saved in rejects.jsonl.

    --preset tiny builds the built-in model from scratch (tokenizer, pretraining, preferences) and
    prints its held-out accuracy for each kind of pair. It accepts --texts, --out (out/tiny) and
    --max-steps. The same texts give the same file on the same machine.

    Exit status: 0 done; 1 the preset's held-out accuracy is below 0.9 on generated chats or 0.85 on
    real ones; 2 invalid usage or config.
    """
    given = given_settings(options)
    if (config is None and not given.keys() - PRESET_SETTINGS) == (preset is None):
        raise click.UsageError("give either CONFIG.yaml (or its settings) or --preset tiny")
    if texts is not None and preset is None:
        raise click.UsageError("--texts belongs to --preset tiny; a config's file is --train")
    if preset is not None:
        out = Path(given.get("out", "out/tiny"))
        sys.exit(0 if _train_tiny(texts, out, given.get("max_steps")) else 1)
    given = layered(config, given)
    settings = parse_config(TrainConfig, given)
    if "model" not in given:
        warn_default_model()
    from cluster.rlhf.training.run import train_reward_model

    train_reward_model(settings, _make_step_printer(settings.log_every), click.echo, strict)


def _train_tiny(texts: str | None, out: Path, max_steps: int | None) -> bool:
    """Train `tiny` in `out`, and return whether it reaches the required accuracy."""
    from cluster.lab.tiny.recipe import TEXTS, Recipe, generated_and_real, make
    from cluster.rlhf.training.trainer import accuracy, accuracy_table

    recipe = Recipe.shortened(texts or TEXTS, max_steps)
    made = make(recipe, out, _make_step_printer(recipe.training.log_every), click.echo)
    generated, real = generated_and_real(made.held_out)
    for name, judged in (("generated chats", generated), ("real dialogues", real)):
        click.echo(f"\n{name}")
        for line in accuracy_table(judged):
            click.echo(line)
    return accuracy(generated) >= MIN_GENERATED_ACCURACY and accuracy(real) >= MIN_REAL_ACCURACY


def _make_step_printer(every: int) -> OnStep:
    def show(report: StepReport) -> None:
        if report.step % every == 0 or report.step == report.n_steps:
            measures = ("accuracy", "margin", "error")
            known = [(name, getattr(report, name)) for name in measures]
            metrics = "  ".join(f"{name} {value:.3f}" for name, value in known if value is not None)
            click.echo(
                f"step {report.step}/{report.n_steps}  loss {report.loss:.4f}  {metrics}  "
                f"lr {report.lr:.2e}  grad {report.grad_norm:.2f}"
            )

    return show


HELP = """{what}

CONFIG is YAML (`reward-cluster config {name}` prints every key); the options below override it.
Without CONFIG, a tiny policy is trained on generated prompts. {how} Rerun the command to resume a
killed run. With several seeds, each run gets a separate folder, and {name}.png shows them all.

Exit status: 0 done; 1 done, but some prompt rows are invalid; 2 invalid usage or config.
"""
STAGES = "Each stage is a folder. {name}.png compares the rewards with a control that {control}."


def policy_command(
    config_class: type[Any], *, short: dict[str, str], what: str, how: str
) -> Callable[[Callable[..., Sequence[PolicyReport]]], click.Command]:
    """Build a decorator that turns a training function into a command.

    The function receives the settings, `app`, `seeds`, `strict` and `say`.

    Args:
        config_class: The dataclass of the run's settings.
        short: Short flag names. See `setting_options`.
        what: The first paragraph of the help text.
        how: A sentence that is inserted into the help text.
    """

    def command(train: Callable[..., Sequence[PolicyReport]]) -> click.Command:
        name = train.__name__
        yaml = click.Path(exists=True, dir_okay=False, path_type=Path)

        @click.command(name, cls=SettingsCommand, help=HELP.format(name=name, what=what, how=how))
        @click.argument("config", required=False, type=yaml)
        @click.option(
            "--seed",
            "seeds",
            type=int,
            multiple=True,
            help=f"Overrides `{name}.seed`. Repeat it for several runs.",
        )
        @click.option("--strict", is_flag=True, help="Stop at the first invalid row.")
        @click.option("--app", help="Use this running Serve application for rewards.")
        @click.option(
            "--field",
            "--fields",
            "fields",
            multiple=True,
            metavar="NAME",
            help="Field of each prompt row that the rewards of --app need, such as `answer`.",
        )
        @setting_options(config_class, skip=["fields"], short=short)
        def run(
            config: Path | None,
            seeds: tuple[int, ...],
            strict: bool,
            app: str | None,
            fields: tuple[str, ...],
            **flags: Any,
        ) -> None:
            given = layered(config, given_settings({**flags, "fields": list(fields) or None}))
            if "reward" in given:
                reject_beside_service(app, ["reward (of the config)"])
            settings = parse_config(config_class, given)
            if app is None and "model" not in given.get("reward", {}):
                warn_default_model("--reward.model or --app")
            say = logged(click.echo, Path(settings.out) / "run.log")
            say(f"{name}: all files go to {settings.out}, these lines to run.log there")
            reports = train(settings, app=app, seeds=seeds, strict=strict, say=say)
            sys.exit(1 if any(report.n_broken for report in reports) else 0)

        return run

    return command


@policy_command(
    PpoRun,
    short={"ppo.steps": "--steps", "ppo.futures": "--futures/--blocking"},
    what="Train a policy by PPO, GRPO or RLOO on Ray. This is a small example of rewards as "
    "futures.",
    how="Each chunk of responses is scored while the next one is generated.",
)
def ppo(settings: PpoRun, say: Say, **options: Any) -> Sequence[PolicyReport]:
    from cluster.rlhf.ppo.run import train_ppo

    def on_step(row: StepRow) -> None:
        say(_format_step(row, settings.ppo.steps))

    return train_ppo(settings, on_step=on_step, on_run=_show_ppo, say=say, **options)


@policy_command(
    RaftRun,
    short={"raft.stages": "--stages"},
    what="Sample from a policy, keep the best of n by reward, fine-tune on it, repeat (RAFT).",
    how=STAGES.format(name="raft", control="keeps random responses"),
)
def raft(settings: RaftRun, say: Say, **options: Any) -> Sequence[PolicyReport]:
    from cluster.rlhf.raft import train_raft

    on_stage = partial(_show_stage, say)
    return train_raft(settings, on_stage=on_stage, on_run=_show_loop, say=say, **options)


@policy_command(
    DpoRun,
    short={"dpo.stages": "--stages"},
    what="Sample from a policy, pair by reward, train by DPO, repeat (iterative DPO).",
    how=STAGES.format(name="dpo", control="has random preferences"),
)
def dpo(settings: DpoRun, say: Say, **options: Any) -> Sequence[PolicyReport]:
    from cluster.rlhf.dpo import train_dpo

    on_stage = partial(_show_stage, say)
    return train_dpo(settings, on_stage=on_stage, on_run=_show_loop, say=say, **options)


def _format_step(row: StepRow, steps: int) -> str:
    left = timedelta(seconds=round(row.step_s * (steps - row.step)))
    return (
        f"step {row.step} of {steps}, {left} left  reward {row.reward:.3f} +- "
        f"{row.reward_std:.3f}  kl {row.kl:.2f}  clip_fraction {row.clip_fraction:.3f}  "
        f"explained_variance {row.explained_variance:.2f}  cut off {row.unfinished}  "
        f"failed {row.failed}  {row.step_s:.1f} s: generating {row.generating_s:.1f}, "
        f"waiting {row.waiting_s:.2f}, learning {row.learning_s:.1f}"
    )


def _show_ppo(report: PpoReport) -> None:
    how = "with futures" if report.futures else "blocking"
    click.echo(f"{how}: {100 * report.waiting_share:.1f}% of the time waiting for rewards")
    _show_end(report.broken, f"{report.folder}/policy")


def _show_stage(say: Say, loop: str, stage: Stage) -> None:
    drawn = ""
    if stage.kept is not None:
        worse = "" if stage.rejected is None else f", rejected {stage.rejected:.3f}"
        drawn = (
            f"  sampled: first {stage.first:.3f}, all {stage.mean:.3f}, kept {stage.kept:.3f}"
            f"{worse} ({stage.n_kept}; {stage.n_unfinished} cut off, {stage.n_failed} not scored)"
        )
    say(f"{loop:<7} stage {stage.stage}  evaluation {stage.evaluation:.3f}{drawn}")


def _show_loop(report: PolicyReport) -> None:
    if report.was_finished:
        click.echo(f"{report.folder} was already finished; raise `stages` to continue", err=True)
    _show_end(report.broken, report.policy)


def _show_end(broken: Sequence[str], policy: object) -> None:
    for line in broken:
        click.echo(line, err=True)
    click.echo(f"the policy is in {policy}", err=True)
