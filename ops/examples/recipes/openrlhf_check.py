"""Dry run of openrlhf_ppo.sh without a GPU: checks that OpenRLHF gets the service's rewards.

Usage, in OpenRLHF's environment: CHECK=1 bash openrlhf_ppo.sh [FLAG ...]

OpenRLHF's entry point parses and validates the flags. Its dataset, agent executor and GAE then
build one batch. Fixed responses replace vLLM, values and KL are zero, and nothing is trained.
"""
# mypy: disable-error-code="import-not-found"

import asyncio
import runpy
import sys
from itertools import cycle
from types import SimpleNamespace
from typing import Any
from unittest.mock import MagicMock, patch

import torch
from transformers import AutoTokenizer

from cluster import rewards_of
from cluster.integrations.service import hook_service

N_PROMPTS = 32
RESPONSES = [("7 + 5 = 12", True), ("Bananas.", True), ("", True), ("The answer is", False)]
"""Each response, and whether it ends with EOS before the length limit."""
GPU_ONLY_MODULES = ("vllm", "vllm.inputs", "vllm.utils", "openrlhf.models.ring_attn_utils")


async def check(args: Any) -> None:
    from openrlhf.datasets import PromptDataset
    from openrlhf.datasets.utils import blending_datasets
    from openrlhf.trainer.ppo_utils.experience_maker import RemoteExperienceMaker
    from openrlhf.trainer.ppo_utils.samples_generator import SamplesGenerator
    from openrlhf.utils.agent import SingleTurnAgentExecutor

    strategy = SimpleNamespace(args=args, print=print, is_rank_0=lambda: False)
    tokenizer: Any = AutoTokenizer.from_pretrained(args.actor.model_name_or_path)
    tokenizer.pad_token = tokenizer.pad_token or tokenizer.eos_token
    executor = SingleTurnAgentExecutor(args.reward.remote_url)
    longest = args.data.max_len

    async def sample(prompt: str, text: str, ends: bool) -> Any:
        ids = tokenizer.encode(text + tokenizer.eos_token * ends, add_special_tokens=False)
        output = SimpleNamespace(token_ids=ids, finish_reason="stop" if ends else "length")

        async def generate(*_: Any, **__: Any) -> Any:
            return SimpleNamespace(outputs=[output])

        engine = SimpleNamespace(generate=generate)
        sampling = SimpleNamespace(max_tokens=args.rollout.max_new_tokens, logprobs=None)
        response_data = await executor.execute(prompt, "", sampling, longest, tokenizer, engine)
        return SamplesGenerator._process_response_into_experience(
            None, response_data, max_len=longest
        )

    rows = blending_datasets(args.data.prompt_dataset, None, strategy, max_count=N_PROMPTS)
    requests = zip(PromptDataset(rows, tokenizer, strategy).prompts, cycle(RESPONSES))
    samples = await asyncio.gather(*(sample(prompt, *response) for prompt, response in requests))
    kl = SimpleNamespace(value=args.algo.kl.init_coef)
    maker = RemoteExperienceMaker(None, None, None, None, kl, strategy, tokenizer)
    batches = maker.split_rollout_samples(samples)
    for batch in batches:
        batch.kl = batch.values = torch.zeros(batch.action_mask.shape)
    returns: dict[int, float] = {}
    for batch in maker.compute_advantages_and_returns(batches):
        returns.update(zip(batch.index, batch.info["return"].tolist(), strict=True))
    chats = list(zip(rows[args.data.input_key], cycle(text for text, _ in RESPONSES)))
    gaps = [abs(returns[i] - one) for i, one in enumerate(rewards_of(hook_service().score(chats)))]
    print(f"{gaps.count(0)} of {len(gaps)} rewards equal the direct scores; gap {max(gaps):.2f}")
    sys.exit(any(gaps))


if __name__ == "__main__":
    sys.modules.update({name: MagicMock(__spec__=MagicMock()) for name in GPU_ONLY_MODULES})
    # Training begins with these two calls; the second one gets the validated flags.
    with patch("ray.init"), patch("openrlhf.utils.get_strategy", lambda a: asyncio.run(check(a))):
        runpy.run_module("openrlhf.cli.train_ppo_ray", run_name="__main__")
