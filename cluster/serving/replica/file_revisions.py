"""A check that weights which sleep at level 1 could not keep come back unchanged from disk."""

from __future__ import annotations

from collections.abc import Mapping
from dataclasses import dataclass

from cluster.config import EngineConfig
from cluster.errors import ModelRefused


@dataclass(frozen=True, slots=True)
class FileRevisions:
    """The config of loaded weights, and the revisions of their checkpoint and adapters."""

    engine: EngineConfig
    checkpoint: str
    adapters: Mapping[str, str]

    def require_same_files(self) -> None:
        """Raise ModelRefused if a reload would give weights that nobody has deployed."""
        from cluster.engine.checkpoint import revisions

        changed = []
        is_local = revisions.LOCAL_REVISION_PREFIX in self.checkpoint
        if is_local and revisions.compute_revision(self.engine) != self.checkpoint:
            changed.append(self.engine.model)
        for name, revision in self.adapters.items():
            if revision.startswith(revisions.LOCAL_REVISION_PREFIX):
                _, own_part = revisions.identify_adapter(self.engine, name, base_revision="")
                if not revision.startswith(own_part):
                    changed.append(self.engine.adapters[name])
        if changed:
            raise ModelRefused(
                "the weights were not kept in host memory, and cannot be reloaded because the "
                f"files in {', '.join(changed)} have changed; restore the files, or sleep at level "
                "2 to accept the new ones"
            )
