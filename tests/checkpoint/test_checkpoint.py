"""A checkpoint loads only if every tensor is present and used, and errors name the cause."""

import json
import os
import shutil
from copy import deepcopy
from functools import partial

import pytest
import torch
from safetensors.torch import save_file
from support.checkpoints import edit_config, edit_weights
from support.scoring import load_engine
from transformers import AutoModelForSequenceClassification, ByT5Tokenizer

from cluster import EngineConfig, OfflineScorer, checkpoint, verify
from cluster.encoding.tokenizer import load_tokenizer
from cluster.errors import ModelRefused


@pytest.fixture
def folder(tmp_path, smallest_checkpoint):
    return shutil.copytree(smallest_checkpoint, tmp_path / "model")


def score_sample(folder):
    return OfflineScorer(load_engine(folder)).score([("Hi", "Hello!")])[0].reward


def add(name):
    return partial(edit_weights, change=lambda weights: weights.update({name: torch.ones(2, 16)}))


def drop(name):
    return partial(edit_weights, change=lambda weights: weights.pop(name))


def rename(old, new):
    def change(weights):
        weights |= {name.replace(old, new, 1): weights.pop(name) for name in list(weights)}

    return partial(edit_weights, change=change)


UNUSED = ["score.bias", "model.score.bias", "reward_head.weight", "gating.layers.0.weight"]
WRONG_WEIGHTS = {
    "lacks score.weight": drop("score.weight"),
    "lacks model.layers.0.mlp.up": drop("model.layers.0.mlp.up_proj.weight"),
    r"shapes do not match its config.json \(score.weight": add("score.weight"),
    "weight_scale, which LlamaFor": add("model.layers.0.self_attn.q_proj.weight_scale"),
    **{f"has {name}, which its architecture does not use": add(name) for name in UNUSED},
}
WRONG_FILES = {
    "Specify a local folder": shutil.rmtree,
    "safetensors is truncated": lambda folder: os.truncate(folder / "model.safetensors", 100_000),
    "no chat template": lambda folder: (folder / "chat_template.jinja").unlink(),
    "2 labels": partial(edit_config, id2label={0: "A", 1: "B"}, label2id={"A": 0, "B": 1}),
    "trust_remote_code": partial(edit_config, auto_map={"AutoModel": "own.Model"}),
}
HARMLESS = {
    "names of torch.compile": rename("", "_orig_mod."),
    "constants of older versions": add("model.layers.0.self_attn.rotary_emb.inv_freq"),
    "no labels": partial(edit_config, id2label=..., label2id=...),
    "no pad token": partial(edit_config, pad_token_id=None),
}
HEADS = {
    "value_head": {"value_head_prefix": "value_head", "architectures": ["RewardModel"]},  # OpenRLHF
    "regression_head": {"architectures": ["LlamaRewardModel"]},  # UltraRM
}


@pytest.mark.parametrize("reason", WRONG_WEIGHTS)
def test_missing_or_unused_tensors_are_rejected_by_name(folder, reason):
    WRONG_WEIGHTS[reason](folder)
    with pytest.raises(ModelRefused, match=reason):
        load_engine(folder)


@pytest.mark.parametrize("use", [OfflineScorer.load, verify])
@pytest.mark.parametrize("reason", WRONG_FILES)
def test_an_invalid_checkpoint_is_rejected_with_a_remedy(folder, reason, use):
    WRONG_FILES[reason](folder)
    with pytest.raises(ModelRefused, match=reason):
        use(EngineConfig(model=str(folder)))


@pytest.mark.parametrize("model_type", ["llama", "qwen3", "bert"])
@pytest.mark.parametrize("template", [None, "{{ messages[-1].content }}"])
@pytest.mark.parametrize("lost", [["tokenizer*", "*.jinja"], ["tokenizer.json"]])
def test_missing_tokenizer_files_are_named_as_the_cause(folder, model_type, template, lost):
    edit_config(folder, model_type=model_type)
    for pattern in lost:
        for file in folder.glob(pattern):
            file.unlink()
    with pytest.raises(ModelRefused, match=r"tokenizer files are missing.*save_pretrained"):
        load_tokenizer(EngineConfig(model=str(folder), chat_template=template))


def test_a_stray_file_does_not_hide_that_the_tokenizer_is_missing(folder):
    edit_config(folder, model_type="qwen3")
    for file in folder.glob("tokenizer*"):
        file.unlink()
    (folder / "vocab_notes.md").write_text("The vocabulary is the base model's.")
    with pytest.raises(ModelRefused, match="tokenizer files are missing"):
        load_tokenizer(EngineConfig(model=str(folder)))


@pytest.mark.parametrize(
    ("is_trusted", "cause"), [(False, "trust_remote_code"), (True, "absent_word_splitter")]
)
def test_a_tokenizer_with_its_own_code_keeps_the_cause_of_its_failure(folder, is_trusted, cause):
    edit_config(folder, model_type="own")
    (folder / "tokenizer.json").unlink()
    (folder / "words.py").write_text("import absent_word_splitter")
    settings = {"tokenizer_class": "Words", "auto_map": {"AutoTokenizer": ["words.Words", None]}}
    (folder / "tokenizer_config.json").write_text(json.dumps(settings))
    with pytest.raises(ModelRefused, match=cause):
        load_tokenizer(EngineConfig(model=str(folder), trust_remote_code=is_trusted))


def test_a_tokenizer_of_bytes_needs_no_vocabulary_file(folder):
    (folder / "tokenizer.json").unlink()
    ByT5Tokenizer().save_pretrained(folder)
    assert load_tokenizer(EngineConfig(model=str(folder))).tokenize("Hi") == ["H", "i"]


def test_a_tokenizer_with_more_ids_than_the_model_is_rejected(folder, tiny_tokenizer):
    tokenizer = deepcopy(tiny_tokenizer)
    tokenizer.add_tokens(["<one more>"])
    tokenizer.save_pretrained(folder)
    with pytest.raises(ModelRefused, match="resize_token_embeddings"):
        load_engine(folder)


@pytest.mark.slow
@pytest.mark.parametrize("change", HARMLESS)
def test_harmless_differences_in_saved_files_do_not_change_rewards(
    folder, smallest_checkpoint, change
):
    HARMLESS[change](folder)
    assert score_sample(folder) == score_sample(smallest_checkpoint)


@pytest.mark.slow
@pytest.mark.parametrize("name", HEADS)
def test_a_head_saved_under_a_trainers_name_gives_the_same_reward(
    folder, smallest_checkpoint, name
):
    rename("score", name)(folder)
    edit_config(folder, id2label=..., label2id=..., **HEADS[name])
    assert verify(EngineConfig(model=str(folder))).passed
    assert score_sample(folder) == score_sample(smallest_checkpoint)


@pytest.mark.thorough
@pytest.mark.parametrize("numerics", ["reference", "invariant"])
def test_a_pad_token_that_ends_turns_is_read_as_transformers_reads_it(folder, tiny, numerics):
    edit_config(folder, pad_token_id=tiny.closing_ids[-1])
    settings = {"device": "cpu", "numerics": numerics, "dtype": "float32", "pad_token": "config"}
    report = verify(EngineConfig(model=str(folder), **settings))
    assert report.passed
    assert len({row.pipeline for row in report.rows}) > 5


@pytest.mark.parametrize(("size", "hashed_fully"), [(2**16, True), (2**22, False)])
def test_a_revision_hashes_a_small_file_fully_and_samples_a_large_one(tmp_path, size, hashed_fully):
    def revision(name, trained):
        weights = {"small": torch.ones(3, 2), "large": torch.zeros(size)}
        weights["large"][trained] = 1
        (tmp_path / name).mkdir()
        save_file(weights, tmp_path / name / "model.safetensors")
        return checkpoint.compute_revision(EngineConfig(model=str(tmp_path / name)), None)

    first = revision("model", [])
    assert revision("copy", []) == first
    assert revision("middle third", slice(size // 3, 2 * size // 3)) != first
    assert (revision("one value between samples", size // 2) != first) == hashed_fully


def test_a_spare_lm_head_changes_no_reward(folder):
    expected = score_sample(folder)
    add("lm_head.weight")(folder)
    assert score_sample(folder) == expected


def test_max_tokens_reaches_the_length_that_yarn_covers(folder):
    yarn = {"rope_type": "yarn", "rope_theta": 1e4, "factor": 4.0}
    edit_config(folder, max_position_embeddings=64, rope_parameters=yarn)
    ids = list(range(10, 210))
    model = AutoModelForSequenceClassification.from_pretrained(folder, dtype=torch.float32)
    expected = model(torch.tensor([ids])).logits.item()

    def load(max_tokens):
        return OfflineScorer.load(
            EngineConfig(model=str(folder), dtype="float32", max_tokens=max_tokens)
        )

    assert load(200).score([ids])[0].reward == pytest.approx(expected, abs=1e-4)
    limits = [load(each).info.max_tokens for each in (None, 32, 1000)]
    assert limits == [64, 32, 4 * 64]
