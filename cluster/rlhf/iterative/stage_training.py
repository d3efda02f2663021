"""Training of one stage with TRL: SFTTrainer on responses, or DPOTrainer on preference pairs.

    accelerate launch -m cluster.rlhf.iterative.stage_training task.json

Training runs in this process or, for a large policy, as the distributed program above. The result
depends only on the `TrainingTask`. In the task's folder, TRL writes `checkpoints/`, from which a
killed run resumes, and the final model or its adapters to `trained/`. The parent process merges any
adapters, saves the model to `policy/`, and finally writes `losses.json`. This is the only module
that imports TRL.
"""

from __future__ import annotations

import json
import shutil
import sys
import warnings
from collections.abc import Callable, Mapping, Sequence
from contextlib import suppress
from dataclasses import asdict, dataclass
from importlib.util import find_spec
from pathlib import Path
from typing import Any, ClassVar

import torch
import yaml

from cluster.config.loader import STRICT, parse_config
from cluster.data.files.jsonl import atomic_folder, to_json_line, write_json, write_rows
from cluster.engine.transformers_attention import EAGER_BLOCKS, has_softcap, keep_softcap
from cluster.errors import ConfigError, install_hint
from cluster.offline.runs import Progress, Say
from cluster.rlhf.config import DpoLossConfig, SftConfig, TrainerConfig
from cluster.rlhf.iterative.child_process import ChildProcess
from cluster.rlhf.policy import Policy, PolicyTokenizer, fetch_policy

TRAINED = "trained"
"""The folder in which TRL saves the model or its adapters."""
LOSSES = "losses.json"
"""The file with the loss of each step. Its presence marks the training as complete."""
IN_THIS_PROCESS = TrainerConfig(processes=1, dtype="float32", gradient_checkpointing=False)
LOG_PREFIX = "| "
"""Prefix of the subprocess's output lines that are forwarded to the run's log."""
COMPLETE_MARKER = "whole"
"""A marker file that is added to a checkpoint once every process has written its part."""


@dataclass(frozen=True, slots=True)
class Job:
    """The inputs for training the policy in one stage (iteration) of RAFT or iterative DPO.

    Attributes:
        policy: The policy to continue from, a folder or a Hub id.
        start: The run's initial policy.
        folder: The folder for this job's files.
        log: The file for the output of subprocesses.
        say: Receives progress messages.
        legacy_ids: Whether to tokenize as earlier releases did, so that their runs resume with the
            same token ids. See `PolicyTokenizer`.
    """

    policy: str
    start: str
    folder: Path
    log: Path
    seed: int
    say: Say
    legacy_ids: bool = False


@dataclass(frozen=True, slots=True, kw_only=True)
class TrainingTask:
    """A serializable description of what to train. Exactly one of `sft` and `dpo` is set.

    Attributes:
        policy: The policy to train, a folder or a Hub id.
        folder: The folder that holds the training data, `rows.jsonl`, and receives the output.
        reference: DPO's reference policy, if it differs from `policy`.
    """

    __pydantic_config__: ClassVar[Any] = STRICT

    policy: str
    folder: str
    seed: int
    device: str
    sft: SftConfig | None = None
    dpo: DpoLossConfig | None = None
    reference: str | None = None
    trainer: TrainerConfig = IN_THIS_PROCESS

    @property
    def on_cpu(self) -> bool:
        return self.device == "cpu" or not torch.cuda.is_available()


def require_trl() -> None:
    """Raise ConfigError if TRL is not installed."""
    if find_spec("trl") is None or find_spec("datasets") is None:
        raise ConfigError(f"DPO and the `trainer` setting require TRL: {install_hint('train')}")


def check_trainer(trainer: TrainerConfig) -> None:
    """Validate the trainer settings before anything is generated. Raises ConfigError."""
    require_trl()
    if trainer.accelerate is None:
        return
    path, remedy = Path(trainer.accelerate), "`accelerate config` or `reward-cluster config fsdp`"
    if not path.is_file():
        raise ConfigError(f"trainer.accelerate: file {path} not found; create it with {remedy}")
    with suppress(yaml.YAMLError, UnicodeError):
        if isinstance(yaml.safe_load(path.read_text()), dict):
            return
    raise ConfigError(f"trainer.accelerate: {path} is not a YAML mapping; create it with {remedy}")


def save_trained(policy: Policy, losses: Sequence[float], folder: Path) -> None:
    """Save the trained policy and its losses in `folder`."""
    with atomic_folder(folder / "policy") as temp:
        policy.save(temp)
    write_json(folder / LOSSES, losses)


def train_stage(
    job: Job, rows: Sequence[Mapping[str, Any]], trainer: TrainerConfig | None, **task_fields: Any
) -> None:
    """Train the job's policy on `rows` with TRL, and save the result in the job's folder.

    `task_fields` are further fields of the `TrainingTask`, such as `sft` or `dpo`.

    Training runs in this process if `trainer` is None or specifies a single CPU process.

    Raises:
        ConfigError: If a training process fails.
    """
    write_rows(job.folder / "rows.jsonl", rows)
    task = TrainingTask(
        policy=job.policy,
        folder=str(job.folder),
        seed=job.seed,
        trainer=trainer or IN_THIS_PROCESS,
        **task_fields,
    )
    _drop_incompatible_checkpoints(task.trainer, job)
    shutil.rmtree(job.folder / TRAINED, ignore_errors=True)  # It may hold adapters or a full model.
    if trainer is None or (trainer.processes == 1 and not trainer.accelerate and task.on_cpu):
        train(task, job.say)
    else:
        _launch(task, job)
    # The parent process exports the policy, because the training processes load models in shards.
    losses = json.loads((job.folder / TRAINED / LOSSES).read_text())
    save_trained(_load_trained_policy(task), losses, job.folder)


def _drop_incompatible_checkpoints(trainer: TrainerConfig, job: Job) -> None:
    """Delete the job's checkpoints if `lora`, `dtype`, `max_length` or the sharding changed."""
    launch = yaml.safe_load(Path(trainer.accelerate).read_text()) if trainer.accelerate else {}
    shards = {key: launch[key] for key in ("fsdp_config", "deepspeed_config") if launch.get(key)}
    if "deepspeed_config" in shards:  # DeepSpeed writes one file per process.
        shards["processes"] = trainer.processes or launch.get("num_processes")
    given = json.loads(to_json_line(asdict(trainer)))
    now = {key: given[key] for key in ("lora", "dtype", "max_length")} | {"accelerate": shards}
    record, checkpoints = job.folder / "trainer.json", job.folder / "checkpoints"
    before, task = now, job.folder / "task.json"
    if record.exists():
        before = json.loads(record.read_text())
    elif task.exists():  # Earlier releases did not write trainer.json.
        before = json.loads(task.read_text())["trainer"] | {"accelerate": shards}
    other = ", ".join(key for key in now if before.get(key) != now[key])
    if other and checkpoints.exists():
        job.say(
            f"restarting this stage's training because `trainer` settings changed: {other}. The "
            "stage's checkpoints are deleted, but its sampled responses are kept"
        )
        shutil.rmtree(checkpoints)
    write_json(record, now)


def _launch(task: TrainingTask, job: Job) -> None:
    """Run the task under `accelerate launch`, relay its progress, and wait for it to exit."""
    description = job.folder / "task.json"
    description.write_text(to_json_line(asdict(task)))
    process = ChildProcess(
        [*_build_launch_command(task), "-m", __name__, str(description)], job.log
    )
    try:
        for line in process.lines():
            if line.startswith(LOG_PREFIX):
                job.say(line.removeprefix(LOG_PREFIX))
        if process.status:
            raise ConfigError(
                f"the training process exited with status {process.status}; {process.log_tail()}"
            )
    finally:
        process.terminate()


def _build_launch_command(task: TrainingTask) -> list[str]:
    trainer = task.trainer
    # Without --quiet, the launcher's traceback would hide the training's error.
    command = [sys.executable, "-m", "accelerate.commands.launch", "--quiet"]
    command += ["--main_process_port", "0"]
    processes = trainer.processes
    if trainer.accelerate is not None:
        command += ["--config_file", trainer.accelerate]
    else:
        processes = processes or max(1, torch.cuda.device_count() * (task.device != "cpu"))
        command += ["--num_machines", "1", "--dynamo_backend", "no", "--mixed_precision", "no"]
        # `--multi_gpu` is needed on the CPU too, because `--cpu` would start only one process.
        command += ["--multi_gpu"] * (processes > 1)
    return command + (["--num_processes", str(processes)] if processes else [])


def train(task: TrainingTask, say: Say) -> None:
    """Train in this process, alone or as one rank of a distributed job."""
    require_trl()
    import trl
    from datasets import Dataset
    from transformers import AutoModelForCausalLM, PrinterCallback

    library: Any = trl  # Its lazy exports are invisible to type checkers.
    folder, auto, lora = Path(task.folder), AutoModelForCausalLM, task.trainer.lora
    columns = ("prompt", "completion") if task.sft else ("prompt", "chosen", "rejected")
    with (folder / "rows.jsonl").open() as lines:
        rows = [{name: row[name] for name in columns} for row in map(json.loads, lines)]
    tokenizer = PolicyTokenizer.load(task.policy)
    make_settings = library.SFTConfig if task.sft else library.DPOConfig
    # DeepSpeed and FSDP need these settings before any model is loaded.
    settings = make_settings(**_build_trl_arguments(task, make_settings, tokenizer.max_tokens))
    settings._n_gpu = min(1, settings.n_gpu)  # Other GPUs belong to other processes.
    if has_softcap(tokenizer.config):
        settings.model_init_kwargs["attn_implementation"] = EAGER_BLOCKS
    trainer_options: dict[str, Any] = {}
    if task.reference is not None:
        dtype = getattr(torch, task.trainer.dtype)
        trainer_options["ref_model"] = auto.from_pretrained(
            fetch_policy(task.reference), dtype=dtype
        )
        keep_softcap(trainer_options["ref_model"])
    if lora is not None:
        from peft import LoraConfig

        trainer_options["peft_config"] = LoraConfig(
            r=lora.rank,
            lora_alpha=lora.alpha,
            lora_dropout=lora.dropout,
            target_modules=list(lora.layers),
            task_type="CAUSAL_LM",
        )
    with warnings.catch_warnings():
        warnings.filterwarnings("ignore", "`is_gradient_checkpointing`", FutureWarning)  # From TRL.
        trainer = (library.SFTTrainer if task.sft else library.DPOTrainer)(
            fetch_policy(task.policy),
            args=settings,
            train_dataset=Dataset.from_list(rows),
            processing_class=tokenizer.tokenizer,
            **trainer_options,
        )
        if trainer.is_fsdp_enabled:  # Avoids holding unsharded gradients between micro-batches.
            trainer.accelerator.gradient_state.plugin_kwargs["sync_each_batch"] = True
        _report_dropped_rows(len(rows), trainer, say)
        trainer.remove_callback(PrinterCallback)
        trainer.add_callback(_create_callback(trainer, say))
        complete = [path.parent for path in folder.glob(f"checkpoints/*/{COMPLETE_MARKER}")]
        newest = max(complete, key=lambda path: int(path.name.rpartition("-")[2]), default=None)
        trainer.train(resume_from_checkpoint=newest and str(newest))
    if trainer.is_fsdp_enabled:
        trainer.accelerator.state.fsdp_plugin.set_state_dict_type("FULL_STATE_DICT")
    trainer.save_model(str(folder / TRAINED))  # Every process holds a shard.
    if trainer.is_world_process_zero():
        losses = [entry["loss"] for entry in trainer.state.log_history if "loss" in entry]
        write_json(folder / TRAINED / LOSSES, losses)


def _report_dropped_rows(n_rows: int, trainer: Any, say: Say) -> None:
    """Report rows that TRL drops because the prompt fills `max_length`.

    Raises:
        ConfigError: If all rows are dropped.
    """
    lost = n_rows - len(trainer.train_dataset)
    why = (
        f"their prompts leave no room for a response within {trainer.args.max_length} tokens; "
        "raise `trainer.max_length`"
    )
    if lost == n_rows:
        raise ConfigError(f"all {n_rows} training rows were dropped because {why}")
    if lost and trainer.is_world_process_zero():
        say(f"{lost} of {n_rows} training rows were dropped because {why}")


def _load_trained_policy(task: TrainingTask) -> Policy:
    """Load the trained policy with its adapters merged, in the dtype for saving."""
    trained = str(Path(task.folder) / TRAINED)
    if task.trainer.lora is None:
        policy = Policy.load(trained)
    else:
        from peft import PeftModel

        policy = Policy.load(task.policy)
        policy.module = PeftModel.from_pretrained(policy.module, trained).merge_and_unload()
    policy.module.to(getattr(torch, task.trainer.dtype))
    policy.tokenizer = PolicyTokenizer.load(task.policy).tokenizer  # TRL added a pad token.
    return policy


def _build_trl_arguments(task: TrainingTask, config_class: Any, max_tokens: int) -> dict[str, Any]:
    """Build the keyword arguments of TRL's SFTConfig or DPOConfig."""
    from accelerate import PartialState

    trainer, loss = task.trainer, task.sft or task.dpo
    assert loss is not None
    processes = PartialState(cpu=task.on_cpu).num_processes
    micro = trainer.micro_batch or max(1, loss.batch // processes)
    accumulated, rest = divmod(loss.batch, processes * micro)
    if rest or not accumulated:
        raise ConfigError(
            f"`batch` must be a multiple of the number of training processes ({processes}) times "
            f"`trainer.micro_batch` ({micro}), got {loss.batch}"
        )
    # Transformers 5.23 renamed this setting.
    names = config_class.__dataclass_fields__
    recompute = "activation_checkpointing"
    recompute = recompute if recompute in names else "gradient_checkpointing"
    base = trainer.lora.base_dtype if trainer.lora else "float32"
    arguments = {
        "output_dir": str(Path(task.folder) / "checkpoints"),
        "model_init_kwargs": {"dtype": base},
        "learning_rate": loss.lr,
        "lr_scheduler_type": "constant",
        "num_train_epochs": loss.epochs,
        "per_device_train_batch_size": micro,
        "gradient_accumulation_steps": accumulated,
        "max_grad_norm": loss.max_grad_norm,
        "max_length": min(trainer.max_length or max_tokens, max_tokens),
        "seed": task.seed,
        "use_cpu": task.on_cpu,
        "bf16": trainer.dtype == "bfloat16",
        recompute: trainer.gradient_checkpointing,
        "logging_steps": 1,
        "save_steps": trainer.save_steps,
        "save_total_limit": 2,
        "report_to": "none",
        "disable_tqdm": True,
    }
    if task.dpo is not None:
        arguments |= {
            "beta": task.dpo.beta,
            "loss_type": [task.dpo.loss_type],
            "lr_scheduler_type": task.dpo.lr_scheduler_type,
            "warmup_steps": task.dpo.warmup_ratio,  # A value below 1 is a fraction.
            "weight_decay": task.dpo.weight_decay,
        }
    return arguments


def _create_callback(trainer: Any, say: Say) -> Any:
    """Build a callback that reports progress and marks complete checkpoints."""
    from transformers import TrainerCallback

    class Observer(TrainerCallback):
        def on_train_begin(self, args: Any, state: Any, control: Any, **_: Any) -> None:
            done = state.global_step
            self.progress = Progress(say, "training: step", state.max_steps, done)
            if done and state.is_world_process_zero:
                say(f"training resumes after step {done} of {state.max_steps}")

        def on_log(self, args: Any, state: Any, control: Any, **_: Any) -> None:
            loss = state.log_history[-1].get("loss")
            if state.is_world_process_zero and loss is not None:
                self.progress.reach(state.global_step, f"loss {float(loss):.4f}")

        def on_save(self, args: Any, state: Any, control: Any, **_: Any) -> None:
            trainer.accelerator.wait_for_everyone()
            if state.is_world_process_zero:
                (
                    Path(args.output_dir) / f"checkpoint-{state.global_step}" / COMPLETE_MARKER
                ).touch()

    return Observer()


def main(say: Callable[[str], object] = lambda text: print(LOG_PREFIX + text, flush=True)) -> None:
    task = parse_config(TrainingTask, json.loads(Path(sys.argv[1]).read_text()))
    try:
        train(task, say)
    except ConfigError as error:
        sys.exit(str(error))


if __name__ == "__main__":
    main()
