"""Sends rollouts through each trainer's own dataset and reward code, configured as the docs say.

Each function returns one reward per rollout. Stored token ids replace the trainer's GPU generator.
"""

import asyncio
import json
from collections.abc import Sequence
from pathlib import Path
from types import SimpleNamespace
from typing import Any, NamedTuple

RECIPES = Path(__file__).resolve().parents[3] / "ops/examples/recipes"


class Rollout(NamedTuple):
    """A prompt's messages, and the ids that the policy generated, with its stop token if any."""

    prompt: list[dict[str, str]]
    ids: list[int]


class Chat(NamedTuple):
    """A whole conversation, as the reference scores it."""

    messages: list[dict[str, Any]]
    tools: Sequence[dict[str, Any]] = ()


def call_openrlhf(
    rollouts: Sequence[Rollout], tokenizer: Any, remote_url: str, templated: bool, max_len: int
) -> list[float]:
    from openrlhf.datasets.prompts_dataset import preprocess_data
    from openrlhf.utils.agent import SingleTurnAgentExecutor

    executor = SingleTurnAgentExecutor(remote_url)

    async def run(rollout: Rollout) -> float:
        async def generate(*_: Any, **__: Any) -> Any:
            output = SimpleNamespace(token_ids=rollout.ids, finish_reason="stop")
            return SimpleNamespace(outputs=[output])

        row = {"input": rollout.prompt if templated else rollout.prompt[0]["content"]}
        template = tokenizer.apply_chat_template if templated else None
        prompt, label = preprocess_data(row, apply_chat_template=template)
        sampling = SimpleNamespace(max_tokens=64, logprobs=None)
        engine = SimpleNamespace(generate=generate)
        reward = (await executor.execute(prompt, label, sampling, max_len, tokenizer, engine))[
            "reward"
        ]
        return float(reward[0])

    return gather(run, rollouts)


def call_slime(
    rollouts: Sequence[Rollout], tokenizer: Any, work: Path, label: str | None = None, **flags: str
) -> list[float]:
    from slime.rollout import rm_hub
    from slime.utils.data import Dataset

    file = work / "slime.jsonl"
    file.write_text("".join(json.dumps({"text": each.prompt}) + "\n" for each in rollouts))
    samples = Dataset(str(file), tokenizer, None, None, apply_chat_template=True).samples
    for sample, rollout in zip(samples, rollouts, strict=True):
        sample.response = tokenizer.decode(rollout.ids)
        sample.label = label
    samples[0].custom_rm_path = flags.get("custom_rm_path")  # as slime does in evaluation
    args = SimpleNamespace(
        **{"custom_rm_path": None, "hf_checkpoint": tokenizer.name_or_path} | flags
    )

    async def run() -> list[float]:
        alone = [await rm_hub.async_rm(args, sample) for sample in samples]
        assert alone == await rm_hub.batched_async_rm(args, samples)
        await rm_hub._get_shared_session().close()
        return alone

    return asyncio.run(run())


def call_verl(rollouts: Sequence[Rollout], policy: str, work: Path) -> list[float]:
    return run_verl(
        [each.prompt for each in rollouts], [each.ids for each in rollouts], policy, work
    )


def run_verl(
    prompts: Sequence[Any],
    turns: Sequence[list[int]],
    policy: str,
    work: Path,
    overrides: Sequence[str] = (),
    recipe: bool = True,
) -> list[float]:
    """Run verl's agent loop on each prompt. `turns` are the ids of all generations, in order.

    The overrides apply to our recipe, or else to verl's default config.
    """
    from hydra import compose, initialize_config_dir, initialize_config_module
    from verl import DataProto
    from verl.experimental.agent_loop import AgentLoopWorker
    from verl.experimental.reward_loop import RewardLoopWorker, migrate_legacy_reward_impl
    from verl.utils.dataset.rl_dataset import RLHFDataset, collate_fn
    from verl.workers.rollout.replica import TokenOutput

    file = work / "verl.jsonl"
    # As in verl's GSM8K example, `question` is not the prompt that the policy sees.
    extra = {"question": "Another question?", "index": 0}
    rows = (
        {
            "prompt": prompt,
            "data_source": "chat",
            "reward_model": {"ground_truth": "12"},
            "extra_info": extra if recipe else {**extra, "prompt": prompt},
        }
        for prompt in prompts
    )
    file.write_text("".join(json.dumps(row) + "\n" for row in rows))
    with (
        initialize_config_dir(str(RECIPES), version_base=None)
        if recipe
        else initialize_config_module("verl.trainer.config", version_base=None)
    ):
        settings = [f"actor_rollout_ref.model.path={policy}", *overrides]
        settings.append("actor_rollout_ref.rollout.name=vllm")  # required, but never started
        config = compose("verl_ppo" if recipe else "ppo_trainer", settings)
    config = migrate_legacy_reward_impl(config)
    script = iter(turns)

    async def run() -> list[float]:
        async def generate(**_: Any) -> Any:
            return TokenOutput(token_ids=next(script))

        method = SimpleNamespace(remote=RewardLoopWorker(config).compute_score)
        server = SimpleNamespace(generate=generate)
        workers = [SimpleNamespace(compute_score=method)]
        agent = AgentLoopWorker(config, server, None, workers)
        data = RLHFDataset(str(file), agent.tokenizer, config.data)
        rewards = []
        for i in range(len(prompts)):
            batch = await agent.generate_sequences(
                DataProto.from_single_dict(collate_fn([data[i]]))
            )
            rewards.append(batch.batch["rm_scores"].sum().item())
        return rewards

    return asyncio.run(run())


def train_with_trl(
    prompts: Sequence[Any], policy: str, work: Path
) -> tuple[list[Rollout], list[float]]:
    """Run a step of GRPO, and return the rollouts that it generated with their rewards."""
    from datasets import Dataset
    from trl import GRPOConfig, GRPOTrainer

    from cluster.integrations.trl import reward_cluster

    rollouts = []
    rewards = []

    class Recording(GRPOTrainer):
        def _calculate_rewards(self, inputs: Any, asked: Any, completions: Any, ids: Any) -> Any:
            found = super()._calculate_rewards(inputs, asked, completions, ids)
            rollouts.extend(map(Rollout, asked, ids))
            rewards.extend(found[:, 0].tolist())
            return found

    config = GRPOConfig(
        str(work / "trl"),
        num_generations=2,
        per_device_train_batch_size=2 * len(prompts),
        max_completion_length=24,
        max_steps=1,
        use_cpu=True,
        bf16=False,
        report_to="none",
        save_strategy="no",
    )
    data = Dataset.from_list([{"prompt": prompt} for prompt in prompts])
    Recording(policy, reward_cluster, args=config, train_dataset=data).train()
    return rollouts, rewards


def gather(run: Any, rollouts: Sequence[Rollout]) -> list[float]:
    async def run_all() -> list[float]:
        return list(await asyncio.gather(*map(run, rollouts)))

    return asyncio.run(run_all())
