"""Published reward heads, and their detection by a checkpoint's class or tensor names.

Some heads have a chat template, in which `{% include 'own' %}` inserts the tokenizer's template.
"""

from __future__ import annotations

import re
from collections.abc import Mapping, Sequence
from dataclasses import replace
from typing import Any

from cluster.checkpoint import internlm2
from cluster.checkpoint.heads.heads import Gate, Head

SINGLE_TURN_CHECK = """\
{%- set n = 1 if messages[0].role == 'system' else 0 -%}
{%- set begins = messages|length == n + 1 and add_generation_prompt -%}
{%- set ends = messages|length == n + 2 and messages[-1].role == 'assistant' -%}
{%- if not (begins or ends) or messages[n].role != 'user' -%}
{{ raise_exception('this model scores one answer to one question') }}
{%- endif -%}
"""
"""A template prefix that rejects any chat other than one question and one response.

It sets the Jinja variables `n` (the index of the question), `ends` (the response is present) and
`begins` (only the prompt is being rendered). When `begins` is true, the rest of the template must
write the text that precedes any response. The engine computes that text once for all responses to
the question."""

RLHFLOW_PRM_TEMPLATE = (
    SINGLE_TURN_CHECK
    + """\
{%- if begins -%}
{%- set question = messages[n].content.strip() %}
{% set begun %}{% include 'own' %}{% endset -%}
{{ begun.rpartition(question)[0] ~ question }}
{%- elif messages[-1].content.strip() == '+' -%}
{{ raise_exception('send the answer itself: this model gets a "+" behind each of its steps') }}
{%- else -%}
{%- set all = namespace(turns=messages[:n]) -%}
{%- for step in messages[-1].content.split('\\n\\n') -%}
{%- set text = messages[n].content ~ ' ' ~ step.strip() if loop.first else step.strip() -%}
{%- set turn = [{'role': 'user', 'content': text}, {'role': 'assistant', 'content': '+'}] -%}
{%- set all.turns = all.turns + turn -%}
{%- endfor -%}
{%- set messages = all.turns %}
{% include 'own' %}{% endif %}"""
)
"""The template of RLHFlow's process reward model. Each paragraph of the response is a step, which
becomes a user turn to which the assistant replies "+". The first turn starts with the question."""

SKYWORK_PRM_TEMPLATE = (
    SINGLE_TURN_CHECK
    + """\
{%- if n -%}
{{ raise_exception('this model has no system messages; put what it says into the question') }}
{%- endif -%}
{{ bos_token }}{{ messages[0].content ~ '\\n' }}
{%- if ends -%}
{{ messages[1].content ~ '\\n' }}
{%- endif -%}"""
)
"""The template of Skywork's process reward model: the question and the response, each followed by a
newline, without roles."""

QWEN3_RERANKER_TEMPLATE = (
    SINGLE_TURN_CHECK
    + """\
{%- set task = messages[0].content.strip() if n else '' -%}
{%- if not task -%}
{%- set task = 'Given a web search query, retrieve relevant passages that answer the query' -%}
{%- endif -%}
{{ '<|im_start|>system\\nJudge whether the Document meets the requirements based on the Query and '
~ 'the Instruct provided. Note that the answer can only be "yes" or "no".<|im_end|>\\n'
~ '<|im_start|>user\\n<Instruct>: ' ~ task ~ '\\n<Query>: ' ~ messages[n].content
~ '\\n<Document>:' }}
{%- if ends -%}
{{ ' ' ~ messages[-1].content ~ '<|im_end|>\\n'
~ '<|im_start|>assistant\\n<think>\\n\\n</think>\\n\\n' }}
{%- endif -%}"""
)
"""The template of Qwen3-Reranker. The user message is the query, the response is the document, and
a system message is the instruction."""

EMPTY_SYSTEM_TEMPLATE = """\
{%- if messages[0].role != 'system' -%}
{%- set messages = [{'role': 'system', 'content': ''}] + messages -%}
{%- endif %}
{% include 'own' %}"""
"""A template that adds an empty system message to a chat without one, so that the tokenizer's
template does not add its default system prompt."""

NO_SYSTEM_TEMPLATE = """\
{%- if messages[0].role == 'system' -%}
{%- set messages = messages[1:] -%}
{%- endif %}
{% include 'own' %}"""
"""A template that drops the system message and then applies the tokenizer's template."""

LLAMA3_ASSISTANT_HEADER = "<|start_header_id|>assistant<|end_header_id|>\n\n"
HELPSTEER_OBJECTIVES = ("helpfulness", "correctness", "coherence", "complexity", "verbosity")
ARMORM_OBJECTIVES = (
    *(f"helpsteer-{name}" for name in HELPSTEER_OBJECTIVES),
    "ultrafeedback-overall_score",
    "ultrafeedback-instruction_following",
    "ultrafeedback-truthfulness",
    "ultrafeedback-honesty",
    "ultrafeedback-helpfulness",
    "beavertails-is_safe",
    "prometheus-score",
    "argilla-overall_quality",
    "argilla-judge_lm",
    "code-complexity",
    "code-style",
    "code-explanation",
    "code-instruction-following",
    "code-readability",
)


def _build_prompt_gate(*layers: int, norms: Sequence[int] = ()) -> Gate:
    """Describe a gating network like ArmoRM's, which computes a weight for each head output.

    The weights depend only on the prompt: the input is the hidden state at the end of the last user
    turn. `layers` and `norms` are the indices of the network's linear and batch normalization
    layers in the checkpoint's `gating.layers`.
    """
    return Gate(
        layers=tuple(f"gating.layers.{i}" for i in layers),
        norms=tuple(f"gating.layers.{i}" for i in norms),
        at=f"<|eot_id|>{LLAMA3_ASSISTANT_HEADER}",
        temperature=10.0,
        scale="gating.logit_scale",
    )


_LABELS = {"Yes": 1.0, "No": -1.0, "A": 1.0, "B": -1.0} | dict.fromkeys(
    ("yes", "no", "True", "False", *"CDE0123456789"), 0.0
)
_LABEL_TOKENS = {
    space + label: weight for space in ("", "Ġ", "▁") for label, weight in _LABELS.items()
}
JUDGE_HEAD = Head(
    tokens=_LABEL_TOKENS,
    objectives=tuple(_LABEL_TOKENS),
    optional_tokens=True,
    dtype="float32",
    bos="template",
)
"""The head of a hosted judge. It reports the logit of each common label, with and without a leading
space, so that judges with different labels can share one model. Its own reward has no meaning, and
serves the self-checks."""

POLAR_TEMPLATE = "{{ bos_token }}{{ messages | map(attribute='content') | join('\\n') }}"
POLAR_REFERENCE_END = "<|reward|>"

KNOWN_HEADS: Mapping[str, Head] = {
    "judge": JUDGE_HEAD,
    "value-head": Head(layers=("v_head.summary",), dtype="float32"),
    "grm": Head(layers=("v_head.summary.0", "v_head.summary.2"), dtype="float32"),
    "two-layers": Head(layers=("score.0", "score.2")),
    "qwen-prm": Head(
        layers=("score.0", "score.2"), weights=(-1.0, 1.0), output="sigmoid", steps="<extra_0>"
    ),
    "skywork-prm": Head(
        layers=("v_head.summary",),
        dtype="float32",
        output="sigmoid",
        lines=True,
        bos="template",
        template=SKYWORK_PRM_TEMPLATE,
    ),
    "math-shepherd": Head(tokens={"▁+": 1.0, "▁-": -1.0}, output="sigmoid", steps="▁ки"),
    "rlhflow-prm": Head(
        tokens={"+": 1.0, "-": -1.0},
        output="sigmoid",
        steps=f"<|eot_id|>{LLAMA3_ASSISTANT_HEADER}+<|eot_id|>",
        step_offset=4,  # The last token of the assistant header, just before the "+".
        reduce="mean",
        template=RLHFLOW_PRM_TEMPLATE,
        bos="template",
    ),
    "qwen3-reranker": Head(
        tokens={"yes": 1.0, "no": -1.0}, output="sigmoid", template=QWEN3_RERANKER_TEMPLATE
    ),
    "worldpm": Head(layers=("score.0", "score.2"), template=EMPTY_SYSTEM_TEMPLATE),
    "skywork-v2": Head(layers=("score",), template=NO_SYSTEM_TEMPLATE),
    "nemotron": Head(tokens={"!": 1.0}, bos="template"),
    "nemotron-principle": Head(
        tokens={"Yes": 1.0, "No": -1.0}, closing=LLAMA3_ASSISTANT_HEADER, bos="template"
    ),
    "athene": Head(
        layers=("v_head",),
        at="<|reserved_special_token_1|>",
        closing="<|reserved_special_token_1|>",
        bos="both",
    ),
    "armorm": Head(
        layers=("regression_layer",),
        objectives=ARMORM_OBJECTIVES,
        transform="reward_transform_matrix",
        gate=_build_prompt_gate(0, 1, 2, 3),
        bos="template",
    ),
    "qrm": Head(
        layers=("regression_layer",),
        dtype="float32",
        quantiles=True,
        transform="reward_transform_matrix",
        gate=_build_prompt_gate(0, 3, 6, 9, norms=(2, 5, 8)),
        bos="template",
    ),
    "qrm-gemma2": Head(
        layers=("regression_layer",),
        dtype="float32",
        quantiles=True,
        objectives=HELPSTEER_OBJECTIVES,
        gate=replace(
            _build_prompt_gate(0, 4, 8, 11, norms=(2, 6, 10)),
            at="<end_of_turn>\n<start_of_turn>model\n",
            temperature=1.0,
        ),
        bos="template",
    ),
    "urm": Head(
        layers=("score",),
        spreads=True,
        objectives=HELPSTEER_OBJECTIVES,
        gate=Gate(layers=("weights.fc.0", "weights.fc.2", "weights.fc.4"), activation="selu"),
        bos="both",
    ),
}
"""Heads by the name that `engine.head` accepts."""

BEAVER_NORMALISATION = {"reward": "shift-and-scale", "cost": "scale"}
"""How PKU's Beaver models normalize their output (`Head.normalise`), for each `score_type` in
config.json."""


def _describe_beaver(config: Mapping[str, Any]) -> Head:
    """Describe the reward head of PKU's Beaver models, whose class is `LlamaForScore`."""
    configured = BEAVER_NORMALISATION.get(config.get("score_type", "reward"), "no")
    normalise: Any = configured if config.get("do_normalize") else "no"
    return Head(layers=("score_head",), normaliser="normalizer", normalise=normalise)


def _describe_internlm2(config: Mapping[str, Any]) -> Head:
    """Return the head of `InternLM2ForRewardModel`, which reads a token appended to the chat."""
    token = int(config["reward_token_id"])
    return Head(layers=("v_head",), at=token, closing=token, bos="template")


def apply_polar_format(head: Head) -> Head:
    """Return the head of POLAR, an InternLM2 reward model that always needs a reference."""
    return replace(head, reference_end=POLAR_REFERENCE_END, template=POLAR_TEMPLATE)


HEADS_BY_CLASS: Mapping[str, Sequence[str]] = {
    "INFORMForSequenceClassification": ("two-layers",),
    "Qwen2ForRewardModel": ("two-layers",),
    "Qwen2ForProcessRewardModel": ("qwen-prm",),
    "Qwen2ForPrmModel": ("skywork-prm",),
    "CustomAutoModelForSequenceClassification": ("athene",),
    "LlamaForRewardModelWithGating": ("armorm", "qrm"),
    "Gemma2ForQuantileSequenceClassification": ("qrm-gemma2",),
    "LlamaForSequenceClassificationWithNormal_Weights": ("urm",),
}
"""Maps a model class in config.json to the reward heads that it may have (keys of
`KNOWN_HEADS`)."""

TRAINER_HEADS = ("value-head", "grm")
"""The value heads (keys of `KNOWN_HEADS`) that libraries such as TRL can add to any model class."""
Shapes = Mapping[str, Sequence[int]]


def detect_head_by_class(config: Mapping[str, Any], tensors: Shapes) -> Head | None:
    """Return the known head for the class in a checkpoint's config.json, if there is one.

    Args:
        config: The content of config.json.
        tensors: Tensor shapes by name. It is empty if the weights cannot be inspected yet.
    """
    classes = config.get("architectures") or []
    if "LlamaForScore" in classes:
        return _describe_beaver(config)
    if internlm2.REWARD_MODEL_CLASS in classes:
        return _describe_internlm2(config)
    names = [name for class_name in classes for name in HEADS_BY_CLASS.get(class_name, ())]
    matching = [name for name in names if not tensors or _has_layers_of(KNOWN_HEADS[name], tensors)]
    return get_known_head(matching[0], config) if matching else None


def get_known_head(name: str, config: Mapping[str, Any]) -> Head:
    """Return the description of the published reward head `name`.

    If the head has a gating network with a softmax, `gating_temperature` in `config` (the model's
    config.json) overrides the default temperature.
    """
    head = KNOWN_HEADS[name]
    if head.gate is None or head.gate.temperature is None:
        return head
    temperature = float(config.get("gating_temperature", head.gate.temperature))
    return replace(head, gate=replace(head.gate, temperature=temperature))


def detect_head_by_tensors(tensors: Shapes) -> Head | None:
    """Detect the reward head from a checkpoint's tensor names and shapes, or return None.

    Known value heads (TRL, LLaMA-Factory or GRM) are tried first. Otherwise, the head is a linear
    layer outside the transformer blocks that has one output, if there is exactly one such layer.
    """
    for name in TRAINER_HEADS:
        if _has_layers_of(KNOWN_HEADS[name], tensors):
            return KNOWN_HEADS[name]
    scalar_layers = [
        name.removesuffix(".weight")
        for name, shape in tensors.items()
        if name.endswith(".weight") and len(shape) == 2 and shape[0] == 1
    ]
    # Layers inside a transformer block have the block's number in their name.
    outside = [layer for layer in scalar_layers if not re.search(r"\.\d+(\.|$)", layer)]
    return Head(layers=(outside[0],)) if len(outside) == 1 else None


def apply_openrlhf_normalisation(head: Head, config: Mapping[str, Any]) -> Head:
    """Return a copy of `head` that normalizes rewards with OpenRLHF's `mean` and `std`.

    OpenRLHF writes these values into config.json.
    """
    return replace(head, mean=config.get("mean", 0.0), deviation=config.get("std", 1.0))


def _has_layers_of(head: Head, tensors: Shapes) -> bool:
    """Return whether `tensors` has a weight for every layer of `head` and its gating network."""
    layers = (*head.layers, *(head.gate.layers if head.gate else ()))
    return all(f"{layer}.weight" in tensors for layer in layers)
