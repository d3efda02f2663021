"""Padding in a caller's token ids is removed or refused, and never scored."""

import pytest
import torch
from transformers import AutoModelForSequenceClassification

from cluster import EngineConfig, OfflineScorer, rewards_of
from cluster.checkpoint import locate
from cluster.encoding.encoder import ChatEncoder
from cluster.errors import InvalidInput

CHAT = ("What is 7 + 5?", "7 + 5 = 12")


@pytest.fixture
def ids(tiny):
    return tiny.encode(CHAT).input_ids.tolist()


def test_padded_ids_get_the_reward_of_transformers_with_a_mask(tiny_tokenizer, ids):
    scorer = OfflineScorer.load(EngineConfig(model="tiny", dtype="float32"))
    model = AutoModelForSequenceClassification.from_pretrained(locate("tiny"), dtype=torch.float32)
    pad, eos = tiny_tokenizer.pad_token_id, tiny_tokenizer.eos_token_id

    for left, right in [([pad], []), ([pad] * 2, []), ([pad] * 40, [pad] * 3), ([eos] * 4, [])]:
        padded = left + ids + right
        mask = [0] * len(left) + [1] * len(ids) + [0] * len(right)
        expected = model(torch.tensor([padded]), torch.tensor([mask])).logits.item()
        assert rewards_of(scorer.score([padded])) == pytest.approx([expected], abs=1e-4)


@pytest.mark.parametrize("truncate", ["error", "left"])
def test_padding_does_not_count_as_length(tiny_tokenizer, ids, truncate):
    encoder = ChatEncoder.load(EngineConfig(model="tiny", max_tokens=len(ids), truncate=truncate))
    pads = [tiny_tokenizer.pad_token_id] * 9

    encoding = encoder.encode(pads + ids + pads)

    assert encoding.input_ids.tolist() == ids
    assert not encoding.truncated


def test_a_pad_token_that_is_the_bos_stays(tiny_tokenizer, ids):
    bos = tiny_tokenizer.bos_token_id
    encoder = ChatEncoder(tiny_tokenizer, len(tiny_tokenizer), 100, pad_id=bos)

    assert encoder.encode([bos, *ids]).input_ids.tolist() == [bos, *ids]
    with pytest.raises(InvalidInput, match=r"begin with a run .* ids\[mask.bool") as raised:
        encoder.encode([bos, bos, *ids])
    assert not raised.value.sample_fault


def test_a_final_run_of_another_special_token_fails_the_sample(tiny, tiny_tokenizer, ids):
    eos = tiny_tokenizer.eos_token_id
    [digit] = tiny.tokenize_text("0")

    for kept in ([*ids, eos], ids + [digit] * 9, [eos] * 9):
        assert tiny.encode(kept).input_ids.tolist() == kept
    with pytest.raises(InvalidInput, match="end with a run") as raised:
        tiny.encode(ids + [eos] * 3)
    assert raised.value.sample_fault
