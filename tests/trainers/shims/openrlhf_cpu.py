"""Points OpenRLHF's CUDA calls at the CPU. It takes effect when openrlhf is imported."""

import json
import os
import sys
import types
from importlib.machinery import ModuleSpec

from after_import import after_import


def stub(name, **members):
    module = sys.modules[name] = types.ModuleType(name)
    vars(module).update(members, __path__=[], __spec__=ModuleSpec(name, None))


class Cpu(str):
    """The current device: "cpu" to torch, and 0 in the text f"cuda:{device}"."""

    def __format__(self, _):
        return "0"


@after_import("openrlhf")
def _(_):
    import openrlhf_vllm
    import torch
    import torch.multiprocessing.reductions

    torch.cuda.current_device = lambda: Cpu("cpu")
    torch.cuda.set_device = lambda *_: None
    torch.cuda.synchronize = lambda *_: None
    torch.cuda.current_stream = lambda *_: None
    # The weights reach the generator by value instead of as CUDA IPC handles.
    torch.multiprocessing.reductions.reduce_tensor = lambda weight: weight.float().numpy()
    sys.modules["vllm"] = openrlhf_vllm
    stub("vllm.inputs", TokensPrompt=dict)
    stub("vllm.utils", random_uuid=lambda: os.urandom(16).hex())
    # Imported at the top of a module, but called only for packed samples.
    stub(
        "flash_attn.bert_padding",
        index_first_axis=None,
        pad_input=None,
        rearrange=None,
        unpad_input=None,
    )
    stub("flash_attn.utils.distributed", all_gather=None)


@after_import("openrlhf.utils.distributed_util")
def _(module):
    module.stateless_init_process_group = sys.modules["vllm"].Group


@after_import("openrlhf.trainer.ray.utils")
def _(module):
    module.get_physical_gpu_id = lambda: "cpu"


@after_import("openrlhf.utils.deepspeed.deepspeed")
def _(module):
    make_mesh = module.init_device_mesh
    initialize = module.deepspeed.initialize
    module.init_device_mesh = lambda _, *a, **k: make_mesh("cpu", *a, **k)

    def initialize_with_torch_adam(*a, config, **k):  # DeepSpeed would compile its own Adam
        if "optimizer" in config:
            config["optimizer"]["params"]["torch_adam"] = True
        return initialize(*a, config=config, **k)

    module.deepspeed.initialize = initialize_with_torch_adam


@after_import("deepspeed.comm.torch")
def _(module):  # and its own all-reduce
    module.build_shm_op = lambda: None


@after_import("openrlhf.trainer.ppo_utils.experience_maker")
def _(module):
    """Dump the samples that each step trains on, as OpenRLHF has no option for that."""
    make = module.RemoteExperienceMaker.make_experience_batch

    def make_and_dump(self, *a, **k):
        batches = make(self, *a, **k)
        folder = f"{self.strategy.args.actor.model_name_or_path}/../train"
        os.makedirs(folder, exist_ok=True)
        with open(f"{folder}/{len(os.listdir(folder)) + 1}.jsonl", "w") as file:
            for batch in batches:
                for ids, acted, reward in zip(
                    batch.sequences, batch.action_mask.bool(), batch.rewards, strict=True
                ):
                    parts = {"input": ids[: int(acted.nonzero()[0]) + 1], "output": ids[1:][acted]}
                    row = {
                        key: self.tokenizer.decode(part, skip_special_tokens=True)
                        for key, part in parts.items()
                    }
                    print(json.dumps(row | {"score": float(reward)}), file=file)
        return batches

    module.RemoteExperienceMaker.make_experience_batch = make_and_dump
