"""verl's own reward functions give the values of a direct call."""

import pytest
from support.library_functions import compare, load_samples

PACKAGE = "verl.utils.reward_score"
SOURCES = ["openai/gsm8k", "lighteval/MATH", "math_dapo", "numina_amc_aime", "lighteval/MATH"]


def to_score(result):
    result = result[0] if isinstance(result, tuple) else result
    return result["score"] if isinstance(result, dict) else result


@pytest.mark.parametrize(
    ("call", "make_reference", "kwargs"),
    [
        ("gsm8k:compute_score", str, {"method": "flexible", "format_score": 0.1}),
        ("math_reward:compute_score", str, {}),
        ("math_dapo:compute_score", str, {}),
        ("prime_math:compute_score", str, {}),
        ("search_r1_like_qa_em:compute_score", lambda gold: {"target": [gold]}, {}),
    ],
)
def test_a_checker(call, make_reference, kwargs, shared_data):
    pairs = [(text, make_reference(gold)) for text, gold in load_samples(shared_data)]
    compare(
        f"{PACKAGE}.{call}",
        lambda function: [to_score(function(*pair, **kwargs)) for pair in pairs],
        [(text, {"reward_model": {"ground_truth": gold}}) for text, gold in pairs],
        kwargs,
    )


@pytest.mark.parametrize(
    "call", [":default_compute_score", ".rlla:compute_score", ".math_batch:compute_score_batched"]
)
def test_a_reward_function(call, shared_data):
    samples = [
        (
            text,
            {
                "data_source": SOURCES[i % len(SOURCES)],
                "ground_truth": f"<response>{gold}</response>" if "rlla" in call else gold,
                "extra_info": {"experiment_name": "qwen"},
            },
        )
        for i, (text, gold) in enumerate(load_samples(shared_data))
    ]

    def direct(function):
        rows = [{"solution_str": text, **fields} for text, fields in samples]
        if "batch" in call:
            return function(**{f"{key}s": [row[key] for row in rows] for key in rows[0]})
        return [to_score(function(**row)) for row in rows]

    compare(PACKAGE + call, direct, samples)
