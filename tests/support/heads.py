"""Families of reward heads: random weights under the published names, and the published formulas.

A formula computes a reward from a chat's hidden states `h`, the weights `w`, the token ids and the
tokenizer.
"""

import shutil
from collections import namedtuple

import torch
from safetensors.torch import load_file, save_file
from support.checkpoints import edit_config
from torch.nn.functional import relu, rms_norm, scaled_dot_product_attention, selu, silu
from transformers import AutoModel, AutoTokenizer, PreTrainedTokenizerFast

WIDTH = 64
STEP_ID = 4096  # the id of `<extra_0>`, which is appended to the vocabulary of `tiny`
ATHENE_CLS = "<|reserved_special_token_1|>"
QUESTION = {"role": "user", "content": "What is 12*3?"}
ANSWERS = "36.<extra_0>", "12 is a dozen.<extra_0> It is 36.<extra_0>", "No idea<extra_0>"
CHATS = [[QUESTION, {"role": "assistant", "content": answer}] for answer in ANSWERS]


def normal(*shape):
    return 0.3 * torch.randn(*shape, generator=torch.Generator().manual_seed(sum(shape)))


def linear(name, n_out=1, n_in=WIDTH, gain=1):
    return {f"{name}.weight": gain * normal(n_out, n_in), f"{name}.bias": normal(n_out)}


def matrix(name, n_out=1, n_in=WIDTH):
    return {f"{name}.weight": normal(n_out, n_in)}


def two_layers(name, n_out=1):
    return linear(f"{name}.0", WIDTH) | linear(f"{name}.2", n_out)


def batch_norm(name):
    x = normal(32)
    parts = {"weight": 1 + x, "bias": x, "running_mean": x, "running_var": 1 + x.abs()}
    parts["num_batches_tracked"] = torch.tensor(3)
    return {f"{name}.{part}": tensor.clone() for part, tensor in parts.items()}


GATED = {
    "reward_transform_matrix": torch.eye(19) - 0.1 * normal(19, 19).abs(),
    "gating.logit_scale": torch.tensor([1.5]),
}
ARMO = GATED | matrix("regression_layer", 19) | linear("gating.layers.3", 19, 32, gain=20)
QRM = GATED | matrix("regression_layer", 19 * 4) | linear("gating.layers.9", 19, 32, gain=20)
for i, n_in in enumerate([WIDTH, 32, 32]):
    ARMO |= linear(f"gating.layers.{i}", 32, n_in)
    QRM |= matrix(f"gating.layers.{3 * i}", 32, n_in) | batch_norm(f"gating.layers.{3 * i + 2}")
QRM_GEMMA = matrix("regression_layer", 5 * 19) | linear("gating.layers.11", 5, 32)
QRM_GEMMA["gating.logit_scale"] = GATED["gating.logit_scale"]
for i, n_in in enumerate([WIDTH, 32, 32]):
    QRM_GEMMA |= matrix(f"gating.layers.{4 * i}", 32, n_in)
    QRM_GEMMA |= batch_norm(f"gating.layers.{4 * i + 2}")
GEMMA_TEMPLATE = (
    "{{ bos_token }}{% for m in messages %}<start_of_turn>"
    "{{ 'model' if m.role == 'assistant' else m.role }}\n{{ m.content }}<end_of_turn>\n{% endfor %}"
)
URM = matrix("score", 10) | two_layers("weights.fc", WIDTH) | linear("weights.fc.4", 5)
MOMENTS = {"normalizer.mean": 1.5, "normalizer.var": 4.0, "normalizer.count": 9}
SUMMARY = linear("v_head.summary")


def layer(x, w, name):
    return x @ w[f"{name}.weight"].T + w.get(f"{name}.bias", 0)


def row(name, mean=0, deviation=1):
    return lambda h, w, *_: (layer(h[-1], w, name) - mean) / deviation


def mlp(name):
    return lambda h, w, *_: layer(relu(layer(h[-1], w, f"{name}.0")), w, f"{name}.2")


def end_of_prompt(h, ids, tokenizer):
    opening = "<|eot_id|><|start_header_id|>assistant<|end_header_id|>\n\n"
    wanted = tokenizer(opening, add_special_tokens=False)["input_ids"]
    return h[max(i for i in range(len(ids)) if ids[i : i + len(wanted)] == wanted)]


def armorm(h, w, ids, tokenizer, temperature=10):
    x = end_of_prompt(h, ids, tokenizer)
    for i in range(3):
        x = relu(layer(x, w, f"gating.layers.{i}"))
    gate = (layer(x, w, "gating.layers.3") / temperature).softmax(-1) * w["gating.logit_scale"]
    return layer(h[-1], w, "regression_layer") @ w["reward_transform_matrix"] @ gate


def qrm(h, w, ids, tokenizer):
    x = end_of_prompt(h, ids, tokenizer)
    for i in (0, 3, 6):
        at = f"gating.layers.{i + 2}"
        x = relu(layer(x, w, f"gating.layers.{i}")) - w[f"{at}.running_mean"]
        x = x / (w[f"{at}.running_var"] + 1e-5).sqrt() * w[f"{at}.weight"] + w[f"{at}.bias"]
    gate = (layer(x, w, "gating.layers.9") / 10).softmax(-1) * w["gating.logit_scale"]
    objectives = layer(h[-1], w, "regression_layer").reshape(19, 4).mean(1)
    return objectives @ w["reward_transform_matrix"] @ gate


def qrm_gemma(h, w, ids, tokenizer):
    turn_ends = [i for i, id_ in enumerate(ids) if id_ == tokenizer.vocab["<end_of_turn>"]]
    x = h[turn_ends[-2]]
    for i in (0, 4, 8):
        at = f"gating.layers.{i + 2}"
        x = relu(layer(x, w, f"gating.layers.{i}")) - w[f"{at}.running_mean"]
        x = x / (w[f"{at}.running_var"] + 1e-5).sqrt() * w[f"{at}.weight"] + w[f"{at}.bias"]
    gate = layer(x, w, "gating.layers.11").softmax(-1) * w["gating.logit_scale"]
    return layer(h[-1], w, "regression_layer").reshape(5, 19).mean(1) @ gate


def urm(h, w, *_):
    x = selu(layer(selu(layer(h[-1], w, "weights.fc.0")), w, "weights.fc.2"))
    return (layer(h[-1], w, "score")[::2] * layer(x, w, "weights.fc.4")).sum()


def steps(h, w, ids, *_):
    """Return the probability that each step is correct."""
    ends = h[torch.tensor(ids) == STEP_ID]
    return layer(relu(layer(ends, w, "score.0")), w, "score.2").softmax(-1)[:, 1]


def logits(factors):
    def formula(h, w, ids, tokenizer):
        found = layer(h[-1], w, "lm_head")
        return sum(found[tokenizer.vocab[token]] * by for token, by in factors.items())

    return formula


def reranker(*given):
    return logits({"yes": 1, "no": -1})(*given).sigmoid()


def rlhflow(h, w, ids, tokenizer):
    """Return the mean probability of "+" at the position before the "+" that follows each step."""
    plus, minus, end = tokenizer.convert_tokens_to_ids(["+", "-", "<|eot_id|>"])
    ends = [i - 1 for i in range(len(ids)) if ids[i : i + 2] == [plus, end]]
    return layer(h[ends], w, "lm_head")[:, [plus, minus]].softmax(-1)[:, 0].mean()


def skywork(h, w, ids, tokenizer):
    """Return the minimum of the step scores, which are read at each newline after the question."""
    question = tokenizer(f"{QUESTION['content']}\n", add_special_tokens=False)["input_ids"]
    (newline,) = tokenizer("\n", add_special_tokens=False)["input_ids"]
    ends = [i for i, id_ in enumerate(ids) if id_ == newline and i > len(question)]
    return torch.sigmoid(layer(h[ends], w, "v_head.summary")).min()


Family = namedtuple("Family", "architecture weights formula named fields", defaults=(None, {}))
"""`named` is the value that `engine.head` needs, and `fields` are additions to config.json."""
LM = "LlamaForCausalLM"
PLAIN = Family(LM, {}, None)
FAMILIES = {
    "LLaMA-Factory, TRL": Family(LM, SUMMARY, row("v_head.summary")),
    "OpenRLHF, normalised": Family(
        "RewardModel",
        matrix("value_head"),
        row("value_head", 0.75, 2.5),
        fields={
            "value_head_prefix": "value_head",
            "normalize_reward": True,
            "mean": 0.75,
            "std": 2.5,
        },
    ),
    "verl, LLaMA-Factory v1": Family("LlamaForTokenClassification", linear("score"), row("score")),
    "DeepSpeed-Chat": Family("LlamaModel", matrix("v_head"), row("v_head")),
    "Beaver": Family(
        "LlamaForScore",
        matrix("score_head") | {name: torch.tensor([value]) for name, value in MOMENTS.items()},
        row("score_head", 1.5, 2.0),
        fields={"do_normalize": True, "score_type": "reward"},
    ),
    "GRM": Family(LM, two_layers("v_head.summary"), mlp("v_head.summary")),
    "INF-ORM": Family("INFORMForSequenceClassification", two_layers("score"), mlp("score")),
    "Qwen2.5-Math-RM": Family("Qwen2ForRewardModel", two_layers("score"), mlp("score")),
    "Qwen2.5-Math-PRM": Family(
        "Qwen2ForProcessRewardModel", two_layers("score", 2), lambda *given: steps(*given).min()
    ),
    "RLHFlow's PRM": Family(LM, {}, rlhflow, "rlhflow-prm"),
    "Skywork-o1-Open-PRM": Family("Qwen2ForPrmModel", SUMMARY, skywork),
    "InternLM2-Reward": Family("InternLM2ForRewardModel", matrix("v_head"), row("v_head")),
    "Athene": Family("CustomAutoModelForSequenceClassification", matrix("v_head"), row("v_head")),
    "ArmoRM": Family("LlamaForRewardModelWithGating", ARMO, armorm),
    "QRM": Family("LlamaForRewardModelWithGating", QRM, qrm),
    "QRM-Gemma-2": Family("Gemma2ForQuantileSequenceClassification", QRM_GEMMA, qrm_gemma),
    "URM": Family("LlamaForSequenceClassificationWithNormal_Weights", URM, urm),
    "WorldPM": Family("Qwen2ForRewardModel", two_layers("score"), mlp("score"), "worldpm"),
    "Skywork-Reward-V2": Family(
        "LlamaForSequenceClassification", matrix("score"), row("score"), "skywork-v2"
    ),
    "Qwen3-Reranker": Family("Qwen3ForCausalLM", {}, reranker, "qwen3-reranker"),
    "Nemotron-Reward": Family(LM, {}, logits({"!": 1}), "nemotron"),
    "Nemotron-Reward-Principle": Family(LM, {}, logits({"Yes": 1, "No": -1}), "nemotron-principle"),
}


def save_family(folder, source, family):
    """Copy the random Llama `source`, add `<extra_0>`, and replace `score` by the family's head."""
    tokenizer = AutoTokenizer.from_pretrained(shutil.copytree(source, folder))
    added = ["<extra_0>", *(["<|im_start|>", "<|im_end|>"] if family.formula is reranker else [])]
    added += [ATHENE_CLS] if family.architecture.startswith("CustomAuto") else []
    if family.formula is qrm_gemma:
        added += ["<start_of_turn>", "<end_of_turn>"]
        tokenizer.chat_template = GEMMA_TEMPLATE
    tokenizer.add_special_tokens({"additional_special_tokens": added})
    tokenizer.save_pretrained(folder)
    fields = {"architectures": [family.architecture], "vocab_size": len(tokenizer)}
    edit_config(folder, **fields, **family.fields)
    weights = load_file(source / "model.safetensors")
    del weights["score.weight"]
    rows = torch.cat([weights["model.embed_tokens.weight"], normal(len(added), WIDTH).bfloat16()])
    weights |= {"model.embed_tokens.weight": rows, "lm_head.weight": rows.clone()}
    if family.architecture.startswith("InternLM2"):
        weights = as_internlm2(folder, weights)
    save_file(weights | family.weights, folder / "model.safetensors", {"format": "pt"})
    return folder


@torch.inference_mode()
def published(folder, family, encodings, body=None):
    """Apply the family's formula to float32 hidden states, from Transformers where possible."""
    tokenizer = PreTrainedTokenizerFast.from_pretrained(folder)
    w = {name: each.float() for name, each in load_file(folder / "model.safetensors").items()}
    if not family.architecture.startswith("InternLM2"):
        body = body or AutoModel.from_pretrained(folder, dtype=torch.float32)
    found = []
    for ids in (encoding.input_ids.tolist() for encoding in encodings):
        h = body(torch.tensor([ids])).last_hidden_state[0] if body else internlm2_body(w, ids)
        found.append(family.formula(h, w | family.weights, ids, tokenizer).squeeze().tolist())
    return found


INTERNLM2_NAMES = {
    "embed_tokens": "tok_embeddings",
    "self_attn.k_proj": "attention.wqkv",
    "self_attn.o_proj": "attention.wo",
    "input_layernorm": "attention_norm",
    "post_attention_layernorm": "ffn_norm",
    "mlp.gate_proj": "feed_forward.w1",
    "mlp.up_proj": "feed_forward.w3",
    "mlp.down_proj": "feed_forward.w2",
}


def as_internlm2(folder, weights):
    """Write InternLM2's configs, and return the weights with its names and fused QKV matrix."""
    rope = {"rope_theta": 50000.0, "rope_scaling": {"type": "dynamic", "factor": 2.0}}
    edit_config(folder, model_type="internlm2", head_dim=..., rope_parameters=..., **rope)
    edit_config(folder, bias=False, reward_token_id=STEP_ID, auto_map={"AutoConfig": "own.Config"})
    code = {"auto_map": {"AutoTokenizer": ["own.InternLM2Tokenizer", "own.Fast"]}}
    edit_config(folder, "tokenizer_config.json", tokenizer_class="InternLM2Tokenizer", **code)
    found = {}
    seeded = torch.Generator().manual_seed(0)
    for name, weight in sorted(weights.items()):
        for llamas, theirs in INTERNLM2_NAMES.items():
            name = name.replace(llamas, theirs)
        if "wqkv" in name:
            weight = (0.2 * torch.randn(2 * WIDTH, WIDTH, generator=seeded)).bfloat16()
        if "self_attn" not in name and "lm_head" not in name:
            found[name] = weight
    return found


def internlm2_body(w, ids):
    """Compute InternLM2's hidden states by its published formula (2 KV groups, head size 16)."""
    angles = torch.arange(len(ids))[:, None] * 50000.0 ** (-torch.arange(0, 16, 2) / 16)
    cos, sin = angles.cos(), angles.sin()
    x = w["model.tok_embeddings.weight"][ids]
    for at in ("model.layers.0", "model.layers.1"):
        y = rms_norm(x, [WIDTH], w[f"{at}.attention_norm.weight"], 1e-6)
        groups = layer(y, w, f"{at}.attention.wqkv").view(-1, 2, 4, 16).movedim(0, 2)
        first, second = groups.chunk(2, -1)
        turned = torch.cat([first * cos - second * sin, second * cos + first * sin], -1)
        queries = turned[:, :2]
        key = turned[:, 2:3]
        value = groups[:, 3:]
        heads = scaled_dot_product_attention(queries, key, value, is_causal=True, enable_gqa=True)
        x = x + layer(heads.movedim(2, 0).flatten(1), w, f"{at}.attention.wo")
        y = rms_norm(x, [WIDTH], w[f"{at}.ffn_norm.weight"], 1e-6)
        w1, w2, w3 = (w[f"{at}.feed_forward.w{n}.weight"] for n in (1, 2, 3))
        x = x + (silu(y @ w1.T) * (y @ w3.T)) @ w2.T
    return rms_norm(x, [WIDTH], w["model.norm.weight"], 1e-6)
