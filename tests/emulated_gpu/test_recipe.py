"""verl's recipe fits beside a replica, on each of its GPUs and in both of its phases.

The trainer is a stand-in for one of verl's ranks: torch's FSDP and AdamW with float32 shards,
bfloat16 arithmetic and gradient checkpointing. The spare memory is for what it leaves out: NCCL,
the CUDA contexts of the trainer and of vLLM, and a layer of the offloaded reference policy.
"""

from pathlib import Path

import pytest
import torch
import transformers
import yaml
from support.emulated_gpu.full_size import GIB, LLAMA_8B, save_sparse_checkpoint
from torch.distributed.device_mesh import init_device_mesh
from torch.distributed.fsdp import MixedPrecisionPolicy, fully_shard
from torch.testing._internal.distributed.fake_pg import FakeStore

from cluster import EngineConfig
from cluster.engine.footprint import estimate_footprint_gib

pytestmark = pytest.mark.cards("H100")
RECIPES = Path(__file__).parents[2] / "ops/examples/recipes"
RECIPE = yaml.safe_load((RECIPES / "verl_ppo.yaml").read_text())
N_RANKS = RECIPE["trainer"]["n_gpus_per_node"]
CHAT_TOKENS = RECIPE["data"]["max_prompt_length"] + RECIPE["data"]["max_response_length"]
VERL_CRITIC_TOKENS = 32_768
SPARE_GIB = 10


@pytest.fixture
def mesh():
    torch.distributed.init_process_group("fake", rank=0, world_size=N_RANKS, store=FakeStore())
    yield init_device_mesh("cuda", (N_RANKS,))
    torch.distributed.destroy_process_group()


class Learner:
    """One rank's shard of the actor or the critic, with its optimizer."""

    def __init__(self, architecture, mesh, settings, fsdp_key):
        with torch.device("meta"):
            self.model = architecture(transformers.LlamaConfig(**LLAMA_8B, use_cache=False))
        self.model.gradient_checkpointing_enable({"use_reentrant": False})
        precision = MixedPrecisionPolicy(torch.bfloat16, torch.float32)
        for part in (*self.model.model.layers, self.model):
            fully_shard(part, mesh=mesh, mp_policy=precision)
        self.model.to_empty(device="cuda").train()
        self.adam = torch.optim.AdamW(self.model.parameters())
        self.offloads = settings.get(fsdp_key, {}).get("optimizer_offload", False)
        self.n_chats = settings.get("ppo_max_token_len_per_gpu", VERL_CRITIC_TOKENS) // CHAT_TOKENS

    def update(self):
        """Run one micro-batch with Adam's states and earlier gradients on the GPU, as verl does."""
        for weight in self.model.parameters():
            weight.grad = torch.zeros_like(weight)
        self.adam.step()
        chats = torch.ones(self.n_chats, CHAT_TOKENS, dtype=torch.long, device="cuda")
        logits = self.model(chats).logits
        logits.backward(logits.detach())  # verl's loss also reuses the logits for their gradient.
        del logits
        self.adam.step()
        self.adam.zero_grad()
        if self.offloads:
            self.adam.state.clear()


def test_figure_the_verl_recipe_leaves_10_gib_beside_an_8b_reward_model(mesh, tmp_path):
    model = save_sparse_checkpoint(tmp_path, max_position_embeddings=131_072)
    left = torch.cuda.mem_get_info()[1] / GIB - estimate_footprint_gib(EngineConfig(model=model))
    policy = RECIPE["actor_rollout_ref"]
    actor = Learner(transformers.LlamaForCausalLM, mesh, policy["actor"], "fsdp_config")
    critic = Learner(transformers.LlamaForTokenClassification, mesh, RECIPE["critic"], "fsdp")
    torch.cuda.reset_peak_memory_stats()
    critic.update()
    actor.update()
    torch.cuda.empty_cache()
    peak, kept = torch.cuda.max_memory_allocated() / GIB, torch.cuda.memory_reserved() / GIB
    vllm = policy["rollout"]["gpu_memory_utilization"] * torch.cuda.mem_get_info()[1] / GIB
    print(
        f"\nverl's recipe: an update takes {peak:.1f} GiB and leaves {left - peak:.1f}; generation "
        f"takes {kept:.1f} + {vllm:.1f} and leaves {left - kept - vllm:.1f}"
    )
    assert left - peak >= SPARE_GIB
    assert left - kept - vllm >= SPARE_GIB
