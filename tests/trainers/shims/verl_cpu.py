"""A verl plugin (VERL_USE_EXTERNAL_MODULES) that computes on the CPU but reserves Ray's "GPU"."""

import contextlib
import importlib

import torch
from after_import import after_import
from verl.plugin.platform.platform_cuda import PlatformCUDA
from verl.plugin.platform.platform_manager import set_platform


def nothing(*_, **__):
    return 0


class Device:
    """torch.cpu, plus the calls that verl expects of torch.cuda."""

    empty_cache = ipc_collect = set_device = reset_peak_memory_stats = nothing
    memory_allocated = memory_reserved = max_memory_allocated = max_memory_reserved = nothing
    get_rng_state = staticmethod(torch.get_rng_state)
    set_rng_state = staticmethod(torch.set_rng_state)

    def mem_get_info(self, *_):
        return 2**30, 2**30

    def get_device_name(self, *_):
        return "CPU"

    def __getattr__(self, name):
        return getattr(torch.cpu, name)


class Platform(PlatformCUDA):  # inherits what verl asks of Ray
    device_name = "cpu"
    device_module = Device()
    set_device = synchronize = empty_cache = set_allocator_settings = nothing

    def is_available(self):
        return True

    def current_device(self):
        return "cpu"

    def communication_backend_name(self):
        return "gloo"

    def nvtx_range(self, msg):
        return contextlib.nullcontext()


set_platform(Platform())

# verl would ask for the backend "cpu:gloo,cpu:gloo".
_init_group = torch.distributed.init_process_group
torch.distributed.init_process_group = lambda backend=None, **options: _init_group(
    "gloo", **options
)


@after_import("verl.utils.model")
def _(module):  # The critic's loader insists on flash attention.
    from transformers import AutoModelForTokenClassification as Critic

    load = Critic.from_pretrained
    Critic.from_pretrained = lambda *a, **k: load(*a, **k | {"attn_implementation": "sdpa"})


@after_import("verl.workers.engine.fsdp.transformer_impl")
def _(module):  # The reference policy would be offloaded to pinned memory.
    module.CPUOffloadPolicy = lambda **_: None


@after_import("verl.workers.rollout.base")
def _(module):
    module._ROLLOUT_REGISTRY["vllm", "async"] = "verl_rollout.WeightSender"


@after_import("verl.workers.rollout.replica")
def _(module):
    module.RolloutReplicaRegistry.register(
        "vllm", lambda: importlib.import_module("verl_rollout").Replica
    )


@after_import("verl.trainer.ppo.core_algos")
def _(module):
    random = torch.Generator().manual_seed(0)

    @module.register_adv_est("shuffled_grpo")
    def shuffled_grpo(token_level_rewards, **options):
        """The control of check_learning.py: each sample gets the reward of a random one."""
        order = torch.randperm(len(token_level_rewards), generator=random)
        return module.compute_grpo_outcome_advantage(token_level_rewards[order], **options)
