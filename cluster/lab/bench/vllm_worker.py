"""vLLM worker: scores lists of token ids in an interpreter that has vLLM.

`vllm_process.py` runs this file as a script, so it imports nothing from this project. Each line on
stdin is JSON: a list of id lists, or "reset" to clear the prefix cache. The first line on stdout is
{"version": ...}, and each request then gets one line, {"rewards": [...], "cpu_s": ...,
"seconds": ...}, with the CPU seconds that this process has used so far, and the time of
vLLM's call.
"""

from __future__ import annotations

import json
import os
import sys
import time
from importlib import import_module
from importlib.util import find_spec
from typing import Any

QWEN35 = "Qwen3_5ForCausalLM"


def main(checkpoint: str, options: dict[str, Any]) -> None:
    """Serve requests until stdin is closed."""
    del sys.path[0]  # vLLM must not import the modules of this folder.
    responses = os.fdopen(os.dup(1), "w", buffering=1)
    os.dup2(2, 1)  # Whatever libraries print goes to stderr.
    os.environ.setdefault("VLLM_CPU_KVCACHE_SPACE", "2")
    os.environ.setdefault("VLLM_NO_USAGE_STATS", "1")
    os.environ.setdefault("VLLM_HOST_IP", "127.0.0.1")
    os.environ.setdefault("VLLM_ENABLE_V1_MULTIPROCESSING", "0")
    import torch
    import vllm  # type: ignore[import-not-found, unused-ignore]
    from vllm.pooling_params import (  # type: ignore[import-not-found, unused-ignore]
        PoolingParams,
    )

    if QWEN35 in json.dumps(options) and find_spec("torchvision") is None:
        _register_qwen35_without_torchvision(vllm.ModelRegistry)
    defaults = {"runner": "pooling", "convert": "classify", "enable_prefix_caching": True}
    llm: Any = vllm.LLM(checkpoint, **(defaults | options))
    params = PoolingParams(task="classify", use_activation=False)
    version = f"{vllm.__version__}, {torch.get_num_threads()} threads"
    print(json.dumps({"version": version}), file=responses)
    for request in map(json.loads, sys.stdin):
        outputs = []
        seconds = 0.0
        if request == "reset":
            llm.reset_prefix_cache()
        else:
            prompts = [vllm.TokensPrompt(prompt_token_ids=ids) for ids in request]
            started = time.perf_counter()
            outputs = llm.classify(prompts, pooling_params=params, use_tqdm=False)
            seconds = time.perf_counter() - started
        rewards = [float(output.outputs.probs[0]) for output in outputs]
        response = {"rewards": rewards, "cpu_s": time.process_time(), "seconds": seconds}
        print(json.dumps(response), file=responses)


def _register_qwen35_without_torchvision(registry: Any) -> None:
    """Import vLLM's Qwen3.5 with PIL's image processor, which a text model never calls.

    Registering the class keeps vLLM from importing it again in a subprocess.
    """
    package = "transformers.models.qwen2_vl"
    with_pil = import_module(f"{package}.image_processing_pil_qwen2_vl")
    sys.modules[f"{package}.image_processing_qwen2_vl"] = with_pil
    models = import_module("vllm.model_executor.models.qwen3_5")
    registry.register_model(QWEN35, getattr(models, QWEN35))


if __name__ == "__main__":
    main(sys.argv[1], json.loads(sys.argv[2]))
