"""A stand-in for the module `sentence_transformers`, whose embeddings count letters."""

from pathlib import Path
from string import ascii_lowercase

import numpy as np
from support.held_functions import record


class SentenceTransformer:
    """It works only on a GPU, and records its moves in the folder of this file."""

    def __init__(self, model):
        self.device = "cuda"

    def to(self, device):
        record(Path(__file__).parent, device)
        self.device = device

    def encode(self, texts, batch_size, convert_to_tensor):
        assert self.device == "cuda"
        return np.array([[text.count(letter) for letter in ascii_lowercase] for text in texts])

    def similarity_pairwise(self, first, second):
        norms = np.linalg.norm(first, axis=1) * np.linalg.norm(second, axis=1)
        return (first * second).sum(axis=1) / norms
