"""Measure how each architecture is scored and write the table of supported-models.md.

Usage: python ops/architectures_page.py

Creates about a hundred small random checkpoints, scores them in each dtype and numerics mode, and
compares the results with Transformers (see tests/support/architectures.py). Any mismatch aborts the
run and leaves the page and RESULTS unchanged. The test suite checks a few of the architectures.
"""

from __future__ import annotations

import json
import re
import sys
import warnings
from collections.abc import Sequence
from pathlib import Path
from tempfile import TemporaryDirectory
from typing import Any

import torch

ROOT = Path(__file__).resolve().parents[2]
PAGE = ROOT / "ops" / "docs" / "reference" / "supported-models.md"
RESULTS = ROOT / "tests" / "engine" / "architectures.json"
"""What `measure` gave for each variant. The page summarizes it, and the tests compare with it."""
BEGIN = "<!-- matrix: begin -->\n"
END = "<!-- matrix: end -->\n"
sys.path.insert(0, str(ROOT / "tests"))

from support.architectures import (  # noqa: E402
    DELTA_NET,
    GEMMA4_EXPERTS,
    GEMMA4_KEYS_AS_VALUES,
    GEMMA4_SHARED_KEYS,
    GEMMA4_TOWERS,
    REACHES_CAP,
    SMALL,
    proven_engines,
    save_random,
)

from cluster.errors import ModelRefused  # noqa: E402
from cluster.lab.bench.machine import describe_machine  # noqa: E402

THREADS = 1
"""The torch thread count. The test models are too small to benefit from a second thread."""
TITLES = "models", "forward pass", "prefix cache", "reason if not packed"
REASONS = {
    "bidirectional attention": "Its attention is bidirectional.",
    "RoPE scaling depends": "Its RoPE scaling depends on the longest chat of a batch.",
    "extra keyword arguments": "It does not pass extra keyword arguments to its attention.",
    "custom attention mask": "It has a custom attention mask.",
    "hidden states differ|packed forward pass fails": "It fails the self-check.",
    "packed attention runs in": "Some or all of its layers do not use packed attention.",
    "neither a decoder": "It is neither a decoder with a `score` head nor a supported encoder.",
    "encoder-decoder": "It is an encoder-decoder model.",
}
"""The page's wording for the engine's reasons, whose details apply only to the test models."""
EXCEPTIONS = {
    "gemma3_bidirectional": "with bidirectional attention",
    "phi3_longrope": "with LongRoPE",
    "qwen2_moe_window": "with a sliding window",
    "falcon_alibi": "with ALiBi",
}
"""The page's wording for the variants whose result differs from that of their family."""
Variant = tuple[str, dict[str, Any]]
"""A Transformers config class and its arguments in addition to SMALL. Windows, RoPE scaling and
soft caps are set low enough for the test chats to exceed them. A variant has one layer of each kind
that the published configs have, which Transformers' defaults for two layers often omit."""


def variant_of(config: str, *shared: dict[str, Any], **own: Any) -> Variant:
    """Return a variant of the config class `config`, with the fields of `shared` and `own`."""
    changes = {name: value for part in shared for name, value in part.items()}
    return config, changes | own


HEAD = {"head_dim": 8}
WINDOW = {"sliding_window": 32}
UPPER_WINDOW = {**WINDOW, "use_sliding_window": True, "max_window_layers": 1}
EXPERTS = {"num_experts": 4, "num_experts_per_tok": 2, "moe_intermediate_size": 16}
LATENT = {
    "num_key_value_heads": 4,
    "q_lora_rank": 16,
    "kv_lora_rank": 16,
    "qk_rope_head_dim": 8,
    "qk_nope_head_dim": 8,
    "v_head_dim": 8,
}
DEEPSEEK = {
    **LATENT,
    "n_routed_experts": 4,
    "num_experts_per_tok": 2,
    "n_group": 2,
    "topk_group": 1,
    "moe_intermediate_size": 16,
    "first_k_dense_replace": 1,
}
GPT_OSS = {**HEAD, **WINDOW, "num_local_experts": 4, "num_experts_per_tok": 2}
LINEAR = {**DELTA_NET, **EXPERTS, "shared_expert_intermediate_size": 16}
JAMBA = {
    "num_experts": 2,
    "attn_layer_period": 2,
    "attn_layer_offset": 1,
    "mamba_d_state": 4,
    "use_mamba_kernels": False,
}
VISION = {**SMALL, "image_size": 16, "patch_size": 8}
ALTERNATING = {"layer_types": ["sliding_attention", "full_attention"]}


def _rope(kind: str, **more: Any) -> dict[str, Any]:
    return {"rope_parameters": {"rope_type": kind, "rope_theta": 10000.0, **more}}


YARN = _rope("yarn", factor=4.0, original_max_position_embeddings=64)
LLAMA31 = {"low_freq_factor": 1.0, "high_freq_factor": 4.0, "original_max_position_embeddings": 64}
LONGROPE = {
    **_rope(
        "longrope",
        short_factor=[1.0] * 4,
        long_factor=[4.0] * 4,
        original_max_position_embeddings=48,
    ),
    "original_max_position_embeddings": 48,
}

LLAMA_LIKE: dict[str, Variant] = {
    "llama": variant_of("LlamaConfig"),
    "llama_bias": variant_of("LlamaConfig", attention_bias=True, mlp_bias=True),
    "llama_rope_llama3": variant_of("LlamaConfig", _rope("llama3", factor=8.0, **LLAMA31)),
    "llama_rope_linear": variant_of("LlamaConfig", _rope("linear", factor=4.0)),
    "llama_rope_yarn": variant_of("LlamaConfig", YARN),
    "llama_rope_dynamic": variant_of(
        "LlamaConfig", _rope("dynamic", factor=4.0), max_position_embeddings=64
    ),
    "arcee": variant_of("ArceeConfig"),
    "mistral": variant_of("MistralConfig"),
    "mistral_no_window": variant_of("MistralConfig", sliding_window=None),
    "mistral_window": variant_of("MistralConfig", WINDOW),
    "ministral": variant_of("MinistralConfig", HEAD),
    "ministral_window": variant_of("MinistralConfig", HEAD, ALTERNATING, WINDOW),
    "ministral3": variant_of("Ministral3Config", HEAD),
    "qwen2": variant_of("Qwen2Config"),
    "qwen2_window": variant_of("Qwen2Config", UPPER_WINDOW),
    "qwen2_yarn": variant_of("Qwen2Config", YARN),
    "qwen3": variant_of("Qwen3Config", HEAD),
    "qwen3_window": variant_of("Qwen3Config", UPPER_WINDOW, HEAD),
    "seed_oss": variant_of("SeedOssConfig", HEAD),
    "smollm3": variant_of("SmolLM3Config", no_rope_layers=[1, 0]),
    "diffllama": variant_of("DiffLlamaConfig"),
    "exaone4": variant_of("Exaone4Config", ALTERNATING, WINDOW),
    "helium": variant_of("HeliumConfig", HEAD),
    "hunyuan_v1_dense": variant_of("HunYuanDenseV1Config", HEAD),
    "olmo": variant_of("OlmoConfig"),
    "olmo2": variant_of("Olmo2Config"),
    "olmo3": variant_of("Olmo3Config", ALTERNATING, WINDOW),
    "olmo3_long_window": variant_of("Olmo3Config", ALTERNATING),
    "glm": variant_of("GlmConfig", HEAD),
    "glm4": variant_of("Glm4Config", HEAD),
}
GEMMA_AND_PHI: dict[str, Variant] = {
    "gemma": variant_of("GemmaConfig", HEAD),
    "gemma2": variant_of("Gemma2Config", HEAD, WINDOW, attn_logit_softcapping=0.5),
    "gemma2_long_window": variant_of("Gemma2Config", HEAD, REACHES_CAP),
    "gemma2_no_softcap": variant_of(
        "Gemma2Config", HEAD, attn_logit_softcapping=None, final_logit_softcapping=None
    ),
    "gemma3": variant_of("Gemma3TextConfig", HEAD, ALTERNATING, WINDOW),
    "gemma3_long_window": variant_of("Gemma3TextConfig", HEAD, ALTERNATING),
    "gemma3_bidirectional": variant_of("Gemma3TextConfig", HEAD, use_bidirectional_attention=True),
    "gemma3_with_vision": variant_of(
        "Gemma3Config", text_config={**HEAD, **ALTERNATING, **WINDOW}, vision_config=VISION
    ),
    "phi": variant_of("PhiConfig"),
    "phi3": variant_of("Phi3Config"),
    "phi3_window": variant_of("Phi3Config", WINDOW),
    "phi3_long_window": variant_of("Phi3Config", sliding_window=4096),
    "phi3_longrope": variant_of("Phi3Config", LONGROPE),
    "starcoder2": variant_of("Starcoder2Config"),
    "starcoder2_window": variant_of("Starcoder2Config", WINDOW),
    "persimmon": variant_of("PersimmonConfig"),
    "nemotron": variant_of("NemotronConfig"),
    "stablelm": variant_of("StableLmConfig"),
}
WITH_EXPERTS: dict[str, Variant] = {
    "axk1": variant_of("AXK1Config", DEEPSEEK),
    "axk2": variant_of("AXK2Config", DEEPSEEK),
    "deepseek_v2": variant_of("DeepseekV2Config", DEEPSEEK, HEAD),
    "deepseek_v3": variant_of("DeepseekV3Config", DEEPSEEK),
    "doge": variant_of("DogeConfig"),
    "gpt_oss": variant_of("GptOssConfig", GPT_OSS),
    "gpt_oss_long_window": variant_of("GptOssConfig", GPT_OSS, sliding_window=4096),
    "hunyuan_v1_moe": variant_of("HunYuanMoEV1Config", HEAD, num_experts=4, moe_topk=2),
    "jetmoe": variant_of("JetMoeConfig", kv_channels=8, num_local_experts=4, num_experts_per_tok=2),
    "minicpm3": variant_of("MiniCPM3Config", LATENT),
    "mistral4": variant_of("Mistral4Config", DEEPSEEK),
    "mixtral": variant_of("MixtralConfig"),
    "mixtral_window": variant_of("MixtralConfig", WINDOW),
    "phimoe": variant_of("PhimoeConfig", num_local_experts=4),
    "qwen2_moe": variant_of("Qwen2MoeConfig", EXPERTS, shared_expert_intermediate_size=16),
    "qwen2_moe_window": variant_of(
        "Qwen2MoeConfig", UPPER_WINDOW, EXPERTS, shared_expert_intermediate_size=16
    ),
    "qwen3_moe": variant_of("Qwen3MoeConfig", EXPERTS, HEAD),
}
RECURRENT: dict[str, Variant] = {
    "jamba": variant_of("JambaConfig", JAMBA),
    "minimax": variant_of(
        "MiniMaxConfig",
        HEAD,
        num_local_experts=4,
        layer_types=["linear_attention", "full_attention"],
        block_size=16,
    ),
    "qwen3_5_text": variant_of("Qwen3_5TextConfig", DELTA_NET),
    "qwen3_5_moe_text": variant_of("Qwen3_5MoeTextConfig", LINEAR),
    "qwen3_5_with_vision": variant_of(
        "Qwen3_5Config", text_config=DELTA_NET, vision_config={**VISION, "depth": 2}
    ),
    "qwen3_next": variant_of("Qwen3NextConfig", LINEAR),
    "zamba": variant_of(
        "ZambaConfig",
        attention_hidden_size=64,
        attention_head_dim=16,
        num_key_value_heads=4,
        mamba_d_state=4,
        mamba_dt_rank=4,
        use_mamba_kernels=False,
        num_hidden_layers=4,
        layers_block_type=["mamba", "hybrid", "mamba", "hybrid"],
    ),
    "zamba2": variant_of(
        "Zamba2Config",
        num_key_value_heads=4,
        mamba_d_state=4,
        mamba_ngroups=1,
        n_mamba_heads=8,
        mamba_headdim=8,
        use_mamba_kernels=False,
        layers_block_type=["mamba", "hybrid"],
    ),
}
LEARNED_POSITIONS_OR_ALIBI: dict[str, Variant] = {
    "biogpt": variant_of("BioGptConfig"),
    "bloom": variant_of("BloomConfig", n_head=4, n_layer=2),
    "falcon": variant_of("FalconConfig"),
    "falcon_alibi": variant_of("FalconConfig", alibi=True),
    "falcon_new": variant_of("FalconConfig", new_decoder_architecture=True, num_kv_heads=2),
    "gpt2": variant_of("GPT2Config"),
    "gpt_bigcode": variant_of("GPTBigCodeConfig"),
    "gpt_neo": variant_of("GPTNeoConfig", num_layers=2, attention_types=[[["global"], 2]]),
    "gpt_neo_local": variant_of(
        "GPTNeoConfig", num_layers=2, attention_types=[[["global", "local"], 1]], window_size=32
    ),
    "gpt_neox": variant_of("GPTNeoXConfig"),
    "gptj": variant_of("GPTJConfig", n_embd=32, n_head=4, n_layer=2, rotary_dim=4),
    "mpt": variant_of("MptConfig", d_model=32, n_heads=4, n_layers=2, expansion_ratio=2),
    "openai_gpt": variant_of("OpenAIGPTConfig", n_positions=256),
    "opt": variant_of("OPTConfig", ffn_dim=64, word_embed_proj_dim=32),
    "opt_post_norm": variant_of(
        "OPTConfig", ffn_dim=64, word_embed_proj_dim=16, do_layer_norm_before=False
    ),
}
NO_DECODERS: dict[str, Variant] = {
    "ctrl": variant_of("CTRLConfig", n_embd=32, dff=64, n_layer=2, n_head=4),
    "eurobert": variant_of("EuroBertConfig"),
    "modernbert_decoder": variant_of("ModernBertDecoderConfig"),
    "mt5": variant_of("MT5Config", d_model=32, d_ff=64, d_kv=8, num_layers=2, num_heads=4),
    "t5": variant_of("T5Config", d_model=32, d_ff=64, d_kv=8, num_layers=2, num_heads=4),
}
FEW_EXPERTS = {"n_routed_experts": 4, "num_experts_per_tok": 2, "moe_intermediate_size": 16}
WITHOUT_CLASSIFIER: dict[str, Variant] = {
    "apertus": variant_of("ApertusConfig"),
    "cohere": variant_of("CohereConfig"),
    "cohere2": variant_of("Cohere2Config", ALTERNATING, WINDOW),
    "deepseek_v32": variant_of("DeepseekV32Config", DEEPSEEK),
    "ernie4_5": variant_of("Ernie4_5Config", HEAD),
    "exaone_moe": variant_of(
        "ExaoneMoeConfig", HEAD, ALTERNATING, WINDOW, EXPERTS, first_k_dense_replace=1
    ),
    "gemma4_text": variant_of("Gemma4TextConfig", GEMMA4_KEYS_AS_VALUES),
    "gemma4_shared_keys": variant_of("Gemma4TextConfig", GEMMA4_SHARED_KEYS),
    "gemma4_experts": variant_of("Gemma4TextConfig", GEMMA4_EXPERTS),
    "gemma4_with_towers": variant_of("Gemma4Config", GEMMA4_TOWERS, text_config=GEMMA4_SHARED_KEYS),
    "glm4_moe": variant_of("Glm4MoeConfig", HEAD, FEW_EXPERTS, first_k_dense_replace=1),
    "granite": variant_of("GraniteConfig"),
    "granitemoe": variant_of("GraniteMoeConfig", num_local_experts=4, num_experts_per_tok=2),
    "internlm3": variant_of("InternLM3Config", HEAD),
    "lfm2": variant_of("Lfm2Config", layer_types=["conv", "full_attention"]),
    "llama4_text": variant_of(
        "Llama4TextConfig",
        HEAD,
        intermediate_size_mlp=64,
        num_local_experts=2,
        interleave_moe_layer_step=2,
        no_rope_layers=[1, 0],
        attention_chunk_size=32,
    ),
    "minimax_m2": variant_of("MiniMaxM2Config", HEAD, num_local_experts=4, num_experts_per_tok=2),
    "olmoe": variant_of("OlmoeConfig", EXPERTS),
    "vaultgemma": variant_of("VaultGemmaConfig", HEAD, REACHES_CAP),
    "xglm": variant_of("XGLMConfig", d_model=32, ffn_dim=64, num_layers=2, attention_heads=4),
}
"""Architectures for which Transformers has only a language model."""
VARIANTS: dict[str, Variant] = {
    **LLAMA_LIKE,
    **GEMMA_AND_PHI,
    **WITH_EXPERTS,
    **RECURRENT,
    **LEARNED_POSITIONS_OR_ALIBI,
    **WITHOUT_CLASSIFIER,
    **NO_DECODERS,
}


def measure(name: str) -> tuple[str, ...]:
    """Score a variant, and raise AssertionError if a reward is wrong.

    Returns:
        Its forward pass in float32 and in bfloat16, whether it has a prefix cache, and the reason
        why it is not packed.
    """
    print(name, file=sys.stderr)
    cells = []
    cached = []
    why = ""
    with TemporaryDirectory() as folder:
        save_random(Path(folder), *VARIANTS[name])
        for dtype in ("float32", "bfloat16"):
            try:
                engines = list(proven_engines(folder, dtype))
            except ModelRefused as error:
                cells.append("rejected")
                why = why or " ".join(str(error).replace(folder, "...").split())
                continue
            invariant, fast = (engine.info for engine in engines)
            both = f"{invariant.forward} in `invariant`, {fast.forward} in `fast`"
            cells.append(fast.forward if invariant.forward == fast.forward else both)
            cached += [e.prefix_cache.max_bytes > 0 for e in engines if e.info.forward == "packed"]
            why = why or invariant.not_packed or fast.not_packed
    cells.append("" if not cached else "yes" if all(cached) else "no")
    # Drop third-party exception text, which changes between versions.
    why = re.sub(" fails: .*", " fails", why)
    why = re.sub(r"^cannot load .*?\): ", "", why)  # The row names the model.
    return (*cells, why)


def table_line(cells: Sequence[str]) -> str:
    """Format cells as a Markdown table row."""
    return f"| {' | '.join(cell.replace('|', chr(92) + '|') for cell in cells)} |"


def describe(result: tuple[str, ...]) -> tuple[str, ...]:
    """Return the table cells for a result of `measure`."""
    float32, bfloat16, cached, why = result
    forward = float32 if float32 == bfloat16 else f"float32: {float32}; bfloat16: {bfloat16}"
    reason = next((text for pattern, text in REASONS.items() if re.search(pattern, why)), why)
    return forward, cached, reason


def table(results: dict[str, tuple[str, ...]]) -> str:
    """Return a table in which the families with equal results share a row.

    A variant is listed only if its result differs from that of its family's first variant.
    """
    usual: dict[str, tuple[str, ...]] = {}
    labels_by_cells: dict[tuple[str, ...], set[str]] = {}
    for name, (config, _) in VARIANTS.items():
        label = family = config.removesuffix("Config").removesuffix("Text")
        cells = describe(results[name])
        if usual.setdefault(family, cells) != cells:
            label = f"{family} {EXCEPTIONS.get(name, f'as in `{name}`')}"
        labels_by_cells.setdefault(cells, set()).add(label)
    lines = [table_line(TITLES), table_line(["---"] * len(TITLES))]
    for cells in sorted(labels_by_cells, key=lambda cells: (not cells[1], cells[0] == "rejected")):
        labels = sorted(labels_by_cells[cells], key=str.lower)
        lines.append(table_line([", ".join(labels), *cells]))
    return "\n".join([*lines, ""])


def read_results() -> dict[str, tuple[str, ...]]:
    """Return the recorded result of each variant."""
    return {name: tuple(result) for name, result in json.loads(RESULTS.read_text()).items()}


def write_results(results: dict[str, tuple[str, ...]]) -> None:
    """Record the results, with one line for each variant."""
    lines = [f"  {json.dumps(name)}: {json.dumps(result)}" for name, result in results.items()]
    RESULTS.write_text("{\n" + ",\n".join(lines) + "\n}\n")


def matrix(results: dict[str, tuple[str, ...]]) -> str:
    """Return the page's table, preceded by the machine and the date."""
    machine = describe_machine(torch.device("cpu"))
    head = (
        f"`python ops/architectures_page.py`, {machine['date']}, {machine['device']}, "
        f"{THREADS} thread, torch {machine['torch']},\ntransformers {machine['transformers']}.\n"
    )
    return "\n".join([head, table(results)])


if __name__ == "__main__":
    warnings.simplefilter("ignore")
    torch.set_num_threads(THREADS)
    measured = {name: measure(name) for name in VARIANTS}
    write_results(measured)
    content = matrix(measured)
    head, rest = PAGE.read_text().split(BEGIN)
    PAGE.write_text(f"{head}{BEGIN}\n{content}\n{END}{rest.split(END)[1]}")
