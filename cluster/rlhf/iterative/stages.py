"""What a RAFT or iterative DPO stage stores: its scored samples, its metrics and its folder."""

from __future__ import annotations

import json
import shutil
from collections.abc import Iterable, Mapping, Sequence
from dataclasses import asdict, dataclass, field
from itertools import count
from pathlib import Path
from typing import Any

from cluster.data.files.groups import Response, ResponseGroup
from cluster.data.files.jsonl import atomic_folder, to_json_line, write_rows
from cluster.errors import ConfigError
from cluster.offline.identity import ScorerIdentity
from cluster.offline.manifest import NAME as MANIFEST
from cluster.offline.manifest import claim, read_manifest
from cluster.offline.provenance import write_provenance
from cluster.offline.scorers import list_mutable_plan_keys
from cluster.rlhf.config import LoopConfig
from cluster.rlhf.iterative.response_log import has_responses
from cluster.rlhf.iterative.stage_training import LOSSES, list_checkpoints
from cluster.rlhf.start import has_stages
from cluster.types import Component, Message, Stored

GENERATED_RESPONSES = "generated.jsonl"
"""The file of an unfinished stage that appears once all its responses exist."""
RESPONSE_LOG, EVALUATION_LOG = "generating.jsonl", "evaluating.jsonl"
"""The files that keep a server's responses to training and evaluation prompts as they arrive."""
TRAINING_KEYS = ("sft", "dpo", "top_k", "method", "length_penalty", "transforms", "random")
"""The settings that take effect only after a stage's responses are scored."""


@dataclass(frozen=True, slots=True)
class ScoredSamples:
    """A prompt and its sampled responses.

    Attributes:
        finished: Whether each response ended without truncation.
        rewards: The reward of each response, or None if it was truncated or could not be scored.
        components: For each response, the components of its composite reward. Each component's name
            maps to the fields of a `Component`, such as `value`.
    """

    prompt: list[Message]
    texts: list[str]
    finished: list[bool]
    rewards: list[float | None]
    components: list[dict[str, Any]]
    scoring_version: int = 1

    @property
    def n_failed(self) -> int:
        """Number of finished responses without a reward."""
        return sum(
            done and reward is None
            for done, reward in zip(self.finished, self.rewards, strict=True)
        )

    def group(self, number: int) -> ResponseGroup:
        """Return the prompt and those of its responses that have a reward.

        `number` is the prompt's position in the stage, from 1.
        """
        drawn = enumerate(zip(self.texts, self.rewards, self.components, strict=True))
        responses = (
            Response(
                index,
                (Message(role="assistant", content=text),),
                reward,
                {name: Component(**record) for name, record in records.items()},
            )
            for index, (text, reward, records) in drawn
            if reward is not None
        )
        return ResponseGroup(number, tuple(self.prompt), tuple(responses))


@dataclass(frozen=True, slots=True)
class Stage(Stored):
    """The metrics of one RAFT or DPO stage (iteration). Stage 0 only evaluates the initial policy.

    A stage samples responses from the previous policy. Those that are complete, nonempty and scored
    are its candidates for training. Raw rewards are those before any post-processing. `first` and
    `kept` correspond to the metrics that LMFlow logs.

    Attributes:
        stage: The stage number.
        evaluation: Mean raw reward on the evaluation prompts after the stage. None if every
            response ended in its reasoning, and `answer_only` had nothing to rate.
        n_evaluated: Number of responses in that mean.
        first: Mean raw reward of each prompt's first candidate.
        mean: Mean raw reward of all candidates.
        kept: Mean raw reward of the responses selected for training (for DPO, the chosen ones).
        rejected: Mean raw reward of DPO's rejected responses, or None for RAFT.
        loss: Mean training loss over the stage's steps.
        n_kept: Number of responses or pairs that were trained on.
        n_unfinished: Number of truncated responses.
        n_failed: Number of responses that could not be scored.
        components: Mean of each reward component over all candidates.
        scoring_version: The version of the scoring code that produced the rewards.
        kl: KL divergence from the initial policy after the stage, in nats per response to the
            evaluation prompts. None if a server generated them, or an earlier release ran the
            stage.
    """

    stage: int = 0
    evaluation: float | None = 0.0
    n_evaluated: int = 0
    first: float | None = None
    mean: float | None = None
    kept: float | None = None
    rejected: float | None = None
    loss: float | None = None
    n_kept: int = 0
    n_unfinished: int = 0
    n_failed: int = 0
    components: Mapping[str, float] = field(default_factory=dict)
    scoring_version: int = 1
    kl: float | None = None


@dataclass(frozen=True, slots=True)
class RemainingWork:
    """The numbers of the stages that each phase has yet to process, in ascending order."""

    generation: Sequence[int]
    training: Sequence[int]
    evaluation: Sequence[int]

    @staticmethod
    def find(folder: Path, n_stages: int) -> RemainingWork:
        """Inspect the folder of a run with `n_stages` stages, which need not exist."""
        unfinished = [n for n in range(n_stages + 1) if not _stage_path(folder, n).exists()]

        def without(name: str) -> list[int]:
            return [n for n in unfinished if n and not (_work_path(folder, n) / name).exists()]

        return RemainingWork(without(GENERATED_RESPONSES), without(LOSSES), unfinished)


def _list_unused_keys(folder: Path) -> list[str]:
    """Return the keys of the manifest on which none of the work stored in `folder` depends."""
    stored = {path.name for path in folder.glob("*-[0-9]*")} - {_stage_path(folder, 0).name}
    first = _work_path(folder, 1)
    later = stored - {first.name, _stage_path(folder, 1).name}
    if any(name.startswith("stage-") or _has_training(folder / name) for name in later):
        return []
    keys = ["reference"]  # In stage 1, the previous policy is the initial one.
    if stored <= {first.name} and not _has_training(first):
        keys += TRAINING_KEYS
        if not ((first / GENERATED_RESPONSES).exists() or has_responses(first / RESPONSE_LOG)):
            keys += ["prompts", "data.0", "sampling.n"]
    return keys


def _has_training(work: Path) -> bool:
    return (work / LOSSES).exists() or bool(list_checkpoints(work))


def _stage_path(folder: Path, number: int) -> Path:
    return folder / f"stage-{number:03}"


def _work_path(folder: Path, number: int) -> Path:
    return folder / f"unfinished-{number:03}"


class StageStore:
    """Reads and writes the folder of each stage (iteration) of a RAFT or DPO run.

    Stage 1, for example, is written to `unfinished-001` and renamed to `stage-001` once complete.
    A setting may differ from the stored one if no stored work depends on it. `free` lists further
    keys of `made_from` that may differ, and `evaluates_groups` says whether the evaluation depends
    on `sampling.n`.

    Raises:
        ConfigError: If the folder holds a run with different inputs.
    """

    def __init__(
        self,
        folder: Path,
        made_from: Mapping[str, Any],
        config: LoopConfig,
        free: Sequence[str] = (),
        evaluates_groups: bool = False,
    ) -> None:
        self._folder = folder
        self._made_by = made_from.get("reward", {})
        if not has_stages(folder):  # Any settings may follow.
            manifest = read_manifest(folder)
            if manifest and "stages" not in manifest:
                raise ConfigError(f"{folder} holds another command's run; choose another `out`")
            (folder / MANIFEST).unlink(missing_ok=True)
        unused = set(_list_unused_keys(folder)) - ({"sampling.n"} if evaluates_groups else set())
        claim(
            folder,
            made_from,
            settings=config,
            free=("stages", *list_mutable_plan_keys(made_from), *unused, *free),
        )
        for number in range(config.stages + 1):
            if self.path(number).exists():  # The run may have been killed during cleanup.
                shutil.rmtree(self._unfinished(number), ignore_errors=True)

    def path(self, number: int) -> Path:
        return _stage_path(self._folder, number)

    def evaluation_log(self, number: int) -> Path:
        """Return the file for a server's responses in the evaluation after stage `number`."""
        return (self._unfinished(number) if number else self._folder) / EVALUATION_LOG

    def read(self, number: int) -> Stage | None:
        """Return the metrics of stage `number`, or None if the stage is not finished."""
        report = self.path(number) / "stage.json"
        return Stage(**json.loads(report.read_text())) if report.exists() else None

    def begin(self, start: Stage) -> Stage:
        """Save and return the metrics of stage 0, the evaluation of the initial policy."""
        with atomic_folder(self.path(0)) as temp:
            _write_report(temp, start)
        self.evaluation_log(0).unlink(missing_ok=True)
        return start

    def unfinished(self, number: int) -> Path:
        """Create and return the folder of a stage in progress."""
        folder = self._unfinished(number)
        folder.mkdir(exist_ok=True)
        return folder

    def discard(self, number: int) -> None:
        """Delete the work of a stage in progress."""
        shutil.rmtree(self._unfinished(number))

    def finish(self, stage: Stage, rows: Iterable[Mapping[str, Any]]) -> None:
        """Finish a stage by renaming its trained policy's folder to the stage's final path.

        First, `rows` are written there as samples.jsonl, and the metrics as stage.json.
        """
        unfinished = self._unfinished(stage.stage)
        samples = unfinished / "policy" / "samples.jsonl"
        write_rows(samples, rows)
        identity = ScorerIdentity(**self._made_by, scoring_version=stage.scoring_version)
        write_provenance(samples, identity)
        _write_report(unfinished / "policy", stage)
        (unfinished / "policy").rename(self.path(stage.stage))
        shutil.rmtree(unfinished)

    def set_aside(self) -> Path:
        """Rename the run's folder, so that the next run starts anew, and return its new path."""
        paths = (self._folder.with_name(f"{self._folder.name}-failed-{n}") for n in count(1))
        return self._folder.rename(next(path for path in paths if not path.exists()))

    def _unfinished(self, number: int) -> Path:
        return _work_path(self._folder, number)


def _write_report(folder: Path, stage: Stage) -> None:
    (folder / "stage.json").write_text(to_json_line(asdict(stage)))
