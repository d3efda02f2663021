"""An adapter's scores name the head that computed them, which may not be that of its base."""

import shutil
from contextlib import closing

import pytest
import torch
from support.checkpoints import save_adapter
from support.groups import read_lines, write_lines
from support.serving import client_of, deployed
from transformers import (
    AutoModelForCausalLM,
    AutoModelForSequenceClassification,
    AutoTokenizer,
    LlamaForCausalLM,
)

from cluster import EngineConfig, RewardService, annotate_file
from cluster.config import ClusterConfig

peft = pytest.importorskip("peft")
pytestmark = [pytest.mark.ray, pytest.mark.slow]

APP = "adapter-heads"
CHAT = [{"role": "user", "content": "Hi"}, {"role": "assistant", "content": "Hello!"}]


@pytest.fixture(scope="module")
def judge(tmp_path_factory, random_checkpoint):
    """A judge's model, with an adapter that has a reward head and one that has none."""
    folder = tmp_path_factory.mktemp("judge")
    base = shutil.copytree(random_checkpoint, folder / "base")
    LlamaForCausalLM.from_pretrained(random_checkpoint).save_pretrained(base)
    adapters = {
        "reward": str(save_adapter(folder / "reward", base, task_type="SEQ_CLS")),
        "tuned": str(save_adapter(folder / "tuned", base, auto=AutoModelForCausalLM)),
    }
    return EngineConfig(
        model=str(base), head="judge", adapters=adapters, device="cpu", dtype="float32"
    )


@pytest.fixture(scope="module")
def peft_reward(judge):
    base = AutoModelForSequenceClassification.from_pretrained(
        judge.model, num_labels=1, dtype=torch.float32
    )
    model = peft.PeftModel.from_pretrained(base, judge.adapters["reward"])
    inputs = AutoTokenizer.from_pretrained(judge.model).apply_chat_template(
        CHAT, return_tensors="pt", return_dict=True
    )
    return pytest.approx(model(**inputs).logits.item(), abs=1e-4)


def test_a_judges_service_gives_the_rewards_of_an_adapter_with_a_head(
    ray_cluster, judge, peft_reward
):
    with (
        deployed(ClusterConfig(engine=judge), APP, {}, route_prefix=f"/{APP}"),
        client_of(APP) as actor,
        closing(RewardService(APP, client=actor)) as service,
    ):
        [score] = service.score([CHAT], adapter="reward")
        [refusal] = service.score([CHAT], adapter="tuned")

    assert score.reward == peft_reward
    assert refusal.kind == "judge_as_reward"


def test_annotate_accepts_an_adapter_with_another_head_than_its_base(
    ray_cluster, judge, peft_reward, tmp_path
):
    write_lines(tmp_path / "in.jsonl", [{"messages": CHAT}])

    annotate_file(str(tmp_path / "in.jsonl"), tmp_path / "out.jsonl", judge, adapter="reward")

    [row] = read_lines(tmp_path / "out.jsonl")
    assert row["reward"] == peft_reward
