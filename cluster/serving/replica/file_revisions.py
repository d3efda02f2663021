"""A check that a reload gives the weights that were deployed, although their folder may change."""

from __future__ import annotations

from collections.abc import Mapping
from dataclasses import dataclass

from cluster import __version__
from cluster.config import EngineConfig, WeightsConfig
from cluster.errors import ModelRefused
from cluster.serving.replica.loaded import LoadedWeights
from cluster.serving.runtime.app_record import AppRecord


@dataclass(frozen=True, slots=True)
class FileRevisions:
    """The config of loaded weights, and the revisions of their checkpoint, adapters and encoder."""

    engine: EngineConfig
    checkpoint: str
    adapters: Mapping[str, str]
    encoder: str

    @classmethod
    def of(cls, loaded: LoadedWeights) -> FileRevisions:
        info = loaded.backend.info
        return cls(loaded.engine, loaded.checkpoint, info.adapters, info.encoder)

    def require_same_files(self, reloaded: LoadedWeights | None = None) -> None:
        """Raise ModelRefused if a reload gives a model that nobody has deployed.

        The tokenizer and the chat template are compared only once they are `reloaded`.
        """
        from cluster.engine.checkpoint import revisions

        changed = []
        if revisions.LOCAL_REVISION_PREFIX in self.checkpoint:
            encoder = reloaded.backend.info.encoder if reloaded else self.encoder
            checkpoint = revisions.compute_revision(self.engine)
            if checkpoint != self.checkpoint or encoder != self.encoder:
                changed.append(self.engine.model)
        for name, revision in self.adapters.items():
            if revision.startswith(revisions.LOCAL_REVISION_PREFIX):
                _, own_part = revisions.identify_adapter(self.engine, name, base_revision="")
                if not revision.startswith(own_part):
                    changed.append(self.engine.adapters[name])
        if changed:
            raise ModelRefused(
                f"the deployed model cannot be reloaded, because the files in {', '.join(changed)} "
                "have changed; restore them, or accept the new ones with `reward-cluster sleep "
                "--level 2` and `reward-cluster wake`"
            )


class DeployedFiles:
    """Stores an application's `FileRevisions` for replicas that restart. Methods block on the GCS.

    Args:
        app: The name of the application.
        version: Serve's code version of the replica, which covers the application's `args`.
    """

    def __init__(self, app: str, version: str) -> None:
        self._record = AppRecord(app, f"files/{__version__}/{version}")

    def read(self, config: WeightsConfig | None) -> FileRevisions | None:
        """Return the files that were last loaded, unless `config` was deployed since."""
        stored_config, files = self._record.get() or (None, None)
        return files if stored_config == config else None

    def write(self, config: WeightsConfig | None, loaded: LoadedWeights) -> None:
        self._record.put((config, FileRevisions.of(loaded)))

    def clear(self) -> None:
        self._record.put(None)
