"""A `ModelInfo` for tests that load no model."""

from cluster import ModelInfo


def model_info(**changes):
    """Describe a bfloat16 Llama on the CPU with `invariant` numerics, and apply `changes`."""
    values = {
        "model": "m",
        "revision": "r1",
        "architecture": "LlamaForSequenceClassification",
        "dtype": "bfloat16",
        "compute_dtype": "bfloat16",
        "device": "cpu",
        "numerics": "invariant",
        "vocab_size": 261,
        "max_tokens": 4096,
        "n_parameters": 1,
    }
    return ModelInfo(**{**values, **changes})
