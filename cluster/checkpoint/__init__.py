"""Checkpoint files: the functions that other packages use. None of them loads weights.

They run in any process that inspects a model, including a client actor and a command. This package
may import `data` and the layers below it.
"""

import cluster.openmp  # noqa: F401
from cluster.checkpoint.checkpoint import (
    load_config,
    resolve_load_dtype,
    resolve_max_tokens,
)
from cluster.checkpoint.head_detection import (
    VALUE_HEAD,
    find_value_head_file,
    has_own_head,
    is_headless,
    is_token_classifier,
    require_reward_head,
    resolve_custom_head,
)
from cluster.checkpoint.input_format import (
    BOS_KEY,
    ENDING_KEY,
    InputFormat,
    resolve_bos_policy,
    resolve_input_format,
)
from cluster.checkpoint.model_files import (
    build_adapter_configs,
    download,
    fetch,
    find_base_model,
    is_encoder,
    list_weight_files,
    locate,
    pin,
    read_chat_template,
    read_config_json,
    reject_unreachable,
    resolve_model_folder,
)
from cluster.checkpoint.revisions import (
    LOCAL_REVISION_PREFIX,
    append_quantization,
    compute_revision,
    fingerprint_local_folders,
    identify_adapter,
)
from cluster.checkpoint.tensor_files import read_shapes
from cluster.checkpoint.tensor_names import (
    build_key_mapping,
    find_wrapper_prefix,
    get_head_layer_name,
    is_internlm2,
    read_tensor_shapes,
)
from cluster.config import BUILT_IN_MODELS

__all__ = [
    "BOS_KEY",
    "BUILT_IN_MODELS",
    "ENDING_KEY",
    "LOCAL_REVISION_PREFIX",
    "VALUE_HEAD",
    "InputFormat",
    "append_quantization",
    "build_adapter_configs",
    "build_key_mapping",
    "compute_revision",
    "download",
    "fetch",
    "find_base_model",
    "find_value_head_file",
    "find_wrapper_prefix",
    "fingerprint_local_folders",
    "get_head_layer_name",
    "has_own_head",
    "identify_adapter",
    "is_encoder",
    "is_headless",
    "is_internlm2",
    "is_token_classifier",
    "list_weight_files",
    "load_config",
    "locate",
    "pin",
    "read_chat_template",
    "read_config_json",
    "read_shapes",
    "read_tensor_shapes",
    "reject_unreachable",
    "require_reward_head",
    "resolve_bos_policy",
    "resolve_custom_head",
    "resolve_input_format",
    "resolve_load_dtype",
    "resolve_max_tokens",
    "resolve_model_folder",
]
