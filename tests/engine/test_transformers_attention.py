"""Wherever Transformers' forward pass gives results, they are those of its `eager` attention.

`ops/test-oldest` runs this file on a Transformers whose default, `sdpa`, drops Gemma 2's cap.
"""

import pytest
import torch
from support.architectures import REACHES_CAP, chats, plain_rewards, save_random
from support.scoring import load_engine, rewards, unrelated
from torch.utils._python_dispatch import TorchDispatchMode
from transformers import AttentionInterface, AutoModelForCausalLM, AutoTokenizer

from cluster import EngineConfig
from cluster.engine.batch.packing import pack
from cluster.engine.kernels import transformers_attention
from cluster.engine.kernels.transformers_attention import EAGER_BLOCKS
from cluster.engine.parity import verify
from cluster.engine.startup.self_checks import packing
from cluster.engine.verify.reference import TransformersReference
from cluster.engine.vllm.worker import Worker
from cluster.rlhf.config import TrainConfig
from cluster.rlhf.policy import Policy
from cluster.rlhf.training.model import load_starting_model
from cluster.types import Encoding

ENCODINGS = chats(120)
CHAT = [{"role": "user", "content": "What is 7 + 5?"}, {"role": "assistant", "content": "12."}]


@pytest.fixture(scope="module")
def gemma2(tmp_path_factory):
    fields = {"head_dim": 8, "sliding_window": 32, "max_position_embeddings": 2048, **REACHES_CAP}
    return save_random(tmp_path_factory.mktemp("gemma2"), "Gemma2Config", fields)


@pytest.fixture(scope="module")
def language_model(gemma2, tmp_path_factory):
    folder = tmp_path_factory.mktemp("language_model")
    AutoModelForCausalLM.from_pretrained(gemma2).save_pretrained(folder)
    AutoTokenizer.from_pretrained(gemma2).save_pretrained(folder)
    return folder


@pytest.fixture(params=["capped", "faulty default"])
def folder(request, gemma2, random_checkpoint, monkeypatch):
    """Return Gemma 2, or a Llama whose default attention has a fault of 1%."""
    if request.param == "capped":
        return gemma2
    sdpa = AttentionInterface()["sdpa"]

    def faulty(*arguments, scaling, **options):
        return sdpa(*arguments, scaling=1.01 * scaling, **options)

    monkeypatch.setitem(AttentionInterface._global_mapping, "sdpa", faulty)
    return random_checkpoint


def eager(folder, encodings=ENCODINGS):
    return pytest.approx(plain_rewards(folder, encodings, attention="eager"), abs=3e-5)


@pytest.mark.thorough
@pytest.mark.parametrize(("numerics", "forward"), [("invariant", "packed"), ("reference", "own")])
def test_the_engine_gives_the_rewards_of_eager_attention(folder, numerics, forward):
    engine = load_engine(folder, dtype="float32", numerics=numerics, max_tokens=120)
    assert engine.info.not_packed == ""
    assert engine.info.forward in (forward, "alone")
    assert rewards(engine, ENCODINGS) == eager(folder)


def test_a_failed_self_check_falls_back_to_the_rewards_of_eager_attention(folder, monkeypatch):
    monkeypatch.setattr(packing, "describe_difference", lambda *_: "a fault")
    engine = load_engine(folder, dtype="float32", max_tokens=120)
    assert engine.info.forward == "own"
    assert rewards(engine, ENCODINGS) == eager(folder)


@pytest.mark.thorough
def test_verify_compares_with_eager_attention(folder):
    config = EngineConfig(model=str(folder), dtype="float32", max_tokens=200)
    result = TransformersReference(config, 200).reward(CHAT)
    assert [result.reward] == eager(folder, [Encoding(torch.tensor(result.input_ids).numpy())])
    assert verify(config).passed


@pytest.mark.thorough
@pytest.mark.parametrize("numerics", ["fast", "reference"])
def test_training_starts_from_the_rewards_of_eager_attention(folder, numerics):
    config = TrainConfig(model=str(folder), numerics=numerics)
    model = load_starting_model(config).model
    assert model(pack(ENCODINGS, numerics)).tolist() == eager(folder)


def test_vllm_is_compared_with_a_model_that_has_its_cap(gemma2):
    head = load_engine(gemma2, dtype="float32", numerics="reference").model.module.score.weight
    ids = [each.input_ids for each in ENCODINGS]
    actual = Worker().run_transformers(str(gemma2), "cpu", "float32", head[0].numpy(), ids)
    assert actual == eager(gemma2)


def test_a_policy_keeps_its_cap(language_model):
    ids = torch.tensor(unrelated(100)[0].input_ids).long()[None]
    expected = AutoModelForCausalLM.from_pretrained(language_model, attn_implementation="eager")
    torch.testing.assert_close(
        Policy.load(str(language_model)).module(ids).logits, expected(ids).logits
    )


def test_blocks_give_the_gradients_and_the_text_of_eager_attention(language_model, monkeypatch):
    monkeypatch.setattr(transformers_attention, "BLOCK_QUERIES", 16)
    ids = torch.randint(6, 250, (2, 70), generator=torch.Generator().manual_seed(0))
    mask = (torch.arange(70) >= torch.tensor([[0], [9]])).long()
    results = []
    for name in (EAGER_BLOCKS, "eager"):
        model = AutoModelForCausalLM.from_pretrained(language_model, attn_implementation=name)
        model(ids, mask, labels=ids, use_cache=False).loss.backward()
        text = model.generate(ids, attention_mask=mask, max_new_tokens=5, do_sample=False)
        results.append([text, *(weight.grad for weight in model.parameters())])
    torch.testing.assert_close(*results, atol=1e-4, rtol=1e-4)


def test_blocks_never_hold_a_whole_score_matrix(language_model, monkeypatch):
    class Sizes(TorchDispatchMode):
        def __torch_dispatch__(self, function, types, args=(), kwargs=None):
            result = function(*args, **kwargs or {})
            created.append(result.numel() if isinstance(result, torch.Tensor) else 0)
            return result

    def save(tensor):
        saved.append(tensor.numel() if tensor.requires_grad else 0)
        return tensor

    monkeypatch.setattr(transformers_attention, "BLOCK_QUERIES", 64)
    created = []
    saved = []
    n_tokens = 2048
    model = AutoModelForCausalLM.from_pretrained(language_model, attn_implementation=EAGER_BLOCKS)
    with Sizes(), torch.autograd.graph.saved_tensors_hooks(save, lambda tensor: tensor):
        model.base_model(torch.ones(1, n_tokens, dtype=torch.long), use_cache=False)
    assert max(created) == n_tokens**2  # The mask, which all heads and layers share.
    assert sum(saved) < model.config.num_attention_heads * n_tokens**2
