"""Reading of weight files (safetensors or pickled): tensor shapes, tensors and fingerprints.

Pickled files are always read with `weights_only=True`, so no code in them runs.
"""

from __future__ import annotations

import hashlib
import json
import zipfile
from collections.abc import Callable, Collection, Iterable, Iterator
from functools import lru_cache
from pathlib import Path
from typing import TYPE_CHECKING

from safetensors import SafetensorError, safe_open

from cluster.errors import ModelRefused

if TYPE_CHECKING:
    from torch import Tensor

Shapes = dict[str, tuple[int, ...]]
"""Tensor shapes by name."""
WEIGHT_FILES = ("model.safetensors", "pytorch_model.bin")
"""Weight files in Transformers' order of preference. Each may be sharded, with an index."""
FULL_HASH_MAX_BYTES = 2**24
"""Files up to this size are hashed completely to identify a checkpoint. Larger weight files are
only sampled, if their format allows it."""
SAMPLES_PER_TENSOR = 8
"""How many evenly spaced byte ranges of each tensor are hashed to identify a safetensors file that
is too large to hash completely."""
SAMPLE_BYTES = 4096
HEADER_LENGTH_BYTES = 8
"""The size of the little-endian header length at the start of a safetensors file."""


def list_weight_names(folder: Path, listing: Collection[str] | None = None) -> list[str]:
    """Return the names of the weight files that Transformers would load from `folder`.

    Args:
        folder: The checkpoint's folder. Its shard index may list files that are absent.
        listing: All file names of the checkpoint, if `folder` is an incomplete download.
    """
    for name in WEIGHT_FILES:
        if (folder / name).exists() or name in (listing or ()):
            return [name]
        index = folder / f"{name}.index.json"
        if index.exists():
            try:
                return sorted(set(json.loads(index.read_text("utf-8"))["weight_map"].values()))
            except (ValueError, KeyError) as error:
                raise ModelRefused(
                    f"the shard index {index} is corrupt; copy or download it again"
                ) from error
    return []


def read_shapes(path: Path) -> Shapes:
    """Return the shape of each tensor by name. Raises ModelRefused for a truncated file."""
    if path.suffix != ".safetensors":
        return _read_pickled_shapes(path, path.stat().st_size, path.stat().st_mtime_ns)
    try:
        with safe_open(path, "numpy") as file:
            return {name: tuple(file.get_slice(name).get_shape()) for name in file.keys()}  # noqa: SIM118
    except SafetensorError as error:
        raise ModelRefused(
            f"{path} is truncated or not a safetensors file; copy or download it again ({error})"
        ) from None


def list_eight_bit_tensors(path: Path) -> list[str]:
    """Return the names of the FP8 and int8 tensors in a weight file."""
    if path.suffix != ".safetensors":
        return [name for name, tensor in _unpickle(path, "meta").items() if tensor.itemsize == 1]
    with safe_open(path, "numpy") as file:
        dtypes = {name: file.get_slice(name).get_dtype() for name in read_shapes(path)}
    return [name for name, dtype in dtypes.items() if dtype.startswith(("F8", "I8"))]


def read_tensors(path: Path, wanted: Callable[[str], bool]) -> dict[str, Tensor]:
    """Read the tensors whose names `wanted` accepts."""
    names = [name for name in read_shapes(path) if wanted(name)]
    if path.suffix == ".safetensors":
        with safe_open(path, "pt") as file:
            return {name: file.get_tensor(name) for name in names}
    tensors = _unpickle(path, "cpu") if names else {}
    return {name: tensors[name].detach().clone() for name in names}


@lru_cache(maxsize=64)
def _read_pickled_shapes(path: Path, _size: int, _modified_ns: int) -> Shapes:
    """Read the shapes in a pickled file. The size and time only serve as the cache key."""
    return {name: tuple(tensor.shape) for name, tensor in _unpickle(path, "meta").items()}


def _unpickle(path: Path, device: str) -> dict[str, Tensor]:
    import torch

    rejection = ModelRefused(
        f"{path} is truncated, or contains objects other than a dict of tensors, which are unsafe "
        "to unpickle; download it again, or save only the model's state_dict()"
    )
    try:
        mmap = device == "cpu" and zipfile.is_zipfile(path)
        tensors = torch.load(path, map_location=device, weights_only=True, mmap=mmap)
    except Exception as error:  # A damaged pickle can raise any exception.
        raise rejection from error
    if not isinstance(tensors, dict) or not all(map(torch.is_tensor, tensors.values())):
        raise rejection
    return tensors


def fingerprint_files(paths: Iterable[Path]) -> str:
    """Return 12 hex digits that depend on the files' names, sizes and sampled content.

    Training changes a tensor throughout, so samples distinguish two checkpoints in a fraction of
    the time that reading many GB takes.
    """
    digest = hashlib.sha256()
    for path in paths:
        digest.update(f"{path.name} {path.stat().st_size}\n".encode())
        for part in _sample_content(path):
            digest.update(part)
    return digest.hexdigest()[:12]


def _sample_content(path: Path) -> Iterator[bytes]:
    """Yield the bytes to hash.

    For a large safetensors file, these are the header and samples of each tensor. For a large
    `torch.save` archive, they are its checksums. Any other file is read completely.
    """
    size = path.stat().st_size
    with path.open("rb") as file:
        if (
            size > FULL_HASH_MAX_BYTES
            and path.suffix == ".bin"
            and (checksums := _read_zip_checksums(path))
        ):
            yield checksums
            return
        if size <= FULL_HASH_MAX_BYTES or path.suffix != ".safetensors":
            while chunk := file.read(FULL_HASH_MAX_BYTES):
                yield chunk
            return
        header = file.read(int.from_bytes(file.read(HEADER_LENGTH_BYTES), "little"))
        yield header
        data_start = file.tell()
        tensors = json.loads(header)
        tensors.pop("__metadata__", None)
        for tensor in tensors.values():
            begin, end = tensor["data_offsets"]
            last_start = max(0, end - SAMPLE_BYTES - begin)
            n_gaps = SAMPLES_PER_TENSOR - 1
            offsets = {begin + last_start * i // n_gaps for i in range(SAMPLES_PER_TENSOR)}
            for offset in sorted(offsets):
                file.seek(data_start + offset)
                yield file.read(min(SAMPLE_BYTES, end - offset))


def _read_zip_checksums(path: Path) -> bytes:
    """Return the CRCs that `torch.save` recorded in its zip archive, or b"" if there are none."""
    if not zipfile.is_zipfile(path):
        return b""
    with zipfile.ZipFile(path) as archive:
        checksums = [entry.CRC for entry in archive.infolist()]
    return str(checksums).encode() if any(checksums) else b""
