"""Scorer identity: what produced a run's rewards, and the check that every score agrees with it.

Each score reports its own origin, so a run notices a rolling update at the first affected score,
whichever replica answers its other requests.
"""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from dataclasses import dataclass, field, replace
from typing import Any, NamedTuple, Self

from cluster.data.results import Scorer
from cluster.errors import ConfigError, RewardError
from cluster.types import SCORING_VERSION, Component, Conversation, ModelInfo, Score

_REMEDY = "deploy the original configuration again, or start a new run with another output path"


class ComponentModel(NamedTuple):
    """The model behind a component of a composite reward; see `Component` for the fields."""

    model: str
    revision: str
    settings: str

    @classmethod
    def from_component(cls, component: Component) -> Self | None:
        """Return the model that computed a component, or None for a rule or a failure."""
        model, separator, revision = component.source.rpartition("@")
        if component.value is None or not separator:
            return None
        return cls(model, revision, component.settings)


@dataclass(frozen=True, slots=True)
class ScorerIdentity:
    """Everything that must be equal for two rewards to be comparable. See `Score` for the fields.

    The defaults describe a service with only rules, functions and external judges.

    Attributes:
        encoder: None if the tokenization is unknown and is not checked.
        head_settings: None if the reward head is unknown and is not checked.
        components: The models behind the components of a composite reward, by name.
    """

    model: str = ""
    revision: str = ""
    numerics: str = "reference"
    scoring_version: int = SCORING_VERSION
    encoder: str | None = None
    head_settings: str | None = None
    components: Mapping[str, ComponentModel] = field(default_factory=dict, hash=False)

    @classmethod
    def from_score(cls, score: Score) -> Self:
        """Return the identity of the model that produced `score`, without components."""
        named = score.model, score.revision, score.numerics, score.scoring_version
        return cls(*named, score.encoder, score.head_settings)

    @classmethod
    def from_info(cls, info: ModelInfo, adapter: str = "") -> Self:
        """Return the identity of a loaded model, or of one of its adapters."""
        model, revision = info.source(adapter)
        head = info.get_head_settings(adapter)
        return cls(model, revision, info.numerics, info.scoring_version, info.encoder, head)

    def with_components(self, components: Mapping[str, Component]) -> Self:
        """Return this identity with the models of those `components` that it does not have yet."""
        found = {
            name: model
            for name, component in components.items()
            if name not in self.components and (model := ComponentModel.from_component(component))
        }
        return replace(self, components={**self.components, **found}) if found else self

    def to_manifest(self) -> dict[str, str]:
        """Return the model's name, revision and numerics mode, for a run's manifest."""
        return {"model": self.model, "revision": self.revision, "numerics": self.numerics}

    def describe_service(self) -> dict[str, Any]:
        """Return the further manifest entries of a run that uses a service.

        They replace those of `ServiceSettings.to_manifest`, which one replica reported. Settings
        are stored under the scoring version, because a new version may change the token ids.
        """
        record: dict[str, Any] = {}
        if self.encoder or self.head_settings:  # A service without a model has neither.
            settings = {"tokenization": self.encoder, "head": self.head_settings}
            record[f"service_v{self.scoring_version}"] = settings
        if self.components:
            key = f"settings_v{self.scoring_version}"
            record["component_models"] = {
                name: {"model": one.model, "revision": one.revision, key: one.settings}
                for name, one in self.components.items()
            }
        return record

    def check(self, score: Score) -> None:
        """Raise ConfigError if `score` comes from another model, settings or scoring code."""
        self.check_version(score)
        if score.model:  # Rule-only routes name no model.
            self._check_model(score)
        for name, component in score.components.items():
            expected = self.components.get(name)
            found = ComponentModel.from_component(component)
            if expected and found and found != expected:
                raise ConfigError(
                    f"the reward {name!r} now comes from {found._asdict()} but this run began with "
                    f"{expected._asdict()}; {_REMEDY}"
                )

    def check_version(self, score: Score) -> None:
        """Raise ConfigError if `score` comes from another version of the scoring code."""
        version = score.scoring_version
        if version != self.scoring_version:
            raise ConfigError(
                f"the service changed from scoring version {self.scoring_version} to "
                f"{version} during this run, which means that it now runs a release "
                "that computes some rewards differently; run the command again to use the new "
                "version"
            )

    def _check_model(self, score: Score) -> None:
        if (score.model, score.revision, score.numerics) != (
            self.model,
            self.revision,
            self.numerics,
        ):
            raise ConfigError(
                f"the service now serves {self.from_score(score).to_manifest()} but this run began "
                f"with {self.to_manifest()}; serve the original model again, or start a new run "
                "with another output path"
            )
        if self.encoder not in (None, score.encoder):
            changed = "tokenization (tokenizer, chat template or length limit)"
        elif self.head_settings not in (None, score.head_settings):
            changed = "reward head (head, label or activation)"
        else:
            return
        raise ConfigError(f"the model's {changed} has changed since this run began; {_REMEDY}")


class IdentityCheck:
    """Checks a run's scores. A component that `identity` lacks is pinned at its first value.

    Args:
        identity: The identity with which the run began.
        only_version: Whether to accept any model, and check only the scoring version.
    """

    def __init__(self, identity: ScorerIdentity, only_version: bool = False) -> None:
        self._identity = identity
        self._only_version = only_version

    def __call__(self, results: Sequence[Score | RewardError]) -> None:
        """Raise ConfigError if a score has another identity."""
        for score in results:
            if isinstance(score, Score) and self._only_version:
                self._identity.check_version(score)
            elif isinstance(score, Score):
                self._identity.check(score)
                self._identity = self._identity.with_components(score.components)


def pin_scorer(score: Scorer, identity: ScorerIdentity, only_version: bool = False) -> Scorer:
    """Wrap `score` so that it raises instead of returning a score that fails `IdentityCheck`."""
    check = IdentityCheck(identity, only_version)

    def checked(
        conversations: Sequence[Conversation], **more: Any
    ) -> Sequence[Score | RewardError]:
        results = score(conversations, **more)
        check(results)
        return results

    return checked
