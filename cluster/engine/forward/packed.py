"""The forward pass of a decoder on a packed batch. `compute_pooled` has its steps in order.

The head reads each chat's last token, which is found from the chat's length, whereas Transformers
searches for the pad id.

Shape legend: T computed tokens (a shared prefix counts once), N chats, R selected rows, G rows that
a custom head's gate reads, D hidden size.
"""

from __future__ import annotations

from collections.abc import Callable, Sequence
from contextlib import ExitStack
from dataclasses import replace
from typing import Any

import numpy as np
import torch
from torch import Tensor

from cluster.checkpoint.formats import get_text_model
from cluster.checkpoint.heads.heads import HeadPositions
from cluster.config import EngineConfig
from cluster.engine.batch.packing import Batch, IntArray
from cluster.engine.batch.padding import pad_rows, round_up_to_bucket
from cluster.engine.device.transfers import upload_together
from cluster.engine.forward.capture import Recorder
from cluster.engine.forward.graphs import ForwardGraphs, GraphShape, Outputs
from cluster.engine.forward.head import apply_head, apply_layers
from cluster.engine.forward.interface import Forward
from cluster.engine.forward.llama_layers import LlamaLayers
from cluster.engine.forward.plan import Plan
from cluster.engine.forward.prefix_cache import CachedForward
from cluster.engine.forward.transformers_layers import TransformersLayers
from cluster.engine.invariance import RowProbe
from cluster.engine.kernels.attention import AttentionFn, LayerAttention, load_backend, tree
from cluster.engine.kernels.recurrence.layers import add_scan, prepare_scan
from cluster.engine.weights.layer_list import count_layers
from cluster.engine.weights.loaded_model import LoadedModel
from cluster.progress import heartbeat
from cluster.types import ForwardPath

Watch = Callable[[AttentionFn], AttentionFn]
"""A wrapper through which a self-check sees every layer's attention."""


class PackedForward(Forward):
    """Runs `plan` on `model`. It checks nothing: start-up has done that.

    Args:
        row_probe: On a CPU, checks each bucket size for batch invariance on its first use.
        layers: The layers of another pass of the model, if its plan has the same ones. Building
            the fused layers for the first time merges the model's weights.

    Attributes:
        graphs: The plan's CUDA graphs, once `capture_graphs` has been called.
    """

    def __init__(
        self,
        model: LoadedModel,
        plan: Plan,
        row_probe: RowProbe | None = None,
        layers: LlamaLayers | TransformersLayers | None = None,
    ) -> None:
        self.model = model
        self.plan = plan
        self.row_probe = row_probe
        self.layers = layers or _build_layers(model, plan)
        self.graphs: ForwardGraphs | None = None
        self._n_layers = count_layers(model.module)
        self._prepare_backend = load_backend(plan.attention, model.device, model.dtype)
        is_unpadded = plan.fused_kernels and not plan.row_sizes
        self._max_unpadded_rows = plan.max_unpadded_rows if is_unpadded else 0

    def vary(self, **changes: Any) -> PackedForward:
        """Return a pass of the same model with `changes` to the plan, and without graphs."""
        plan = replace(self.plan, **{"graph_sizes": (), **changes})
        layers = self.layers if plan.has_layers_of(self.plan) else None
        return PackedForward(self.model, plan, self.row_probe, layers)

    @property
    def path(self) -> ForwardPath:
        return "alone" if self.plan.is_invariant and not self.plan.row_sizes else "packed"

    def describe(self) -> str:
        return str(self.plan)

    @property
    def shares_prefixes(self) -> bool:
        return self.plan.shares_prefixes

    def count_batch_tokens(self, config: EngineConfig) -> int:
        budget = super().count_batch_tokens(config)
        if self.plan.is_invariant:
            return min(budget, max(self.plan.row_sizes, default=0))
        return budget

    @torch.inference_mode()
    def compute_rewards(self, batch: Batch, cache: CachedForward | None = None) -> Tensor:
        if self.model.custom_head is None and (outputs := self._replay(batch, cache)):
            assert outputs.rewards_R is not None
            return outputs.rewards_R[: len(batch)].clone()
        return self.apply_head(self.compute_pooled(batch, cache))

    @torch.inference_mode()
    def compute_pooled(
        self, batch: Batch, cache: CachedForward | None = None, watch: Watch | None = None
    ) -> Tensor:
        """Run the decoder, and return each chat's last hidden state [N, D]."""
        if watch is None and (outputs := self._replay(batch, cache)):
            return outputs.hidden_RD[: len(batch)].clone()
        batch = pad_rows(batch, self.plan.row_sizes, self._round_up(batch.n_unique_tokens))
        with ExitStack() as stack:
            if self.model.other_ranks is not None:
                stack.enter_context(self.model.other_ranks.run(batch))
            if batch.images is not None:
                stack.enter_context(batch.images.insert_into(get_text_model(self.model.module)))
            tokens = (x.astype(np.int64) for x in (batch.input_ids_T, batch.position_ids_T))
            inputs, attend = self._upload(batch, cache, [*tokens, *self._pick_rows(batch)])
            ids_T, positions_T, rows_R, places_N = inputs
            attend = _add_heartbeat(watch(attend) if watch else attend)
            max_rows = batch.max_matmul_rows or self._max_unpadded_rows
            hidden_RD = self.layers.compute_pooled(ids_T, positions_T, attend, rows_R, max_rows)
            return hidden_RD.index_select(0, places_N) if self.plan.fused_kernels else hidden_RD

    def _round_up(self, n_rows: int) -> int:
        """Return the bucket size to which `n_rows` rows are padded."""
        sizes = self.plan.row_sizes
        if self.row_probe is not None and sizes:
            return self.row_probe.find_padding(sizes, n_rows)
        return round_up_to_bucket(n_rows, sizes)

    def _pick_rows(self, batch: Batch) -> tuple[IntArray, IntArray]:
        """Return the rows [R] that the layers output, and each chat's place [N] among them."""
        if not self.plan.fused_kernels:
            return batch.last_token_N, np.arange(len(batch))
        # After the last attention, the fused layers multiply only these rows, so they are padded.
        rows, places_N = np.unique(batch.last_token_N, return_inverse=True)
        return np.pad(rows, (0, self._round_up(len(rows)) - len(rows)), "edge"), places_N

    def _upload(
        self, batch: Batch, cache: CachedForward | None, arrays: list[np.ndarray]
    ) -> tuple[list[Tensor], AttentionFn]:
        """Return `arrays` on the device, and the attention function of `batch`."""
        device = self.model.device
        is_tree = self.plan.attention == "tree"
        if is_tree:  # Its index shares the upload, and it uses the prefix cache in place.
            n_layers = self._n_layers
            slots = cache.locate(n_layers) if cache else tree.make_empty_slots(n_layers)
            inputs = upload_together([*arrays, *tree.build_index(batch, slots)], device)
            index = tree.TreeIndex(*inputs[len(arrays) :])
            attend = tree.bind(index, writes=len(slots.write) > 0)
        else:
            inputs = upload_together(arrays, device)
            attend = self._prepare_backend(batch, device)
        if self.plan.scan:
            scan = prepare_scan(self.plan.scan, batch, device, self.plan.scan_call_tokens)
            attend = add_scan(attend, scan)
        return inputs[: len(arrays)], cache.wrap(attend, is_tree) if cache else attend

    @torch.inference_mode()
    def apply_head(self, pooled_ND: Tensor) -> Tensor:
        return apply_head(self.model, pooled_ND, self.plan.is_invariant)

    @torch.inference_mode()
    def compute_head_outputs(
        self, batch: Batch, places_N: Sequence[HeadPositions], cache: CachedForward | None = None
    ) -> tuple[Tensor, Tensor]:
        head = self.model.custom_head
        assert head is not None
        outputs = [batch.find_rows(i, at.outputs) for i, at in enumerate(places_N)]
        gates = [batch.find_rows(i, at.gates) for i, at in enumerate(places_N)]
        rows = np.concatenate([*outputs, *gates])
        hidden_RD = self.compute_pooled(replace(batch, last_token_N=rows), cache)
        n_rows = [sum(map(len, outputs)), sum(map(len, gates))]
        read_RD, gated_GD = torch.split(hidden_RD.to(self.model.head_dtype), n_rows)
        return (
            apply_layers(head.outputs, read_RD, self.plan.is_invariant),
            apply_layers(head.gate, gated_GD, self.plan.is_invariant),
        )

    @torch.inference_mode()
    def capture_graphs(self, recorder: Recorder) -> None:
        """Capture the same pass for each of the plan's `graph_sizes`. It needs `tree` attention."""

        def run(ids_T: Tensor, positions_T: Tensor, rows_R: Tensor, attend: AttentionFn) -> Outputs:
            attend = _add_heartbeat(attend)  # Without it, compiled layers would compile again.
            hidden_RD = self.layers.compute_pooled(ids_T, positions_T, attend, rows_R)
            rewards_R = None if self.model.custom_head else self.apply_head(hidden_RD)
            return Outputs(hidden_RD, rewards_R)

        shapes = [GraphShape.of(size, self.plan.row_sizes) for size in self.plan.graph_sizes]
        self.graphs = ForwardGraphs(shapes, run, self._n_layers, self.model.device, recorder)

    def release_graphs(self) -> None:
        self.graphs = None

    def _replay(self, batch: Batch, cache: CachedForward | None) -> Outputs | None:
        """Run `batch` as a CUDA graph, or return None if no graph suits it."""
        if self.graphs is None or batch.images is not None:
            return None
        heartbeat.beat()
        return self.graphs.replay(batch, cache.locate(self._n_layers) if cache else None)


def _build_layers(model: LoadedModel, plan: Plan) -> LlamaLayers | TransformersLayers:
    if plan.fused_kernels:
        return LlamaLayers(model.module, plan.fused_kernels)
    return TransformersLayers(model, plan)


def _add_heartbeat(attend: AttentionFn) -> AttentionFn:
    def run(query: Tensor, key: Tensor, value: Tensor, layer: LayerAttention) -> Tensor:
        heartbeat.beat()
        return attend(query, key, value, layer)

    return run
