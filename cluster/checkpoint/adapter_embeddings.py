"""The token embeddings in an adapter's file. PEFT saves them whole if training has resized them."""

from __future__ import annotations

import re
from typing import NamedTuple

from cluster.checkpoint.head_detection import resolve_custom_head
from cluster.checkpoint.model_files import find_adapter_weights, find_base_model
from cluster.checkpoint.tensor_files import read_shapes
from cluster.checkpoint.tensor_names import normalize_adapter_tensor_name
from cluster.config import EngineConfig

_TABLE = re.compile(
    r"\.(embed_tokens|embed_in|wte|word_embeddings)(\.token_adapter)?(\.base_layer)?\.weight$"
)


class SavedEmbeddings(NamedTuple):
    """The name of the table in the adapter's file, and its number of rows."""

    name: str
    n_tokens: int


def find_saved_embeddings(config: EngineConfig) -> SavedEmbeddings | None:
    """Return the embeddings that replace its base's, if `config.model` is an adapter with some."""
    if find_base_model(config) is None:
        return None
    head = resolve_custom_head(config)
    if head and head.tokens:  # It reads the base's LM head, which would no longer match.
        return None
    for name, shape in read_shapes(find_adapter_weights(config)).items():
        if _TABLE.search(normalize_adapter_tensor_name(name)):
            return SavedEmbeddings(name, shape[0])
    return None
