"""Setup of a policy training run: its seeds, initial policy and prompts."""

from __future__ import annotations

import math
from collections.abc import Iterator, Mapping, Sequence
from dataclasses import dataclass, replace
from itertools import islice
from pathlib import Path
from typing import Any, TypeVar

from cluster.checkpoint import compute_revision, pin
from cluster.config import EngineConfig, split_revision
from cluster.config.model_choice import TEST_MODEL, require_model
from cluster.data.files.groups import Prompt, Reject, Rejects, prompt_to_answer, read_prompts
from cluster.data.files.input_files import STDIN
from cluster.data.files.reader import usable_rows
from cluster.data.transforms import check
from cluster.errors import ConfigError, RewardError, TooLong
from cluster.offline.identity import ScorerIdentity
from cluster.offline.manifest import finished, read_manifest
from cluster.offline.run_folder import check_command, check_run_folder, list_checkpoints
from cluster.offline.runs import Progress, Run, Say
from cluster.offline.scorers import plan_record
from cluster.offline.upgrades import (
    restore_commit,
    restore_reward_ids,
    restore_section_values,
)
from cluster.rewards.plan import RewardPlan
from cluster.rlhf.config import LoopConfig, PolicyRun, PpoConfig
from cluster.rlhf.learning_rates import choose_learning_rates
from cluster.rlhf.policy import PolicyTokenizer
from cluster.rlhf.sanity import warn_about_policy_run, warn_about_turn_end
from cluster.rlhf.toy_policy import GENERATED as GENERATED
from cluster.rlhf.toy_policy import N_GENERATED_PROMPTS
from cluster.rlhf.toy_policy import prompts as prompts
from cluster.rlhf.toy_policy import starting_policy as starting_policy
from cluster.types import Stored

REWARD_SETTINGS = ("head", "bos", "chat_template", "label", "activation", "pad_token")
"""Engine settings that change the rewards without changing the model's revision. A resumed run must
keep them."""
C = TypeVar("C", bound=PolicyRun)


def split_by_seed(config: C, name: str, seeds: Sequence[int]) -> list[C]:
    """Return one config per seed. With several seeds, each gets its own output folder.

    `name` is the algorithm's config section, such as `raft`. If `seeds` is empty, the seed in that
    section is used.
    """
    section = getattr(config, name)
    return [
        replace(
            config,
            out=f"{config.out}/seed-{seed}" if len(seeds) > 1 else config.out,
            **{name: replace(section, seed=seed)},
        )
        for seed in seeds or (section.seed,)
    ]


def check_out(config: PolicyRun, name: str, seeds: Sequence[int] = ()) -> None:
    """Raise ConfigError if a run would replace its prompts, or a model that it did not write.

    `name` and `seeds` are as in `split_by_seed`.
    """
    given = [config.prompts, getattr(config, "evaluation", None)]
    sources = [source for source in given if source != GENERATED]
    plot = f"{name}.png"
    for run in split_by_seed(config, name, seeds):
        folder = Path(run.out)
        if name != "ppo":
            is_own = check_command(folder, name)
            check_run_folder(folder, sources, is_own=is_own, files=[plot, "curve.json"])
            continue
        for each in [folder, folder / "control"] if getattr(config, "control", False) else [folder]:
            is_own = check_command(each, name)
            # Once any run has finished there, `ppo` replaces the policy instead of renaming it.
            policies = each.glob("policy") if finished(each) else ()
            models = [*list_checkpoints(each), *policies]
            check_run_folder(each, sources, is_own=is_own, files=[plot], models=models)


def has_stages(folder: Path) -> bool:
    """Return whether a RAFT or DPO run has stored a stage, and is thus bound to its manifest."""
    return any(folder.glob("*-[0-9]*"))


def restore_settings(config: C, name: str, seeds: Sequence[int], app: str | None, say: Say) -> C:
    """Return `config` adjusted so that a resumed run keeps the settings that it started with.

    The reward model is pinned to the Hub commit that the run began with, and the defaults and the
    tokenization of that time are restored. There is one run per seed. All get the same settings,
    because they share a reward model and a plot.
    Learning rates that `config` leaves out are chosen here too.
    """
    subfolder = "" if name == "ppo" else name
    folders = [Path(run.out, subfolder) for run in split_by_seed(config, name, seeds)]
    manifests = [read_manifest(folder) for folder in folders]
    reward = config.reward
    if app is None:
        began_with = next(filter(None, manifests), {}).get("reward", {})
        reward = pin(restore_commit(_choose_reward_model(config), began_with))
    section = getattr(config, name)
    oldest = min(manifests, key=lambda each: each.get("scoring_version", math.inf))
    section = restore_section_values(section, oldest, name, say)
    if app is None:
        reward = restore_reward_ids(reward, oldest, say)
    if config.policy != GENERATED:
        begun = (read_manifest(each) for each in folders if name == "ppo" or has_stages(each))
        section = choose_learning_rates(section, name, next(filter(None, begun), {}), say)
    return replace(config, reward=reward, **{name: section})


def _choose_reward_model(config: PolicyRun) -> EngineConfig:
    """Return `config.reward`. Only the toy policy may omit the model, and then gets `tiny`."""
    if config.policy == GENERATED and not config.reward.model:
        return replace(config.reward, model=TEST_MODEL)
    require_model(config.reward.model, "`reward.model` (--reward.model)")
    return config.reward


@dataclass(frozen=True, slots=True)
class RunInputs:
    """The initial policy and the prompts of a policy training run.

    Attributes:
        model: The policy's folder, or its Hub id as `id@commit`.
        prompts: One list of prompts per dataset, such as the training and the evaluation dataset.
        made_from: A description of the policy and the reward model, which must match on resume.
        tokenizer: The policy's tokenizer and config.
    """

    model: str
    prompts: list[list[Prompt]]
    made_from: dict[str, Any]
    tokenizer: PolicyTokenizer


def prepare_run_inputs(
    config: PolicyRun,
    loop: LoopConfig | PpoConfig,
    sources: Sequence[str],
    run: Run,
    identity: ScorerIdentity,
    manifest: Mapping[str, Any],
    plan: RewardPlan | None = None,
    say: Say = lambda text: None,
) -> RunInputs:
    """Create the initial policy if needed, and read the prompts.

    Args:
        config: The run's settings.
        loop: The algorithm's settings.
        sources: The datasets to read prompts from, such as files, or `generated` for synthetic
            ones.
        run: The open run, whose `rejects` receives invalid rows.
        identity: What produces the rewards.
        manifest: The inputs that the run recorded when it began, or {} for a new run.
        plan: The service's composite reward formula, if any.
        say: Receives progress messages.
    """
    check(loop.transforms)
    _check_group_size(plan, loop.sampling.n)
    if config.policy == GENERATED and not (run.folder / "start").exists():
        say("creating the tiny initial policy; this takes about a minute")
    model = starting_policy(config.policy, run.folder, loop.seed)
    checkpoint = EngineConfig(**split_revision(model))
    began_with = dict(zip(("model", "revision"), manifest.get("policy", ()), strict=False))
    checkpoint = pin(restore_commit(checkpoint, began_with))
    if checkpoint.revision:
        model = f"{checkpoint.model}@{checkpoint.revision}"
    longest = loop.sampling.max_new_tokens
    with run.rejects as rejects:
        policy = PolicyTokenizer.load(model)
        warn_about_policy_run(config, policy.config, say)
        warn_about_turn_end(policy.turn, say)
        prompts_by_source = [
            training_prompts(one, policy, longest, loop.seed, rejects, config.fields, say)
            for one in sources
        ]
    made_from = {
        "policy": [config.policy, compute_revision(checkpoint)],
        "reward": identity.to_manifest(),
        "reward_settings": {key: getattr(config.reward, key) for key in REWARD_SETTINGS},
        **plan_record(plan),
    }
    return RunInputs(model, prompts_by_source, made_from, policy)


def _check_group_size(plan: RewardPlan | None, n: int) -> None:
    if plan is None or not plan.group_names:
        return
    if n < 2 or plan.total.group_size not in (None, n):
        raise ConfigError(
            f"the service's reward {min(plan.group_names)!r} compares the responses to a prompt, "
            f"but `sampling.n` is {n}; set it to {plan.total.group_size or 'at least 2'}"
        )


@dataclass(frozen=True, slots=True)
class PolicyReport(Stored):
    """The result of a policy training run.

    Attributes:
        folder: The folder with the run's log and plot.
        policy: The folder of the trained policy.
        n_broken: Number of invalid prompt rows.
        broken: One message for each of the first invalid rows.
        was_finished: Whether an earlier run had already completed all the work.
    """

    folder: Path
    policy: Path
    n_broken: int
    broken: tuple[str, ...]
    was_finished: bool = False


def check_prompts(source: str | None, least: int = 1) -> None:
    """Check a source of prompts before any model is loaded.

    Raises:
        InvalidInput: If the source has no prompt.
        ConfigError: If it has fewer than `least` prompts.
    """
    if source is None or source in (GENERATED, STDIN):
        return
    usable_rows(source, prompt_to_answer)
    valid = (one for one in read_prompts(source) if isinstance(one, Prompt))
    n = sum(1 for _ in islice(valid, least))
    if n < least:
        raise ConfigError(
            f"each training step requires {least} prompts, but {source} has only {n}; add prompts "
            "or lower `ppo.prompts`"
        )


def training_prompts(
    source: str,
    policy: PolicyTokenizer,
    max_new_tokens: int,
    seed: int,
    rejects: Rejects,
    fields: Sequence[str] = (),
    say: Say = lambda text: None,
) -> list[Prompt]:
    """Read the prompts of the dataset `source`, or create synthetic ones if it is `generated`.

    Rows that are invalid or too long for the policy are recorded in `rejects` and skipped. Each
    prompt keeps the dataset columns that `fields` names.
    """
    if source == GENERATED:
        return prompts("train", N_GENERATED_PROMPTS, seed)
    usable = _read_usable_prompts(source, policy, max_new_tokens, say)
    return [
        replace(prompt, row={name: prompt.row[name] for name in fields if name in prompt.row})
        for prompt in rejects.keep_valid(usable)
    ]


def _read_usable_prompts(
    source: str, policy: PolicyTokenizer, max_new_tokens: int, say: Say
) -> Iterator[Prompt | Reject]:
    progress = Progress(say, f"checking {source}: prompt", None)
    for one in read_prompts(source):
        progress.add()
        error = (
            one.error
            if isinstance(one, Reject)
            else _find_prompt_error(one, policy, max_new_tokens)
        )
        if error is None:
            yield one
        else:
            yield Reject(one.number, one.row, type(error)(f"{Path(source).name}: {error.message}"))


def _find_prompt_error(
    prompt: Prompt, policy: PolicyTokenizer, max_new_tokens: int
) -> RewardError | None:
    """Return why the policy cannot respond to `prompt`, or None if it can."""
    try:
        n_tokens = len(policy.prompt_ids(prompt.messages)) + max_new_tokens
    except RewardError as error:
        return error
    if n_tokens > policy.max_tokens:
        return TooLong(
            f"the prompt plus `max_new_tokens` is {n_tokens} tokens, which exceeds the policy's "
            f"limit of {policy.max_tokens}"
        )
    return None
