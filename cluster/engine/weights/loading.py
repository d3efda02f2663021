"""Loading of a checkpoint's weights, reward head and adapter through Transformers."""

from __future__ import annotations

import copy
from typing import Any

import torch

from cluster.checkpoint import internlm2, load_config
from cluster.checkpoint.formats import get_quantization_method, request_dequantization
from cluster.checkpoint.head_detection import (
    has_adapter_score,
    has_own_head,
    is_headless,
    resolve_custom_head,
)
from cluster.checkpoint.model_files import (
    download,
    find_base_model,
    has_bundled_adapter,
    is_encoder,
    resolve_model_folder,
)
from cluster.checkpoint.quantized_checkpoints import ACTIVATION_SCALES, require_dequantizable
from cluster.checkpoint.tensor_names import build_key_mapping, is_internlm2
from cluster.config import EngineConfig
from cluster.engine.weights.adapter_loading import (
    add_adapter,
    add_adapter_with_embeddings,
    hide_bundled_adapter,
    silence_loading_logs,
)
from cluster.engine.weights.fp8 import find_quantizable_paths
from cluster.engine.weights.head_loading import load_head, read_head_tensors
from cluster.engine.weights.load_checks import (
    CHANGES_BASE_MESSAGE,
    changes_base,
    reject_missing_tensors,
    require_compatible_adapter,
    require_exact_tensors,
    require_loadable,
)
from cluster.engine.weights.read_only import ReadOnlyError, read_only
from cluster.errors import ModelRefused


def load_module(config: EngineConfig, dtype: torch.dtype, device: torch.device) -> Any:
    """Load the model through Transformers, with its adapter and its head.

    Raises:
        ModelRefused: The checkpoint is unreadable, has a missing, unused or wrongly shaped tensor,
            or needs custom code that is not trusted.
    """
    from transformers import AutoModelForSequenceClassification

    require_loadable(config)
    download(config)
    base = find_base_model(config)
    head = resolve_custom_head(config)
    full_model = base or config
    model_config = load_config(config)
    is_quantized = bool(get_quantization_method(model_config))
    if is_quantized:
        require_dequantizable(config)  # Repeated, because it needs the downloaded files.
    request_dequantization(model_config)
    try:
        with silence_loading_logs(), hide_bundled_adapter(full_model) as folder:
            module, report = AutoModelForSequenceClassification.from_pretrained(
                folder,
                config=model_config,
                key_mapping=build_key_mapping(full_model),
                dtype=dtype,
                device_map={"": device},
                weights_only=True,
                use_kernels=False,  # Hub kernels would make rewards depend on the network.
                output_loading_info=True,
                ignore_mismatched_sizes=True,  # Mismatches are rejected below, by name.
                trust_remote_code=config.trust_remote_code and head is None,
            )
    except (OSError, ValueError, RuntimeError, ImportError) as error:
        raise ModelRefused(f"cannot load model {full_model.model!r}: {error}") from error
    except AttributeError as error:
        if model_config.get_text_config() is model_config:
            raise
        raise ModelRefused(
            f"cannot load model {full_model.model!r}: this version of Transformers cannot build a "
            f"classifier with its towers ({error}); run: pip install --upgrade transformers"
        ) from error
    if not is_encoder(config) and not hasattr(module, "score"):
        raise ModelRefused(
            f"cannot load {config.model!r} ({model_config.model_type}): it is neither a decoder "
            "with a `score` head nor a supported encoder model. Call it from a reward function "
            "instead"
        )
    module.config.name_or_path = module.name_or_path = str(resolve_model_folder(full_model))
    if is_quantized:
        unused = report["unexpected_keys"]
        report["unexpected_keys"] = {name for name in unused if not ACTIVATION_SCALES.search(name)}
    if is_internlm2(full_model):
        fused = read_head_tensors(
            full_model, lambda name: name.endswith(internlm2.FUSED_QKV_SUFFIX)
        )
        internlm2.split_attention(module, fused, report)
    if is_headless(config) or (base is not None and has_adapter_score(config) and head is None):
        reject_missing_tensors(full_model.model, report, new="score")
    else:
        require_exact_tensors(full_model.model, report, module, head)
    if base is not None or has_bundled_adapter(config):
        add_adapter_with_embeddings(module, config)
    if head is not None:
        module.score = load_head(head, module, config).to(device)
    return module


def check_tensors(config: EngineConfig) -> None:
    """Check a checkpoint's tensors by loading it on the meta device, which allocates no weights.

    A quantized checkpoint and an adapter that rewrites its base are skipped, because loading them
    needs the values of the tensors.

    Raises:
        ModelRefused: `load_module` would reject the checkpoint, or the model does not support
            `config.quantization`.
    """
    if not (get_quantization_method(load_config(config)) or changes_base(config)):
        module = load_module(config, getattr(torch, config.dtype), torch.device("meta"))
        if config.quantization:
            find_quantizable_paths(module, keeps_towers=config.images)


def load_adapter_on_shared_base(module: Any, config: EngineConfig, base: EngineConfig) -> Any:
    """Return a copy of `module` that shares its weights and has the adapter `config.model`.

    Args:
        module: The loaded base model, which is not modified.
        config: The adapter's config.
        base: The config from which `module` was loaded.

    Raises:
        ModelRefused: The adapter does not match the base, or would change its weights.
    """
    require_compatible_adapter(config, base)
    weights = {id(tensor): tensor for tensor in (*module.parameters(), *module.buffers())}
    adapted = copy.deepcopy(module, weights)  # deepcopy shares the tensors in its memo.
    head = resolve_custom_head(config) if has_own_head(config) else None
    if has_adapter_score(config):
        width = module.config.get_text_config().hidden_size
        adapted.score = torch.nn.Linear(width, 1, False, module.device, module.dtype)
    try:
        with read_only([*module.named_parameters(), *module.named_buffers()]):
            add_adapter(adapted, config)
    except ReadOnlyError as error:
        cause = f"loading it writes to {error}"
        raise ModelRefused(CHANGES_BASE_MESSAGE.format(config.model, cause)) from None
    for parameter in adapted.parameters():
        # The base may have been upcast to float32. Round the adapter as if it were loaded alone.
        if id(parameter) not in weights:
            parameter.data = parameter.data.to(getattr(torch, config.dtype))
    if head is not None:
        adapted.score = load_head(head, adapted, config).to(module.device)
    return adapted
