"""The device that `auto` stands for. Unlike `device`, this does not import Transformers."""

import torch


def find_default_device() -> str:
    """Return the name of the first GPU, or "cpu" if there is none."""
    return "cuda:0" if torch.cuda.is_available() else "cpu"
