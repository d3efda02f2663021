"""Chooses the data files of a folder. One that has rows is either read or named in an error.

Names that start with "." or "_" are hidden, because writers use them for unfinished files.
"""

from __future__ import annotations

import json
import re
from collections import deque
from collections.abc import Callable, Collection
from itertools import takewhile
from pathlib import Path
from typing import BinaryIO

from cluster.data.files.decoding import DECOMPRESSORS
from cluster.errors import InvalidInput

_NOT_DATA = ("lost+found", "dataset_infos.json")
_PACKED = f"(?:{'|'.join(map(re.escape, DECOMPRESSORS))})"
_DATA = re.compile(rf"(?i)(?:\.parquet|\.(?:jsonl?|ndjson){_PACKED}?)$")
_TABLE = re.compile(rf"(?i)\.[ct]sv{_PACKED}?$")
_OTHER_DATA = re.compile(
    r"(?i)\.(?:arrow|feather|pq|orc|avro|xlsx?|jsonlines)$"
    rf"|\.(?:jsonl?|ndjson|[ct]sv|parquet)(?:\.(?:zip|7z|lz4|lzma|br|gzip|snappy)|{_PACKED})$"
    rf"|^[^.]+{_PACKED}$"
)
_SPLIT = re.compile(
    r"(?<![a-z])(?:train(?:ing)?|test(?:ing)?|val(?:id(?:ation)?)?|dev|eval(?:uation)?)(?![a-z])"
)
"""The words by which `datasets` assigns a file to a split."""


def list_files(root: Path) -> list[Path]:
    """Return the files below a local folder. Links are followed, and each folder is listed once.

    Raises:
        InvalidInput: A folder cannot be listed, or a link that may lead to data is broken.
    """
    files = []
    seen = set()
    folders = deque([root])
    while folders:
        folder = folders.popleft()
        if folder.resolve() in seen:
            continue
        seen.add(folder.resolve())
        try:
            for entry in sorted(folder.iterdir()):
                if _is_hidden(entry.name):
                    continue
                if entry.is_file():
                    files.append(entry)
                elif not entry.is_dir():
                    reject_broken_link(entry)
                elif entry.is_symlink():  # Last, so that a folder keeps its own name.
                    folders.append(entry)
                else:
                    folders.appendleft(entry)
        except OSError as error:
            raise InvalidInput(
                f"{folder} cannot be listed: {error}; fix its permissions, or pass a glob"
            ) from error
    return files


def reject_broken_link(path: Path) -> None:
    """Raise InvalidInput if `path` is a link to a missing folder or data file."""
    may_be_data = not path.suffix[1:].isalpha() or _has_rows(path)
    if may_be_data and path.is_symlink() and not path.exists():
        raise InvalidInput(
            f"{path} is a link to {path.readlink()}, which does not exist; restore that, or remove "
            "the link"
        )


def select_data(
    source: str, root: Path, paths: Collection[Path], open_file: Callable[[Path], BinaryIO]
) -> list[Path]:
    """Return the data files among a folder's files, which `save_to_disk` may have written.

    Raises:
        InvalidInput: There are none, some would be left out, or they belong to different splits.
    """
    if root / "dataset_dict.json" in paths:
        splits = sorted(path.parent.name for path in paths if path.name == "state.json")
        raise InvalidInput(
            f"{source} is a DatasetDict with the splits {', '.join(splits)}; pass the folder of "
            f"one split, as in {source.rstrip('/')}/SPLIT"
        )
    if root / "state.json" in paths and root / "dataset_info.json" in paths:
        return _list_shards(source, root, paths, open_file)
    names = sorted(path.relative_to(root) for path in paths if _has_rows(path))
    names = [name for name in names if not any(map(_is_hidden, name.parts))]
    names = [name for name in names if name.name != "dataset_info.json"]
    # Beside other data, a table may be an export of the same rows, or a summary.
    data = [name for name in names if _DATA.search(name.name)]
    data = data or [name for name in names if _TABLE.search(name.name)]
    if not data:
        raise InvalidInput(
            f"{source} has no data files; their names must end in .parquet, or in .jsonl, .ndjson, "
            ".json, .csv or .tsv with an optional compression suffix"
        )
    if skipped := sorted({*names} - {*data}):
        raise InvalidInput(
            f"{source} has {skipped[0]} beside {data[0]}, and its rows would be left out; move or "
            "convert it, or pass a glob of the files to read"
        )
    _reject_mixed_splits(source, data)
    return [root / name for name in data]


def _is_hidden(name: str) -> bool:
    return name.startswith((".", "_")) or name in _NOT_DATA


def _has_rows(path: Path) -> bool:
    return any(kind.search(path.name) for kind in (_DATA, _TABLE, _OTHER_DATA))


def _reject_mixed_splits(source: str, names: list[Path]) -> None:
    words = {name: found for name in names if (found := _SPLIT.findall(str(name).lower()))}
    # A word with which all of them begin, as in `training_data_test`, tells no split from another.
    by_position = map(set, zip(*words.values(), strict=False))
    n_shared = len(list(takewhile(lambda found: len(found) == 1, by_position)))
    splits = {name: found[n_shared] for name, found in words.items() if len(found) > n_shared}
    training = [name for name, split in splits.items() if split.startswith("train")]
    held_out = [name for name, split in splits.items() if not split.startswith("train")]
    if training and held_out:
        raise InvalidInput(
            f"{source} has files of different splits, such as {training[0]} and {held_out[0]}; "
            "pass the file or folder of one split, or a glob of the files to read"
        )


def _list_shards(
    source: str, root: Path, paths: Collection[Path], open_file: Callable[[Path], BinaryIO]
) -> list[Path]:
    """The folder may also hold caches of `map`, and the shards of an earlier save."""
    try:
        with open_file(root / "state.json") as file:
            state = json.load(file)
        shards = [root / entry["filename"] for entry in state["_data_files"]]
    except (ValueError, KeyError, TypeError) as error:
        raise InvalidInput(
            f"{source}: state.json does not list the shards ({error!r}); save the dataset again"
        ) from None
    if missing := sorted(set(shards).difference(paths)):
        raise InvalidInput(f"{source} lacks its shard {missing[0].name}; save the dataset again")
    return shards
