"""Test conversations, expected outputs and tolerances for the engine's checks of its own results.

Shape legend: N conversations, D hidden size.
"""

from __future__ import annotations

from collections.abc import Iterator, Sequence
from contextlib import ExitStack, contextmanager
from dataclasses import dataclass
from typing import Any

import numpy as np
import torch
from torch import Tensor

from cluster.engine.device.out_of_memory import NO_MEMORY_TO_CHECK, is_out_of_memory
from cluster.engine.device.tolerances import MAX_RELATIVE_ERROR
from cluster.engine.kernels.transformers_attention import disable_cudnn_attention
from cluster.engine.weights.head_layers import RewardHead
from cluster.engine.weights.loaded_model import find_compute_weight
from cluster.errors import ModelRefused
from cluster.types import Encoding

PROMPT_TOKENS = 24
SCAN_PROMPT_TOKENS = 150
"""The length of the shared prompt for a model with recurrent layers: over two chunks of a scan."""
RESPONSE_TOKENS = (9, 14)
"""The lengths in tokens of the responses in the two test conversations that share a prompt."""
UNRELATED_TOKENS = (11, 40)
"""The lengths in tokens of the two test conversations that share no prompt."""
MIN_SHARED_TOKENS = 8
"""The shortest common prefix, in tokens, that is computed only once in a batch of test
conversations. It is low enough to apply to their short prompt."""


@contextmanager
def disable_tf32() -> Iterator[None]:
    """Compute float32 matmuls and convolutions in full precision within the block.

    The rounding error of TF32, or of bfloat16 on a CPU, exceeds the tolerance for float32.
    """
    backends: Any = torch.backends
    # A setting that follows its parent is left alone, so that it still follows it afterwards.
    parents = (backends, backends.cudnn)
    on_gpu = (backends.cuda.matmul, backends.cudnn.conv)
    on_cpu = (backends.mkldnn.matmul, backends.mkldnn.conv)
    with ExitStack() as stack:
        for setting in (*parents, *on_gpu, *on_cpu):
            if (before := setting.fp32_precision) != "ieee":
                stack.callback(setattr, setting, "fp32_precision", before)
                setting.fp32_precision = "ieee"
        yield


def build_trial_chats(
    config: Any, max_tokens: int, n_prompt: int = PROMPT_TOKENS
) -> list[Encoding]:
    """Return four test conversations of random token ids, two of which share a prompt.

    The pad id never occurs in them.
    """
    text = config.get_text_config()
    rng = np.random.default_rng(0)
    ids = rng.integers(0, text.vocab_size, 128 + n_prompt - PROMPT_TOKENS, dtype=np.int32)
    ids = ids[ids != getattr(text, "pad_token_id", None)]
    prompt, rest = np.split(ids, [n_prompt])
    parts = np.split(rest, np.cumsum([*RESPONSE_TOKENS, *UNRELATED_TOKENS]))
    prompt = prompt[: max(1, max_tokens - max(RESPONSE_TOKENS))]
    shared = [np.concatenate([prompt, response]) for response in parts[:2]]
    return [
        *(Encoding(chat[:max_tokens], len(prompt)) for chat in shared),
        *(Encoding(chat[:max_tokens]) for chat in parts[2:4]),
    ]


@dataclass(frozen=True, slots=True)
class ReferenceOutputs:
    """The expected outputs for N conversations: last-token hidden states and rewards."""

    hidden_ND: Tensor
    rewards_N: Tensor


@disable_cudnn_attention()
@torch.inference_mode()
def run_transformers_forward(module: Any, chats: Sequence[Encoding]) -> ReferenceOutputs:
    """Run each conversation alone through the model's Transformers forward pass.

    Raises:
        ModelRefused: The reward is not finite, or is not the linear head applied to the last
            hidden state.
    """
    hidden: list[Tensor] = []
    rewards = []

    def capture(_: Any, args: Any, output: Any) -> None:
        hidden.append(output.last_hidden_state[0, -1])

    hook = module.base_model.register_forward_hook(capture)
    try:
        for chat in chats:
            ids = (
                torch.from_numpy(chat.input_ids).to(find_compute_weight(module).device).long()[None]
            )
            rewards.append(module(input_ids=ids, use_cache=False).logits[0, 0])
    finally:
        hook.remove()
    outputs = ReferenceOutputs(torch.stack(hidden).float(), torch.stack(rewards).float())
    if not (outputs.rewards_N.isfinite().all() and outputs.hidden_ND.isfinite().all()):
        raise ModelRefused(
            "the model's output is not finite (NaN or infinity) for the test conversations; check "
            "that its weights and those of its adapter are finite, or set `dtype: float32` to "
            "avoid an overflow"
        )
    head_N = module.score(torch.stack(hidden))[:, 0].float()
    if rewards_differ(outputs.rewards_N - head_N, outputs, module):
        raise ModelRefused(
            f"{type(module).__name__} is not supported: its forward pass does not return the "
            "output of its head `score` for the last token; use a model whose reward is that output"
        )
    return outputs


def rewards_differ(difference_N: Tensor, truth: ReferenceOutputs, module: Any) -> bool:
    """Return whether any reward differs from `truth` by more than rounding can explain.

    The tolerance depends on the dtype in which `module` computes.
    """
    head = module.score
    gain = head.gain if isinstance(head, RewardHead) else float(head.weight[0].float().norm())
    scale_N = truth.hidden_ND.norm(dim=-1) * gain
    return not bool(
        (
            difference_N.abs() <= MAX_RELATIVE_ERROR[find_compute_weight(module).dtype] * scale_N
        ).all()
    )


def measure_relative_error(hidden_ND: Tensor, truth_ND: Tensor) -> float:
    """Return the largest relative error of a hidden state, or infinity if one is NaN."""
    error = float(((hidden_ND.float() - truth_ND).norm(dim=-1) / truth_ND.norm(dim=-1)).max())
    return error if error == error else float("inf")


def differ_beyond_rounding(hidden_ND: Tensor, expected_ND: Tensor, dtype: torch.dtype) -> bool:
    """Return whether two runs in `dtype` differ by more than rounding can explain.

    The median token decides, because rounding can route a few tokens to other experts.
    """
    if dtype is torch.float32 and torch.backends.cuda.matmul.fp32_precision == "tf32":
        dtype = torch.float16  # TF32 has the same precision.
    hidden_ND = hidden_ND.float()
    expected_ND = expected_ND.float()
    errors_N = (hidden_ND - expected_ND).norm(dim=-1) / expected_ND.norm(dim=-1)
    return not errors_N.median() <= MAX_RELATIVE_ERROR[dtype]  # One NaN makes the median NaN.


def are_equal(first: Sequence[Tensor], second: Sequence[Tensor]) -> bool:
    """Return whether two lists hold exactly the same tensors."""
    return len(first) == len(second) and all(map(torch.equal, first, second))


def summarize_error(error: Exception) -> str:
    """Return the type and the first line of `error`."""
    return f"{type(error).__name__}: {str(error).strip().partition(chr(10))[0]}"


def explain_error(error: Exception) -> str:
    """Return the reason to report for a self-check that raised `error`."""
    return NO_MEMORY_TO_CHECK if is_out_of_memory(error) else summarize_error(error)
