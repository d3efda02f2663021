"""The encoder and the tokenizer of the built-in model."""

import pytest
from transformers import AutoTokenizer

from cluster import EngineConfig
from cluster.checkpoint import locate
from cluster.encoding.encoder import ChatEncoder


@pytest.fixture(scope="session")
def tiny():
    """Return the encoder of the built-in model."""
    return ChatEncoder.load(EngineConfig(model="tiny"))


@pytest.fixture(scope="session")
def tiny_tokenizer():
    return AutoTokenizer.from_pretrained(locate("tiny"))
