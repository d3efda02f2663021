"""A check that a reload gives the weights that were deployed, although their folder may change."""

from __future__ import annotations

from collections.abc import Mapping
from dataclasses import dataclass

from cluster import __version__
from cluster.config import EngineConfig, WeightsConfig
from cluster.errors import ModelRefused
from cluster.serving.replica.loaded import LoadedWeights
from cluster.serving.state.app_record import AppRecord


@dataclass(frozen=True, slots=True)
class FileRevisions:
    """The config of loaded weights, and the revisions of their checkpoint and adapters."""

    engine: EngineConfig
    checkpoint: str
    adapters: Mapping[str, str]

    @classmethod
    def of(cls, loaded: LoadedWeights) -> FileRevisions:
        return cls(loaded.engine, loaded.checkpoint, loaded.backend.info.adapters)

    def require_same_files(self) -> None:
        """Raise ModelRefused if a reload would give weights that nobody has deployed."""
        from cluster.checkpoint import revisions
        from cluster.encoding.score_revisions import compute_score_revision, identify_adapter_scores

        changed = []
        is_local = revisions.LOCAL_REVISION_PREFIX in self.checkpoint
        if is_local and compute_score_revision(self.engine) != self.checkpoint:
            changed.append(self.engine.model)
        for name, revision in self.adapters.items():
            if revision.startswith(revisions.LOCAL_REVISION_PREFIX):
                _, own_part = identify_adapter_scores(self.engine, name, base_revision="")
                if not revision.startswith(own_part):
                    changed.append(self.engine.adapters[name])
        if changed:
            raise ModelRefused(
                f"the deployed model cannot be reloaded, because the files in {', '.join(changed)} "
                "have changed; restore them, or accept the new ones: run `reward-cluster serve` "
                "again, or sleep at level 2 and wake"
            )


@dataclass(frozen=True, slots=True)
class _Loaded:
    """The files that a replica has loaded under one code version and one `user_config`."""

    version: str
    config: WeightsConfig | None
    files: FileRevisions


class DeployedFiles:
    """Stores an application's `FileRevisions` for replicas that restart. Methods block on the GCS.

    Args:
        app: The name of the application.
        version: Serve's code version of the replica, which covers the application's `args`.
    """

    def __init__(self, app: str, version: str) -> None:
        self._record = AppRecord(app, f"files/{__version__}", _Loaded)
        self._version = version

    def read(self, config: WeightsConfig | None) -> FileRevisions | None:
        """Return the files that were last loaded, unless the deployment has changed since."""
        last = self._record.get()
        if last is None or (last.version, last.config) != (self._version, config):
            return None
        return last.files

    def write(self, config: WeightsConfig | None, loaded: LoadedWeights) -> None:
        self._record.put(_Loaded(self._version, config, FileRevisions.of(loaded)))

    def clear(self) -> None:
        self._record.delete()
