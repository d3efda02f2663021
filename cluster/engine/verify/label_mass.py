"""Label mass: the probability that a language model gives a judge's labels, among all tokens."""

from __future__ import annotations

from collections.abc import Sequence
from typing import Any, NamedTuple

import torch

from cluster.checkpoint import fetch, load_config, locate
from cluster.checkpoint.formats import IMAGE_TYPES
from cluster.config import EngineConfig
from cluster.engine.kernels.transformers_attention import keep_softcap
from cluster.types import TokenIds


class LabelMass(NamedTuple):
    """The labels' total probability after one input, and the likeliest token."""

    mass: float
    top_token: str
    top_probability: float


def measure_label_mass(config: EngineConfig, ids: TokenIds, tokens: Sequence[str]) -> LabelMass:
    """Run plain Transformers on a CPU. `tokens` are the labels' vocabulary entries.

    A running service measures this on a replica instead (`compute_label_mass`).
    """
    import transformers

    auto: Any = transformers
    config = fetch(config)
    source = locate(config.model)
    dtype = "float32" if config.dtype == "float32" else "auto"
    tokenizer = auto.AutoTokenizer.from_pretrained(source, revision=config.revision)
    can_see = load_config(config).model_type in IMAGE_TYPES
    loader = auto.AutoModelForImageTextToText if can_see else auto.AutoModelForCausalLM
    model = loader.from_pretrained(source, revision=config.revision, dtype=dtype)
    keep_softcap(model)
    with torch.inference_mode():
        logits = model(torch.tensor([ids.tolist()]), logits_to_keep=1).logits
    probabilities = logits[0, -1].float().softmax(-1)
    mass = probabilities[tokenizer.convert_tokens_to_ids(list(tokens))].sum()
    top = probabilities.argmax()
    return LabelMass(float(mass), tokenizer.decode(top), float(probabilities[top]))
