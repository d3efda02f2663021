"""A checkpoint gets the token ids, and is read at the token, of the framework that trained it."""

import json
import shutil

import numpy as np
import pytest
import torch
from safetensors.torch import save_file
from support.checkpoints import edit_config, edit_weights, save_adapter
from support.heads import FAMILIES, PLAIN, SUMMARY, save_family
from support.public_templates import answer, user
from support.trained import add_sign_of_trl
from trainers.reward_models.toys import read_template
from transformers import (
    AutoConfig,
    AutoModelForSequenceClassification,
    AutoModelForTokenClassification,
    AutoTokenizer,
)

from cluster import ChatWithTools, EngineConfig, OfflineScorer, rewards_of
from cluster.doctor import model_checks
from cluster.encoding.encoder import ChatEncoder
from cluster.engine.parity import verify
from cluster.errors import ModelRefused

EOT = "<|eot_id|>"
CHAT = [user("Hi"), answer("Hello (you)."), user("7 + 5?"), answer("It is (12).")]
OPENRLHF = {"architectures": ["RewardModel"], "normalize_reward": False}
NEWLINE = "<|start_header_id|>{{ m.role }}\n{{ m.content }}<|eot_id|>{{ '\\n' }}"
TURNS = {
    "a newline after the EOS": (NEWLINE, EOT),
    "an EOS that ends no turn": (NEWLINE, "<|end_of_text|>"),
    "no special tokens": ("{{ m.role }}: {{ m.content }}{{ '\\n\\n' }}", EOT),
}


@pytest.fixture
def folder(tmp_path, random_checkpoint):
    return set_turns(shutil.copytree(random_checkpoint, tmp_path / "model"))


def set_turns(folder, turn=NEWLINE, eos=EOT):
    """Give the model a template without a BOS, and make its EOS token its pad token too."""
    tokenizer = AutoTokenizer.from_pretrained(folder)
    tokenizer.chat_template = f"{{% for m in messages %}}{turn}{{% endfor %}}"
    tokenizer.eos_token = tokenizer.pad_token = eos
    tokenizer.save_pretrained(folder)
    edit_config(folder, pad_token_id=tokenizer.eos_token_id)
    return folder


def render(folder, chat=CHAT):
    return AutoTokenizer.from_pretrained(folder).apply_chat_template(chat, tokenize=False)


def tokenize(folder, text, add_special_tokens=False):
    return AutoTokenizer.from_pretrained(folder).encode(text, add_special_tokens=add_special_tokens)


def openrlhf_ids(folder, chat=CHAT):
    """Return the ids on which OpenRLHF's `RewardDataset` trains."""
    eos = AutoTokenizer.from_pretrained(folder).eos_token
    text = render(folder, chat).rstrip("\n")
    return tokenize(folder, text if text.endswith(eos) else f"{text} {eos}")


def engine_ids(folder, conversation=CHAT, **settings):
    encoder = ChatEncoder.load(EngineConfig(model=str(folder), **settings))
    return encoder.encode(conversation).input_ids.tolist()


def configure(folder, **settings):
    return EngineConfig(model=str(folder), dtype="float32", **settings)


@pytest.mark.parametrize("name", TURNS)
def test_openrlhf_gets_the_ids_of_its_training_from_every_kind_of_input(folder, name):
    edit_config(set_turns(folder, *TURNS[name]), **OPENRLHF)
    encoder = ChatEncoder.load(configure(folder))
    expected = openrlhf_ids(folder)
    padded = np.array(expected + expected[-1:] * 3)
    inputs = [CHAT, (CHAT[:-1], CHAT[-1]["content"]), render(folder), np.array(expected), padded]
    assert [one.input_ids.tolist() for one in encoder.encode_all(inputs)] == [expected] * 5


@pytest.mark.parametrize("numerics", ["reference", "invariant", "fast"])
def test_openrlhf_is_read_at_the_eos_of_each_turn(folder, numerics):
    model = AutoModelForSequenceClassification.from_pretrained(folder, dtype=torch.float32)
    edit_config(folder, **OPENRLHF)
    states = (model.model(torch.tensor([openrlhf_ids(folder, CHAT[:n])]))[0] for n in (2, 4))
    expected = [model.score(hidden[0, -1]).item() for hidden in states]
    scorer = OfflineScorer.load(configure(folder, numerics=numerics))
    [score] = scorer.score([CHAT], per_turn=True)
    assert score.turn_rewards == pytest.approx(expected, abs=1e-4)


@pytest.mark.thorough
@pytest.mark.parametrize("name", TURNS)
def test_openrlhf_passes_verify(folder, name):
    edit_config(set_turns(folder, *TURNS[name]), **OPENRLHF)
    report = verify(configure(folder, numerics="reference", max_tokens=200))
    assert report.passed
    assert "ends with the EOS token" in "\n".join(report.findings)


def test_token_ids_and_text_with_retemplate_never_get_no_ending(folder):
    edit_config(folder, **OPENRLHF)
    ids = tokenize(folder, render(folder))
    assert engine_ids(folder, ids) == engine_ids(folder, render(folder), retemplate="never") == ids
    assert engine_ids(folder, retemplate="never") == openrlhf_ids(folder) == ids[:-1]


def test_padding_in_text_is_removed_before_the_ending_is_applied(folder, tiny_tokenizer):
    edit_config(folder, **OPENRLHF, pad_token_id=tiny_tokenizer.pad_token_id)
    assert engine_ids(folder, render(folder) + "[PAD]" * 2) == openrlhf_ids(folder)


def test_config_json_overrides_what_is_recognized(folder):
    default = engine_ids(folder)
    edit_config(folder, reward_cluster_ending="eos", reward_cluster_bos="template")
    assert engine_ids(folder) == openrlhf_ids(folder) != default
    edit_config(folder, **OPENRLHF, reward_cluster_ending="template")
    edit_config(folder, reward_cluster_bos="tokenizer")
    assert engine_ids(folder) == default
    edit_config(folder, reward_cluster_ending="EOS")
    with pytest.raises(ModelRefused, match=r"reward_cluster_ending .* got 'EOS'"):
        engine_ids(folder)


def add_swift_arguments(folder, **arguments):
    saved = {"rlhf_type": "rm", "template_backend": "swift", "swift_version": "4.6.0"}
    (folder / "args.json").write_text(json.dumps(saved | arguments))
    return folder


def test_the_system_message_of_ms_swift_begins_each_chat_without_one(folder):
    add_swift_arguments(folder, system="Rate it.")
    default = {"role": "system", "content": "Rate it."}
    own = [{"role": "system", "content": "Be kind."}, *CHAT]
    expected = tokenize(folder, render(folder, [default, *CHAT]), add_special_tokens=True)
    pair = CHAT[:-1], CHAT[-1]["content"]

    for form in (CHAT, pair, ChatWithTools(CHAT), render(folder), [default, *CHAT]):
        assert engine_ids(folder, form) == expected
    assert engine_ids(folder, own) == tokenize(folder, render(folder, own), add_special_tokens=True)


def test_each_turn_has_the_system_message_of_ms_swift(folder):
    model = AutoModelForSequenceClassification.from_pretrained(folder, dtype=torch.float32)
    add_swift_arguments(folder, system="Rate it.")
    chats = ([{"role": "system", "content": "Rate it."}, *CHAT[:n]] for n in (2, 4))
    rows = (tokenize(folder, render(folder, chat), add_special_tokens=True) for chat in chats)
    expected = [model(torch.tensor([ids])).logits.item() for ids in rows]

    [score] = OfflineScorer.load(configure(folder)).score([CHAT], per_turn=True)

    assert score.turn_rewards == pytest.approx(expected, abs=1e-4)
    assert verify(configure(folder, numerics="reference", max_tokens=200)).passed


@pytest.mark.thorough
@pytest.mark.parametrize("arguments", [{"system": "Rate it."}, {"new_special_tokens": ["<|x|>"]}])
def test_an_adapter_of_ms_swift_with_its_own_input_shares_no_base(folder, tmp_path, arguments):
    adapter = save_adapter(tmp_path / "adapter", folder, task_type="SEQ_CLS")
    add_swift_arguments(adapter, **arguments)

    with pytest.raises(ModelRefused, match=f"{next(iter(arguments))}.* separate service"):
        OfflineScorer.load(configure(folder, adapters={"a": str(adapter)}))


@pytest.mark.thorough
def test_an_adapter_of_ms_swift_shares_a_base_whose_template_has_its_system(folder, tmp_path):
    (folder / "chat_template.jinja").write_text(read_template("qwen2_5"))
    system = render(folder).partition("system\n")[2].partition("<|im_end|>")[0]
    adapter = save_adapter(tmp_path / "adapter", folder, task_type="SEQ_CLS")
    add_swift_arguments(adapter, system=system)

    shared = OfflineScorer.load(configure(folder, adapters={"a": str(adapter)}))

    expected = rewards_of(OfflineScorer.load(configure(adapter)).score([CHAT]))
    assert system
    assert rewards_of(shared.score([CHAT], adapter="a")) == pytest.approx(expected, abs=1e-4)


@pytest.mark.thorough
def test_an_adapter_of_ms_swift_has_its_new_tokens(folder, tmp_path):
    n_tokens = len(AutoTokenizer.from_pretrained(folder))
    model = AutoModelForSequenceClassification.from_pretrained(folder)
    model.resize_token_embeddings(n_tokens + 1, mean_resizing=False)
    model.save_pretrained(folder)
    adapter = save_adapter(tmp_path / "adapter", folder, task_type="SEQ_CLS")
    add_swift_arguments(adapter, new_special_tokens=["<|rate|>"])

    assert engine_ids(adapter, "Hi<|rate|>", retemplate="never")[-1] == n_tokens


def test_a_dated_template_that_llama_factory_has_not_used_must_be_replaced(
    tmp_path, random_checkpoint
):
    folder = save_family(tmp_path / "model", random_checkpoint, PLAIN)
    save_file(SUMMARY, folder / "value_head.safetensors")
    (folder / "chat_template.jinja").write_text(read_template("llama3_2"))

    with pytest.raises(ModelRefused, match=r"LLaMA-Factory.* --chat-template"):
        OfflineScorer.load(configure(folder))
    OfflineScorer.load(configure(folder, chat_template=read_template("llama3")))


@pytest.mark.thorough
def test_verify_gives_its_reference_the_date_of_the_engine(folder):
    set_turns(folder, "{{ strftime_now('%Y %f') }}" + NEWLINE)  # Microseconds stand for days.
    assert verify(configure(folder, numerics="reference", max_tokens=200)).passed


def test_trl_outranks_the_keys_that_it_kept_from_openrlhf(folder):
    edit_config(folder, normalize_reward=False)
    add_sign_of_trl(folder)
    assert engine_ids(folder) == tokenize(folder, render(folder))


def test_a_model_of_the_first_train_loses_the_bos_of_its_template(folder):
    edit_config(folder, "tokenizer_config.json", bos_token="<|start_header_id|>")
    manifest = {"start": "a", "pairs": "b", "bos": "tokenizer"}
    (folder / "made_from.json").write_text(json.dumps(manifest))
    text = render(folder).replace("<|start_header_id|>", "")
    assert engine_ids(folder) == tokenize(folder, text, add_special_tokens=True)

    (folder / "made_from.json").write_text(json.dumps(manifest | {"scoring_version": 2}))
    assert engine_ids(folder) == tokenize(folder, render(folder))


def test_an_unrelated_args_json_is_ignored(folder):
    default = engine_ids(folder)
    (folder / "args.json").write_text('["--epochs", "1"]')
    assert engine_ids(folder) == default


def test_llama_factory_gets_no_added_bos(tmp_path, random_checkpoint):
    folder = set_turns(save_family(tmp_path / "model", random_checkpoint, PLAIN))
    save_file(SUMMARY, folder / "value_head.safetensors")
    assert engine_ids(folder) == tokenize(folder, render(folder))


@pytest.mark.parametrize(
    "name", ["LLaMA-Factory, TRL", "verl, LLaMA-Factory v1", "GRM", "Beaver", "Nemotron-Reward"]
)
def test_a_head_that_follows_the_attention_mask_reads_a_final_pad_token(
    tmp_path, random_checkpoint, tiny_tokenizer, name
):
    folder = save_family(tmp_path / "model", random_checkpoint, FAMILIES[name])
    edit_config(folder, pad_token_id=tiny_tokenizer.convert_tokens_to_ids(EOT))
    assert engine_ids(folder, head=FAMILIES[name].named) == tokenize(folder, render(folder))


@pytest.mark.thorough
def test_an_adapter_has_the_format_of_its_base_unless_it_has_its_own_head(folder, tmp_path):
    default = engine_ids(folder)
    edit_config(folder, **OPENRLHF)
    headless = save_adapter(tmp_path / "headless", folder)
    with_head = save_adapter(tmp_path / "with_head", folder, task_type="SEQ_CLS")
    assert engine_ids(headless) == openrlhf_ids(folder)
    assert engine_ids(with_head) == default
    OfflineScorer.load(configure(folder, adapters={"a": str(headless)}))
    with pytest.raises(ModelRefused, match="encodes chats differently"):
        OfflineScorer.load(configure(folder, adapters={"a": str(with_head)}))


@pytest.mark.slow
@pytest.mark.parametrize("name", FAMILIES)
def test_a_published_head_gets_a_preview(tmp_path, random_checkpoint, name):
    folder = save_family(tmp_path / "model", random_checkpoint, FAMILIES[name])

    titles = {check.name for check in model_checks(configure(folder, head=FAMILIES[name].named))}

    assert "the model sees" in titles


def test_a_model_like_fsfairx_is_not_refused_for_its_bos(tmp_path, smallest_checkpoint):
    folder = shutil.copytree(smallest_checkpoint, tmp_path / "model")
    edit_config(folder, "tokenizer.json", post_processor=None)
    (folder / "training_args.bin").touch()

    assert {check.state for check in model_checks(configure(folder))} == {"ok"}


def save_token_classifier(folder, model_type, **fields):
    sizes = {"hidden_size": 32, "num_hidden_layers": 1, "num_attention_heads": 2}
    if model_type != "gpt2":
        sizes |= {"intermediate_size": 32, "num_key_value_heads": 1, "head_dim": 16}
    vocab_size = AutoConfig.from_pretrained(folder).vocab_size
    config = AutoConfig.for_model(model_type, vocab_size=vocab_size, **sizes, **fields)
    torch.manual_seed(0)
    AutoModelForTokenClassification.from_config(config).save_pretrained(folder)
    edit_weights(folder, lambda w: [w[name].add_(0.5) for name in w if name.endswith(".bias")])
    model = AutoModelForTokenClassification.from_pretrained(folder)
    return model(torch.tensor([tokenize(folder, render(folder))])).logits[0, -1]


@pytest.mark.thorough
@pytest.mark.parametrize(
    ("model_type", "fields"),
    [("qwen3", {}), ("llama", {"token_classification_bias": False}), ("gpt2", {})],
)
def test_a_token_classifier_gives_its_output_at_the_last_token(folder, model_type, fields):
    expected = save_token_classifier(folder, model_type, num_labels=1, **fields).tolist()
    scores = OfflineScorer.load(configure(folder)).score([CHAT])
    assert rewards_of(scores) == pytest.approx(expected, abs=1e-5)
    assert verify(configure(folder, numerics="reference", max_tokens=200)).passed


def test_a_token_classifier_with_several_labels_needs_one_selected(folder):
    expected = save_token_classifier(folder, "qwen3", num_labels=2).softmax(0)[1].item()
    with pytest.raises(ModelRefused, match=r"has 2 labels .* --label"):
        OfflineScorer.load(configure(folder))
    config = configure(folder, label="1", activation="softmax", max_tokens=200)
    assert rewards_of(OfflineScorer.load(config).score([CHAT])) == pytest.approx([expected])
    assert verify(config).passed
