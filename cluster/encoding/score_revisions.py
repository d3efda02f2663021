"""The revisions that scores report: those of the files, tagged if an adapter's pad token matters.

The same adapter can be read at two tokens, depending on its trainer's files and on the release. The
tag keeps calls, caches and runs from mixing the two.
"""

from __future__ import annotations

from cluster.checkpoint import build_adapter_configs, compute_revision, identify_adapter
from cluster.checkpoint.model_files import find_base_model
from cluster.config import EngineConfig
from cluster.encoding.trained_padding import resolve_trained_padding
from cluster.errors import ModelRefused
from cluster.types import OWN_PAD_TAG


def compute_score_revision(config: EngineConfig) -> str:
    """Return the `Score.revision` of `config.model`."""
    return _tag(compute_revision(config), config)


def identify_adapter_scores(config: EngineConfig, name: str, base_revision: str) -> tuple[str, str]:
    """Return the `Score.model` and `Score.revision` of the adapter `name`."""
    model, revision = identify_adapter(config, name, base_revision)
    return model, _tag(revision, config, build_adapter_configs(config)[name])


def _tag(revision: str, config: EngineConfig, adapter: EngineConfig | None = None) -> str:
    try:
        padding = resolve_trained_padding(config, adapter)
    except ModelRefused:  # Loading reports what is wrong with the files.
        return revision
    if padding and padding.moves_reward and find_base_model(adapter or config):
        return revision.replace("+", f"{OWN_PAD_TAG}+", 1)
    return revision
