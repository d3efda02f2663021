"""TRL's own reward functions give the values of a direct call."""

import pytest
from support.library_functions import compare, load_samples

pytestmark = pytest.mark.slow


@pytest.mark.parametrize(
    ("name", "kwargs"),
    [
        ("accuracy_reward", None),
        ("reasoning_accuracy_reward", None),
        ("think_format_reward", None),
        ("get_cosine_scaled_reward", {"max_len": 1000}),
        ("get_repetition_penalty_reward", {"ngram_size": 4}),
        ("get_soft_overlong_punishment", {"max_completion_len": 900, "soft_punish_cache": 400}),
    ],
)
def test_a_function_of_trl(name, kwargs, shared_data):
    pairs = [*load_samples(shared_data), ("<think></think>Yes", "Yes")]  # TRL skips this reference.
    rows = [{"solution": gold, "completion_ids": [*text.encode()]} for text, gold in pairs]

    def direct(function):
        return (function(**kwargs) if kwargs else function)(
            completions=[[{"role": "assistant", "content": text}] for text, _ in pairs],
            **{key: [row[key] for row in rows] for key in rows[0]},
        )

    samples = [(text, row) for (text, _), row in zip(pairs, rows, strict=True)]
    compare(f"trl.rewards:{name}", direct, samples, kwargs)
