"""verl's rollout backend "vllm", on Transformers: one server actor beside each worker."""

import numpy as np
import ray
import torch
from cpu_generation import Generator, wait_at_gate
from ray.util.scheduling_strategies import NodeAffinitySchedulingStrategy
from verl.checkpoint_engine.base import CheckpointEngine, CheckpointEngineRegistry
from verl.workers.rollout.base import BaseRollout
from verl.workers.rollout.replica import RolloutReplica, TokenOutput


class Server:
    def __init__(self, path, limit, seed):
        self.generator = Generator(path, seed)
        self.limit = limit

    def load(self, weights, step):
        assert step is not None, "verl's vLLM server needs the step if its KV cache is salted"
        wait_at_gate(self.generator.gates / f"update-{step}")
        for name, weight in weights.items():
            self.generator.load(name, weight)
        self.generator.version = step

    async def generate(self, prompt_ids, sampling_params, **_):
        ids, log_probs = await self.generator.sample(
            prompt_ids, self.limit, sampling_params["temperature"]
        )
        extra = {"global_steps": self.generator.version}  # as verl's vLLM server does
        if k := sampling_params.get("topk_log_probs"):  # Only the shapes are those of that server.
            extra["response_topk_ids"] = np.zeros((len(ids), k), np.int32)
            extra["response_topk_log_probs"] = np.zeros((len(ids), k), np.float32)
            extra["response_support_complete"] = np.zeros(len(ids), bool)
        return TokenOutput(
            token_ids=ids,
            log_probs=log_probs if sampling_params.get("logprobs") else None,
            stop_reason="completed",
            extra_fields=extra,
        )


async def ignore(*_, **__):
    pass


class Replica(RolloutReplica):
    sleep = wake_up = clear_kv_cache = release_kv_cache = resume_kv_cache = ignore
    abort_all_requests = resume_generation = ignore

    async def launch_servers(self):
        node = await self.workers[0].__ray_call__.remote(
            lambda _: ray.get_runtime_context().get_node_id()
        )
        self._server_address = f"generator-{self.replica_rank}"
        place = NodeAffinitySchedulingStrategy(node, soft=False)
        server = ray.remote(Server).options(name=self._server_address, scheduling_strategy=place)
        self._server_handle = server.remote(
            self.model_config.path,
            self.config.response_length,
            self.config.seed + self.replica_rank,
        )
        self.servers = [self._server_handle]


class WeightSender(BaseRollout):
    resume = release = ignore

    async def update_weights(self, weights, global_steps=None, **_):
        if weights is not None:
            await send(weights, global_steps)


@CheckpointEngineRegistry.register("ray_call")
class DirectTransfer(CheckpointEngine):
    """Replaces NCCL in `separate_async`. The trainer sends its weights straight to the server."""

    def __init__(self, **_):
        pass

    def do_nothing(self, **_):
        pass

    prepare = init_process_group = finalize = receive_weights = do_nothing

    @classmethod
    def build_topology(cls, *_):
        return {}, {}

    async def send_weights(self, weights, global_steps=None):
        await send(weights, global_steps)


async def send(weights, step):
    server = ray.get_actor(f"generator-{torch.distributed.get_rank()}")
    copies = {name: weight.detach().float().clone() for name, weight in weights}
    await server.load.remote(copies, step)
