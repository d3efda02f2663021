"""`verify` compares the engine with plain Transformers, and detects injected faults."""

import hashlib
import json
import shutil
from dataclasses import replace

import pytest
from support.checkpoints import edit_config
from support.model_info import model_info

from cluster import EngineConfig, OfflineScorer, verify
from cluster.checkpoint import InputFormat, locate
from cluster.config import FakeGpuConfig
from cluster.engine import parity
from cluster.engine.forward.packed import PackedForward
from cluster.engine.startup import self_checks
from cluster.engine.verify.published_scores import PUBLISHED, Published
from cluster.errors import ModelRefused
from cluster.serving.replica.backends import get_backend_factory


@pytest.fixture
def config(random_checkpoint):
    return EngineConfig(model=str(random_checkpoint), device="cpu", numerics="reference")


def skipped(result):
    return [name.split(" (")[0] for name in result.skipped]


@pytest.mark.thorough
@pytest.mark.parametrize("dtype", ["bfloat16", "float16", "float32"])
def test_reference_numerics_match_bitwise_with_any_bos_and_head_dtype(config, dtype):
    result = verify(replace(config, dtype=dtype, bos="none", head_dtype="float32"))
    assert result.passed is True
    assert result.max_difference == 0.0
    assert result.bound_ulp == 0.0
    assert skipped(result) == ["tool call", "tool result"]  # Llama-3's template omits tools.
    assert [row.name for row in result.rows] + skipped(result) == list(dict(parity.CHATS))
    rewards = [row.pipeline for row in result.rows]
    assert max(rewards) - min(rewards) > 16 * result.ulp


@pytest.mark.slow
@pytest.mark.parametrize("numerics", ["invariant", "fast"])
def test_a_fault_below_the_noise_of_bfloat16_is_seen_in_float32(config, monkeypatch, numerics):
    config = replace(config, numerics=numerics)
    correct = verify(config)
    head = PackedForward.apply_head
    assert correct.passed
    assert "checked at load" in correct.findings[-1]
    monkeypatch.setattr(self_checks.packing, "describe_difference", lambda *_: None)
    monkeypatch.setattr(PackedForward, "apply_head", lambda *args: head(*args) + 3 * correct.ulp)
    result = verify(config)
    assert result.max_difference <= result.bound_ulp * result.ulp
    assert not result.float32.passed
    assert not result.passed


@pytest.mark.thorough
def test_an_engine_that_drops_the_bos_fails_and_is_not_served(config, monkeypatch):
    config = replace(config, verify_at_start=True)
    encode = OfflineScorer.encode
    load = get_backend_factory("engine", FakeGpuConfig())
    assert load(config).info.model == config.model

    def encode_without_bos(self, chats):
        return [replace(one, input_ids=one.input_ids[1:]) for one in encode(self, chats)]

    monkeypatch.setattr(OfflineScorer, "encode", encode_without_bos)
    result = verify(config)

    assert not result.passed
    assert not any(row.same_ids for row in result.rows)
    assert result.max_difference > 0.0

    with pytest.raises(ModelRefused, match="differ from the plain Transformers pipeline"):
        load(config)


def test_chats_that_the_model_rejects_are_listed_as_skipped(config, tmp_path):
    template = shutil.copytree(config.model, tmp_path / "model") / "chat_template.jinja"
    rejection = "{% if messages[0].role == 'system' %}{{ raise_exception('no system') }}{% endif %}"
    template.write_text(rejection + template.read_text())
    result = verify(replace(config, model=str(template.parent), max_tokens=400))
    assert result.passed
    assert skipped(result) == ["system", "long prompt", "long answer", "tool call", "tool result"]


@pytest.mark.thorough
def test_the_report_explains_a_skipped_comparison_and_the_fallback(config, monkeypatch):
    monkeypatch.setattr(self_checks.packing, "count_running_layers", lambda module: 3)
    monkeypatch.setattr(parity, "read_free_bytes", lambda _: 0)
    result = verify(replace(config, numerics="invariant"))
    assert result.passed
    assert result.float32 is None
    assert result.info.forward == "own"
    assert "not compared in float32: the float32 weights need" in result.findings[-2]
    assert "because packed attention runs in 2 of the model's 3 layers" in result.findings[-1]
    assert "fallback, one chat at a time" in result.findings[-1]


def report(*pairs, exact=None, numerics="fast", same_ids=True, problem=None, **model):
    """Build a report from (reference reward, engine reward) pairs."""
    info = model_info(numerics=numerics, **model)
    rows = tuple(parity.VerifyRow("a", 5, same_ids, *pair, problem) for pair in pairs)
    float32 = report((exact, exact), dtype="float32") if exact else None
    return parity.VerifyReport(info, rows, (), parity.get_bound_ulp(info), float32)


PASSING = {
    "16 ulp of the largest reward": report((0.0, 16 * 2**-7), (-1.5, -1.5)),
    "16 ulp of a larger one": report((3.0, 3.0 + 16 * 2**-6)),
    "512 ulp in float32": report((1.5, 1.5 + 512 * 2**-23), dtype="float32"),
    "reference on a GPU": report((1.5, 1.51), numerics="reference", device="cuda:0"),
    "nearer to float32 than the pipeline": report((2.2, 1.01), exact=1.0),
}
FAILING = {
    "17 ulp": report((1.5, 1.5 + 17 * 2**-7)),
    "513 ulp in float32": report((1.5, 1.5 + 513 * 2**-23), dtype="float32"),
    "farther from float32 than the pipeline": report((1.01, 2.2), exact=1.0),
    "no chats": report(),
    "other ids": report((1.5, 1.5), same_ids=False),
    "not scored": report((1.5, 1.5), problem="broken"),
}


def test_a_check_passes_if_every_chat_has_its_ids_and_a_reward_within_the_bound():
    assert [name for name, result in (PASSING | FAILING).items() if result.passed] == list(PASSING)


def test_on_a_gpu_reference_may_differ_from_the_pipeline_by_rounding():
    assert (
        parity.get_bound_ulp(model_info(numerics="reference", device="cuda:0", dtype="bfloat16"))
        > 0
    )


@pytest.mark.slow
def test_deleting_a_bos_inside_the_chat_fails_and_both_recipes_are_reported(
    config, monkeypatch, tmp_path
):
    template = "{% for m in messages %}{{ bos_token + m.content }}<|eot_id|>{% endfor %}"
    config = replace(config, chat_template=template, max_tokens=64)
    assert "FsfairX" not in " ".join(verify(config).recipes)

    config = replace(config, model=str(shutil.copytree(locate(config.model), tmp_path / "FsfairX")))
    default = verify(config)
    stripped = verify(replace(config, bos="strip"))
    assert default.passed is True
    assert stripped.passed is True
    assert "tokenize=True" in default.recipes[0]
    assert "--bos strip" in default.recipes[1]
    assert "--bos template" in stripped.recipes[1]

    wrong = InputFormat(bos="strip")
    monkeypatch.setattr("cluster.encoding.encoder.resolve_input_format", lambda _: wrong)
    assert not verify(config).passed


@pytest.mark.thorough
def test_a_template_with_only_sharegpt_roles_passes(config):
    template = (
        "{% for m in messages %}"
        "{{ {'system': '', 'human': 'Q: ', 'gpt': 'A: '}[m.role] + m.content }}<|eot_id|>"
        "{% endfor %}"
    )
    assert verify(replace(config, chat_template=template, max_tokens=64)).passed


def test_a_model_that_was_trained_without_a_bos_passes(config, tmp_path):
    folder = shutil.copytree(config.model, tmp_path / "model")
    edit_config(folder, reward_cluster_bos="none")
    assert verify(replace(config, model=str(folder), max_tokens=64)).passed


@pytest.mark.thorough
@pytest.mark.parametrize(
    ("shift", "edit", "sentence"),
    [(0.1, "", "agree with"), (1.0, "", "DIFFER from"), (0.0, "!", "has changed")],
)
def test_a_known_model_is_compared_with_its_published_scores(
    config, monkeypatch, tmp_path, shift, edit, sentence
):
    texts = ["What is 7 + 5?", "7 + 5\n= 12", "13"]
    lines = zip(("prompt", "response1", "response2"), [*texts[:2], texts[2] + edit], strict=True)
    card = tmp_path / "README.md"
    card.write_text("\n".join(f"{k} = {json.dumps(v)}" for k, v in lines))
    scorer = OfflineScorer.load(config)
    rewards = tuple(one.reward + shift for one in scorer.score([(texts[0], r) for r in texts[1:]]))
    digest = hashlib.sha256("\0".join(texts).encode()).hexdigest()[:16]
    monkeypatch.setitem(PUBLISHED, config.model, Published(rewards, "a card", digest))
    monkeypatch.setattr("huggingface_hub.hf_hub_download", lambda *_, **__: card)
    assert sentence in verify(replace(config, numerics="reference", max_tokens=64)).recipes[-1]
