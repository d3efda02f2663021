"""ms-swift's own reward classes give the values of a direct call."""

from argparse import Namespace

import pytest
from support.library_functions import compare, load_samples

COSINE = {
    "cosine_min_len_value_wrong": -0.5,
    "cosine_max_len_value_wrong": 0.0,
    "cosine_min_len_value_correct": 1.0,
    "cosine_max_len_value_correct": 0.5,
    "cosine_max_len": 4000,
}


@pytest.mark.parametrize(
    ("name", "args"),
    [
        ("MathAccuracy", {}),
        ("Format", {}),
        ("ReActFormat", {}),
        ("ReactORM", {}),
        ("CosineReward", COSINE),
        ("RepetitionPenalty", {"repetition_n_grams": 3, "repetition_max_penalty": -1.0}),
        ("SoftOverlong", {"soft_max_length": 900, "soft_cache_length": 400}),
    ],
)
def test_a_class_of_ms_swift(name, args, shared_data):
    form = 'Action: solve\nAction Input: {{"n": "{}"}}' if name == "ReactORM" else "{}"
    samples = [
        (text, {"solution": form.format(gold), "response_token_ids": [*text.encode()]})
        for text, gold in load_samples(shared_data)
    ]

    def direct(cls):
        texts, rows = zip(*samples, strict=True)
        columns = {key: [row[key] for row in rows] for key in rows[0]}
        return cls(args=Namespace(**args))(list(texts), **columns)

    compare(f"swift.rewards.orm:{name}", direct, samples, args)
