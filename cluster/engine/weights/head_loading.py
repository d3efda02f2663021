"""Loading of a custom reward head from the raw tensors of a checkpoint."""

from __future__ import annotations

from collections.abc import Callable
from dataclasses import replace
from typing import Any

import torch
from torch import Tensor

from cluster.checkpoint.head_detection import find_head_files
from cluster.checkpoint.heads.heads import (
    HEAD_DESCRIPTION_FILE,
    LANGUAGE_HEADS,
    LOGITS,
    Head,
    is_tensor_of_head,
)
from cluster.checkpoint.tensor_files import read_shapes, read_tensors
from cluster.checkpoint.tensor_names import find_wrapper_prefix
from cluster.config import EngineConfig
from cluster.encoding.tokenizer import load_tokenizer
from cluster.engine.weights.head_layers import RewardHead, TokenRows
from cluster.errors import ModelRefused


def load_head(head: Head, module: Any, config: EngineConfig) -> RewardHead:
    """Build the layers of the custom reward head `head` from the files of `config.model`.

    Raises:
        ModelRefused: The saved tensors do not match the description.
    """
    in_float32 = "float32" in (head.dtype, config.head_dtype)
    dtype: torch.dtype = torch.float32 if in_float32 else getattr(torch, config.dtype)
    saved = read_head_tensors(config, lambda name: is_tensor_of_head(head, name))
    if head.optional_tokens:
        head = _drop_unknown_tokens(head, config)
    rows = None
    if head.tokens:
        saved, rows = _select_token_rows(head, module, config, dtype)
    tensors = {
        name: tensor.to(dtype) if name.endswith((".weight", ".bias")) else tensor
        for name, tensor in saved.items()
    }
    try:
        layers = RewardHead(head, tensors)
        layers.token_rows = rows
        return layers
    except KeyError as missing:
        cause = f"the checkpoint has no tensor {missing}"
    except (RuntimeError, ValueError, IndexError) as error:
        cause = str(error)
    raise ModelRefused(
        f"cannot load the reward head of {config.model!r}: {cause}. Describe the head that the "
        f"checkpoint contains in {HEAD_DESCRIPTION_FILE} in its folder, or correct --head"
    )


def read_head_tensors(config: EngineConfig, wanted: Callable[[str], bool]) -> dict[str, Tensor]:
    """Read the tensors whose names satisfy `wanted` from the files that may contain the head.

    The prefixes that torch.compile and DDP add are removed from the names first.
    """
    tensors = {}
    for path in find_head_files(config):
        wrapper = find_wrapper_prefix(read_shapes(path))
        names = {saved for saved in read_shapes(path) if wanted(saved.removeprefix(wrapper))}
        for saved, tensor in read_tensors(path, names.__contains__).items():
            tensors[saved.removeprefix(wrapper)] = tensor
    return tensors


def _drop_unknown_tokens(head: Head, config: EngineConfig) -> Head:
    vocabulary = load_tokenizer(config).get_vocab()
    tokens = {token: weight for token, weight in head.tokens.items() if token in vocabulary}
    objectives = tuple(name for name in head.objectives if name in tokens)
    return replace(head, tokens=tokens, objectives=objectives) if tokens else head


def _select_token_rows(
    head: Head, module: Any, config: EngineConfig, dtype: torch.dtype
) -> tuple[dict[str, Tensor], TokenRows]:
    """Return the LM head's weights for the tokens whose logits give the reward (`head.tokens`).

    A model with tied weights may store no LM head; its input embedding is used then.

    Raises:
        ModelRefused: The model has no LM head, scales its logits, or lacks one of the tokens.
    """
    text_config = module.config.get_text_config()
    scaling_keys = "logits_scaling", "logit_scale", "lm_head_multiplier"
    if any(getattr(text_config, name, None) for name in scaling_keys):
        raise ModelRefused(
            f"{config.model!r} scales its logits, which is not supported for a reward "
            "head that reads token logits (`tokens`); use another checkpoint, or a head with its "
            "own weights (`layers` in the head's JSON description)"
        )
    vocabulary = load_tokenizer(config).get_vocab()
    if unknown := [token for token in head.tokens if token not in vocabulary]:
        raise ModelRefused(
            f"the reward head reads the logit of the token {unknown[0]!r}, which is not in the "
            f"vocabulary of {config.model!r}; check --head, or correct the `tokens` list in the "
            "head's JSON description"
        )
    saved = read_head_tensors(config, lambda name: name.partition(".")[0] in LANGUAGE_HEADS)
    embedding = module.get_input_embeddings().weight.detach()
    is_tied = bool(getattr(text_config, "tie_word_embeddings", False))
    if not saved and is_tied:
        saved = {"lm_head.weight": embedding}
    if not saved:
        raise ModelRefused(
            f"the reward head reads token logits (`tokens`), but {config.model!r} has no language "
            "model head; use a causal LM checkpoint or a head with `layers`"
        )
    ids = [vocabulary[token] for token in head.tokens]
    rows = {f"{LOGITS}.{name.rpartition('.')[2]}": tensor[ids] for name, tensor in saved.items()}
    if is_tied and not embedding.is_meta:  # A saved LM head counts even if the config ties it.
        own = rows.get(f"{LOGITS}.weight", embedding[ids])
        stored = getattr(torch, config.dtype)
        is_tied = torch.equal(own.cpu().to(stored), embedding[ids].cpu().to(stored))
    shapes = {name: tuple(tensor.shape) for name, tensor in saved.items()}
    softcap = getattr(text_config, "final_logit_softcapping", None)
    ids_by_token = dict(zip(head.tokens, ids, strict=True))
    return rows, TokenRows(ids_by_token, shapes, is_tied, dtype, softcap)
