"""Transformers' own decoder layers on a packed batch, with this package's attention.

Whatever a plan replaces in the module is replaced only while its pass runs, so that several plans
can take turns on one model.

Shape legend: T tokens, R selected rows, D hidden size.
"""

from __future__ import annotations

from collections.abc import Callable
from contextlib import ExitStack
from functools import partial
from typing import Any

from torch import Tensor

from cluster.engine.batch.padding import replace_forwards, split_matmuls
from cluster.engine.forward.compiled import UNTRACED_ATTENTION, CompiledLayers
from cluster.engine.forward.plan import Plan
from cluster.engine.forward.rotary import build_rotary_forwards
from cluster.engine.invariance import list_linear_layers
from cluster.engine.kernels import experts
from cluster.engine.kernels.attention import IMPLEMENTATION, AttentionFn
from cluster.engine.kernels.recurrence.layers import route_to_attention
from cluster.engine.kernels.transformers_attention import set_attention
from cluster.engine.weights.loaded_model import LoadedModel


class TransformersLayers:
    """The decoder of any model that uses `AttentionInterface`, up to its final norm."""

    def __init__(self, model: LoadedModel, plan: Plan) -> None:
        self._module = model.module
        self._recurrent_layers = model.recurrent_layers if plan.scan else ()
        self._forwards = build_expert_forwards(model, plan)
        if plan.module_kernels:
            self._forwards |= plan.module_kernels.build_forwards(model)
        if plan.has_rotary_kernel:
            self._forwards |= build_rotary_forwards(model.module)
        self._compiled = CompiledLayers(model.module) if plan.is_compiled else None

    def compute_pooled(
        self,
        ids_T: Tensor,
        positions_T: Tensor,
        attend: AttentionFn,
        rows_R: Tensor,
        max_rows: int = 0,
    ) -> Tensor:
        """Run the decoder, and return the final hidden states [R, D] of the tokens `rows_R`.

        Args:
            max_rows: The most tokens that a matmul processes at once, or 0 for all.
        """
        body = self._module.base_model
        set_attention(self._module, UNTRACED_ATTENTION if self._compiled else IMPLEMENTATION)
        with ExitStack() as stack:
            if max_rows:
                stack.enter_context(split_matmuls(list_linear_layers(body), max_rows))
            stack.enter_context(route_to_attention(self._recurrent_layers, attend))
            stack.enter_context(replace_forwards(self._forwards))
            if self._compiled:
                stack.enter_context(self._compiled.activate())
            output = body(
                input_ids=ids_T[None],
                position_ids=positions_T[None],
                use_cache=False,
                segments=attend,
            )
        hidden_TD: Tensor = output.last_hidden_state[0]
        return hidden_TD.index_select(0, rows_R)


def build_expert_forwards(model: LoadedModel, plan: Plan) -> dict[Any, Callable[..., Any]]:
    """Return the `forward` that `plan` gives each module of experts."""
    if plan.experts is None:
        return {}
    run: Callable[..., Tensor] = experts.run_grouped
    if plan.experts == "padded":
        run = partial(experts.run_padded, plan.expert_sizes)
    return {part: partial(run, part) for part in experts.list_experts(model.module)}
