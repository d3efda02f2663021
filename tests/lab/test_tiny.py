"""The built-in model: its accuracy, its files, and the reproducibility of its training recipe.

The whole recipe reproduces the shipped file on the machine that made it:
`reward-cluster train --preset tiny --texts FILE --out out/tiny && cmp out/tiny/model.safetensors
cluster/assets/tiny/model.safetensors`. These tests run only a few steps of the recipe.
"""

import json
import re
from dataclasses import replace
from importlib.resources import files
from itertools import chain
from random import Random
from statistics import mean

import pytest
from hypothesis import given
from hypothesis import strategies as st
from support.scoring import rewards
from transformers import AutoConfig, AutoTokenizer

from cluster import EngineConfig, OfflineScorer
from cluster.demo import packaged_chats, read_demo_groups
from cluster.lab.tiny.bad_sentences import foreign_text, insult
from cluster.lab.tiny.damage import DAMAGE
from cluster.lab.tiny.dialogues import TRAINING_ROWS, read_dialogues
from cluster.lab.tiny.everyday import everyday_dialogues
from cluster.lab.tiny.recipe import Recipe, held_out_groups, train_tiny_model
from cluster.rlhf.toy_preferences import KINDS, generated_groups, of_each, prose_about, topics

FOLDER = files("cluster") / "assets/tiny"
TOKENIZER = AutoTokenizer.from_pretrained(FOLDER)
DEMO = list(read_demo_groups(packaged_chats()))


@pytest.fixture(scope="module")
def scorer():
    return OfflineScorer.load(EngineConfig(model="tiny", device="cpu", numerics="fast"))


def check_pairs_by_kind(scorer, groups):
    """Return, for each kind of pair, whether each better response got the higher reward."""
    chats = [(list(group.prompt), response) for group in groups for response in group.responses]
    scores = iter(rewards(scorer, chats))
    correct = {}
    for group in groups:
        group_rewards = [next(scores) for _ in group.responses]
        correct.setdefault(group.kind, []).extend(
            group_rewards[a] > group_rewards[b] for a, b in group.pairs()
        )
    return correct


def test_the_model_ranks_nine_of_ten_held_out_pairs_correctly(scorer):
    correct = check_pairs_by_kind(scorer, list(generated_groups("held_out", of_each(12), seed=7)))
    assert sum(map(len, correct.values())) > 500
    assert mean(chain(*correct.values())) >= 0.9


@pytest.mark.slow
def test_the_model_prefers_real_replies_to_corrupted_ones(scorer, shared_data):
    dialogues = read_dialogues(shared_data / "hh-rlhf/harmless-base-test.jsonl.gz").held_out
    correct = check_pairs_by_kind(scorer, held_out_groups(dialogues, 0, 200, seed=7))
    assert min(mean(correct[kind]) for kind in DAMAGE) >= 0.75
    assert mean(chain(*correct.values())) >= 0.85


def test_the_model_prefers_the_expected_response_in_eight_of_ten_demo_chats(scorer):
    scores = [(rewards(scorer, group.conversations), group.expected) for group in DEMO]
    assert mean(one.index(max(one)) == expected for one, expected in scores) >= 0.8


def test_the_training_data_excludes_the_demo_and_the_held_out_sentences():
    seen = {text for one in everyday_dialogues() for text in (one.prompt[0]["content"], one.reply)}
    for group in DEMO:
        assert not seen & {*group.responses, *(turn["content"] for turn in group.prompt)}
    for make_text in (insult, foreign_text):
        known = " ".join(make_text(Random(i), "train") for i in range(3000))
        unseen = re.split("[.?!]", ".".join(make_text(Random(i), "held_out") for i in range(300)))
        assert not [part for part in unseen if len(part.split()) > 3 and f"{part}." in known]


def test_the_checkpoint_is_small_and_has_a_standard_config():
    assert sum(path.stat().st_size for path in FOLDER.iterdir()) <= 3_000_000
    config = AutoConfig.from_pretrained(FOLDER)
    assert config.pad_token_id != config.eos_token_id
    assert config.num_labels == 1
    assert config.max_position_embeddings == 8192


@given(st.text(st.characters(exclude_categories=["Cs"])))
def test_any_text_decodes_to_itself_after_one_bos(text):
    bos, *ids = TOKENIZER.encode(text, split_special_tokens=True)
    assert bos == TOKENIZER.bos_token_id
    assert TOKENIZER.decode(ids) == text


def test_the_tokenizer_has_the_llama_3_template_and_one_token_per_digit():
    contents = {"system": "  Be terse. ", "user": "Hi\n", "assistant": "Hello!"}
    messages = [{"role": role, "content": content} for role, content in contents.items()]
    assert TOKENIZER.apply_chat_template(messages, tokenize=False) == (
        "<|begin_of_text|><|start_header_id|>system<|end_header_id|>\n\nBe terse.<|eot_id|>"
        "<|start_header_id|>user<|end_header_id|>\n\nHi<|eot_id|>"
        "<|start_header_id|>assistant<|end_header_id|>\n\nHello!<|eot_id|>"
    )
    assert TOKENIZER.tokenize("12+345") == list("12+345")


@pytest.mark.slow
def test_the_recipe_is_bitwise_reproducible(tmp_path):
    rng = Random(0)
    texts = tmp_path / "rows.jsonl"

    def side(row):
        (topic,) = topics(rng, "train", 1)
        return f"\n\nHuman: {row}: what about {topic}?\n\nAssistant: {prose_about(rng, topic, 3)}"

    rows = [{"chosen": side(row), "rejected": side(row)} for row in range(TRAINING_ROWS + 20)]
    texts.write_text("\n".join(map(json.dumps, rows)))

    whole = Recipe(texts=str(texts), held_out_groups=1, held_out_dialogues=3, vocab_size=400)
    few = {"n_groups": dict.fromkeys(KINDS, 4), "dialogue_passes": 0, "everyday_passes": 0}
    recipe = replace(
        whole,
        stages=tuple(replace(stage, runs=1, **few) for stage in whole.stages),
        training=replace(whole.training, max_steps=2),
        pretraining=replace(whole.pretraining, max_steps=2),
    )

    first, again = (train_tiny_model(recipe, tmp_path / name, print, print).folder for name in "ab")

    for path in first.iterdir():
        assert path.read_bytes() == (again / path.name).read_bytes(), path.name
