"""verl's recipe fits beside a replica, on each of its GPUs and in both of its phases.

The trainer is a stand-in for one of verl's ranks: torch's FSDP and AdamW with float32 shards,
bfloat16 arithmetic and gradient checkpointing. The spare memory is for what it leaves out: NCCL,
the CUDA contexts of the trainer and of vLLM, and a layer of the offloaded reference policy.
"""

import gc
from pathlib import Path

import pytest
import torch
import transformers
import yaml
from support.emulated_gpu.full_size import GIB, LLAMA_8B, get_variable, save_sparse_checkpoint
from support.scoring import load_engine, rewards, unrelated
from torch.distributed.device_mesh import init_device_mesh
from torch.distributed.fsdp import MixedPrecisionPolicy, fully_shard
from torch.testing._internal.distributed.fake_pg import FakeStore

from cluster import EngineConfig
from cluster.engine.startup.footprint import estimate_footprint_gib

pytestmark = pytest.mark.cards("H100")
RECIPES = Path(__file__).parents[2] / "ops/examples/recipes"
RECIPE = yaml.safe_load((RECIPES / "verl_ppo.yaml").read_text())
N_RANKS = RECIPE["trainer"]["n_gpus_per_node"]
CHAT_TOKENS = RECIPE["data"]["max_prompt_length"] + RECIPE["data"]["max_response_length"]
VERL_CRITIC_TOKENS = 32_768
SPARE_GIB = 10
QWEN3_8B = LLAMA_8B | {"vocab_size": 151_936, "intermediate_size": 12_288, "num_hidden_layers": 36}
CONTEXTS_GIB = 3
"""An estimate for the CUDA contexts of verl's processes, and for NCCL."""


@pytest.fixture
def mesh():
    torch.distributed.init_process_group("fake", rank=0, world_size=N_RANKS, store=FakeStore())
    yield init_device_mesh("cuda", (N_RANKS,))
    torch.distributed.destroy_process_group()


class Learner:
    """One rank's shard of the actor or the critic, with its optimizer."""

    def __init__(self, architecture, mesh, settings, fsdp_key, shapes=LLAMA_8B):
        with torch.device("meta"):
            self.model = architecture(architecture.config_class(**shapes, use_cache=False))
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

    peak = torch.cuda.max_memory_allocated() / GIB
    kept = torch.cuda.memory_reserved() / GIB
    vllm = policy["rollout"]["gpu_memory_utilization"] * torch.cuda.mem_get_info()[1] / GIB
    print(
        f"\nverl's recipe: an update takes {peak:.1f} GiB and leaves {left - peak:.1f}; generation "
        f"takes {kept:.1f} + {vllm:.1f} and leaves {left - kept - vllm:.1f}"
    )

    assert left - peak >= SPARE_GIB
    assert left - kept - vllm >= SPARE_GIB


@pytest.mark.usefixtures("_unlimited")
def test_figure_verls_qwen3_example_fits_only_by_taking_turns(mesh, llama_8b):
    """Each side runs while the driver counts what the other was measured to hold."""
    total = torch.cuda.mem_get_info()[1]
    others = get_variable("foreign_bytes")
    vllm = int(0.8 * total)
    others.value = CONTEXTS_GIB * GIB
    settings = {"ppo_max_token_len_per_gpu": 24_576}
    actor = Learner(transformers.Qwen3ForCausalLM, mesh, settings, "fsdp_config", QWEN3_8B)
    kept = []
    for _ in range(3):
        actor.update()
        torch.cuda.empty_cache()
        kept.append(torch.cuda.memory_reserved())
    del actor
    gc.collect()
    torch.cuda.empty_cache()

    config = {"device": "cuda", "max_tokens": 8192}
    limit = estimate_footprint_gib(EngineConfig(model=llama_8b, **config))
    engine = load_engine(llama_8b, max_memory_gib=limit, **config)
    engine.sleep()
    for n_bytes in kept:
        others.value = CONTEXTS_GIB * GIB + n_bytes
        engine.wake()
        rewards(engine, unrelated(*[1000] * 16))
        assert torch.cuda.mem_get_info()[0] < vllm
        engine.sleep()
        spare = torch.cuda.mem_get_info()[0] - vllm
        assert spare > 0
    print(f"\nQwen3-8B keeps {kept[-1] / GIB:.1f} GiB; generation leaves {spare / GIB:.1f}")
