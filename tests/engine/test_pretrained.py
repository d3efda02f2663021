"""Pretrained weights and tokenizers, loaded by Hub name, against plain Transformers."""

import json
import re

import pytest
import torch
from transformers import (
    AutoModelForCausalLM,
    AutoModelForSequenceClassification,
    AutoTokenizer,
    pipeline,
)

from cluster import EngineConfig, OfflineScorer, verify
from cluster.errors import ModelRefused

PAIRS = [
    ("Is Lisbon in Portugal?", "Yes, it is the capital."),
    ("Is Lisbon in Portugal?", "I had a dreadful lunch."),
    ("Translate 'café' 🙂", " 咖啡馆\n"),
]
CHATS = [[{"role": "user", "content": p}, {"role": "assistant", "content": r}] for p, r in PAIRS]


def rewards(scorer, conversations):
    return [score.reward for score in scorer.score(conversations)]


@torch.no_grad()
@pytest.mark.core
def test_smollm2_gets_the_ids_and_logits_of_transformers(hub_model, tmp_path):
    name = hub_model("HuggingFaceTB/SmolLM2-135M-Instruct")
    chats = [*CHATS, CHATS[0] + CHATS[2]]
    tokenizer = AutoTokenizer.from_pretrained(name)
    model = AutoModelForCausalLM.from_pretrained(name, dtype=torch.float32)
    ids = tokenizer.apply_chat_template(chats, return_dict=False)
    yes, no = tokenizer.convert_tokens_to_ids(["Yes", "No"])
    logits = [model(torch.tensor([row])).logits[0, -1] for row in ids]

    head = tmp_path / "head.json"
    head.write_text(json.dumps({"tokens": {"Yes": 1, "No": -1}}))
    scorer = OfflineScorer.load(EngineConfig(model=name, head=str(head), dtype="float32"))
    assert re.fullmatch("[0-9a-f]{40}", scorer.info.revision)
    for inputs in (chats, tokenizer.apply_chat_template(chats, tokenize=False)):
        assert [encoding.input_ids.tolist() for encoding in scorer.encode(inputs)] == ids
    together = rewards(scorer, chats)
    assert together == pytest.approx([float(row[yes] - row[no]) for row in logits], abs=1e-3)
    assert together == [rewards(scorer, [chat])[0] for chat in chats]


def test_a_cross_encoder_scores_pairs_as_its_model_card_does(hub_model):
    name = hub_model("cross-encoder/ms-marco-MiniLM-L6-v2")
    inputs = AutoTokenizer.from_pretrained(name)(PAIRS, padding=True, return_tensors="pt")
    expected = AutoModelForSequenceClassification.from_pretrained(name)(**inputs).logits[:, 0]
    scorer = OfflineScorer.load(EngineConfig(model=name))
    assert rewards(scorer, PAIRS) == pytest.approx(expected.tolist(), abs=1e-4)
    assert rewards(scorer, PAIRS) == [rewards(scorer, [chat])[0] for chat in CHATS]
    assert verify(EngineConfig(model=name)).passed


def test_a_sentiment_classifier_gives_the_pipelines_probability(hub_model):
    name = hub_model("distilbert/distilbert-base-uncased-finetuned-sst-2-english")
    texts = [response for _, response in PAIRS]
    outputs = pipeline("text-classification", name)(texts, top_k=None)
    expected = [entry["score"] for row in outputs for entry in row if entry["label"] == "POSITIVE"]
    scorer = OfflineScorer.load(EngineConfig(model=name, label="POSITIVE", activation="softmax"))
    assert rewards(scorer, texts) == pytest.approx(expected, abs=1e-5)


def test_gpt2_takes_a_chat_template_and_keeps_its_end_token(hub_model, tmp_path):
    name = hub_model("distilbert/distilgpt2")
    torch.manual_seed(0)
    model = AutoModelForSequenceClassification.from_pretrained(name, num_labels=1)
    tokenizer = AutoTokenizer.from_pretrained(name)
    model.save_pretrained(tmp_path)
    tokenizer.save_pretrained(tmp_path)
    with pytest.raises(ModelRefused, match="--chat-template"):
        OfflineScorer.load(EngineConfig(model=str(tmp_path)))
    template = "{% for m in messages %}{{ m.role }}: {{ m.content }}{{ eos_token }}{% endfor %}"
    texts = [f"user: {p}<|endoftext|>assistant: {r}<|endoftext|>" for p, r in PAIRS]
    expected = [model(**tokenizer(text, return_tensors="pt")).logits.item() for text in texts]
    config = EngineConfig(
        model=str(tmp_path), chat_template=template, dtype="float32", pad_token="config"
    )
    assert rewards(OfflineScorer.load(config), PAIRS) == pytest.approx(expected, abs=1e-3)
