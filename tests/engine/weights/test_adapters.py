"""LoRA adapters score as in Transformers, alone or sharing a base model, or are rejected."""

import copy
import shutil
import sys
from dataclasses import replace
from functools import partial

import pytest
import torch
from support.checkpoints import changed, edit_config, edit_weights, save_adapter
from support.scoring import load_engine, rewards
from transformers import (
    AutoModelForCausalLM,
    AutoModelForSequenceClassification,
    AutoTokenizer,
    LlamaForCausalLM,
)

from cluster import EngineConfig, Score, verify
from cluster.doctor import model_checks
from cluster.engine.offline import OfflineScorer
from cluster.engine.verify.reference import TransformersReference
from cluster.errors import ModelRefused, UnknownAdapter

pytest.importorskip("peft")
WEIGHTS = "adapter_model.safetensors"
save_with_head = partial(save_adapter, task_type="SEQ_CLS")


@pytest.fixture(scope="module")
def language_model(tmp_path_factory, random_checkpoint):
    folder = shutil.copytree(random_checkpoint, tmp_path_factory.mktemp("causal") / "model")
    LlamaForCausalLM.from_pretrained(random_checkpoint).save_pretrained(folder)
    return folder


@pytest.fixture(scope="module")
def adapters(tmp_path_factory, random_checkpoint):
    """Two adapters of a reward model. The second targets other layers and has a tokenizer."""
    folders = {name: str(tmp_path_factory.mktemp(name)) for name in ("helpful", "harmless")}
    save_with_head(folders["helpful"], random_checkpoint)
    all_layers = {"target_modules": "all-linear", "exclude_modules": ["score"]}
    save_with_head(folders["harmless"], random_checkpoint, seed=2, **all_layers)
    tokenizer = AutoTokenizer.from_pretrained(random_checkpoint)
    tokenizer.pad_token = "<|end_of_text|>"
    tokenizer.save_pretrained(folders["harmless"])
    return folders


def chats(engine, *names):
    """Encode six chats for each named adapter, interleaved. The first two share a prompt."""
    prompt = "Name a prime, and say why it is one. " * 3
    conversations = [(prompt, "7"), (prompt, "7 7"), *(f"chat {i} " * i for i in range(3, 7))]
    return [
        replace(e, adapter=name) for e in engine.encoder.encode_all(conversations) for name in names
    ]


def rewards_of_adapter(engine, name=""):
    return rewards(engine, chats(engine, name))


def set_base(folder, name):
    edit_config(folder, "adapter_config.json", base_model_name_or_path=name)


@pytest.mark.slow
@pytest.mark.parametrize("numerics", ["reference", "invariant", "fast"])
def test_an_adapter_with_a_head_matches_the_pipeline(tmp_path, language_model, numerics):
    save_with_head(tmp_path, language_model, use_rslora=True, rank_pattern={"v_proj": 2})
    report = verify(EngineConfig(model=str(tmp_path), numerics=numerics))
    assert report.passed is True, report.findings
    assert report.info.not_packed == "", report.findings


def test_the_engine_and_verify_load_an_adapters_whole_modules_as_peft_does(
    tmp_path, random_checkpoint
):
    """Transformers 5.5 skips them, also in its pipeline."""
    import peft

    def train(weights):
        weights.update({name: -tensor for name, tensor in weights.items() if "lora" not in name})

    save_adapter(tmp_path, random_checkpoint, task_type="SEQ_CLS", modules_to_save=["model.norm"])
    edit_weights(tmp_path, train, "adapter_model.safetensors")
    config = EngineConfig(model=str(tmp_path), dtype="float32")
    chat = [{"role": "user", "content": "Hi"}, {"role": "assistant", "content": "Hello!"}]
    result = TransformersReference(config, 100).reward(chat)
    base = AutoModelForSequenceClassification.from_pretrained(
        random_checkpoint, dtype=torch.float32
    )
    logits = peft.PeftModel.from_pretrained(base, tmp_path)(torch.tensor([result.input_ids])).logits
    engine = load_engine(tmp_path, dtype="float32")
    actual = [result.reward, *rewards(engine, engine.encoder.encode_all([chat]))]
    assert actual == pytest.approx([logits.item()] * 2, abs=1e-4)


@pytest.mark.thorough
@pytest.mark.parametrize("head", ["score", "value_head"])
def test_an_adapter_without_a_head_uses_the_base_head(tmp_path, random_checkpoint, head):
    base = shutil.copytree(random_checkpoint, tmp_path / "base")
    folder = save_adapter(tmp_path / "adapter", base)
    edit_weights(base, lambda w: w.update({f"{head}.weight": w.pop("score.weight")}))
    edit_config(base, value_head_prefix=head)
    assert verify(EngineConfig(model=str(folder), numerics="reference")).passed
    assert rewards_of_adapter(load_engine(folder)) != rewards_of_adapter(load_engine(base))


@pytest.mark.thorough
def test_an_adapter_on_a_judges_model_has_a_reward_only_with_its_own_head(tmp_path, language_model):
    adapters = {
        "reward": str(save_with_head(tmp_path / "reward", language_model)),
        "tuned": str(save_adapter(tmp_path / "tuned", language_model, auto=AutoModelForCausalLM)),
    }
    config = EngineConfig(model=str(language_model), head="judge", adapters=adapters)
    scorer = OfflineScorer.load(config)

    [reward] = scorer.score([("Hi", "Hello")], adapter="reward")
    [refusal] = scorer.score([("Hi", "Hello")], adapter="tuned")

    assert isinstance(reward, Score)
    assert "has no reward of its own" in str(refusal)


def test_a_missing_peft_package_is_reported_with_the_install_command(adapters, monkeypatch):
    monkeypatch.setitem(sys.modules, "peft", None)
    with pytest.raises(ModelRefused, match=r"pip install -e '\.\[train\]'"):
        load_engine(adapters["helpful"])
    *_, last = model_checks(EngineConfig(model=adapters["helpful"]))
    assert last.name == "config"
    assert last.state == "problem"


def add_layer(folder):
    def change(weights):
        weights |= {k.replace("layers.0", "layers.7"): v.clone() for k, v in weights.items()}

    edit_weights(folder, change, WEIGHTS)


def fill_with_nan(weights):
    for tensor in weights.values():
        tensor.fill_(torch.nan)


INVALID_ADAPTERS = {
    "output is not finite": partial(edit_weights, change=fill_with_nan, file=WEIGHTS),
    "nowhere/at-all": partial(set_base, name="nowhere/at-all"),
    "does not name its base model": partial(set_base, name=None),
    "adapter_config.json is not a JSON object": (
        lambda folder: (folder / "adapter_config.json").write_text('{"base_model')
    ),
    "does not match its base model": add_layer,
    "save it again": lambda folder: (folder / WEIGHTS).unlink(),
}


def assert_rejected_on_running_engine(folder, adapters, base, reason):
    engine = load_engine(base, adapters={"helpful": adapters["helpful"]})
    before = rewards_of_adapter(engine, "helpful")
    more = {**engine.config.adapters, "broken": str(folder)}
    with pytest.raises(ModelRefused, match=f"adapter 'broken': .*{reason}"):
        engine.with_adapters(replace(engine.config, adapters=more))
    assert rewards_of_adapter(engine, "helpful") == before


@pytest.mark.thorough
@pytest.mark.parametrize("reason", INVALID_ADAPTERS)
def test_an_invalid_adapter_is_rejected_and_others_keep_working(
    tmp_path, random_checkpoint, adapters, reason
):
    INVALID_ADAPTERS[reason](save_with_head(tmp_path, random_checkpoint))
    with pytest.raises(ModelRefused, match=reason):
        load_engine(tmp_path)
    assert_rejected_on_running_engine(tmp_path, adapters, random_checkpoint, reason)


@pytest.mark.thorough
def test_an_adapter_must_match_the_base_weights_and_template(tmp_path, random_checkpoint, adapters):
    assert_rejected = partial(
        assert_rejected_on_running_engine, adapters=adapters, base=random_checkpoint
    )
    trained = changed(tmp_path / "base", random_checkpoint, lambda w: w["score.weight"].mul_(2))
    assert_rejected(trained, reason="is not an adapter")
    assert_rejected(
        save_with_head(tmp_path / "of it", trained), reason="was trained on .* the base model is"
    )
    template = shutil.copytree(adapters["harmless"], tmp_path / "other") / "chat_template.jinja"
    template.write_text(template.read_text().replace("<|eot_id|>", "!<|eot_id|>"))
    assert_rejected(template.parent, reason="encodes chats differently from its base model")


@pytest.mark.parametrize(
    ("base", "options", "reason"),
    [
        ("language_model", {}, "neither the adapter .* nor its base model has a `score` head"),
        ("random_checkpoint", {"use_dora": True}, "such as DoRA .*magnitude.* Merge it"),
        ("random_checkpoint", {"alora_invocation_tokens": [7]}, "is an Activated LoRA"),
        ("random_checkpoint", {"target_modules": ["score"]}, "applies LoRA to the `score` head"),
    ],
)
def test_an_unsupported_adapter_is_rejected(tmp_path, request, base, options, reason):
    with pytest.raises(ModelRefused, match=reason):
        load_engine(save_adapter(tmp_path, request.getfixturevalue(base), **options))


def test_only_known_variants_of_lora_load(tmp_path, random_checkpoint, monkeypatch):
    adapter = save_adapter(tmp_path, random_checkpoint, init_lora_weights="mica")
    load_engine(adapter)

    from peft.tuners.lora import variants

    future = type("FutureVariant", (variants.MiCALinearVariant,), {})
    monkeypatch.setattr(variants, "MiCALinearVariant", future)
    with pytest.raises(ModelRefused, match=r"unsupported variant of LoRA \(FutureVariant\)"):
        load_engine(adapter)


@pytest.mark.slow
@pytest.mark.parametrize("init", ["pissa", "olora"])
def test_an_adapter_that_changes_its_base_is_served_only_alone(
    tmp_path, random_checkpoint, adapters, init
):
    save_with_head(tmp_path, random_checkpoint, init_lora_weights=init)
    assert verify(EngineConfig(model=str(tmp_path))).passed
    reason = f"changes the weights of its base model .init_lora_weights: {init}"
    assert_rejected_on_running_engine(tmp_path, adapters, random_checkpoint, reason)
    *_, last = model_checks(
        EngineConfig(model=str(random_checkpoint), adapters={"a": str(tmp_path)})
    )
    assert last.name == "adapter a"
    assert last.state == "problem"


@pytest.mark.parametrize("init", ["pissa", "olora"])  # One replaces `data`, one writes in place.
def test_an_unknown_method_cannot_change_a_shared_base(
    tmp_path, random_checkpoint, monkeypatch, init
):
    monkeypatch.setattr("cluster.engine.weights.load_checks.BASE_CHANGING_INITS", ())
    save_with_head(tmp_path, random_checkpoint, init_lora_weights=init)
    engine = load_engine(random_checkpoint, dtype="float32")
    before = copy.deepcopy(engine.model.module.state_dict())
    with pytest.raises(ModelRefused, match=r"loading it writes to model\.layers\.0\."):
        engine.with_adapters(replace(engine.config, adapters={"a": str(tmp_path)}))
    torch.testing.assert_close(engine.model.module.state_dict(), before, rtol=0, atol=0)


@pytest.mark.parametrize("init", ["pissa_niter_4", "lora_ga"])
def test_an_adapter_whose_base_cannot_be_rebuilt_is_rejected(tmp_path, random_checkpoint, init):
    save_with_head(tmp_path, random_checkpoint)
    edit_config(tmp_path, "adapter_config.json", init_lora_weights=init)
    with pytest.raises(ModelRefused, match="loading cannot repeat"):
        load_engine(tmp_path)


@pytest.mark.slow
@pytest.mark.parametrize("options", [{}, {"numerics": "reference"}, {"compute": "model"}], ids=str)
def test_each_adapter_scores_bitwise_the_same_in_a_mixed_batch(
    random_checkpoint, adapters, options
):
    engine = load_engine(random_checkpoint, adapters={"helpful": adapters["helpful"]}, **options)
    extended = engine.with_adapters(replace(engine.config, adapters=adapters))
    alone = [
        rewards_of_adapter(load_engine(folder, **options))
        for folder in (random_checkpoint, *adapters.values())
    ]
    for _ in ("cache miss", "cache hit"):
        mixed = rewards(extended, chats(extended, "", *adapters))
        assert [mixed[0::3], mixed[1::3], mixed[2::3]] == alone
    assert len(set(mixed)) == len(mixed)
    assert rewards_of_adapter(engine, "helpful") == alone[1]


def test_editing_an_adapter_in_the_model_folder_changes_the_revision(tmp_path, random_checkpoint):
    folder = shutil.copytree(random_checkpoint, tmp_path / "model")
    for path in save_with_head(tmp_path / "adapter", random_checkpoint).glob("adapter_*"):
        shutil.copy(path, folder)
    before = load_engine(folder)
    edit_config(folder, "adapter_config.json", lora_alpha=64)
    after = load_engine(folder)
    assert rewards_of_adapter(before) != rewards_of_adapter(after)
    assert before.info.revision != after.info.revision
    assert before.changed() == {""}
    assert after.changed() == set()


@pytest.mark.thorough
def test_an_adapter_that_is_saved_again_is_loaded_again(tmp_path, random_checkpoint, adapters):
    named = {
        "kind": str(save_with_head(tmp_path, random_checkpoint)),
        "other": adapters["harmless"],
    }
    engine = load_engine(random_checkpoint, adapters=named)
    before = rewards_of_adapter(engine, "kind")

    edit_weights(tmp_path, lambda weights: [each.mul_(2) for each in weights.values()], WEIGHTS)
    again = engine.with_adapters(engine.config)
    alone = load_engine(tmp_path)

    assert engine.changed() == {"kind"}
    assert again.changed() == set()
    assert again.adapters["other"] is engine.adapters["other"]
    assert (
        rewards_of_adapter(engine, "kind")
        == before
        != rewards_of_adapter(again, "kind")
        == rewards_of_adapter(alone)
    )

    old, new = (each.score(chats(each, "kind"))[0].revision for each in (engine, again))
    assert engine.info.adapters["kind"] == old != new == again.info.adapters["kind"]
    assert new == alone.info.revision
    assert new.endswith(f"+{engine.info.revision}")


def test_adapters_share_the_weights_and_prefix_cache_of_their_base(random_checkpoint, adapters):
    engine = load_engine(random_checkpoint, adapters=adapters)
    addresses = [
        {weight.data_ptr() for weight in each.model.module.base_model.parameters()}
        for each in (engine, *engine.adapters.values())
    ]
    assert all(addresses[0] < more for more in addresses[1:])
    for name in ("", "", *adapters):
        rewards(engine, chats(engine, name)[:1])
    stats = engine.prompt_stats
    assert stats.hits == 1
    assert stats.misses == 3
    assert stats.prompts == 3


@pytest.mark.thorough
def test_a_language_model_scores_only_through_adapters_with_heads(tmp_path, language_model):
    save_with_head(tmp_path, language_model)
    engine = load_engine(language_model, adapters={"kind": str(tmp_path)})
    assert rewards_of_adapter(engine, "kind") == rewards_of_adapter(load_engine(tmp_path))
    unnamed, wrong = engine.score(chats(engine, "", "kidn")[:2])
    assert "no reward head of its own; name one of its adapters: kind" in str(unnamed)
    assert "no adapter 'kidn'; it has kind" in str(wrong)
    assert {type(unnamed), type(wrong)} == {UnknownAdapter}
    checks = {check.name: check for check in model_checks(engine.config)}
    assert {check.state for check in checks.values()} == {"ok"}, checks
    assert "a head of its own" in checks["adapter kind"].found
    with pytest.raises(ModelRefused, match="no reward head, and no adapter provides one"):
        engine.with_adapters(replace(engine.config, adapters={}))


@pytest.mark.parametrize(
    ("file", "reason"),
    [
        ("pytorch_model.bin", "nor its base model has a `score` head"),
        ("value_head.bin", "no known reward head"),
    ],
)
def test_a_file_without_a_head_is_not_taken_for_one(tmp_path, language_model, file, reason):
    save_adapter(tmp_path, language_model)
    torch.save({"unrelated": torch.ones(2)}, tmp_path / file)
    with pytest.raises(ModelRefused, match=reason):
        load_engine(language_model, adapters={"a": str(tmp_path)})


def test_a_pickled_trl_value_head_in_an_adapter_folder_is_used(tmp_path, language_model):
    save_adapter(tmp_path, language_model)
    width = LlamaForCausalLM.config_class.from_pretrained(language_model).hidden_size
    head = {"v_head.summary.weight": torch.zeros(1, width), "v_head.summary.bias": torch.ones(1)}
    torch.save(head, tmp_path / "pytorch_model.bin")
    assert set(rewards_of_adapter(load_engine(tmp_path))) == {1.0}
