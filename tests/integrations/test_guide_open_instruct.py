"""The guide's recipe for open-instruct, against a stand-in, as that trainer has no package."""

import os
import re
import sys
from abc import ABC, abstractmethod
from functools import partial
from pathlib import Path
from types import SimpleNamespace

import pytest
from support.public_templates import answer, user
from support.rollouts import make_tokenizer

from cluster.data.response import parse_response
from cluster.encoding.policy import load_policy_tokenizer
from cluster.errors import NotReady

pytestmark = pytest.mark.usefixtures("url")
GUIDE = (Path(__file__).parents[2] / "ops/docs/other-trainers.md").read_text()
SYSTEM = {"role": "system", "content": "Be brief."}


class Base(ABC):
    """Like `VerifierFunction`, this has a name and an abstract `__call__`."""

    def __init__(self, name, weight=1.0, verifier_config=None):
        self.name = name

    @abstractmethod
    def __call__(self): ...


@pytest.fixture
def name_policy(monkeypatch, tmp_path):
    def name_policy(template):
        make_tokenizer(template).save_pretrained(tmp_path / template)
        monkeypatch.setenv("REWARD_CLUSTER_POLICY", str(tmp_path / template))

    return name_policy


@pytest.fixture
def verifier(url, name_policy, monkeypatch):
    name_policy("qwen2_5")
    module = SimpleNamespace(VerifierFunction=Base, VerificationResult=SimpleNamespace)
    monkeypatch.setitem(sys.modules, "open_instruct.ground_truth_utils", module)
    source = re.search(r"(?s)## open-instruct\n.*?```python\n(.*?)```", GUIDE)[1]
    names = {}
    exec(source, names)
    [subclass] = [each for each in names.values() if each in Base.__subclasses__()]
    return subclass(SimpleNamespace())


async def verify(verifier, prompt, response):
    """Call a verifier as the trainer does: by keyword, and with the prompt as lines."""
    query = "\n".join(message["role"] + ": " + message["content"] for message in prompt)
    ids = load_policy_tokenizer(os.environ["REWARD_CLUSTER_POLICY"]).encode(response)
    result = await verifier.async_call(
        tokenized_prediction=ids, prediction=response, label="12", query=query, rollout_state={}
    )
    return result.score


@pytest.mark.parametrize(
    "prompt",
    [
        [user("What is 7 + 5?")],
        [SYSTEM, user("Hi"), answer("Hello!"), user("Add these:\n7\n\n5\nAsk the user: why?")],
    ],
)
async def test_the_model_gets_the_messages_and_a_rule_the_label(verifier, scorer, reward, prompt):
    assert await verify(verifier, prompt, "12") == reward([*prompt, answer("12")])
    assert scorer.rows == [[{"answer": "12"}]]
    assert f"--remap_verifier math={verifier.name}`" in GUIDE


async def test_the_prefill_marks_reasoning_that_was_cut_off(verifier, scorer, name_policy):
    name_policy("qwen3_5_think")
    hook = verifier.async_call.__globals__["hook"]
    verifier.async_call.__globals__["hook"] = partial(hook, chat_template_kwargs={})
    await verify(verifier, [user("What is 7 + 5?")], "Maybe 12, but")
    [chat], *_ = scorer.asked[-1]
    assert not parse_response(chat).finished


async def test_a_failed_sample_gets_the_substitute(verifier):
    assert await verify(verifier, [user("Hi")], "word " * 10_000) == -5


async def test_an_outage_raises(verifier, scorer, monkeypatch):
    monkeypatch.setenv("REWARD_CLUSTER_PATIENCE_S", "0.2")
    scorer.fail = NotReady("no replica")
    with pytest.raises(NotReady):
        await verify(verifier, [user("Hi")], "Hello!")
