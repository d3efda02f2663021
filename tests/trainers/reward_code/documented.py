"""Runs each trainer's code blocks from ops/docs/trainers.md with that trainer's own code.

Only the policy's name and the service's host are replaced in a block. Fixed responses stand in for
the GPU generator.

Each function yields a name, the rewards, and the configuration's `failed`. If that is not None, the
last response is too long to be scored.
"""

import asyncio
import json
import os
import re
import runpy
import shlex
import sys
import tomllib
import typing
from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor
from importlib import import_module
from pathlib import Path
from types import SimpleNamespace
from typing import Any
from unittest.mock import MagicMock

import ray
import torch
import typing_extensions
import yaml
from trainers.reward_code import calls
from transformers import modeling_utils  # noqa: F401  # before `stub` misleads it

PAGE = Path(__file__).resolve().parents[3] / "ops/docs/trainers.md"
PROMPT = [{"role": "user", "content": "What is 7 + 5?"}]
RESPONSES = ["7 + 5 = 12", "Bananas.", "It is 13, I think."]
WITH_LONG = [*RESPONSES, "word " * 9000 + "end"]
FAILED = -5.0
Results = Iterator[tuple[str, list[float], float | None]]


def read_blocks(trainer: str, policy: Any) -> list[str]:
    """Return the code blocks under a trainer's heading."""
    section = re.split(r"\n##+ ", PAGE.read_text().partition(f"\n### {trainer}\n")[2])[0]
    section = section.replace("Qwen/Qwen3-8B", policy.name_or_path)
    return re.findall(r"(?s)```\w+\n(.*?)```", section)


def read_arguments(command: str) -> list[str]:
    """Return the words of a shell command, except for the `...` that stands for the user's."""
    return [word for word in shlex.split(command.replace("\\\n", " ")) if word != "..."]


def read_flags(text: str) -> dict[str, str]:
    return {name.replace("-", "_"): value for name, value in re.findall(r"--(\S+) ([^\s`]+)", text)}


def read_row(trainer: str) -> str:
    """Return a trainer's row of the table of HTTP clients."""
    row = PAGE.read_text().partition(f"\n| {trainer} | ")[2].partition("\n")[0]
    return row.replace("http://host:8000", os.environ["REWARD_CLUSTER_URL"])


def stub(*modules: str) -> None:
    """Replace packages that a trainer imports, but does not use to compute rewards."""
    sys.modules.update({name: MagicMock(__spec__=MagicMock()) for name in modules})


def build_rollouts(policy: Any, texts: list[str]) -> list[calls.Rollout]:
    ids = (policy.encode(text + policy.eos_token, add_special_tokens=False) for text in texts)
    return [calls.Rollout(PROMPT, each) for each in ids]


def run_verl(policy: Any) -> Results:
    manager, function = (
        [word for word in read_arguments(block) if "=" in word]
        for block in read_blocks("verl", policy)
    )
    turns = [each.ids for each in build_rollouts(policy, WITH_LONG)]
    common = ["data.max_response_length=16384", "reward.num_workers=1"]
    cases = {"RewardManager": manager}
    rows = re.findall(r"(?m)^\| (`[\w`, ]+`) \| `(compute_score\w*)`", PAGE.read_text())
    for names, name in rows:
        for each in re.findall(r"`(\w+)`", names):
            choice = [f"reward.reward_manager.name={each}"]
            cases[each] = [*function, *choice, f"reward.custom_reward_function.name={name}"]
    join_ray()  # The manager `remote` starts actors.
    for case, overrides in cases.items():
        prompts, settings = [PROMPT] * len(turns), [*common, *overrides]
        rewards = calls.run_verl(
            prompts, turns, policy.name_or_path, Path(), settings, recipe=False
        )
        yield case, rewards, FAILED


def run_openrlhf(policy: Any) -> Results:
    [source] = read_blocks("OpenRLHF", policy)
    file = read_flags(source)["reward.remote_url"]
    Path(file).write_text(source)
    rollouts = build_rollouts(policy, WITH_LONG)
    yield file, calls.call_openrlhf(rollouts, policy, file, True, 16384), FAILED


def run_slime(policy: Any) -> Results:
    command, source = read_blocks("slime", policy)
    rollouts = build_rollouts(policy, RESPONSES)
    yield "hook", calls.call_slime(rollouts, policy, Path(), **read_flags(command)), None
    remote = read_flags(read_row("slime"))
    yield "remote_rm", calls.call_slime(rollouts, policy, Path(), **remote), None
    Path("own.py").write_text(source)
    sys.path.append(str(Path.cwd()))
    rollouts, flags = build_rollouts(policy, WITH_LONG), {"custom_rm_path": "own.reward_func"}
    yield "own module", calls.call_slime(rollouts, policy, Path(), **flags), FAILED


def run_ms_swift(policy: Any) -> Results:
    from swift.rewards import orms
    from swift.rl_core.data import GRPOSample
    from swift.rl_core.grpo_algorithm import compute_rewards_per_func
    from swift.utils import import_external_file

    source, command = read_blocks("ms-swift", policy)
    flags = read_flags(command)
    Path(flags["external_plugins"]).write_text(source)
    import_external_file(flags["external_plugins"])
    function = orms[flags["reward_funcs"]](args=None)
    samples = [GRPOSample([*PROMPT, {"role": "assistant", "content": t}]) for t in RESPONSES]
    rewards = compute_rewards_per_func(samples, [function], [None], torch.device("cpu"))
    yield "plugin", rewards[:, 0].tolist(), None


def run_verifiers(policy: Any) -> Results:
    from verifiers.v1.graph import MessageNode
    from verifiers.v1.task import Task, TaskConfig, TaskData
    from verifiers.v1.trace import AgentInfo, Trace, TraceTask

    [source] = read_blocks("verifiers", policy)
    config = TaskConfig.model_validate(tomllib.loads(source)["env"]["taskset"]["task"])
    task, rewards = Task(TaskData(prompt=PROMPT[0]["content"]), config), []
    for text in RESPONSES:
        response = MessageNode(parent=0, message={"role": "assistant", "content": text})
        trace = Trace(
            task=TraceTask(type="Task", data=task.data),
            agent=AgentInfo(config={}),
            nodes=[MessageNode(message=PROMPT[0]), response],
        )
        asyncio.run(task.score(trace))
        rewards.append(trace.reward)
    yield "trace_reward", rewards, None


def run_skyrl(policy: Any) -> Results:
    allow_python_3_11()
    from skyrl.train.config import SkyRLTrainConfig

    source, command = read_blocks("SkyRL", policy)
    namespace: dict[str, Any] = {"__name__": "__main__"}
    exec(source, namespace)
    turns, file = [each.ids for each in build_rollouts(policy, WITH_LONG)], Path.cwd() / "found"

    class Generation:
        """Replaces `BasePPOExp`, which needs GPUs, with its generator."""

        def __init__(self, cfg: Any) -> None:
            self.cfg = cfg

        def run(self) -> None:
            allow_python_3_11()
            from skyrl.train.generators.skyrl_gym_generator import SkyRLGymGenerator

            script = iter(turns)

            async def generate(request: Any, **_: Any) -> dict[str, Any]:
                ids = [next(script) for _ in request["prompt_token_ids"]]
                texts = policy.batch_decode(ids, skip_special_tokens=True)
                return {
                    "responses": texts,
                    "response_ids": ids,
                    "stop_reasons": ["stop"] * len(ids),
                }

            async def finish(*_: Any) -> None: ...

            client = SimpleNamespace(generate=generate, finish_session=finish)
            settings = self.cfg.generator, self.cfg.environment.skyrl_gym
            generator, rewards = SkyRLGymGenerator(*settings, client, policy), []
            for _ in turns:
                row = {"prompts": [PROMPT], "env_classes": ["reward_cluster"], "env_extras": [{}]}
                [reward] = asyncio.run(generator.generate(row))["rewards"]
                rewards.append(sum(reward) if isinstance(reward, list) else reward)
            file.write_text(json.dumps(rewards))

    namespace["BasePPOExp"] = Generation
    join_ray()
    overrides = [word for word in read_arguments(command) if "=" in word]
    config = SkyRLTrainConfig.from_cli_overrides(overrides)
    ray.get(namespace["skyrl_entrypoint"].remote(config))
    yield "entrypoint task", json.loads(file.read_text()), FAILED


def allow_python_3_11() -> None:
    """SkyRL gives pydantic a `TypedDict` that it accepts only from Python 3.12 on."""
    if sys.version_info < (3, 12):
        typing.TypedDict = typing_extensions.TypedDict


def run_nemo_rl(policy: Any) -> Results:
    stub("mlflow", "swanlab")
    from nemo_rl.data.utils import setup_response_data
    from nemo_rl.experience.rollouts import calculate_rewards

    source, settings = read_blocks("NeMo-RL", policy)
    Path("launch.py").write_text(source)
    runpy.run_path("launch.py")
    config, file = yaml.safe_load(settings), Path("train.jsonl").resolve()
    file.write_text(json.dumps({"input": PROMPT[0]["content"], "output": "12"}))
    train = {"dataset_name": "ResponseDataset", "processor": "math_hf_data_processor"}
    own = {"train": {**train, "data_path": str(file)}, "max_input_seq_length": 512}
    join_ray()
    dataset, _, environments, _ = setup_response_data(policy, config["data"] | own, config["env"])
    row = dataset[0]

    def score(*texts: str) -> list[float]:
        logs = [[*row["message_log"], {"role": "assistant", "content": text}] for text in texts]
        batch = {name: [row[name]] * len(texts) for name in ("task_name", "extra_env_info")}
        return calculate_rewards(batch | {"message_log": logs}, environments).rewards.tolist()

    with ThreadPoolExecutor(len(WITH_LONG)) as threads:
        yield "a step per sample", [r for [r] in threads.map(score, WITH_LONG)], FAILED
    yield "a step per batch", score(*WITH_LONG), FAILED


def run_llama_factory(policy: Any) -> Results:
    stub("torchaudio", "llamafactory.train.ppo.workflow")
    client = import_module("llamafactory.train.ppo.ppo_utils").get_rewards_from_server
    config = yaml.safe_load("\n".join(re.findall(r"`(.*?)`", read_row("LLaMA-Factory"))))
    prompt = policy.apply_chat_template(PROMPT, tokenize=False, add_generation_prompt=True)
    texts = [prompt + text + policy.eos_token for text in RESPONSES]
    yield config["reward_model_type"], client(config["reward_model"], texts).tolist(), None


def join_ray() -> None:
    """Join the service's Ray cluster, with workers in the trainers' environment."""
    del os.environ["REWARD_CLUSTER_URL"]  # The hooks then find the service on that cluster.
    ray.init(runtime_env={"py_executable": sys.executable})
