"""Writes texts.json: what LLaMA-Factory's PPO trainer sends, made by its own template code.

pip install --no-deps --target out/llamafactory llamafactory==0.9.3
PYTHONPATH=tests:out/llamafactory python tests/data/text/llamafactory/record.py
"""

import copy
import json
import sys
from importlib.util import find_spec
from pathlib import Path
from types import ModuleType, SimpleNamespace

from support.public_templates import answer, system, user
from support.rollouts import make_tokenizer

POLICIES = {
    "llama3": ["llama3", "llama3_1", "llama3_2"],
    "mistral": ["mistral", "mistral_v2", "mistral_v3"],
    "mistral_small": ["mistral_medium_3_5"],
    "llama2": ["mistral"],
    "qwen": ["qwen2", "qwen2_base", "qwen2_5", "qwen2_5_base"],
    "qwen3": ["qwen3"],
    "chatml": ["qwen2_5", "smollm2"],
    "smollm2": ["smollm2"],
    "gemma": ["gemma", "gemma3"],
    "phi": ["phi3", "phi3_5"],
    "phi4": ["phi4"],
    "cohere": ["cohere"],
    "deepseek3": ["deepseekv3"],
    "deepseekr1": ["deepseek_r1_distill"],
    "default": ["qwen2_5_base", "llama3", "mistral"],
    "alpaca": ["qwen2_5_base", "mistral"],
    "vicuna": ["qwen2_5_base", "mistral"],
}
"""LLaMA-Factory's `template`, and the policies' own templates, as TRL names them."""
ASKED = user("What is 7 + 5?")
SAID = answer("7 + 5 = 12")
CHATS = {
    "plain": [ASKED, SAID],
    "system": [system("Be brief."), ASKED, SAID],
    "two turns": [user("Hi"), answer("Hello."), ASKED, SAID],
}


def import_templates():
    """Import only the templates. The package's `__init__` needs an older Transformers."""
    root = Path(find_spec("llamafactory").origin).parent
    for name, folder in (("llamafactory", root), ("llamafactory.data", root / "data")):
        sys.modules[name] = ModuleType(name)
        sys.modules[name].__path__ = [str(folder)]
    from llamafactory.data.template import get_template_and_fix_tokenizer

    return get_template_and_fix_tokenizer


def write_texts(get_template, name, policy):
    tokenizer = copy.deepcopy(make_tokenizer(policy))
    add = tokenizer.add_special_tokens  # Transformers 5 has renamed a keyword of this method.
    tokenizer.add_special_tokens = lambda tokens, **_: add(tokens)
    unset = dict.fromkeys(("train_on_prompt", "tool_format", "default_system"))
    template = get_template(
        tokenizer, SimpleNamespace(template=name, enable_thinking=True, **unset)
    )
    texts = {}
    for kind, chat in CHATS.items():
        instruction = chat[0]["content"] if kind == "system" else None
        query, response = template.encode_oneturn(tokenizer, chat[bool(instruction) :], instruction)
        response += [tokenizer.eos_token_id] * template.efficient_eos
        stops = template.get_stop_token_ids(tokenizer)
        end = next((i + 1 for i, token in enumerate(response) if token in stops), None)
        texts[kind] = tokenizer.decode(query + response[:end], skip_special_tokens=False)
    return texts


if __name__ == "__main__":
    get_template = import_templates()
    texts = {
        f"{name} {policy}": write_texts(get_template, name, policy)
        for name, policies in POLICIES.items()
        for policy in policies
    }
    record = json.dumps({"chats": CHATS, "texts": texts}, indent=1, ensure_ascii=False)
    Path(__file__).with_name("texts.json").write_text(record + "\n", "utf-8")
