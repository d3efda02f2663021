"""A reward-model training run, from its configuration to the saved model.

All files are written atomically. The same command resumes a killed run from its last checkpoint
and, on the same machine, ends with a bitwise identical model. The output folder holds the model,
checkpoints/, log.jsonl, training.png, rejects.jsonl and made_from.json, and with LoRA, adapter/.
"""

from __future__ import annotations

import os
import shutil
import tempfile
from collections.abc import Callable, Mapping
from dataclasses import asdict, fields, replace
from functools import partial
from pathlib import Path
from typing import Any

import torch

from cluster.checkpoint import (
    InputFormat,
    compute_revision,
    pin,
    resolve_custom_head,
    resolve_input_format,
)
from cluster.checkpoint.model_files import (
    ADAPTER_CONFIG,
    find_file,
    locate,
    read_config_json,
)
from cluster.checkpoint.revisions import LOCAL_REVISION_PREFIX
from cluster.config import EngineConfig
from cluster.config.model_choice import require_model
from cluster.data.files.input_files import find_input
from cluster.data.files.jsonl import copy_permissions
from cluster.data.files.outputs import list_model_files
from cluster.errors import ConfigError
from cluster.offline.manifest import (
    NAME,
    claim,
    finish,
    finished,
    read_first_version,
    read_manifest,
)
from cluster.offline.run_folder import (
    CHECKPOINTS,
    check_command,
    check_run_folder,
    list_checkpoints,
)
from cluster.offline.runs import Checkpoints, Run, open_run
from cluster.offline.upgrades import restore_commit
from cluster.rlhf.config import TrainConfig
from cluster.rlhf.disk_space import estimate_training_bytes, warn_about_disk
from cluster.rlhf.sanity import warn_about_training
from cluster.rlhf.training.checkpoints import (
    MODEL,
    resume,
    save_trained,
    save_trained_adapter,
    write_checkpoint,
)
from cluster.rlhf.training.dataset import PreferenceData, check_pairs, open_data, store_data
from cluster.rlhf.training.model import (
    ResumedModel,
    StartingModel,
    build_checkpoint_config,
    load_starting_model,
)
from cluster.rlhf.training.pairs import n_steps
from cluster.rlhf.training.trainer import (
    OnStep,
    ScoredPairs,
    StepReport,
    check_sharded_layers,
    draw,
    evaluation_row,
    format_evaluation,
    make_accelerator,
    new_trainer,
    resolve_precision,
    train,
)
from cluster.types import SCORING_VERSION

Say = Callable[[str], None]
PLOT = "training.png"
ADAPTER = "adapter"
PAIRS = ".pairs"
"""Folder of the tokenized pairs, which exists until the run finishes."""
CHANGEABLE_ON_RESUME = (
    "columns",
    "out",
    "train",
    "evaluation",
    "device",
    "max_steps",
    "checkpoint_every",
    "keep_checkpoints",
    "log_every",
    "evaluate_every",
    "forward_tokens",
    "gradient_checkpointing",
    "report_to",
)
"""Settings that may change on resume, for example after running out of memory. The micro-batch size
(`forward_tokens`) only affects rounding. Data files may move, because they are compared by content.
A change to any other setting would alter the trained model, and is accepted only before the first
checkpoint."""


def train_reward_model(
    config: TrainConfig,
    on_step: OnStep = lambda report: None,
    say: Say = lambda line: None,
    strict: bool = False,
) -> list[ScoredPairs]:
    """Train a reward model, resuming from the last checkpoint in `config.out`.

    Args:
        config: The run's settings.
        on_step: Called with the metrics of each step.
        say: Receives progress messages.
        strict: Whether to raise `InvalidInput` at the first invalid row.

    Returns:
        Every evaluation pair with the trained model's rewards for its two responses.

    Raises:
        ConfigError: If the data cannot be trained on, or the run would replace an input or a model
            that it did not write.
        ModelRefused: If the model cannot be loaded.
        NotFinite: If a step's loss or gradient is not finite. That step is not saved.
    """
    config = resolve_precision(_restore_precision(config))
    accelerator = make_accelerator(config)
    main = accelerator.is_main_process
    if not main:
        on_step = say = _ignore
    check_pairs(config)
    require_model(config.model)
    _check_out(config)
    with open_run(config.out, config.report_to, strict, main) as run:
        manifest = read_manifest(run.folder)
        checkpoints = Checkpoints(
            run.folder / CHECKPOINTS, config.keep_checkpoints, main, accelerator.wait_for_everyone
        )
        has_progress = bool(checkpoints.newest() or finished(run.folder))
        began_with = {"model": manifest.get("model"), "revision": manifest.get("start")}
        checkpoint = pin(restore_commit(build_checkpoint_config(config), began_with))
        requested = config
        config = replace(config, revision=checkpoint.revision)
        resumed = _describe_resumed_model(config, manifest) if has_progress else None
        start = load_starting_model(config, resumed)
        check_sharded_layers(accelerator, start.model)
        data = _prepare_data(config, start, run, accelerator.wait_for_everyone, say, strict)
        if main:
            _claim(requested, compute_revision(checkpoint), data.digest, has_progress, say)
        if resumed and resumed.default_bos == start.input_format.bos == "strip":
            say(
                "This run began in a release that deleted the chat template's BOS tokens. It keeps "
                "those token ids, and its models are served with them. For a model that matches "
                "plain Transformers, train again with another output folder (`out`)."
            )
        accelerator.wait_for_everyone()
        planned = n_steps(len(data.training), config.pairs_per_step, config.epochs)
        planned = min(planned, config.max_steps or planned)
        if finished(run.folder) >= planned and any(run.folder.glob("*.safetensors")):
            say(
                f"the run in {run.folder} already finished {planned} steps; use another `out` to "
                "retrain"
            )
            judged = []
            if data.evaluation:
                trained = replace(
                    config, model=str(run.folder), revision=None, head=None, lora=None
                )
                trainer = new_trainer(load_starting_model(trained).model, data.training, config)
                judged = trainer.score_pairs(data.evaluation)
        else:
            truncated_share = data.training.n_truncated / len(data.training)
            warn_about_training(config, start.model.module.config, planned, truncated_share, say)
            if main:
                needed = estimate_training_bytes(config, start.model, planned)
                warn_about_disk(run.folder, needed, [checkpoints.folder], say)
            judged = _train_remaining_steps(
                config, start, data, run, checkpoints, planned, on_step, say
            )
        accelerator.wait_for_everyone()
        if main:
            finish(run.folder, planned)
            shutil.rmtree(run.folder / PAIRS)
    return judged


def _restore_precision(config: TrainConfig) -> TrainConfig:
    """Replace `mixed_precision: auto` by the precision of the steps that `config.out` holds."""
    folder = Path(config.out)
    if config.mixed_precision != "auto" or not (list_checkpoints(folder) or finished(folder)):
        return config
    return replace(config, mixed_precision=read_manifest(folder).get("mixed_precision", "auto"))


def _check_out(config: TrainConfig) -> None:
    """Raise ConfigError if the run would replace an input, or a model that it did not write."""
    folder = Path(config.out)
    start = Path(locate(config.model))
    if folder.is_dir() and os.path.isdir(start) and folder.samefile(start):
        raise ConfigError(
            f"{folder} holds the starting model, which the run would destroy; choose another "
            "output folder (`out`)"
        )
    adapter_files = list_model_files(folder / ADAPTER) if config.lora else []
    check_run_folder(
        folder,
        [config.train, config.evaluation],
        is_own=check_command(folder, "train"),
        files=[PLOT],
        models=[*list_model_files(folder), *adapter_files, *list_checkpoints(folder)],
    )


def _claim(config: TrainConfig, start_id: str, digest: str, has_progress: bool, say: Say) -> None:
    """Record the run's model, data and settings in made_from.json in its output folder.

    Raises:
        ConfigError: If the folder already holds a run with different inputs.
    """
    folder = Path(config.out)
    manifest = read_manifest(folder)
    version = read_first_version(folder, SCORING_VERSION)
    free = [
        *CHANGEABLE_ON_RESUME,
        "scoring_version",
        *(["model"] if start_id.startswith(LOCAL_REVISION_PREFIX) else []),
    ]
    has_model = any(folder.glob("*.safetensors"))
    if "pairs" in manifest and not has_progress and not has_model:  # Nothing has been trained.
        free += ["start", "pairs", *(field.name for field in fields(config))]
    if version != SCORING_VERSION:
        if not has_progress:
            version = SCORING_VERSION
            free.append("pairs")
        elif manifest["pairs"] != digest and _has_same_files(config, manifest):
            say(
                "WARNING: The data files have not been modified, but this release reads some rows "
                "differently than the release that began the run. The remaining steps use the "
                "corrected rows. To use them for all steps, train again with another output "
                "folder (`out`)."
            )
            free.append("pairs")
    made_from = {"start": start_id, "pairs": digest, "scoring_version": version}
    claim(folder, made_from, settings=config, free=free)


def _has_same_files(config: TrainConfig, manifest: Mapping[str, Any]) -> bool:
    """Return whether the run's data files are unchanged, judging by names and modification times.

    The run's stored hash of the tokenized pairs cannot answer this, because that hash also changes
    when a new release parses the same files differently.
    """
    sources = [config.train, config.evaluation]
    stored = [manifest.get("train"), manifest.get("evaluation"), manifest.get("columns", {})]
    if stored != [*sources, dict(config.columns)]:
        return False
    claimed = Path(config.out, NAME).stat().st_mtime
    paths = [Path(file.name) for source in sources if source for file in find_input(source).files]
    return bool(paths) and all(path.is_file() and path.stat().st_mtime < claimed for path in paths)


def _train_remaining_steps(
    config: TrainConfig,
    start: StartingModel,
    data: PreferenceData,
    run: Run,
    checkpoints: Checkpoints,
    last_step: int,
    on_step: OnStep,
    say: Say,
) -> list[ScoredPairs]:
    """Run the steps after the newest checkpoint, save the model, and return the last evaluation."""
    trainer = resume(start, data.training, config, checkpoints)
    done = trainer.step_number
    if done:
        say(f"training resumes after step {done}")
    judged: list[ScoredPairs] = []

    def save(folder: Path) -> None:
        save_trained(trainer, start.tokenizer, folder, getattr(torch, config.dtype))

    with run.log(asdict(config), done) as log:

        def evaluate() -> None:
            judged[:] = trainer.score_pairs(data.evaluation)
            if judged and run.main:
                row = evaluation_row(trainer.step_number, judged)
                log.add(row)
                summary = format_evaluation(row["evaluation"])
                say(f"step {trainer.step_number}  evaluation: {summary}")

        def after(report: StepReport) -> None:
            if run.main:
                log.add(asdict(report))
            on_step(report)
            if report.step == config.max_steps == 1 and not report.lr:
                say(
                    "no weights changed: the only training step had a learning rate of 0, because "
                    "warm-up starts at 0; raise `max_steps` or set `warmup_ratio: 0`"
                )
            if report.step < last_step and _is_due(report.step, config.evaluate_every):
                evaluate()
            if _is_due(report.step, config.checkpoint_every):
                write_checkpoint(trainer, start, checkpoints)

        train(trainer, data.training, after)
        if config.lora:
            write_model(
                run.folder / ADAPTER, partial(save_trained_adapter, trainer, start), run.main
            )
        write_model(run.folder, save, run.main)  # First, so that a failed evaluation loses nothing.
        evaluate()
    if run.main:
        draw(log.rows(), run.folder / PLOT)
    say(f"wrote {run.folder}")
    return judged


def write_model(folder: Path, save: Callable[[Path], None], main: bool = True) -> None:
    """Call `save` on a temporary folder, and move its files into `folder`, weights last.

    Each file is replaced atomically, and keeps its mode. Only the `main` process moves files.
    """
    folder.mkdir(parents=True, exist_ok=True)
    with tempfile.TemporaryDirectory(dir=folder, prefix=".model.") as scratch:
        save(Path(scratch))
        if not main:
            return
        new = min(Path(scratch).glob("*.json")).stat()  # Unlike the weights, it follows the umask.
        for path in sorted(Path(scratch).iterdir(), key=lambda p: p.suffix == ".safetensors"):
            target = folder / path.name
            copy_permissions(target.stat() if target.exists() else new, path)
            os.replace(path, target)


def _prepare_data(
    config: TrainConfig,
    start: StartingModel,
    run: Run,
    wait: Callable[[], None],
    say: Say,
    strict: bool,
) -> PreferenceData:
    """Tokenize the run's pairs in the main process and memory-map them in all processes."""
    if run.main:
        store_data(config, start.encoder, run.rejects, run.folder / PAIRS, say, strict)
    wait()
    data = open_data(config, run.folder / PAIRS)
    say(f"{data.training.description} to train on, {len(data.evaluation)} to evaluate on")
    if cut := data.training.n_truncated:
        say(
            f"{cut} training examples were truncated to {start.encoder.max_tokens} tokens by "
            "removing their beginning; to keep more, raise `max_tokens` if the model allows it"
        )
    return data


def _describe_resumed_model(config: TrainConfig, manifest: Mapping[str, Any]) -> ResumedModel:
    """Return the head and the token ids of the newest model that the run has saved."""
    checkpoints = Checkpoints(Path(config.out, CHECKPOINTS), None)
    step = checkpoints.newest()
    saved = checkpoints.path(step) / MODEL if step else Path(config.out)
    model = EngineConfig(model=str(saved.absolute()))
    has_linear_head = bool(step) and (not saved.is_dir() or resolve_custom_head(model) is None)
    if manifest.get("default_bos") == "strip":  # Its models record no format.
        return ResumedModel(has_linear_head, InputFormat(config.bos), "strip")
    input_format = resolve_input_format(replace(model, bos=config.bos))
    # An adapter has its starting model's pad token, and that model may have moved.
    full_model = build_checkpoint_config(config) if find_file(model, ADAPTER_CONFIG) else model
    saved_config = read_config_json(full_model)
    pad_id = saved_config.get("text_config", {}).get("pad_token_id")
    pad_id = saved_config.get("pad_token_id") if pad_id is None else pad_id
    return ResumedModel(has_linear_head, input_format, "tokenizer", pad_id)


def _is_due(step: int, every: int | None) -> bool:
    return bool(every) and step % (every or 1) == 0


def _ignore(_: object) -> None:
    pass
