"""Adapters score as by the plain pipeline, alone or several over one base, or are refused."""

import shutil
import sys
from dataclasses import replace
from functools import partial

import pytest
import torch
from support.checkpoints import changed, edit_config, edit_weights, save_adapter
from support.scoring import load_engine, rewards
from transformers import AutoTokenizer, LlamaForCausalLM

from cluster import EngineConfig, verify
from cluster.doctor import model_checks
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
def two(tmp_path_factory, random_checkpoint):
    """Over a reward model; the second one has other layers, and a tokenizer as trainers save it."""
    folders = {name: str(tmp_path_factory.mktemp(name)) for name in ("helpful", "harmless")}
    save_with_head(folders["helpful"], random_checkpoint)
    every = {"target_modules": "all-linear", "exclude_modules": ["score"]}
    save_with_head(folders["harmless"], random_checkpoint, seed=2, **every)
    tokenizer = AutoTokenizer.from_pretrained(random_checkpoint)
    tokenizer.pad_token = tokenizer.eos_token
    tokenizer.save_pretrained(folders["harmless"])
    return folders


def chats(engine, *names):
    """Six chats, the first two with one prompt, for each of the named adapters by turns."""
    prompt = "Name a prime, and say why it is one. " * 3
    given = [(prompt, "7"), (prompt, "7 7"), *(f"chat {i} " * i for i in range(3, 7))]
    return [replace(e, adapter=name) for e in engine.encoder.encode_all(given) for name in names]


def rewards_by(engine, name=""):
    return rewards(engine, chats(engine, name))


def set_base(folder, name):
    edit_config(folder, "adapter_config.json", base_model_name_or_path=name)


@pytest.mark.parametrize("numerics", ["reference", "invariant", "fast"])
def test_an_adapter_with_its_head_scores_as_by_the_pipeline(tmp_path, language_model, numerics):
    save_with_head(tmp_path, language_model, use_rslora=True, rank_pattern={"v_proj": 2})
    report = verify(EngineConfig(model=str(tmp_path), numerics=numerics))
    assert (report.passed, report.info.not_packed) == (True, ""), report.findings


@pytest.mark.parametrize("head", ["score", "value_head"])
def test_an_adapter_without_a_head_keeps_that_of_its_base(tmp_path, random_checkpoint, head):
    base = shutil.copytree(random_checkpoint, tmp_path / "base")
    folder = save_adapter(tmp_path / "adapter", base)
    edit_weights(base, lambda w: w.update({f"{head}.weight": w.pop("score.weight")}))
    edit_config(base, value_head_prefix=head)
    assert verify(EngineConfig(model=str(folder), numerics="reference")).passed
    assert rewards_by(load_engine(folder)) != rewards_by(load_engine(base))


def test_without_peft_an_adapter_is_refused_with_what_to_install(two, monkeypatch):
    monkeypatch.setitem(sys.modules, "peft", None)
    with pytest.raises(ModelRefused, match=r"pip install -e '\.\[train\]'"):
        load_engine(two["helpful"])
    *_, last = model_checks(EngineConfig(model=two["helpful"]))
    assert (last.name, last.state) == ("config", "problem")


def add_layer(folder):
    def change(weights):
        weights |= {k.replace("layers.0", "layers.7"): v.clone() for k, v in weights.items()}

    edit_weights(folder, change, WEIGHTS)


BROKEN = {
    "nowhere/at-all": partial(set_base, name="nowhere/at-all"),
    "does not name its base model": partial(set_base, name=None),
    "adapter_config.json is not a JSON object": (
        lambda folder: (folder / "adapter_config.json").write_text('{"base_model')
    ),
    "does not match its base model": add_layer,
    "save it again": lambda folder: (folder / WEIGHTS).unlink(),
}


def assert_refused_beside_another(folder, two, base, words):
    engine = load_engine(base, adapters={"helpful": two["helpful"]})
    before, more = rewards_by(engine, "helpful"), {**engine.config.adapters, "broken": str(folder)}
    with pytest.raises(ModelRefused, match=f"adapter 'broken': .*{words}"):
        engine.with_adapters(replace(engine.config, adapters=more))
    assert rewards_by(engine, "helpful") == before


@pytest.mark.parametrize("words", BROKEN)
def test_a_broken_adapter_is_refused_and_harms_no_other(tmp_path, random_checkpoint, two, words):
    BROKEN[words](save_with_head(tmp_path, random_checkpoint))
    with pytest.raises(ModelRefused, match=words):
        load_engine(tmp_path)
    assert_refused_beside_another(tmp_path, two, random_checkpoint, words)


def test_only_adapters_of_its_weights_and_template_join_a_base(tmp_path, random_checkpoint, two):
    refused = partial(assert_refused_beside_another, two=two, base=random_checkpoint)
    trained = changed(tmp_path / "base", random_checkpoint, lambda w: w["score.weight"].mul_(2))
    refused(trained, words="is not an adapter")
    refused(
        save_with_head(tmp_path / "of it", trained), words="was trained on .* the base model is"
    )
    template = shutil.copytree(two["harmless"], tmp_path / "other") / "chat_template.jinja"
    template.write_text(template.read_text().replace("<|eot_id|>", "!<|eot_id|>"))
    refused(template.parent, words="encodes chats differently from its base model")


@pytest.mark.parametrize(
    ("base", "options", "words"),
    [
        ("language_model", {}, "neither the adapter .* nor its base model has a `score` head"),
        ("random_checkpoint", {"use_dora": True}, "such as DoRA .*magnitude.* Merge it"),
        ("random_checkpoint", {"target_modules": ["score"]}, "applies LoRA to the `score` head"),
    ],
)
def test_an_adapter_that_would_not_load_whole_is_refused(tmp_path, request, base, options, words):
    with pytest.raises(ModelRefused, match=words):
        load_engine(save_adapter(tmp_path, request.getfixturevalue(base), **options))


@pytest.mark.parametrize("options", [{}, {"numerics": "reference"}, {"compute": "model"}], ids=str)
def test_each_adapter_has_in_any_mix_the_bits_that_it_has_alone(random_checkpoint, two, options):
    engine = load_engine(random_checkpoint, adapters={"helpful": two["helpful"]}, **options)
    later = engine.with_adapters(replace(engine.config, adapters=two))
    alone = [rewards_by(load_engine(at, **options)) for at in (random_checkpoint, *two.values())]
    for _ in ("computed prompts", "kept prompts"):
        found = rewards(later, chats(later, "", *two))
        assert [found[0::3], found[1::3], found[2::3]] == alone
    assert len(set(found)) == len(found)
    assert rewards_by(engine, "helpful") == alone[1]


def test_an_adapter_that_is_saved_again_is_loaded_again(tmp_path, random_checkpoint, two):
    named = {"kind": str(save_with_head(tmp_path, random_checkpoint)), "other": two["harmless"]}
    engine = load_engine(random_checkpoint, adapters=named)
    before = rewards_by(engine, "kind")
    edit_weights(tmp_path, lambda weights: [each.mul_(2) for each in weights.values()], WEIGHTS)
    again, alone = engine.with_adapters(engine.config), load_engine(tmp_path)
    assert (engine.changed(), again.changed()) == ({"kind"}, set())
    assert again.adapters["other"] is engine.adapters["other"]
    assert rewards_by(engine, "kind") == before != rewards_by(again, "kind") == rewards_by(alone)
    old, new = (each.score(chats(each, "kind"))[0].revision for each in (engine, again))
    assert engine.info.adapters["kind"] == old != new == again.info.adapters["kind"]
    assert new == alone.info.revision
    assert new.endswith(f"+{engine.info.revision}")


def test_adapters_share_the_weights_and_the_prompt_cache_of_their_base(random_checkpoint, two):
    engine = load_engine(random_checkpoint, adapters=two)
    places = [
        {weight.data_ptr() for weight in each.model.module.base_model.parameters()}
        for each in (engine, *engine.adapters.values())
    ]
    assert all(places[0] < more for more in places[1:])
    for name in ("", "", *two):
        rewards(engine, chats(engine, name)[:1])
    kept = engine.prompt_stats
    assert (kept.hits, kept.misses, kept.prompts) == (1, 3, 3)


def test_a_language_model_scores_only_through_adapters_with_heads(tmp_path, language_model):
    save_with_head(tmp_path, language_model)
    engine = load_engine(language_model, adapters={"kind": str(tmp_path)})
    assert rewards_by(engine, "kind") == rewards_by(load_engine(tmp_path))
    unnamed, wrong = engine.score(chats(engine, "", "kidn")[:2])
    assert "no reward head of its own; name one of its adapters: kind" in str(unnamed)
    assert "no adapter 'kidn'; it has kind" in str(wrong)
    assert {type(unnamed), type(wrong)} == {UnknownAdapter}
    found = {check.name: check for check in model_checks(engine.config)}
    assert {check.state for check in found.values()} == {"ok"}, found
    assert "a head of its own" in found["adapter kind"].found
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


def test_a_value_head_that_trl_pickled_beside_an_adapter_scores(tmp_path, language_model):
    save_adapter(tmp_path, language_model)
    width = LlamaForCausalLM.config_class.from_pretrained(language_model).hidden_size
    head = {"v_head.summary.weight": torch.zeros(1, width), "v_head.summary.bias": torch.ones(1)}
    torch.save(head, tmp_path / "pytorch_model.bin")
    assert set(rewards_by(load_engine(tmp_path))) == {1.0}
