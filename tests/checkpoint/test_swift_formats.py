"""A model from ms-swift reads the text of its training. The texts are those of ms-swift 4.6.0."""

import json
import shutil

import pytest
import torch
from support import public_templates as public
from support.checkpoints import edit_config, save_adapter
from support.public_templates import answer, user
from transformers import AutoModelForSequenceClassification, AutoTokenizer

from cluster import ChatWithTools, EngineConfig, OfflineScorer, rewards_of
from cluster.encoding.encoder import ChatEncoder
from cluster.engine.parity import verify
from cluster.engine.verify.reference import Recipe, TransformersReference
from cluster.errors import InvalidInput, ModelRefused

SOURCES = public.sources()
CHAT = [user("7 + 5?"), answer("12")]
TURNS = "<|im_start|>user\n7 + 5?<|im_end|>\n<|im_start|>assistant\n12<|im_end|>\n"
HELPFUL = "You are a helpful assistant."
AS_HELPER = f"<|im_start|>system\n{HELPFUL}<|im_end|>\n"
AS_QWEN = f"<|im_start|>system\nYou are Qwen, created by Alibaba Cloud. {HELPFUL}<|im_end|>\n"
BOS = "<|begin_of_text|>"
EOS = "<|end_of_text|>"
LLAMA = (
    f"{BOS}<|start_header_id|>user<|end_header_id|>\n\n7 + 5?<|eot_id|>"
    "<|start_header_id|>assistant<|end_header_id|>\n\n12<|eot_id|>"
)
GEMMA = "<bos><start_of_turn>user\n7 + 5?<end_of_turn>\n<start_of_turn>model\n12<end_of_turn>"
PLAIN = {"template": "qwen2_5", "use_chat_template": False}
RUNS = {
    "matching": ("qwen2_5", {"template": "qwen2_5"}, AS_QWEN + TURNS),
    "base model": ("qwen2_5_base", {"template": "qwen2_5"}, AS_QWEN + TURNS),
    "another system": ("qwen2_5", {"template": "qwen"}, AS_HELPER + TURNS),
    "no system": ("qwen2_5", {"template": "qwen2_5", "system": ""}, TURNS),
    "no thinking": ("qwen3", {"template": "qwen3_nothinking"}, TURNS),
    "no prefix": ("qwen3", {"template": "qwen3", "add_non_thinking_prefix": False}, TURNS),
    "prefix": ("qwen3", {"template": "qwen3"}, TURNS.replace("12", "<think>\n\n</think>\n\n12")),
    "no chat template": ("qwen2_5", PLAIN, f"{BOS}7 + 5?12{EOS}"),
    "default": (
        "qwen2_5",
        {"template": "default"},
        f"{BOS}{HELPFUL}\n\n### Human:\n7 + 5?\n\n### Assistant:\n12{EOS}",
    ),
    "no date": ("llama3_2", {"template": "llama3"}, LLAMA),
    "gemma": ("gemma", {"template": "gemma"}, GEMMA),
    "jinja": (
        "qwen2_5_base",
        {"template": "qwen2_5", "template_backend": "jinja"},
        AS_QWEN + TURNS,
    ),
    "3.11": (
        "qwen2",
        {"template": "qwen", "swift_version": ..., "packing_num_proc": 1},
        AS_HELPER + TURNS,
    ),
    "3.10": ("qwen2", {"template": "qwen", "swift_version": ...}, AS_HELPER + TURNS[:-1]),
    "no reward model": (
        "qwen2",
        {"template": "default", "rlhf_type": "dpo"},
        BOS + AS_HELPER + TURNS,
    ),
}


@pytest.fixture
def save_base(tmp_path, smallest_checkpoint):
    def save(template):
        folder = shutil.copytree(smallest_checkpoint, tmp_path / "model")
        tokenizer = AutoTokenizer.from_pretrained(folder, eos_token=EOS)
        tokenizer = public.with_template(tokenizer, SOURCES[template])
        if template == "gemma":
            tokenizer.add_special_tokens({"bos_token": "<bos>"})
        tokenizer.save_pretrained(folder)
        model = AutoModelForSequenceClassification.from_pretrained(folder)
        model.resize_token_embeddings(len(tokenizer), mean_resizing=False)
        model.save_pretrained(folder)
        return folder

    return save


def add_arguments(folder, arguments):
    saved = {"rlhf_type": "rm", "template_backend": "swift", "swift_version": "4.6.0"}
    (folder / "args.json").write_text(json.dumps(saved))
    edit_config(folder, "args.json", **arguments)
    return folder


def configure(folder, **settings):
    return EngineConfig(model=str(folder), dtype="float32", **settings)


def read_text(folder, chat=CHAT, **settings):
    encoder = ChatEncoder.load(configure(folder, **settings))
    return encoder.decode_text(encoder.encode(chat).input_ids.tolist(), keep_special=True)


@pytest.mark.parametrize("run", RUNS)
def test_a_chat_gets_the_text_of_training(save_base, run):
    template, arguments, expected = RUNS[run]
    assert read_text(add_arguments(save_base(template), arguments)) == expected


@pytest.mark.thorough
@pytest.mark.parametrize("run", ["base model", "no prefix", "no chat template"])
def test_the_engine_and_the_reference_score_that_text(save_base, run):
    template, arguments, text = RUNS[run]
    folder = add_arguments(save_base(template), arguments)
    ids = AutoTokenizer.from_pretrained(folder).encode(text, add_special_tokens=False)
    model = AutoModelForSequenceClassification.from_pretrained(folder, dtype=torch.float32)

    scores = OfflineScorer.load(configure(folder)).score([CHAT])

    assert rewards_of(scores) == pytest.approx([model(torch.tensor([ids])).logits.item()], abs=1e-4)
    assert verify(configure(folder, numerics="reference", max_tokens=300)).passed


@pytest.mark.thorough
def test_verify_skips_a_chat_that_is_nothing_but_padding(save_base):
    folder = add_arguments(save_base("qwen2_5"), PLAIN)
    edit_config(folder, "tokenizer.json", post_processor=None)
    edit_config(folder, pad_token_id=AutoTokenizer.from_pretrained(folder).eos_token_id)
    edit_config(folder, "tokenizer_config.json", pad_token=EOS)

    report = verify(configure(folder, numerics="reference", max_tokens=300))

    assert report.passed
    assert "empty turns (only padding tokens)" in report.skipped


def test_without_a_chat_template_only_the_last_round_is_read(save_base):
    folder = add_arguments(save_base("qwen2_5"), PLAIN)
    chat = [public.system("Be kind."), user("Hi"), answer("Hello."), *CHAT]
    assert read_text(folder, chat) == read_text(folder)


def test_without_a_chat_template_no_token_spans_the_start_of_the_response(save_base):
    folder = add_arguments(save_base("qwen2_5"), PLAIN)
    tokenizer = AutoTokenizer.from_pretrained(folder)
    expected = tokenizer.encode("The ans") + tokenizer.encode(f"wer{EOS}", add_special_tokens=False)
    chat = [user("The ans"), answer("wer")]
    reference = TransformersReference(configure(folder), max_tokens=100)
    reference.recipe = Recipe.TEXT

    encoding = ChatEncoder.load(configure(folder)).encode(chat)

    assert encoding.input_ids.tolist() == list(reference.encode(chat)) == expected
    assert expected != tokenizer.encode(f"The answer{EOS}")


def test_a_template_that_lacks_only_the_system_message_keeps_its_tools(save_base):
    folder = add_arguments(save_base("qwen2_5_base"), {"template": "qwen2_5"})
    text = read_text(folder, ChatWithTools(public.CALLED, public.tools()))
    assert "You are Qwen" in text
    assert text.count("get_weather") == 2


def test_a_replaced_template_rejects_tools(save_base):
    folder = add_arguments(save_base("qwen3"), {"template": "qwen3_nothinking"})
    with pytest.raises(InvalidInput, match="tools"):
        read_text(folder, ChatWithTools(CHAT, public.tools()))


@pytest.mark.thorough
def test_an_unknown_template_must_be_given(save_base):
    folder = add_arguments(save_base("qwen2"), {"template": "mine"})
    with pytest.raises(ModelRefused, match=r"'mine'.* --chat-template"):
        OfflineScorer.load(configure(folder))
    OfflineScorer.load(configure(folder, chat_template=SOURCES["qwen2"]))


def test_a_given_template_replaces_that_of_training(save_base):
    folder = add_arguments(save_base("qwen2_5"), {"template": "qwen2_5"})
    assert read_text(folder, chat_template=SOURCES["qwen2"]) == BOS + AS_HELPER + TURNS


@pytest.mark.thorough
def test_an_adapter_with_other_text_shares_no_base(save_base, tmp_path):
    base = save_base("qwen2_5_base")
    adapter = save_adapter(tmp_path / "adapter", base, task_type="SEQ_CLS")
    shared = configure(base, adapters={"a": str(adapter)}, bos="template")

    add_arguments(adapter, {"template": "qwen"})
    OfflineScorer.load(shared)

    add_arguments(adapter, {"template": "qwen2_5"})
    assert read_text(adapter) == AS_QWEN + TURNS
    with pytest.raises(ModelRefused, match="separate service"):
        OfflineScorer.load(shared)
