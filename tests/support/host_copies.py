"""The shared copies of weights that a process holds, as the kernel lists them."""

from contextlib import suppress
from pathlib import Path


def list_copies(pid="self"):
    names = set()
    for link in Path(f"/proc/{pid}/fd").iterdir():
        with suppress(FileNotFoundError):
            names.add(link.readlink().name)
    return {name for name in names if "reward-cluster-weights" in name}
