"""Prints the rewards of a hook's first calls, which overlap with the import of Ray.

Usage: python first_calls.py HOOK [APP]
"""

import asyncio
import json
import sys
import threading
from importlib import import_module
from importlib.machinery import ModuleSpec
from types import SimpleNamespace

import numpy as np

from cluster.integrations import ms_swift, slime, trl, verifiers, verl
from cluster.integrations.service import hook_service

PROMPT = [{"role": "user", "content": "Hi"}]
REPLY = [{"role": "assistant", "content": "Yes"}]


def make_verl_manager(app):
    from cluster.encoding.policy import load_policy_tokenizer
    from cluster.encoding.tokenizer import import_transformers_without_torch

    import_transformers_without_torch()
    tokenizer = load_policy_tokenizer("tiny")
    ids = np.array(tokenizer.encode("Yes", add_special_tokens=False))
    columns = {"raw_prompt": PROMPT, "prompt_len": 0, "response_len": len(ids)}
    item = SimpleNamespace(batch={"prompts": ids, "responses": ids}, non_tensor_batch=columns)
    manager = verl.RewardManager({"reward": {"reward_kwargs": {"app": app}}}, tokenizer)
    return lambda: manager.run_single([item])


def make_call(hook, app):
    if hook == "verl_manager":
        return make_verl_manager(app)
    service = hook_service(app=app)
    sample = SimpleNamespace(prompt="Hi", response="Yes", loss_mask=None, label=None, metadata={})
    return {
        "verl": lambda: verl.compute_score("", "Yes", None, {"prompt": "Hi"}, app=app),
        "slime": lambda: slime.reward_func_of(service)(None, sample),
        "trl": lambda: trl.async_reward_func(service)([PROMPT], [REPLY]),
        "ms_swift": lambda: ms_swift.AsyncRewardCluster()(["Yes"], [PROMPT + REPLY]),
        "verifiers": lambda: verifiers.reward_func(-5.0, service)(PROMPT, REPLY),
    }[hook]


def hold_import_of_ray():
    """Start importing Ray in another thread, which stops for good at Ray's first submodule."""
    held = threading.Event()

    def find_spec(name, *_):
        # Finders run under the global import lock, so only the loader may wait.
        return ModuleSpec(name, loader) if name.startswith("ray.") else None

    def wait(_):
        held.set()
        threading.Event().wait()

    loader = SimpleNamespace(create_module=wait, exec_module=wait)
    sys.meta_path.insert(0, SimpleNamespace(find_spec=find_spec))
    threading.Thread(target=import_module, args=["ray"], daemon=True).start()
    assert held.wait(120)


async def main(hook, app=None):
    call = make_call(hook, app)
    assert "ray" not in sys.modules
    if app is None:
        hold_import_of_ray()
    tasks = [asyncio.create_task(call()) for _ in range(4)]
    while app and not tasks[0].done() and len(tasks) < 500:
        await asyncio.sleep(0.05)
        tasks.append(asyncio.create_task(call()))
    results = await asyncio.gather(*tasks)
    rewards = [r.get("score", r.get("reward_score")) if isinstance(r, dict) else r for r in results]
    print(json.dumps(np.unique(rewards).tolist()))


if __name__ == "__main__":
    asyncio.run(main(*sys.argv[1:]))
