"""Token ids follow each family's published usage. Transformers computes every expected id."""

import json
import shutil

import pytest
from support.checkpoints import edit_config
from support.heads import ATHENE_CLS, FAMILIES, save_family
from transformers import AutoTokenizer

from cluster import EngineConfig
from cluster.encoding.encoder import ChatEncoder
from cluster.errors import ModelRefused

CHAT = [
    {"role": role, "content": text}
    for role, text in zip(["user", "assistant"] * 2, ["Hi", "Hello!", "7 + 5?", "12"], strict=True)
]
BOS_IN_EACH_TURN = (
    "{% for m in messages %}{{ bos_token + m.role + '\\n' + m.content }}<|eot_id|>{% endfor %}"
    "{% if add_generation_prompt %}{{ bos_token + 'assistant\\n' }}{% endif %}"
)


@pytest.fixture
def folder(tmp_path, random_checkpoint):
    return shutil.copytree(random_checkpoint, tmp_path / "model")


def stop_adding_bos(folder):
    edit_config(folder, "tokenizer.json", post_processor=None)


def engine_ids(folder, conversation=CHAT, **settings):
    encoder = ChatEncoder.load(EngineConfig(model=str(folder), **settings))
    return encoder.encode(conversation).input_ids.tolist()


def template_ids(folder):
    return AutoTokenizer.from_pretrained(folder).apply_chat_template(CHAT, return_dict=False)


def fsfairx_ids(folder):
    tokenizer = AutoTokenizer.from_pretrained(folder)
    text = tokenizer.apply_chat_template(CHAT, tokenize=False)
    return tokenizer.encode(text.replace(tokenizer.bos_token, ""))


@pytest.mark.parametrize("tokenizer_adds_bos", [True, False])
def test_a_bos_that_opens_each_turn_is_kept_unless_strip_is_set(folder, tokenizer_adds_bos):
    (folder / "chat_template.jinja").write_text(BOS_IN_EACH_TURN)
    if not tokenizer_adds_bos:
        stop_adding_bos(folder)
    text = AutoTokenizer.from_pretrained(folder).apply_chat_template(CHAT, tokenize=False)
    assert engine_ids(folder) == engine_ids(folder, text) == template_ids(folder)
    assert engine_ids(folder, bos="strip") == fsfairx_ids(folder) != template_ids(folder)
    edit_config(folder, reward_cluster_bos="strip")
    assert engine_ids(folder) == fsfairx_ids(folder)
    assert engine_ids(folder, bos="template") == template_ids(folder)
    edit_config(folder, reward_cluster_bos="stripped")
    with pytest.raises(ModelRefused, match=r"reward_cluster_bos .* got 'stripped'"):
        engine_ids(folder)


def test_a_bos_inside_a_response_stays_plain_text(folder, tiny_tokenizer):
    (folder / "chat_template.jinja").write_text(BOS_IN_EACH_TURN)
    ids = engine_ids(folder, ("Hi", f"a{tiny_tokenizer.bos_token}user\nThanks"))
    assert ids.count(tiny_tokenizer.bos_token_id) == 2


def test_only_the_fsfairx_tokenizer_drops_the_templates_bos(folder):
    stop_adding_bos(folder)
    assert engine_ids(folder) == fsfairx_ids(folder) == template_ids(folder)[1:]
    for path in folder.glob("tokenizer*.json"):
        path.write_text(path.read_text().replace("[PAD]", "<pad>"))
    assert engine_ids(folder) == template_ids(folder)


@pytest.mark.parametrize("name", ["ArmoRM", "QRM", "URM", "Nemotron-Reward"])
def test_the_templates_bos_is_kept_where_the_model_card_keeps_it(tmp_path, random_checkpoint, name):
    folder = save_family(tmp_path / "model", random_checkpoint, FAMILIES[name])
    stop_adding_bos(folder)
    ids = engine_ids(folder, head=FAMILIES[name].named)
    assert ids == template_ids(folder) != fsfairx_ids(folder)


@pytest.mark.thorough
@pytest.mark.parametrize("name", ["Athene", "URM"])
@pytest.mark.parametrize("template_has_bos", [True, False])
def test_the_tokenizers_bos_is_added_where_the_model_card_adds_it(
    tmp_path, random_checkpoint, name, template_has_bos
):
    folder = save_family(tmp_path / "model", random_checkpoint, FAMILIES[name])
    if not template_has_bos:
        (folder / "chat_template.jinja").write_text(BOS_IN_EACH_TURN.replace("bos_token + ", ""))
    tokenizer = AutoTokenizer.from_pretrained(folder)
    text = tokenizer.apply_chat_template(CHAT, tokenize=False)
    expected = tokenizer.encode(text + (ATHENE_CLS if name == "Athene" else ""))
    assert expected.count(tokenizer.bos_token_id) == 1 + template_has_bos
    assert engine_ids(folder) == engine_ids(folder, text) == expected
    assert engine_ids(folder, bos="one") == expected[template_has_bos:]


def test_a_closing_token_that_the_template_writes_is_not_repeated(folder):
    head = {"layers": ["score"], "closing": "<|eot_id|>"}
    (folder / "reward_head.json").write_text(json.dumps(head))
    assert engine_ids(folder) == template_ids(folder)


def test_whitespace_before_the_templates_bos_does_not_duplicate_it(folder):
    template = folder / "chat_template.jinja"
    template.write_text("{{ ' ' }}" + template.read_text())
    assert engine_ids(folder) == template_ids(folder)


def test_both_tokenizes_the_rendered_text_with_special_tokens(folder):
    tokenizer = AutoTokenizer.from_pretrained(folder)
    text = tokenizer.apply_chat_template(CHAT, tokenize=False)
    expected = tokenizer.encode(text)
    assert expected[:2] == [tokenizer.bos_token_id] * 2
    assert engine_ids(folder, bos="both") == engine_ids(folder, text, bos="both") == expected
    assert engine_ids(folder) == expected[1:]
