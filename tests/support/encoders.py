"""Small encoder models with random weights, texts for them, and Transformers' scores."""

import string

import numpy as np
import torch
import transformers
from support.architectures import SMALL

RELATIVE_POSITIONS = {
    "relative_attention": True,
    "position_biased_input": False,
    "pos_att_type": ["p2c", "c2p"],
    "pooler_hidden_size": 32,
}
ENCODERS = {
    "Albert": {"embedding_size": 32},
    "Bert": {},
    "Deberta": RELATIVE_POSITIONS,
    "DebertaV2": {**RELATIVE_POSITIONS, "position_buckets": 16, "share_att_key": True},
    "DistilBert": {"hidden_dim": 64},
    "Electra": {"embedding_size": 32},
    "ModernBert": {"local_attention": 16},
    "Roberta": {},
    "XLMRoberta": {},
}
rng = np.random.default_rng(0)
PAIRS = [
    tuple(" ".join(rng.choice(list(string.ascii_lowercase), n)) for n in lengths)
    for lengths in [*rng.integers(1, 9, (30, 2)), (40, 30), (100, 60), (3, 0)]
]


def save_encoder(folder, family="Bert", **fields):
    characters = [*string.ascii_lowercase, *string.digits, *"[]"]
    tokens = ["[PAD]", "[UNK]", "[CLS]", "[SEP]", "[MASK]", *characters]
    tokens += [f"##{character}" for character in characters]
    has_types = family in ("Albert", "Bert", "Electra")
    backend = transformers.BertTokenizer(vocab={token: i for i, token in enumerate(tokens)})
    transformers.PreTrainedTokenizerFast(
        tokenizer_object=backend.backend_tokenizer,
        model_input_names=["input_ids", "attention_mask", *["token_type_ids"] * has_types],
        **backend.special_tokens_map,
    ).save_pretrained(folder)
    fields = {**SMALL, **ENCODERS[family], "initializer_range": 0.3, "num_labels": 1, **fields}
    model = getattr(transformers, f"{family}ForSequenceClassification")
    torch.manual_seed(0)
    model(model.config_class(vocab_size=len(tokens), pad_token_id=0, **fields)).save_pretrained(
        folder
    )
    return str(folder)


def pipeline_scores(folder, inputs, label="LABEL_0", activation="none"):
    classify = transformers.pipeline("text-classification", str(folder), device="cpu")
    inputs = [x if isinstance(x, str) else {"text": x[0], "text_pair": x[1]} for x in inputs]
    outputs = classify(inputs, top_k=None, function_to_apply=activation)
    return [entry["score"] for output in outputs for entry in output if entry["label"] == label]
