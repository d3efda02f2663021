"""Describes a result as one line of text that is the same on every machine."""

import hashlib
import json
import re
from functools import cache

from cluster.checkpoint import locate
from cluster.config import EngineConfig
from cluster.errors import RewardError

TINY = EngineConfig(model="tiny", device="cpu", dtype="float32")
SHOWN_CHARACTERS = 160


def digest(value):
    return hashlib.sha256(json.dumps(value).encode()).hexdigest()[:6]


def load_tokenizer():
    from transformers import AutoTokenizer

    return AutoTokenizer.from_pretrained(locate("tiny"))


_tokenizer = cache(load_tokenizer)


def describe(value):
    """Return token ids as a digest and their abridged text, and an error as its code and blame."""
    if isinstance(value, RewardError):
        return f"{value.code}, {'blamed' if value.sample_fault else 'not blamed'}"
    if isinstance(value, Exception):
        return type(value).__name__
    if hasattr(value, "input_ids"):
        ids = value.input_ids.tolist()
        text = re.sub(
            r"<\|start_header_id\|>(.*?)<\|end_header_id\|>\n\n", r"\1: ", _tokenizer().decode(ids)
        )
        text = text.replace("<|begin_of_text|>", "^").replace("<|eot_id|>", "|")
        return f"{digest(ids)} {text[-SHOWN_CHARACTERS:]}"
    if isinstance(value, float):
        return f"{value:.6g}"
    if isinstance(value, dict):
        return "{" + ", ".join(f"{key}: {describe(each)}" for key, each in value.items()) + "}"
    if isinstance(value, list | tuple):
        return f"[{', '.join(map(describe, value))}]"
    return describe(value.tolist()) if hasattr(value, "tolist") else str(value)


def attempt(function, *args, **kwargs):
    """Describe what a call returns or raises."""
    try:
        return describe(function(*args, **kwargs))
    except Exception as error:
        return f"raises {describe(error)}"
