"""The thread pools of this package's own processes. A user's program keeps its own."""

from __future__ import annotations

import os

from cluster.cores import count_cores

TORCH_VARIABLES = ("OMP_NUM_THREADS", "MKL_NUM_THREADS")


def has_thread_variable() -> bool:
    """Return whether the environment sets the number of torch's threads."""
    return any(os.environ.get(name) for name in TORCH_VARIABLES)


def limit_torch_threads() -> None:
    """Lower torch's default number of threads, which ignores a CPU quota, to the usable cores.

    This sets no variable, because Ray's workers and reward functions would inherit it.
    """
    n_cores = count_cores()
    has_whole_host = n_cores == os.cpu_count()  # noqa: TID251
    if has_whole_host or has_thread_variable():
        return
    import torch

    if torch.get_num_threads() > n_cores:
        torch.set_num_threads(n_cores)


def limit_tokenizer_threads() -> None:
    """Give `tokenizers` one thread instead of one per core, in a process that rarely tokenizes."""
    os.environ.setdefault("RAYON_NUM_THREADS", "1")
