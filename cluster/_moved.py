"""Old module paths, so that programs, pickles and deployed configs that name them keep working.

`MOVED` is the only list of such paths. An entry stands for a module or a whole package, and several
old modules may map to one new module. A module that was split needs no entry: it keeps its path and
re-exports the names that were moved out of it.
"""

from __future__ import annotations

import sys
import warnings
from collections.abc import Callable, Mapping, Sequence
from importlib import import_module
from importlib.abc import InspectLoader, Loader, MetaPathFinder
from importlib.machinery import ModuleSpec, PathFinder
from importlib.util import find_spec
from types import CodeType, ModuleType
from typing import Any, TypeVar

T = TypeVar("T")

MOVED: dict[str, str] = {
    "cluster.config_loader": "cluster.config.loader",
    "cluster.integrations.call_merger": "cluster.serving.call_merger",
    "cluster.integrations.driver_variables": "cluster.serving.client.driver_variables",
    "cluster.data.columns": "cluster.data.files.columns",
    "cluster.data.formats": "cluster.data.files.formats",
    "cluster.data.groups": "cluster.data.files.groups",
    "cluster.data.hub_status": "cluster.data.files.hub_status",
    "cluster.data.input_files": "cluster.data.files.input_files",
    "cluster.data.jsonl": "cluster.data.files.jsonl",
    "cluster.data.merged_groups": "cluster.data.files.merged_groups",
    "cluster.data.output_lock": "cluster.data.files.output_lock",
    "cluster.data.prompts": "cluster.data.files.groups",
    "cluster.data.reader": "cluster.data.files.reader",
    "cluster.data.rejects": "cluster.data.files.groups",
    "cluster.data.rewards": "cluster.data.results",
    "cluster.data.row_messages": "cluster.data.files.row_messages",
    "cluster.data.row_reports": "cluster.data.files.row_reports",
    "cluster.data.templated_text": "cluster.data.text.frames",
    "cluster.engine.adapter_loading": "cluster.engine.loading.adapter_loading",
    "cluster.engine.bos": "cluster.engine.encoding.bos",
    "cluster.engine.compiled": "cluster.engine.model.compiled",
    "cluster.engine.encoder": "cluster.engine.encoding.encoder",
    "cluster.engine.formats": "cluster.engine.checkpoint.formats",
    "cluster.engine.head_detection": "cluster.engine.checkpoint.head_detection",
    "cluster.engine.head_layers": "cluster.engine.heads.head_layers",
    "cluster.engine.head_loading": "cluster.engine.loading.head_loading",
    "cluster.engine.hub": "cluster.engine.checkpoint.hub",
    "cluster.engine.known_heads": "cluster.engine.heads.known_heads",
    "cluster.engine.labels": "cluster.engine.checkpoint.labels",
    "cluster.engine.line_template": "cluster.engine.encoding.line_template",
    "cluster.engine.llama3_frame": "cluster.engine.encoding.llama3_frame",
    "cluster.engine.llama_layers": "cluster.engine.model.llama_layers",
    "cluster.engine.load_checks": "cluster.engine.loading.load_checks",
    "cluster.engine.markers": "cluster.engine.encoding.markers",
    "cluster.engine.memory": "cluster.engine.loading.memory",
    "cluster.engine.merged_linear": "cluster.engine.model.merged_linear",
    "cluster.engine.model_files": "cluster.engine.checkpoint.model_files",
    "cluster.engine.packed_bert": "cluster.engine.model.packed_bert",
    "cluster.engine.parity.check": "cluster.engine.parity",
    "cluster.engine.quantized_checkpoints": "cluster.engine.checkpoint.quantized_checkpoints",
    "cluster.engine.rendering": "cluster.engine.encoding.rendering",
    "cluster.engine.revisions": "cluster.engine.checkpoint.revisions",
    "cluster.engine.rope_scaling": "cluster.engine.model.rope_scaling",
    "cluster.engine.template_roles": "cluster.engine.encoding.template_roles",
    "cluster.engine.templates": "cluster.engine.encoding.templates",
    "cluster.engine.tensor_files": "cluster.engine.checkpoint.tensor_files",
    "cluster.engine.loading.footprint": "cluster.engine.footprint",
    "cluster.engine.tensor_names": "cluster.engine.checkpoint.tensor_names",
    "cluster.engine.text_pairs": "cluster.engine.encoding.text_pairs",
    "cluster.engine.tokenizer": "cluster.engine.encoding.tokenizer",
    "cluster.evaluation.contenders": "cluster.evaluation.models",
    "cluster.evaluation.style": "cluster.evaluation.bootstrap",
    "cluster.evaluation.suites.ppe_correctness": "cluster.evaluation.suites.ppe",
    "cluster.evaluation.suites.ppe_preference": "cluster.evaluation.suites.ppe",
    "cluster.evaluation.types": "cluster.evaluation.suite",
    "cluster.integrations.chats": "cluster.integrations.service",
    "cluster.judge_config": "cluster.config.judges",
    "cluster.reward_config": "cluster.config.rewards",
    "cluster.rewards.health": "cluster.serving.runs.moments",
    "cluster.rewards.judge_client": "cluster.rewards.judges.client",
    "cluster.rewards.judge_prompt": "cluster.rewards.judges.prompt",
    "cluster.rewards.judge_verdict": "cluster.rewards.judges.verdict",
    "cluster.rewards.judges.external": "cluster.rewards.external_judge",
    "cluster.rewards.judges.length_control": "cluster.rewards.blame.length_control",
    "cluster.rewards.math_answers": "cluster.rewards.math.answers",
    "cluster.rewards.math_markers": "cluster.rewards.math.markers",
    "cluster.rewards.math_notation": "cluster.rewards.math.notation",
    "cluster.rewards.math_quantities": "cluster.rewards.math.quantities",
    "cluster.rewards.math_results": "cluster.rewards.math.results",
    "cluster.rewards.math_units": "cluster.rewards.math.units",
    "cluster.rewards.math_values": "cluster.rewards.math.values",
    "cluster.rewards.result_pipe": "cluster.rewards.workers.result_pipe",
    "cluster.rewards.shared_worker": "cluster.rewards.workers.shared",
    "cluster.rewards.worker_limits": "cluster.rewards.workers.limits",
    "cluster.rewards.worker_main": "cluster.rewards.workers.main",
    "cluster.rewards.worker_process": "cluster.rewards.workers.process",
    "cluster.rewards.workers.controls": "cluster.rewards.blame.controls",
    "cluster.rewards.workers.gateway": "cluster.rewards.blame.gateway",
    "cluster.rlhf.annotate": "cluster.offline.annotate",
    "cluster.rlhf.annotation.annotate": "cluster.offline.annotate",
    "cluster.rlhf.annotation.annotate_file": "cluster.offline.annotate",
    "cluster.rlhf.annotation.best_of_n": "cluster.offline.selection",
    "cluster.rlhf.annotation.dpo_pairs": "cluster.offline.selection",
    "cluster.rlhf.annotation.group_files": "cluster.offline.selection",
    "cluster.rlhf.annotation.score_file": "cluster.offline.score_file",
    "cluster.rlhf.annotation.summary": "cluster.offline.annotate",
    "cluster.rlhf.child_process": "cluster.rlhf.iterative.child_process",
    "cluster.rlhf.dpo.config": "cluster.rlhf.config",
    "cluster.rlhf.dpo.run": "cluster.rlhf.dpo",
    "cluster.rlhf.generation": "cluster.rlhf.iterative.generation",
    "cluster.rlhf.iteration.config": "cluster.rlhf.config",
    "cluster.rlhf.iteration.launch": "cluster.rlhf.iterative.loop_run",
    "cluster.rlhf.iteration.stages": "cluster.rlhf.iterative.loop",
    "cluster.rlhf.loop": "cluster.rlhf.iterative.loop",
    "cluster.rlhf.loop_run": "cluster.rlhf.iterative.loop_run",
    "cluster.rlhf.policy.config": "cluster.rlhf.config",
    "cluster.rlhf.ppo.config": "cluster.rlhf.config",
    "cluster.rlhf.ppo.launch": "cluster.rlhf.ppo.run",
    "cluster.rlhf.ppo.step_metrics": "cluster.rlhf.ppo.run",
    "cluster.rlhf.provenance": "cluster.offline.provenance",
    "cluster.rlhf.raft.config": "cluster.rlhf.config",
    "cluster.rlhf.raft.run": "cluster.rlhf.raft",
    "cluster.rlhf.rescoring": "cluster.offline.rescoring",
    "cluster.rlhf.rewards": "cluster.offline.scorers",
    "cluster.rlhf.runs": "cluster.offline.runs",
    "cluster.rlhf.score_file": "cluster.offline.score_file",
    "cluster.rlhf.selection": "cluster.offline.selection",
    "cluster.rlhf.stage_training": "cluster.rlhf.iterative.stage_training",
    "cluster.rlhf.training.config": "cluster.rlhf.config",
    "cluster.rlhf.training.metrics": "cluster.rlhf.training.trainer",
    "cluster.rlhf.upgrades": "cluster.offline.upgrades",
    "cluster.rule_config": "cluster.config.rules",
    "cluster.serving.app_record": "cluster.serving.runtime.app_record",
    "cluster.serving.cached_call": "cluster.serving.runtime.cached_call",
    "cluster.serving.client.async_http_client": "cluster.serving.client.http.async_client",
    "cluster.serving.client.async_service": "cluster.serving.client.connect",
    "cluster.serving.client.coalescer": "cluster.integrations.coalescer",
    "cluster.serving.client.http_call": "cluster.serving.client.http.call",
    "cluster.serving.client.http_client": "cluster.serving.client.http.client",
    "cluster.serving.client.http_request": "cluster.serving.client.http.request",
    "cluster.serving.client.http_response": "cluster.serving.client.http.response",
    "cluster.serving.client.http_transport": "cluster.serving.client.http.transport",
    "cluster.serving.client.plan_json": "cluster.serving.client.http.plan_json",
    "cluster.serving.client.polling": "cluster.serving.client.http.polling",
    "cluster.serving.client.request_queue": "cluster.serving.client.http.request_queue",
    "cluster.serving.client.request_slots": "cluster.serving.client.http.request_slots",
    "cluster.serving.client.route_table": "cluster.serving.client.http.route_table",
    "cluster.serving.component_fetcher": "cluster.serving.scoring.component_fetcher",
    "cluster.serving.composite": "cluster.serving.scoring.composite",
    "cluster.serving.composite_call": "cluster.serving.scoring.composite_call",
    "cluster.serving.log_events": "cluster.serving.telemetry.log_events",
    "cluster.serving.logs": "cluster.serving.telemetry.logs",
    "cluster.serving.metric_definitions": "cluster.serving.telemetry.metric_definitions",
    "cluster.serving.metrics": "cluster.serving.telemetry.metrics",
    "cluster.serving.probes": "cluster.serving.runtime.probes",
    "cluster.serving.published_weights": "cluster.serving.control.published_weights",
    "cluster.serving.ray_jobs": "cluster.serving.runtime.ray_jobs",
    "cluster.serving.ray_metrics": "cluster.serving.telemetry.ray_metrics",
    "cluster.serving.ray_private": "cluster.serving.runtime.ray_private",
    "cluster.serving.ray_session": "cluster.serving.runtime.ray_session",
    "cluster.serving.registry": "cluster.serving.runtime.registry",
    "cluster.serving.replica.router": "cluster.serving.batching.router",
    "cluster.serving.replica_lease": "cluster.serving.control.replica_lease",
    "cluster.serving.reward_stats": "cluster.serving.runs.messages",
    "cluster.serving.scoring.merging": "cluster.serving.scoring.composite",
    "cluster.serving.serve_run": "cluster.serving.runtime.serve_run",
    "cluster.serving.served_encoder": "cluster.serving.scoring.served_encoder",
    "cluster.serving.sleeping": "cluster.serving.control.sleeping",
    "cluster.serving.statistics_host": "cluster.serving.runs.host",
    "cluster.serving.status_snapshot": "cluster.serving.status.snapshots",
    "cluster.serving.status_table": "cluster.serving.status.tables",
    "cluster.serving.versions": "cluster.serving.runtime.versions",
    "cluster.serving.weight_chunks": "cluster.serving.control.weight_chunks",
    "cluster.serving.window_scorer": "cluster.serving.scoring.window_scorer",
    "cluster.serving.windows": "cluster.serving.scoring.windows",
    "cluster.settings": "cluster.config.loader",
}
"""Maps each old path to the current path of its module."""


def moved_names(module: str, homes: Mapping[str, str]) -> Callable[[str], Any]:
    """Return a module-level `__getattr__` that lazily re-exports names moved out of `module`.

    Use it where re-exporting them with an ordinary import would create an import cycle.

    Args:
        module: The name of the module that used to define the names.
        homes: The module that defines each name now.
    """

    def get_attribute(name: str) -> Any:
        if name not in homes:
            raise AttributeError(f"module {module!r} has no attribute {name!r}")
        return getattr(import_module(homes[name]), name)

    return get_attribute


def pickled_as(old: str) -> Callable[[type[T]], type[T]]:
    """Make a class of a moved module pickle under its `old` path, which earlier releases know."""

    def rename(cls: type[T]) -> type[T]:
        sys.modules[old] = sys.modules[cls.__module__]
        package, _, name = old.rpartition(".")
        setattr(import_module(package), name, sys.modules[old])
        cls.__module__ = old
        return cls

    return rename


def former_module(package: str, name: str = "") -> Callable[[str], Any]:
    """Return the `__getattr__` of a package that took the path of a module, which it now contains.

    `cluster.engine.heads.Head` thus still finds `cluster.engine.heads.heads.Head`. `name` is the
    module's new name, if it has changed.
    """
    module = f"{package}.{name or package.rpartition('.')[2]}"

    def get_attribute(name: str) -> Any:
        if name.startswith("__") or find_spec(f"{package}.{name}"):
            raise AttributeError(f"module {package!r} has no attribute {name!r}")
        return getattr(import_module(module), name)

    return get_attribute


class MovedModules(MetaPathFinder, Loader):
    """Import hook that makes each old path in `moved` an alias of the module at the new path."""

    def __init__(self, moved: Mapping[str, str]) -> None:
        self._moved = moved
        parts = [path.split(".") for path in moved]
        self._parents = {".".join(path[:i]) for path in parts for i in range(2, len(path))}

    def find_spec(
        self, name: str, path: Sequence[str] | None, target: ModuleType | None = None
    ) -> ModuleSpec | None:
        if not name.startswith("cluster."):
            return None
        if self._new_path(name):
            return ModuleSpec(name, self)
        if name not in self._parents:
            return None
        spec = PathFinder.find_spec(name, path)
        if spec is None:  # The package was removed.
            return ModuleSpec(name, None, is_package=True)
        if spec.submodule_search_locations is None:  # The package has become a module.
            spec.submodule_search_locations = []
        return spec

    def exec_module(self, module: ModuleType) -> None:
        old = module.__name__
        new = self._new_path(module.__name__)
        assert new is not None
        warnings.warn(
            f"{old} is now {new}; update your import to the new module path",
            DeprecationWarning,
            stacklevel=2,
        )
        target = import_module(new)
        if old in self._parents and not hasattr(target, "__path__"):
            target.__path__ = []
        parent, _, name = old.rpartition(".")
        if name in vars(sys.modules[parent]):
            sys.modules[parent].__class__ = _Parent
        sys.modules[old] = target

    def get_code(self, name: str) -> CodeType | None:
        """Support `python -m`, with which a service that was upgraded in place starts workers."""
        spec = find_spec(self._new_path(name) or name)
        assert spec is not None
        assert isinstance(spec.loader, InspectLoader)
        return spec.loader.get_code(spec.name)

    def _new_path(self, name: str) -> str | None:
        if name in self._moved:
            return self._moved[name]
        parent, _, child = name.rpartition(".")
        above = self._new_path(parent) if parent else None
        return above and f"{above}.{child}"


class _Parent(ModuleType):
    """A module whose existing attributes are not replaced by submodules of the same name.

    Importing the old path `parent.x` would otherwise overwrite `parent.x`, which may now be a
    function.
    """

    def __setattr__(self, name: str, value: object) -> None:
        if not (isinstance(value, ModuleType) and name in vars(self)):
            super().__setattr__(name, value)


sys.meta_path.insert(0, MovedModules(MOVED))
