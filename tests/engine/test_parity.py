"""`verify` holds the engine to the model card's pipeline, and sees what is wrong."""

import shutil
from dataclasses import replace

import pytest
from support.model_info import model_info

from cluster.config import EngineConfig, FakeGpuConfig
from cluster.engine import parity, proofs
from cluster.engine.engine import OfflineScorer
from cluster.engine.model import PackedRewardModel
from cluster.engine.parity import CHATS, VerifyReport, VerifyRow, bound_ulp, verify
from cluster.errors import ModelRefused
from cluster.serving.replica.backends import backend_factory


@pytest.fixture
def config(random_checkpoint):
    return EngineConfig(model=str(random_checkpoint), device="cpu", numerics="reference")


def skipped(found):
    return [name.split(" (")[0] for name in found.skipped]


@pytest.mark.parametrize(
    "settings",
    [
        *({"dtype": dtype} for dtype in ("bfloat16", "float16", "float32")),
        {"bos": "none", "head_dtype": "float32"},  # which are set as in the pipeline
    ],
    ids=str,
)
def test_reference_has_the_bits_of_the_pipeline(config, settings):
    found = verify(replace(config, **settings))
    assert found.passed
    assert found.max_difference == 0.0
    assert skipped(found) == ["tool call", "tool result"]  # which Llama-3's template leaves out
    assert [row.name for row in found.rows] == [n for n, _ in CHATS if n not in skipped(found)]
    rewards = [row.pipeline for row in found.rows]
    assert max(rewards) - min(rewards) > 16 * found.ulp


@pytest.mark.parametrize("numerics", ["invariant", "fast"])
def test_a_packed_engine_passes_and_a_fault_below_bfloat16s_noise_is_seen_in_float32(
    config, monkeypatch, numerics
):
    config = replace(config, numerics=numerics)
    right, head = verify(config), PackedRewardModel.head
    assert right.passed
    assert right.float32 is not None
    assert "proven at load" in right.findings[-1]
    monkeypatch.setattr(proofs, "difference", lambda *_: None)
    monkeypatch.setattr(PackedRewardModel, "head", lambda *args: head(*args) + 3 * right.ulp)
    found = verify(config)
    assert found.max_difference <= found.bound_ulp * found.ulp
    assert not found.float32.passed
    assert not found.passed


def test_an_engine_that_forgets_the_bos_fails_and_is_not_served(config, monkeypatch):
    config, encode = replace(config, verify_at_start=True), OfflineScorer.encode
    load = backend_factory("engine", FakeGpuConfig())
    assert load(config).info.model == config.model

    def forgetful(self, chats):
        return [replace(one, input_ids=one.input_ids[1:]) for one in encode(self, chats)]

    monkeypatch.setattr(OfflineScorer, "encode", forgetful)
    found = verify(config)
    assert not found.passed
    assert not any(row.same_ids for row in found.rows)
    assert found.max_difference > 0.0
    with pytest.raises(ModelRefused, match="differ from the plain pipeline"):
        load(config)


def test_chats_that_the_model_does_not_take_are_left_out_by_name(config, tmp_path):
    found = verify(replace(config, max_tokens=100))
    assert "long answer" in skipped(found)
    assert all(row.n_tokens <= 100 for row in found.rows)
    assert found.passed
    folder = shutil.copytree(config.model, tmp_path / "model")
    template = folder / "chat_template.jinja"
    refusal = "{% if messages[0].role == 'system' %}{{ raise_exception('no system') }}{% endif %}"
    template.write_text(refusal + template.read_text())
    found = verify(replace(config, model=str(folder)))
    assert skipped(found) == ["system", "tool call", "tool result"]


def test_the_report_says_what_was_not_compared_and_why_a_model_is_not_packed(config, monkeypatch):
    monkeypatch.setattr(proofs, "n_layers", lambda module: 3)
    monkeypatch.setattr(parity, "free_bytes", lambda _: 0)
    found = verify(replace(config, numerics="invariant"))
    assert found.passed
    assert (found.float32, found.info.forward) == (None, "own")
    assert "not compared in float32: its weights need" in found.findings[-2]
    assert "its own forward, one chat at a time, as only 2 of its 3 layers" in found.findings[-1]


INFO = model_info(numerics="reference")
FLOAT32 = replace(INFO, dtype="float32")
PACKED = replace(FLOAT32, numerics="fast")


def report(*pairs, info=INFO, bound=0.0, **more):
    """Of chats with these rewards of the pipeline and of the engine."""
    rows = tuple(VerifyRow("a", 5, True, *pair) for pair in pairs)
    return VerifyReport(info, rows, (), bound, **more)


@pytest.mark.parametrize(
    ("found", "passed"),
    [
        (report((1.5, 1.5)), True),
        (report(), False),
        (report((1.5, 1.5 + 2.0**-7), bound=1.0), True),
        (report((1.5, 1.5 + 2.0**-7), bound=0.5), False),
        (replace(report(), rows=(VerifyRow("a", 5, False, 1.5, 1.5),)), False),
        (replace(report(), rows=(VerifyRow("a", 5, True, problem="broken"),)), False),
        # What transformers' own kernels differ by with trained weights.
        (report((1.5, 1.5 + 72 * 2.0**-23), info=FLOAT32, bound=bound_ulp(PACKED)), True),
        # Nearer to float32 than the pipeline is right too.
        (report((2.2, 1.01), float32=report((1.0, 1.0), info=FLOAT32)), True),
        (report((1.01, 2.2), float32=report((1.0, 1.0), info=FLOAT32)), False),
    ],
)
def test_a_check_passes_if_every_chat_has_its_ids_and_a_reward_within_the_bound(found, passed):
    assert found.passed is passed


def test_the_bound_counts_in_spacings_at_the_largest_reward_and_only_reference_has_none():
    assert report((0.1, 0.1), (-1.5, -1.5)).ulp == 2.0**-7
    assert report((3.0, 3.0)).ulp == 2.0**-6
    assert report((1.5, 1.5), info=FLOAT32).ulp == 2.0**-23
    assert bound_ulp(INFO) == 0.0
    assert bound_ulp(replace(INFO, device="cuda:0")) > 0.0
    assert bound_ulp(replace(INFO, numerics="fast")) > 0.0
