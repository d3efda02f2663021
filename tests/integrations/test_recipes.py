"""The recipes of ops/examples: what each names as its reward is there and asks the service."""

from importlib import import_module
from pathlib import Path
from pkgutil import resolve_name
from runpy import run_path

import pytest
import yaml

RECIPES = Path(__file__).parents[2] / "ops" / "examples" / "recipes"
LONG = "word " * 10_000


@pytest.mark.parametrize("method", ["grpo", "rloo"])
def test_trl_knows_every_key_of_its_recipe_and_of_the_toy_run(url, reward, method):
    toy = run_path(str(RECIPES / "trl_toy.py"))["TOY"].split()
    parser = import_module(f"trl.scripts.{method}").make_parser()
    script, *_ = parser.parse_args_and_config(["--config", f"{RECIPES}/trl_{method}.yaml", *toy])
    [func] = map(resolve_name, script.reward_funcs)
    assert func(["Hi"], ["Hello!"]) == [reward(("Hi", "Hello!"))]


async def test_every_sample_of_verl_gets_a_reward(url, reward):
    config = yaml.safe_load((RECIPES / "verl_ppo.yaml").read_text())
    named = config["reward"]["custom_reward_function"]
    func = resolve_name(f"{named['path'].removeprefix('pkg://')}:{named['name']}")
    options = named["reward_kwargs"] | {"url": url, "extra_info": {"prompt": "Hi"}}
    found = [(await func("toy", said, **options))["score"] for said in ("Hello!", LONG)]
    assert found == [reward(("Hi", "Hello!")), -30.0]


def test_every_sample_of_openrlhf_gets_a_reward(url, reward):
    func = run_path(str(RECIPES / "openrlhf_reward.py"))["reward_func"]
    prompt = "<|im_start|>user\nHi<|im_end|>\n<|im_start|>assistant\n"
    found = [func([prompt + said], [prompt], [""])["rewards"].item() for said in ("Hello!", LONG)]
    assert found == pytest.approx([reward(("Hi", "Hello!")), -30.0])
