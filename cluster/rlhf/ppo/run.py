"""A PPO run (generate, score, update), and a small example of scoring rollouts asynchronously.

All files are written atomically. The same command resumes a killed run from its last checkpoint,
with the same rollouts as an uninterrupted run. A response that cannot be scored is excluded from
the update, counted and logged. The output folder holds start/, checkpoints/, log.jsonl, ppo.png,
rejects.jsonl, made_from.json and, at the end, policy/.

If a worker is killed, Ray runs its call again with the same weights and seed. To compare futures
with blocking calls, on a simulated GPU that is as slow as an 8B model on an H200:

    reward-cluster config fake-gpu > fake_gpu.yaml
    reward-cluster serve fake_gpu.yaml &  # wait until it prints `Serving`
    reward-cluster ppo --app reward --steps 6 --out out/futures --futures
    reward-cluster ppo --app reward --steps 6 --out out/blocking --blocking
"""

from __future__ import annotations

import os
import shutil
import time
from collections import Counter
from collections.abc import Callable, Iterator, Mapping, Sequence
from contextlib import contextmanager
from dataclasses import asdict, dataclass, field, fields, replace
from pathlib import Path
from random import Random
from typing import Any

import ray

from cluster.checkpoint import fetch
from cluster.client.actor_call import submit_scoring
from cluster.client.actor_progress import ActorProgress, NoResponse, ResponseTimer
from cluster.client.connect import connect
from cluster.client.ray_client import RewardService
from cluster.config import ClusterConfig
from cluster.data.files.groups import Prompt, digest
from cluster.data.files.jsonl import atomic_folder
from cluster.data.transforms import apply_by_group
from cluster.errors import ConfigError, RewardError, get_kind
from cluster.launch.serve.local_cluster import local_service
from cluster.offline.identity import IdentityCheck
from cluster.offline.manifest import claim, finish, finished, read_first_version, read_manifest
from cluster.offline.plots import save_figure
from cluster.offline.runs import Checkpoints, StepLog, find_unused_path, open_run
from cluster.offline.scorers import (
    check_fields,
    component_means,
    from_log,
    identify_components,
    identify_scorer,
    identify_without_model,
    list_mutable_plan_keys,
    require_text_engine,
    to_log,
)
from cluster.offline.service_watch import ServiceWatch
from cluster.offline.upgrades import list_reread_keys, report_version_change
from cluster.rewards.plan import RewardPlan
from cluster.rlhf.config import PpoConfig, PpoRun
from cluster.rlhf.disk_space import estimate_ppo_bytes, warn_about_disk
from cluster.rlhf.learning_rates import choose_learning_rates
from cluster.rlhf.policy import Policy
from cluster.rlhf.ppo.learner import Learner
from cluster.rlhf.ppo.rollouts import Collector, Experience, export_weights
from cluster.rlhf.sanity import warn_about_samples
from cluster.rlhf.start import (
    PolicyReport,
    check_out,
    check_prompts,
    prepare_run_inputs,
    restore_settings,
    split_by_seed,
)
from cluster.rlhf.toy_policy import GENERATED, starting_policy
from cluster.runtime.ray_session import join_service
from cluster.types import Conversation, Score, Stored


@dataclass(frozen=True, slots=True, kw_only=True)
class StepRow(Stored):
    """The metrics of one PPO step. `learner.Update` describes the KL, loss and clipping fields.

    Attributes:
        reward: Mean raw reward of the step's responses, before the update.
        reward_std: Standard deviation of the raw rewards.
        transformed_reward: Mean reward after `ppo.transforms`.
        responses: Number of generated responses.
        failed: Number of responses that could not be scored.
        failures: Number of unscored responses by error code.
        unfinished: Number of truncated responses.
        tokens: Number of response tokens.
        generating_s: Seconds until the last response was generated.
        waiting_s: Seconds between the last response and the last reward.
        learning_s: Duration of the update in seconds.
        step_s: Duration of the whole step in seconds.
        components: Mean of each reward component, logged as `reward/NAME`.
        scoring_version: The version of the scoring code that produced the rewards.
    """

    step: int
    reward: float
    reward_std: float
    transformed_reward: float
    kl: float
    kl_coef: float
    policy_loss: float
    value_loss: float
    clip_fraction: float
    explained_variance: float
    reward_clip_fraction: float
    responses: int
    failed: int
    failures: dict[str, int] = field(default_factory=dict)
    unfinished: int
    tokens: int
    generating_s: float
    waiting_s: float
    learning_s: float
    step_s: float
    components: dict[str, float] = field(default_factory=dict)
    scoring_version: int = 1


def read_rows(path: Path) -> list[StepRow]:
    """Read the metrics of all steps from a run's log.jsonl."""
    return [StepRow(**from_log(row)) for row in StepLog(path).rows()]


def waiting_share(rows: Sequence[StepRow]) -> float:
    """Return the fraction of the step time that was spent waiting for rewards."""
    return sum(row.waiting_s for row in rows) / sum(row.step_s for row in rows)


def draw(runs: Mapping[str, Sequence[Path]], path: Path) -> None:
    """Plot reward, KL and truncated responses by step.

    `runs` maps labels to run folders. Each run is a thin line, and each label's mean a thick one.
    """
    from matplotlib.figure import Figure

    logs = {
        label: [read_rows(run / "log.jsonl") for run in folders] for label, folders in runs.items()
    }
    figure = Figure(figsize=(12, 3.8), layout="constrained")
    titles = {
        "reward": "mean raw reward",
        "kl": "KL from the start, nats a response",
        "unfinished": "responses cut off, %",
    }
    for axes, (name, title) in zip(figure.subplots(1, 3), titles.items(), strict=True):
        for label, of_label in logs.items():
            curves = [[_value(row, name) for row in rows] for rows in of_label]
            mean = [sum(column) / len(column) for column in zip(*curves, strict=False)]
            [line] = axes.plot(range(1, len(mean) + 1), mean, lw=2, label=label)
            for curve in curves:
                axes.plot(range(1, len(curve) + 1), curve, lw=0.8, alpha=0.5, c=line.get_color())
        axes.legend()
        axes.xaxis.get_major_locator().set_params(integer=True)
        axes.set(title=title, xlabel="step")
        axes.grid(alpha=0.3)
    save_figure(figure, path)


def _label(config: PpoConfig) -> str:
    name = "PPO" if config.advantage_estimator == "gae" else config.advantage_estimator.upper()
    return "random control" if config.random else name


def _value(row: StepRow, name: str) -> float:
    value: Any = getattr(row, name)
    return 100.0 * value / row.responses if name == "unfinished" else float(value)


OnStep = Callable[[StepRow], object]
Say = Callable[[str], object]


@dataclass(frozen=True, slots=True, kw_only=True)
class PpoReport(PolicyReport):
    """The result of a PPO run.

    Attributes:
        futures: Whether scoring overlapped with generation.
        waiting_share: Fraction of the time that was spent waiting for rewards.
    """

    futures: bool
    waiting_share: float


CHANGEABLE_ON_RESUME = (
    "steps",
    "checkpoint_every",
    "keep_checkpoints",
    "futures",
    "workers",
    "worker_cpus",
    "worker_gpus",
    "patience_s",
    "max_failed_share",
)
"""The `ppo` settings that may change when a run is resumed. A change to any other one would alter
the training result, so the run refuses to resume."""


def run_ppo(
    config: PpoRun,
    client: Any,
    on_step: OnStep = lambda row: None,
    strict: bool = False,
    say: Say = print,
    plan: RewardPlan | None = None,
    service_settings: Mapping[str, Any] | None = None,
) -> PpoReport:
    """Run the remaining PPO steps with rewards from an existing client.

    Args:
        config: The run's settings.
        client: The actor handle of a `RewardClient`.
        on_step: Called with the metrics of each step.
        strict: Whether to raise `InvalidInput` at the first invalid prompt row.
        say: Receives progress messages.
        plan: The service's composite reward formula, if any.
        service_settings: A description of the service's tokenization and reward head, which is
            saved with the run. The run resumes only if it is unchanged.

    Returns:
        The run's output paths, its invalid prompt rows and the time it waited for rewards.

    Raises:
        ConfigError: If the config is invalid.
        RewardError: If too many responses of a step cannot be scored.
        NotReady: If the service makes no progress for `ppo.patience_s` seconds.
    """
    check_out(config, "ppo")
    ppo = config.ppo
    if config.policy != GENERATED:
        ppo = choose_learning_rates(ppo, "ppo", read_manifest(Path(config.out)), say)
        config = replace(config, ppo=ppo)

    def probe(
        chats: Sequence[Conversation], rewards: Sequence[str] = (), **more: Any
    ) -> Sequence[Score | RewardError]:
        """Score test chats with the reward model alone, or `rewards`, to find out what is served.

        The service's other rewards are skipped, because they may need dataset columns that a test
        chat lacks.
        """
        ref = submit_scoring(client, list(chats), ppo.patience_s, rewards=list(rewards), **more)
        timer = ResponseTimer(ActorProgress(ppo.patience_s))
        try:
            results: list[Score | RewardError] = timer.get(client, ref)
        except NoResponse as stall:
            ray.cancel(ref)
            return stall.list_errors(len(chats))
        return results

    with open_run(config.out, config.report_to, strict) as run:
        if plan is None or plan.has_model:
            identity = identify_scorer(probe)
        else:
            identity = identify_without_model(ray.get(client.model.remote(ppo.patience_s)))
        version = identity.scoring_version
        identity = identify_components(identity, probe, plan)
        start = prepare_run_inputs(
            config, ppo, [config.prompts], run, identity, read_manifest(run.folder), plan, say
        )
        [prompts] = start.prompts
        if len(prompts) < ppo.prompts:
            raise ConfigError(
                f"each PPO step requires {ppo.prompts} prompts, but only {len(prompts)} are "
                "usable; add prompts or lower `ppo.prompts`"
            )
        made_from = start.made_from | {
            "prompts_digest": digest(prompts),
            **(service_settings or {}),
            **(identity.describe_service() if service_settings else {}),
        }
        made_from["scoring_version"] = read_first_version(run.folder, version)
        reread = list_reread_keys(run.folder, "prompts_digest", digest(prompts), prompts, say)
        checkpoints = Checkpoints(run.folder / "checkpoints", ppo.keep_checkpoints)
        unused = _list_unused_keys(config, made_from, checkpoints)
        claim(
            run.folder,
            made_from,
            settings=ppo,
            free=(*CHANGEABLE_ON_RESUME, *list_mutable_plan_keys(made_from), *reread, *unused),
        )
        policy_folder = run.folder / "policy"
        steps = finished(run.folder)
        if was_finished := steps >= ppo.steps and policy_folder.exists():
            say(
                f"the run in {run.folder} already finished {steps} steps; raise `ppo.steps` to "
                "continue it"
            )
        else:
            learner = Learner(Policy.load(start.model, config.device), ppo)
            needed = estimate_ppo_bytes(ppo, learner.policy.module)
            warn_about_disk(run.folder, needed, [checkpoints.folder], say)
            loop = _Loop(ppo, learner, prompts, IdentityCheck(identity), checkpoints, say, version)
            done = loop.resume()
            with run.log(asdict(config), done) as log:
                if rows := read_rows(log.path):
                    report_version_change("step", done, rows[-1].scoring_version, version, say)
                has_groups = plan is not None and bool(plan.group_names)
                collector = Collector(ppo, start.model, client, say, has_groups)
                loop.run(done, collector, log, on_step)
            draw({_label(ppo): [run.folder]}, run.folder / "ppo.png")
            _save_policy(learner.policy, policy_folder, steps > 0, say)
            finish(run.folder, ppo.steps)
        return PpoReport(
            folder=run.folder,
            policy=policy_folder,
            n_broken=run.rejects.n,
            broken=tuple(run.rejects.lines()),
            was_finished=was_finished,
            futures=ppo.futures,
            waiting_share=waiting_share(read_rows(run.folder / "log.jsonl")),
        )


def _list_unused_keys(
    config: PpoRun, made_from: Mapping[str, Any], checkpoints: Checkpoints
) -> list[str]:
    """Return the keys of the manifest that may change because the run has stored no training."""
    folder = Path(config.out)
    is_ppo_run = "prompts_digest" in read_manifest(folder)
    if not is_ppo_run or checkpoints.newest() or finished(folder) or (folder / "policy").exists():
        return []
    keys = {*made_from, *(field.name for field in fields(config.ppo))}
    return sorted(keys - ({"seed"} if config.policy == GENERATED else set()))  # start/ has used it.


@dataclass(frozen=True, slots=True)
class _Loop:
    """Runs the PPO steps, logs their metrics and writes checkpoints.

    `check_identity` aborts the run at a score from any other model.
    """

    config: PpoConfig
    learner: Learner
    prompts: list[Prompt]
    check_identity: IdentityCheck
    checkpoints: Checkpoints
    say: Say
    scoring_version: int

    def resume(self) -> int:
        """Load the newest checkpoint and return its step, or 0 if there is none."""
        done = self.checkpoints.newest()
        if done:
            self.learner.load(self.checkpoints.path(done))
        return done

    def run(self, done: int, collector: Collector, log: StepLog, on_step: OnStep) -> None:
        for step in range(done + 1, self.config.steps + 1):
            row = self._step(collector, step, is_first=step == done + 1)
            log.add(to_log(asdict(row)))
            on_step(row)
            if self.config.checkpoint_every and step % self.config.checkpoint_every == 0:
                self.checkpoints.write(step, self.learner.save)

    def _step(self, collector: Collector, step: int, is_first: bool) -> StepRow:
        config = self.config
        seed = f"{self.config.seed} {step}"
        chosen = Random(seed).sample(self.prompts, config.prompts)
        began = time.perf_counter()
        experience = collector.collect(
            export_weights(self.learner.policy, config.bf16), chosen, step
        )
        if is_first:
            samples = [(one.response_ids, one.finished) for one in experience.rollouts]
            n = config.sampling.n
            warn_about_samples([samples[i : i + n] for i in range(0, len(samples), n)], self.say)
        self._check_scores(experience)
        scored = _list_rewards(experience.results)
        learning = time.perf_counter()
        groups = [index // config.sampling.n for index, _ in scored]
        rewards = [reward for _, reward in scored]
        transformed = apply_by_group(rewards, groups, config.transforms).tolist()
        if config.random:
            Random(f"{seed} control").shuffle(transformed)
        shuffle = Random(f"{seed} update").getrandbits(63)
        rollouts = [experience.rollouts[index] for index, _ in scored]
        update = self.learner.update(rollouts, transformed, groups, shuffle)
        now = time.perf_counter()
        measured = asdict(update) | {"learning_s": now - learning, "step_s": now - began}
        means = component_means(one for one in experience.results if isinstance(one, Score))
        return _build_step_row(
            step, experience, rewards, transformed, measured, means, self.scoring_version
        )

    def _check_scores(self, experience: Experience) -> None:
        """Report the responses that get no reward.

        Raises:
            ConfigError: If a score comes from another model.
            RewardError: If too many responses failed.
        """
        errors = [one for one in experience.results if isinstance(one, RewardError)]
        failed = [error for error in errors if not _lacks_answer(error)]
        for code, error in {error.code: error for error in reversed(failed)}.items():
            self.say(
                f"a response could not be scored and is not trained on: {error} [{code}]. The run "
                "aborts if all of a step's responses fail, or more than `ppo.max_failed_share`"
            )
        n = len(experience.results)
        if len(failed) == n or len(failed) > self.config.max_failed_share * n:
            raise failed[0]
        self.check_identity(experience.results)


def _lacks_answer(result: Score | RewardError) -> bool:
    return get_kind(result) == "unfinished_reasoning"


def _list_rewards(results: Sequence[Score | RewardError]) -> list[tuple[int, float]]:
    """Return the index and the reward of each rollout to train on.

    One that ends in its reasoning gets the lowest reward, so that the policy learns to answer.
    """
    lowest = min((one.reward for one in results if isinstance(one, Score)), default=0.0)
    return [
        (index, one.reward if isinstance(one, Score) else lowest)
        for index, one in enumerate(results)
        if isinstance(one, Score) or _lacks_answer(one)
    ]


def _build_step_row(
    step: int,
    experience: Experience,
    rewards: list[float],
    transformed: list[float],
    measured: dict[str, float],
    components: dict[str, float],
    scoring_version: int,
) -> StepRow:
    mean = sum(rewards) / len(rewards)
    codes = Counter(one.code for one in experience.results if isinstance(one, RewardError))
    return StepRow(
        step=step,
        reward=mean,
        reward_std=(sum((r - mean) ** 2 for r in rewards) / len(rewards)) ** 0.5,
        transformed_reward=sum(transformed) / len(transformed),
        responses=len(experience.rollouts),
        failed=codes.total(),
        failures=dict(codes),
        unfinished=sum(not rollout.finished for rollout in experience.rollouts),
        tokens=sum(len(rollout.response_ids) for rollout in experience.rollouts),
        generating_s=experience.generating_s,
        waiting_s=experience.waiting_s,
        components=components,
        scoring_version=scoring_version,
        **measured,
    )


def train_ppo(
    config: PpoRun,
    *,
    app: str | None = None,
    seeds: Sequence[int] = (),
    strict: bool = False,
    on_step: OnStep = lambda row: None,
    on_run: Callable[[PpoReport], object] = lambda report: None,
    say: Say = print,
) -> list[PpoReport]:
    """Train a policy with PPO, GRPO or RLOO, resuming runs that were started earlier.

    Args:
        config: The run's settings.
        app: A running Serve application to get rewards from. Without it, Ray and a service for
            `config.reward` run for the duration of the call.
        seeds: Seeds that override `ppo.seed`. With several, each run gets a folder `seed-N` and
            ppo.png shows them all.
        strict: Whether to raise `InvalidInput` at the first invalid prompt row.
        on_step: Called with the metrics of each step.
        on_run: Called with the report of each finished run.
        say: Receives progress messages.

    Returns:
        One report per seed.

    Raises:
        ConfigError: If the config is invalid. See `run_ppo` for other errors.
    """
    check_out(config, "ppo", seeds)
    check_prompts(config.prompts, config.ppo.prompts)
    check_fields(config.fields, app)
    config = restore_settings(config, "ppo", seeds, app, say)
    reports = []
    runs: dict[str, list[Path]] = {}
    say(
        "starting Ray and the reward service"
        if app is None
        else f"connecting to the reward service {app!r}"
    )
    with _open_client(config, app) as client:
        watch = (
            None if app is None else ServiceWatch(RewardService(app), app, config.ppo.patience_s)
        )
        plan, settings = (
            (watch.settings.plan, watch.settings.to_manifest()) if watch else (None, None)
        )

        def check_service_and_report(row: StepRow) -> None:
            """Raise ConfigError if the service's reward settings changed, or else call `on_step`.

            This runs before the step is checkpointed, so a step with changed rewards is not kept.
            """
            if watch is not None:
                watch.check()
            on_step(row)

        def run(one: PpoRun) -> PpoReport:
            say(f"running {_label(one.ppo)} with seed {one.ppo.seed}, writing to {one.out}")
            runs.setdefault(_label(one.ppo), []).append(Path(one.out))
            return run_ppo(one, client, check_service_and_report, strict, say, plan, settings)

        for one in split_by_seed(config, "ppo", seeds):
            reports.append(run(one))
            if one.control:
                start = starting_policy(one.policy, Path(one.out), one.ppo.seed)
                shuffled = replace(one.ppo, random=True)
                run(replace(one, out=f"{one.out}/control", policy=start, ppo=shuffled))
            on_run(reports[-1])
    if len(reports) > 1 or config.control:
        draw(runs, Path(config.out) / "ppo.png")
    return reports


@contextmanager
def _open_client(config: PpoRun, app: str | None) -> Iterator[Any]:
    """Yield a client handle for the running service `app`, or for a temporary local service."""
    if app is not None:
        join_service(app)
        yield connect(app)
        return
    require_text_engine(config.reward)
    with local_service(
        ClusterConfig(engine=fetch(config.reward)),
        replica_options={"ray_actor_options": {"num_cpus": 0}},  # The workers may need all.
    ) as client:
        yield client


def _save_policy(policy: Policy, folder: Path, was_saved: bool, say: Say) -> None:
    """Write the policy to `folder`, deleting only what this run has saved there before."""
    with atomic_folder(folder) as temp:
        policy.save(temp)
        is_own = was_saved and folder.is_dir() and not folder.is_symlink()
        if is_own and all((temp / path.name).exists() for path in folder.iterdir()):
            shutil.rmtree(folder)
        elif os.path.lexists(folder):
            kept = folder.rename(find_unused_path(folder.with_name(f"{folder.name}-before")))
            say(f"{folder} had files that this run may not have written; they are now in {kept}")
