"""Each format in `swift_formats` gives a chat the text that ms-swift's own encoder trains on."""

from copy import deepcopy
from types import SimpleNamespace

import pytest
from swift.template import TEMPLATE_MAPPING, StdTemplateInputs
from trainers.reward_models.toys import TINY, read_template
from transformers import AutoTokenizer

from cluster.checkpoint.input_format import InputFormat
from cluster.checkpoint.swift_formats import FORMATS, find_swift_format
from cluster.encoding.rendering import render
from cluster.encoding.swift_template import select_swift_template

OPTIONS = [
    {},
    {"system": ""},
    {"system": "Rate it."},
    {"use_chat_template": False},
    {"add_non_thinking_prefix": False},
    {"loss_scale": "default"},
    {"preserve_thinking": True},
    {"loss_scale": "default", "preserve_thinking": False},
]
TOKENIZER_TEMPLATES = {
    "qwen": ["qwen2", "qwen2_5"],
    "qwen2_5": ["qwen2_5", "qwen2_5_base"],
    "qwen2_5_vl": ["qwen2_5_vl"],
    "qwen3": ["qwen3"],
    "qwen3_5": ["qwen3_5_think", "qwen3_5_nothink"],
    "qwen3_nothinking": ["qwen3_instruct_2507", "qwen3_instruct_2507_v2"],
    "qwen3_thinking": ["qwen3_thinking_2507"],
    "qwen3_vl": ["qwen3_vl"],
    "llama3": ["llama3", "llama3_1"],
    "llama3_2": ["llama3_1", "llama3_2"],
    "gemma3_text": ["gemma3"],
    "gemma4": ["gemma4"],
    "deepseek_r1": ["deepseek_r1_distill"],
    "phi3": ["phi3"],
}
CASES = [
    pytest.param(name, own, options, id=f"{name}-{own}-{options}")
    for name in FORMATS
    for own in (None, *TOKENIZER_TEMPLATES.get(name, ()))
    for options in OPTIONS
    if FORMATS[name].system or "system" not in options
]
TOKENIZER = AutoTokenizer.from_pretrained(TINY)


def list_chats(name):
    opening, closing = FORMATS[name].reasoning or ("", "")
    reasoned = f"{opening}\nWell.\n{closing}\n\n13" if opening else "13"
    turns = [["7 + 5?", "12"], ["7 + 5?", reasoned], ["1?", "2", "3?", reasoned, "Sure?", "No."]]
    chats = [
        [{"role": ("user", "assistant")[i % 2], "content": text} for i, text in enumerate(texts)]
        for texts in turns
    ]
    return [*chats, [{"role": "system", "content": "Be kind."}, *chats[-1]]]


def write_as_swift(name, options, chat):
    """Return the text before ms-swift tokenizes it, without the tokens that the tokenizer adds."""
    options = {"loss_scale": "last_round", **options}
    meta = TEMPLATE_MAPPING[name]
    template = meta.template_cls(None, meta, options.pop("system", None), **options)
    template.processor = TOKENIZER
    template.model_meta = SimpleNamespace(is_multimodal=False)
    template.template_meta.init(TOKENIZER)
    template.template_meta.auto_add_bos = False
    template.mode = "rlhf"
    template.task_type = "seq_cls"
    inputs = StdTemplateInputs.from_dict({"messages": deepcopy(chat)})
    template._swift_prepare_inputs(inputs)
    parts, _, _ = template._swift_encode(inputs)
    text = "".join(part if isinstance(part, str) else TOKENIZER.decode(part) for part in parts)
    before, found, after = text.partition("Today Date: ")
    return before + found + "26 Jul 2024" + after[len("26 Jul 2024") :] if found else text


@pytest.mark.parametrize(("name", "own", "options"), CASES)
def test_a_chat_has_the_text_of_training(name, own, options):
    meta = TEMPLATE_MAPPING[name]
    saved = {"template": name, "template_backend": "swift", "rlhf_type": "rm"}
    swift = find_swift_format(saved | options)
    system = options.get("system") or ""
    tokenizer = deepcopy(TOKENIZER)
    tokenizer.bos_token = FORMATS[name].start or None
    tokenizer.chat_template = own and read_template(own)
    tokenizer.chat_template = select_swift_template(
        tokenizer, InputFormat(system=system, swift=swift)
    )

    assert swift.adds_special_tokens == (meta.auto_add_bos or "use_chat_template" in options)
    for chat in list_chats(name):
        has_system = chat[0]["role"] == "system"
        if has_system and name == "dummy":  # ms-swift rejects it.
            continue
        default = [{"role": "system", "content": system}] if system and not has_system else []
        text = render(tokenizer, [*default, *chat], removal="none")
        assert text == write_as_swift(name, options, chat)
