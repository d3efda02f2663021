"""Encodings with stand-ins for images, for tests that decode none."""

import hashlib

import numpy as np

from cluster.types import Encoding, ImageFile


def make_image(shade, n_bytes=1000):
    file = bytes([shade]) * n_bytes
    return ImageFile(hashlib.sha256(file).digest(), file, token_id=9, n_tokens=1)


def make_chat(*shades, response=1, n_bytes=1000, n_prompt=2):
    """Return a chat whose images all have the same negative id, as after a collision."""
    ids = np.array([*[-5] * len(shades), *[7] * n_prompt, response], np.int32)
    images = tuple(make_image(shade, n_bytes) for shade in shades)
    return Encoding(ids, len(ids) - 1, fingerprint="sees", images=images)
