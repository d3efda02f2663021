"""The vLLM process of a replica: runs `vllm.LLM` and answers the calls of `process.py`.

This file runs as a script and imports nothing from this package. Its argument is the file
descriptor of a connection. Each request is (method, arguments), and each response is (result, error
message). The process exits when its parent does, so a killed replica leaves no GPU memory in use.
"""

from __future__ import annotations

import gc
import math
import os
import signal
import sys
import threading
import traceback
import uuid
from multiprocessing import resource_tracker
from multiprocessing.connection import Connection
from typing import Any


class Worker:
    """The methods that the replica calls."""

    def __init__(self) -> None:
        self._llm: Any = None
        self._adapters: dict[str, Any] = {}
        self._staged: list[tuple[str, Any]] = []
        self._released_bytes = 0

    def run_transformers(
        self, folder: str, device: str, dtype: str, head: Any, sequences: list[Any]
    ) -> list[float]:
        """Score `sequences` with Transformers and the weight `head`, then free the device."""
        import torch
        from torch.nn.attention import SDPBackend, sdpa_kernel
        from transformers import AutoModel

        placement = "cpu" if device == "cpu" else "auto"
        model = AutoModel.from_pretrained(folder, dtype=dtype, device_map=placement)
        # `sdpa` drops the cap. Other models keep it, because `eager` can overflow in float16.
        if getattr(model.config.get_text_config(), "attn_logit_softcapping", None):
            model.set_attn_implementation("eager")
        # vLLM's attention does not use cuDNN, so a broken installation must not refuse the model.
        kernels = [SDPBackend.FLASH_ATTENTION, SDPBackend.EFFICIENT_ATTENTION, SDPBackend.MATH]
        with torch.inference_mode(), sdpa_kernel(kernels):
            inputs = [torch.tensor(ids, device=model.device).long()[None] for ids in sequences]
            states = [model(ids, use_cache=False)[0][0, -1].float().cpu() for ids in inputs]
        del model, inputs
        gc.collect()
        if device != "cpu":
            # cuBLAS's small workspace would keep a whole block of the freed weights reserved.
            if hasattr(torch._C, "_cuda_clearCublasWorkspaces"):
                torch._C._cuda_clearCublasWorkspaces()
            torch.cuda.empty_cache()
        return [float(state @ torch.tensor(head)) for state in states]

    def load(self, device: str, options: dict[str, Any]) -> dict[str, Any]:
        """Start vLLM with the arguments `options`, and describe what it runs on."""
        import torch
        import vllm
        from vllm.config import PoolerConfig
        from vllm.platforms import current_platform

        if current_platform.device_type != device:
            raise RuntimeError(
                f"the replica's device is {device}, but the installed vLLM runs on "
                f"{current_platform.device_type or 'no device of this node'}"
            )
        # Otherwise a sentence-transformers config in the model's folder selects the pooling.
        pooler = PoolerConfig(seq_pooling_type="LAST")
        self._llm = vllm.LLM(runner="pooling", convert="classify", pooler_config=pooler, **options)
        cpu = f"cpu {torch.backends.cpu.get_cpu_capability()}, {torch.get_num_threads()} threads"
        return {
            "version": vllm.__version__,
            "hardware": cpu if device == "cpu" else torch.cuda.get_device_name(),
            "prefix_cache": self._llm.llm_engine.vllm_config.cache_config.enable_prefix_caching,
            "rank_pids": self._llm.collective_rpc(_get_pid),
        }

    def add_adapter(self, name: str, folder: str) -> None:
        from vllm.lora.request import LoRARequest

        self._adapters[name] = LoRARequest(name, len(self._adapters) + 1, folder)
        self._llm.llm_engine.add_lora(self._adapters[name])

    def score(
        self, sequences: list[Any], adapters: list[str], use_cache: bool = True
    ) -> list[tuple[float, int]]:
        """Return each sequence's raw logit, and how many of its tokens were cached.

        Attention multiplies unused cache slots by zero, so a NaN that one sequence leaves in the KV
        cache also reaches others, even in later batches. The cache is therefore erased after a NaN,
        and each affected sequence is scored again alone.
        """
        results = self._classify(sequences, adapters, use_cache)
        if failed := [i for i, (logit, _) in enumerate(results) if not math.isfinite(logit)]:
            self._erase_cache()
        for i in failed:
            (results[i],) = self._classify([sequences[i]], [adapters[i]], use_cache)
            if not math.isfinite(results[i][0]):
                self._erase_cache()
        return results

    def _erase_cache(self) -> None:
        self._reset_prefix_cache()
        self._llm.collective_rpc(_zero_kv_cache)

    def _reset_prefix_cache(self) -> None:
        if not self._llm.reset_prefix_cache():
            raise RuntimeError("vLLM did not reset its prefix cache")

    def _classify(
        self, sequences: list[Any], adapters: list[str], use_cache: bool
    ) -> list[tuple[float, int]]:
        from vllm import PoolingParams

        prompts = [{"prompt_token_ids": ids.tolist()} for ids in sequences]
        if not use_cache:
            prompts = [prompt | {"cache_salt": uuid.uuid4().hex} for prompt in prompts]
        outputs = self._llm.encode(
            prompts,
            PoolingParams(use_activation=False),  # The default applies a sigmoid.
            pooling_task="classify",
            lora_request=[self._adapters[name] if name else None for name in adapters],
            use_tqdm=False,
        )
        return [(output.outputs.data.item(), output.num_cached_tokens) for output in outputs]

    def stage(self, name: str, dtype: str, shape: tuple[int, ...], raw: Any) -> None:
        """Keep one tensor of a weight update in host memory until `reload_weights`."""
        import torch

        tensor = torch.from_numpy(raw.copy()).view(getattr(torch, dtype)).reshape(shape)
        self._staged.append((name, tensor))

    def reload_weights(self) -> None:
        """Replace all weights with the staged tensors, and forget what the old ones computed."""
        tensors = self._staged
        self._staged = []
        self._llm.collective_rpc("reload_weights", kwargs={"weights_iterator": tensors})
        self._reset_prefix_cache()

    def sleep(self) -> None:
        before = _read_free_gpu_bytes()
        self._llm.sleep(level=1)
        self._released_bytes = _read_free_gpu_bytes() - before

    def wake(self) -> int:
        """Wake up and return 0, or stay asleep and return the bytes of GPU memory that are missing.

        vLLM does not recover from running out of memory while it wakes up.
        """
        missing = max(0, self._released_bytes - _read_free_gpu_bytes())
        if not missing:
            self._llm.wake_up()
        return missing


def _get_pid(vllm_worker: Any) -> int:
    return os.getpid()


def _zero_kv_cache(vllm_worker: Any) -> None:
    import torch

    with torch.inference_mode():
        for cache in vllm_worker.model_runner.kv_caches:
            cache.zero_()


def _read_free_gpu_bytes() -> int:
    import torch

    return torch.cuda.mem_get_info()[0] if torch.cuda.is_initialized() else 0  # type: ignore[no-untyped-call]


def _exit_with_parent() -> None:
    os.read(0, 1)  # The parent never writes to this pipe, so the read ends when the parent does.
    os._exit(1)


def _keep_signal_mask() -> None:
    """Keep a job's SIGTERM blocked. The helper that `spawn` starts for the ranks unblocks it."""
    blocked = signal.pthread_sigmask(signal.SIG_BLOCK, ())
    if signal.SIGTERM in blocked:
        resource_tracker.ensure_running()
        signal.pthread_sigmask(signal.SIG_SETMASK, blocked)


def main(connection: Connection) -> None:
    """Answer requests until one fails. vLLM's state is unknown after a failure."""
    _keep_signal_mask()
    threading.Thread(target=_exit_with_parent, daemon=True).start()
    worker = Worker()
    while True:
        method, arguments = connection.recv()
        try:
            connection.send((getattr(worker, method)(*arguments), ""))
        except Exception as error:
            traceback.print_exc()
            connection.send((None, f"{type(error).__name__}: {error}"))
            return


if __name__ == "__main__":
    main(Connection(int(sys.argv[1])))
