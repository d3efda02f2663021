"""The reward model: a Transformers `*ForSequenceClassification` that scores packed batches.

The head reads each sequence's last token, which is found from the sequence's length, whereas
Transformers searches for the pad id. A "row" is one computed token: one row of each matmul's input.

Shape legend: T computed tokens (a shared prefix counts once), N sequences, R selected rows, G rows
that a custom head's gating network reads, D hidden size, K outputs of a custom head.
"""

from __future__ import annotations

import logging
from collections.abc import Callable, Iterator, Sequence
from contextlib import AbstractContextManager, ExitStack, contextmanager, nullcontext
from dataclasses import replace
from typing import Any, Literal

import numpy as np
import torch
from torch import Tensor, nn

from cluster.checkpoint.formats import VLLM_BATCHES, get_text_model, needs_vllm_to_batch
from cluster.checkpoint.heads.heads import HeadPositions
from cluster.config import EngineConfig
from cluster.engine.batch.packing import Batch
from cluster.engine.batch.padding import pad_rows, round_up_to_bucket, split_matmuls
from cluster.engine.device.selection import compute_dtype, resolve_device
from cluster.engine.device.transfers import upload_together
from cluster.engine.forward.capture import Recorder
from cluster.engine.forward.graphs import ForwardGraphs, GraphShape, Outputs
from cluster.engine.forward.llama_layers import LlamaLayers
from cluster.engine.forward.module_kernels import ModuleKernels
from cluster.engine.forward.prefix_cache import CachedForward
from cluster.engine.forward.rope_scaling import reset_dynamic_scaling
from cluster.engine.invariance import RowProbe, list_linear_layers
from cluster.engine.kernels.attention import (
    GPU_KERNELS,
    IMPLEMENTATION,
    AttentionFn,
    LayerAttention,
    load_backend,
    load_training_backend,
    tree,
)
from cluster.engine.kernels.attention.chains import list_context_ranges
from cluster.engine.kernels.recurrence import ScanName
from cluster.engine.kernels.recurrence.layers import (
    SCANS,
    add_scan,
    list_recurrent_layers,
    route_to_attention,
)
from cluster.engine.kernels.transformers_attention import replace_sdpa_if_capped, set_attention
from cluster.engine.weights.fp8 import quantize, require_fp8_matmul
from cluster.engine.weights.head_layers import Mlp, RewardHead
from cluster.engine.weights.loading import load_adapter_on_shared_base, load_module
from cluster.engine.weights.weight_storage import UpcastEmbedding, defer_upcast, upcast
from cluster.errors import ConfigError, ModelRefused
from cluster.progress import heartbeat
from cluster.types import ForwardPath, Numerics, TokenIds

log = logging.getLogger(__name__)

MIN_HEAD_ROWS = 16
"""With `numerics: invariant`, the reward head's input is padded to at least this many rows. With
fewer, CUDA uses more threads for each row of a reduction, which changes the order of the sum
(ATen's Reduce.cuh, `set_block_dimension`)."""

Watch = Callable[[AttentionFn], AttentionFn]
"""A wrapper through which a self-check sees every layer's attention."""


class PackedRewardModel(nn.Module):
    """A decoder-only reward model that scores many sequences, packed into one forward pass.

    Its head, `module.score`, is a linear layer with one output or a custom `RewardHead`.

    Attributes:
        module: The Transformers model, for training, saving and reading its config.
        numerics: `reference` runs the Transformers forward pass on one sequence at a time.
            `invariant` and `fast` run a whole batch in one pass, and compute each shared prefix
            once.
        row_sizes: The bucket sizes: the token counts to which batches are padded, ascending.
        row_probe: Checks each bucket size for batch invariance on its first use. None if no check
            is left after loading.
        fused_layers: This package's faster implementation of the decoder layers, or None if the
            Transformers layers run.
        module_kernels: The kernels that run the norms and MLPs of the Transformers layers, or None.
        max_unpadded_rows: Without bucket sizes, the most tokens that a row-wise step of the fused
            layers processes at once, or 0 for all. Otherwise that is the largest bucket size.
        graphs: The captured CUDA graphs, or None.
        recurrent_layers: The model's Gated DeltaNet layers.
        scan: The scan that runs those layers on packed batches. Without one, they cannot be packed.
        lacks_memory_to_scan: Whether packing those layers exceeds the memory limit.
        shares_base: Whether this is an adapter on another model's weights, which must not move.
        transformers_attention: The attention implementation of the Transformers forward pass.
        not_packed: Why the model fell back to the Transformers forward pass, or "".
        fallbacks: A message for each faster option that is not used, with the reason.
        n_devices: The tensor-parallel size. Above 1, `module` is this device's shard.
        n_parameters: The parameter count of the whole model.
        run_on_all_ranks: Returns a context in which the other ranks compute the same batch.
        stop_other_ranks: Ends the other ranks' processes. None without tensor parallelism.
        rank_failures: Why other ranks have failed or ended, first cause first.
        trailing_pad_ids: The ids that the chat template puts after the token that the head reads,
            if a turn ends in the pad token. `reference` appends them to each sequence, as the
            Transformers pipeline does, because the sequence length affects rounding.
    """

    def __init__(
        self,
        module: Any,
        numerics: Numerics = "fast",
        head_dtype: Literal["model", "float32"] = "model",
        attention: str = "auto",
        checkpoint_dtype: torch.dtype | None = None,
    ) -> None:
        super().__init__()
        self._check_head(module)
        self.module = module
        self.numerics = numerics
        self.head_dtype = (
            torch.float32 if head_dtype == "float32" else checkpoint_dtype or self.dtype
        )
        self.attention = attention
        load_backend(attention, self.device, self.dtype)  # This rejects an unknown name early.
        self.row_sizes: tuple[int, ...] = ()
        self.row_probe: RowProbe | None = None
        self.fused_layers: LlamaLayers | None = None
        self.module_kernels: ModuleKernels | None = None
        self.max_unpadded_rows = 0
        self.graphs: ForwardGraphs | None = None
        self.recurrent_layers = list_recurrent_layers(module)
        self.scan: ScanName | None = None
        self.lacks_memory_to_scan = False
        self.shares_base = False
        self.transformers_attention = _find_transformers_attention(module)
        self.not_packed = ""
        self.shares_prefixes = numerics != "reference"
        self.fallbacks: list[str] = []
        self.n_devices = 1
        self.n_parameters = sum(p.numel() for p in module.parameters())
        self.run_on_all_ranks: Callable[[Batch], AbstractContextManager[object]] = nullcontext
        self.stop_other_ranks: Callable[[], object] | None = None
        self.rank_failures: Sequence[str] = ()
        self.trailing_pad_ids = np.zeros(0, np.int32)
        is_reference = numerics == "reference"
        set_attention(module, self.transformers_attention if is_reference else IMPLEMENTATION)

    def _check_head(self, module: Any) -> None:
        if not isinstance(getattr(module, "score", None), nn.Linear | RewardHead):
            raise ModelRefused(
                f"{type(module).__name__} has no linear head named `score`; use a decoder-only "
                "*ForSequenceClassification model"
            )

    @classmethod
    def load(cls, config: EngineConfig, upcast_per_layer: bool = False) -> PackedRewardModel:
        """Load the weights onto `config.device`.

        With `upcast_per_layer`, the weights stay in 16 bits to save memory. Each is converted to
        float32 just before its matmul.

        Raises:
            ModelRefused: The checkpoint is missing or is not a scalar reward model.
            ConfigError: The attention backend does not support the compute dtype.
        """
        device = resolve_device(config.device)
        is_float32 = compute_dtype(config, device) is torch.float32
        if config.attention in GPU_KERNELS and is_float32:
            raise ConfigError(
                f"attention {config.attention!r} requires a GPU and half precision, but the "
                "compute dtype is float32; set attention to auto"
            )
        dtype: torch.dtype = getattr(torch, config.dtype)
        if not config.quantization:
            module = load_module(config, dtype, device)
            if upcast_per_layer:
                defer_upcast(module.base_model)
            return cls.from_loaded_module(module, config)
        require_fp8_matmul(device, compute_dtype(config, device))
        module = load_module(config, dtype, torch.device("cpu"))
        quantize(module, device, keeps_towers=config.images)
        return cls.from_loaded_module(module, config)

    def with_adapter(self, config: EngineConfig, base: EngineConfig) -> PackedRewardModel:
        """Load a LoRA adapter as a new model that shares this model's weights.

        Args:
            config: The config of the adapter.
            base: The config from which this model was loaded.

        Raises:
            ModelRefused: The adapter does not match this model.
        """
        module = load_adapter_on_shared_base(self.module, config, base)
        set_attention(module, self.transformers_attention)
        adapted = self.from_loaded_module(module, config)
        adapted.lacks_memory_to_scan = self.lacks_memory_to_scan
        adapted.shares_base = True
        return adapted

    @classmethod
    def from_loaded_module(cls, module: Any, config: EngineConfig) -> PackedRewardModel:
        """Convert a newly loaded Transformers model to the compute dtype, freeze it and wrap it."""
        dtype: torch.dtype = getattr(torch, config.dtype)
        if compute_dtype(config, module.device) is torch.float32:
            upcast(module)
        module.eval().requires_grad_(False)
        score = getattr(module, "score", None)
        has_float32_head = isinstance(score, RewardHead) and score.head.dtype == "float32"
        checkpoint_dtype = torch.float32 if has_float32_head else dtype
        return cls(module, config.numerics, config.head_dtype, config.attention, checkpoint_dtype)

    def use_transformers_forward(self, reason: str = "") -> None:
        """Stop packing, and run the plain Transformers forward pass on one sequence at a time.

        This sets `numerics` to `reference`. A non-empty `reason` is logged as a warning.
        """
        self.not_packed = reason
        self.numerics = "reference"
        self.row_sizes = ()
        self.fused_layers = None
        self.module_kernels = None
        self.scan = None
        self.graphs = None
        self.shares_prefixes = False
        set_attention(self.module, self.transformers_attention)
        if reason:
            suits_vllm = needs_vllm_to_batch(self.module.config) and self.custom_head is None
            hint = f". {VLLM_BATCHES}" if suits_vllm else ""
            self.record_fallback(
                f"Using the Transformers forward pass, one conversation at a time: {reason}{hint}"
            )

    def record_fallback(self, message: str) -> None:
        """Log why an optimization is disabled, and keep the message for `reward-cluster status`."""
        self.fallbacks.append(message)
        log.warning("%s: %s", type(self.module).__name__, message)

    @property
    def custom_head(self) -> RewardHead | None:
        """The custom reward head, or None if the head is a linear layer with one output."""
        head = getattr(self.module, "score", None)
        return head if isinstance(head, RewardHead) else None

    @property
    def forward_path(self) -> ForwardPath:
        """Which forward pass scores a batch.

        `packed` runs all conversations in one pass, and `alone` runs one pass for each. `own` is
        the model's plain Transformers forward pass.
        """
        if self.numerics == "reference":
            return "own"
        return "alone" if self.numerics == "invariant" and not self.row_sizes else "packed"

    @property
    def device(self) -> torch.device:
        return find_compute_weight(self.module).device

    @property
    def dtype(self) -> torch.dtype:
        return find_compute_weight(self.module).dtype

    @property
    def _states_dtype(self) -> torch.dtype:
        """The dtype of queries, keys and values, which autocast may override."""
        kind = self.device.type
        if torch.amp.is_autocast_available(kind) and torch.is_autocast_enabled(kind):
            return torch.get_autocast_dtype(kind)
        return self.dtype

    @property
    def _n_layers(self) -> int:
        return int(self.module.config.get_text_config().num_hidden_layers)

    def forward(self, batch: Batch, cache: CachedForward | None = None) -> Tensor:
        """Return each sequence's reward in float32, on the model's device. It is differentiable.

        Args:
            cache: The batch's access to the prefix cache, from `PrefixCache.use`.
        """
        if self.numerics == "reference":
            return self._run_reference(batch)
        if self.custom_head is None and (outputs := self._replay(batch, cache)):
            assert outputs.rewards_R is not None
            return outputs.rewards_R[: len(batch)].clone()
        return self.apply_head(self.compute_pooled(batch, cache))

    def compute_pooled(
        self, batch: Batch, cache: CachedForward | None = None, watch: Watch | None = None
    ) -> Tensor:
        """Run one packed forward pass, and return each sequence's last hidden state [N, D]."""
        if watch is None and (outputs := self._replay(batch, cache)):
            return outputs.hidden_RD[: len(batch)].clone()
        batch = pad_rows(batch, self.row_sizes, self._confirm_padding(batch.n_unique_tokens))
        with self.run_on_all_ranks(batch), ExitStack() as stack:
            if batch.max_matmul_rows and self.fused_layers is None:
                matmuls = list_linear_layers(self.module.base_model)
                stack.enter_context(split_matmuls(matmuls, batch.max_matmul_rows))
            if batch.images is not None:
                stack.enter_context(batch.images.insert_into(get_text_model(self.module)))
            return self._run_layers(batch, cache, watch)

    def _confirm_padding(self, n_rows: int) -> int:
        """Return the token count to which a batch of `n_rows` tokens is padded.

        A size that was not tested for batch invariance at load is tested now, on its first use.
        """
        if self.row_probe is not None and self.row_sizes:
            self.row_sizes, n_rows = self.row_probe.find_padding(self.row_sizes, n_rows)
        return round_up_to_bucket(n_rows, self.row_sizes)

    def _run_layers(self, batch: Batch, cache: CachedForward | None, watch: Watch | None) -> Tensor:
        rows = batch.last_token_N
        places_N = np.arange(len(batch))
        if self._is_fused:  # After the last attention, the fused layers compute only these rows.
            rows, places_N = np.unique(rows, return_inverse=True)
            rows = np.pad(rows, (0, self._confirm_padding(len(rows)) - len(rows)), "edge")
        tokens = (x.astype(np.int64) for x in (batch.input_ids_T, batch.position_ids_T))
        inputs, attend = self._upload(batch, cache, [*tokens, rows, places_N])
        ids_T, positions_T, rows_R, uploaded_places_N = inputs
        attend = _add_heartbeat(watch(attend) if watch else attend)
        max_rows = batch.max_matmul_rows if self.row_sizes else self.max_unpadded_rows
        hidden_RD = self._compute_rows(ids_T, positions_T, rows_R, attend, max_rows)
        return hidden_RD.index_select(0, uploaded_places_N) if self._is_fused else hidden_RD

    def _upload(
        self, batch: Batch, cache: CachedForward | None, arrays: list[np.ndarray]
    ) -> tuple[list[Tensor], AttentionFn]:
        """Return `arrays` on the device, and the attention function of `batch`."""
        device = self.device  # Training moves the model.
        is_training = torch.is_grad_enabled()
        is_tree = self.attention == "tree" and not is_training
        if is_tree:
            n_layers = self._n_layers
            slots = cache.locate(n_layers) if cache else tree.make_empty_slots(n_layers)
            inputs = upload_together([*arrays, *tree.build_index(batch, slots)], device)
            index = tree.TreeIndex(*inputs[len(arrays) :])
            attend = tree.bind(index, writes=len(slots.write) > 0)
        else:
            inputs = upload_together(arrays, device)
            select_backend = load_training_backend if is_training else load_backend
            attend = select_backend(self.attention, device, self._states_dtype)(batch, device)
        if self.scan:
            attend = add_scan(attend, SCANS[self.scan](batch, device))
        return inputs[: len(arrays)], cache.wrap(attend, is_tree) if cache else attend

    @property
    def _is_fused(self) -> bool:
        return self.fused_layers is not None and not torch.is_grad_enabled()

    def _compute_rows(
        self, ids_T: Tensor, positions_T: Tensor, rows_R: Tensor, attend: AttentionFn, max_rows: int
    ) -> Tensor:
        """Run the decoder, and return the final hidden states [R, D] of the tokens `rows_R`."""
        if self.fused_layers is not None and self._is_fused:
            return self.fused_layers.compute_pooled(ids_T, positions_T, attend, rows_R, max_rows)
        return self._run_transformers_layers(ids_T, positions_T, attend).index_select(0, rows_R)

    def capture_graphs(self, shapes: Sequence[GraphShape], recorder: Recorder) -> None:
        """Capture the forward pass for each of `shapes`. The model must use `tree` attention."""

        def run(ids_T: Tensor, positions_T: Tensor, rows_R: Tensor, attend: AttentionFn) -> Outputs:
            attend = _add_heartbeat(attend)  # Without it, compiled layers would compile again.
            hidden_RD = self._compute_rows(ids_T, positions_T, rows_R, attend, 0)
            return Outputs(hidden_RD, None if self.custom_head else self.apply_head(hidden_RD))

        self.graphs = ForwardGraphs(shapes, run, self._n_layers, self.device, recorder)

    def _replay(self, batch: Batch, cache: CachedForward | None) -> Outputs | None:
        """Run `batch` as a CUDA graph, or return None if no graph suits it."""
        if self.graphs is None or batch.images is not None or torch.is_grad_enabled():
            return None
        heartbeat.beat()
        return self.graphs.replay(batch, cache.locate(self._n_layers) if cache else None)

    @contextmanager
    def without_graphs(self) -> Iterator[None]:
        """Within the `with` block, run every batch as a plain forward pass."""
        graphs = self.graphs
        self.graphs = None
        try:
            yield
        finally:
            self.graphs = graphs

    def _run_transformers_layers(
        self, ids_T: Tensor, positions_T: Tensor, attend: AttentionFn
    ) -> Tensor:
        with ExitStack() as stack:
            if self.scan:
                stack.enter_context(route_to_attention(self.recurrent_layers, attend))
            if self.module_kernels is not None and not torch.is_grad_enabled():
                stack.enter_context(self.module_kernels.activate())
            output = self.module.base_model(
                input_ids=ids_T[None],
                position_ids=positions_T[None],
                use_cache=False,
                segments=attend,
            )
        hidden_TD: Tensor = output.last_hidden_state[0]
        return hidden_TD

    def apply_head(self, pooled_ND: Tensor) -> Tensor:
        """Apply the head to hidden states, and return one float32 reward for each.

        For a custom head, the reward is its first output. A linear head runs as a float32 product
        and sum instead of a matmul, so that rows do not affect each other. Unless gradients are
        enabled, its result is rounded once to `head_dtype`.
        """
        if isinstance(self.module.score, RewardHead):
            first_N: Tensor = self.module.score(pooled_ND)[:, 0].float()
            return first_N
        n_rows = len(pooled_ND)
        if n_rows < MIN_HEAD_ROWS and self.numerics == "invariant":
            pooled_ND = torch.cat([pooled_ND, pooled_ND[-1:].expand(MIN_HEAD_ROWS - n_rows, -1)])
        weight_D = self.module.score.weight[0]
        products_ND = pooled_ND.to(self.head_dtype).float() * weight_D.float()
        rewards_N: Tensor = products_ND.sum(-1)[:n_rows]
        if self.module.score.bias is not None:
            rewards_N = rewards_N + self.module.score.bias.float()
        if torch.is_grad_enabled():
            return rewards_N
        return rewards_N.to(self.head_dtype).float()

    def compute_head_outputs(
        self, batch: Batch, places_N: Sequence[HeadPositions], cache: CachedForward | None = None
    ) -> tuple[Tensor, Tensor]:
        """Return the raw outputs [R, K] of the custom head, and those [G, K] of its gate.

        `places_N` holds, for each sequence, the token positions whose hidden states the head reads.
        The outputs have a row for each of them, in order.
        """
        head = self.custom_head
        assert head is not None
        if self.numerics == "reference":
            outputs_RK = []
            gates_GK = []
            for hidden_TD, at in zip(self.compute_reference_states(batch), places_N, strict=True):
                outputs_RK.append(head(hidden_TD)[at.outputs])
                gates_GK.append(self._apply_gate(head, hidden_TD[at.gates]))
            return torch.cat(outputs_RK), torch.cat(gates_GK)
        outputs = [batch.find_rows(i, at.outputs) for i, at in enumerate(places_N)]
        gates = [batch.find_rows(i, at.gates) for i, at in enumerate(places_N)]
        rows = np.concatenate([*outputs, *gates])
        hidden_RD = self.compute_pooled(replace(batch, last_token_N=rows), cache)
        n_rows = sum(map(len, outputs)), sum(map(len, gates))
        read_RD, gated_GD = torch.split(hidden_RD.to(self.head_dtype), list(n_rows))
        return self._apply_by_row(head.outputs, read_RD), self._apply_gate(head, gated_GD)

    def _apply_gate(self, head: RewardHead, hidden_GD: Tensor) -> Tensor:
        """Apply the head's gating network, which weights its objectives, to `hidden_GD`.

        If the head has no such network, `hidden_GD` is empty and is returned unchanged.
        """
        return hidden_GD if head.gate is None else self._apply_by_row(head.gate, hidden_GD)

    def _apply_by_row(self, layers: Mlp, hidden_RD: Tensor) -> Tensor:
        """Apply `layers` to the hidden states, one token at a time with `numerics: invariant`."""
        if self.numerics != "invariant":
            return layers(hidden_RD)  # type: ignore[no-any-return]
        return torch.cat([layers(row_1D) for row_1D in torch.split(hidden_RD, 1)])

    def _run_reference(self, batch: Batch) -> Tensor:
        """Score each sequence alone, exactly as Transformers' text-classification pipeline does."""
        position = -1 - len(self.trailing_pad_ids)
        rewards_N = [
            self._apply_reference_head(hidden_TD)[position]
            for hidden_TD in self.compute_reference_states(batch)
        ]
        return torch.stack(rewards_N).float()

    def compute_reference_states(self, batch: Batch) -> Iterator[Tensor]:
        """Yield each sequence's hidden states, computed alone with Transformers' attention."""
        body = self.module.base_model
        for index, ids in enumerate(unpack_sequences(batch)):
            ids_T = torch.from_numpy(np.concatenate([ids, self.trailing_pad_ids])).to(self.device)
            reset_dynamic_scaling(self.module)
            with _beat_after_each_layer(self.module):
                if batch.images is None:
                    hidden = body(input_ids=ids_T[None].long(), use_cache=False)
                else:
                    hidden = batch.images.run(body, index, ids_T[None].long())
            yield hidden.last_hidden_state[0]

    def _apply_reference_head(self, hidden_TD: Tensor) -> Tensor:
        """Apply the head to every position as Transformers does, since shapes affect rounding."""
        if self.head_dtype is not self.dtype:
            return self.apply_head(hidden_TD)
        logits: Tensor = self.module.score(hidden_TD)
        return logits[:, 0]


def unpack_sequences(batch: Batch) -> Iterator[TokenIds]:
    """Yield the token ids of each sequence in `batch`, which must have no cached prefixes."""
    for last in batch.last_token_N.tolist():
        segment = next(s for s in batch.segments if s.start <= last < s.end)
        context = list_context_ranges(batch.segments, segment)
        yield np.concatenate([batch.input_ids_T[a : min(b, last + 1)] for a, b in context])


def _add_heartbeat(attend: AttentionFn) -> AttentionFn:
    def run(query: Tensor, key: Tensor, value: Tensor, layer: LayerAttention) -> Tensor:
        heartbeat.beat()
        return attend(query, key, value, layer)

    return run


@contextmanager
def _beat_after_each_layer(module: nn.Module) -> Iterator[None]:
    parts = get_text_model(module).modules()
    layers = next((part for part in parts if isinstance(part, nn.ModuleList)), ())
    with ExitStack() as hooks:
        for layer in layers:
            hooks.enter_context(layer.register_forward_hook(lambda *_: heartbeat.beat()))
        yield


def find_compute_weight(module: Any) -> Tensor:
    """Return a weight that has the device and the compute dtype of `module`."""
    if isinstance(getattr(module, "score", None), nn.Linear):
        head: Tensor = module.score.weight
        return head
    owner = module.base_model
    if isinstance(owner.get_input_embeddings(), UpcastEmbedding):
        owner = module.score
    first: Tensor = next(owner.parameters())
    return first


def _find_transformers_attention(module: Any) -> str:
    """Return the name of the Transformers attention implementation for `module`.

    That is the one that it uses, unless it drops the model's soft-capping. If packed attention has
    replaced it, it is taken to be `sdpa` where supported and `eager` otherwise.
    """
    chosen: str = module.config._attn_implementation
    if chosen == IMPLEMENTATION:
        chosen = "sdpa" if getattr(module, "_supports_sdpa", False) else "eager"
    return replace_sdpa_if_capped(module.config, chosen)
