"""Download of Hugging Face Hub models, pinned to one commit and one local cache folder.

Resolving a name downloads only the small files (config, tokenizer, adapter and head), which are all
that a client needs to tokenize. The weights are a separate download. If the Hub is unreachable, the
local cache is used as it is, unless a download of the small files is known to be unfinished.
"""

from __future__ import annotations

import errno
import glob
import io
import os
import time
from collections.abc import Iterable, Mapping
from contextlib import suppress
from dataclasses import dataclass
from functools import lru_cache
from pathlib import Path
from typing import Any

from cluster import progress
from cluster.checkpoint.tensor_files import Shapes, list_weight_names
from cluster.data.files.hub_status import hub_problem
from cluster.errors import ModelRefused

SMALL_SUFFIXES = (".json", ".jinja", ".txt", ".model", ".tiktoken", ".spm", ".codes", ".py")
SMALL_TENSOR_FILES = ("adapter_model", "value_head")
PROGRESS_INTERVAL_S = 10
UNWRITABLE_ERRORS = (errno.EACCES, errno.EPERM, errno.EROFS, errno.ENOTDIR)
ABANDONED_AFTER_S = 3600
"""A younger partial file may still be written to, where the file system has no working locks."""


@dataclass(frozen=True, slots=True)
class Snapshot:
    """One commit of a Hub model.

    Attributes:
        model: The Hub name.
        folder: The folder in the local cache, which may still lack the weights.
        sizes: The size in bytes of each file on the Hub. It is empty if the Hub was unreachable.
        problem: Why the Hub was unreachable, or "". If it was, the folder may lack any file.
    """

    model: str
    folder: Path
    sizes: Mapping[str, int]
    problem: str = ""

    @property
    def commit(self) -> str:
        return self.folder.name

    def list_missing_weights(self) -> list[str]:
        """Return the names of the weight files that are not in the local cache yet."""
        names = list_weight_names(self.folder, self.sizes or None)
        return [name for name in names if not (self.folder / name).exists()]


_snapshots: dict[tuple[str, str], Snapshot] = {}


def resolve(model: str, revision: str | None, refresh: bool = False) -> Snapshot:
    """Return the snapshot of a Hub model, and download its small files.

    A branch or tag is resolved once per process. Set `refresh` to look up its current commit.

    Raises:
        ModelRefused: The Hub cannot provide the model, and the local cache has no complete copy.
    """
    revision = revision or "main"
    snapshot = _snapshots.get((model, revision))
    if snapshot is not None and snapshot.folder.exists():
        is_final = snapshot.commit == revision and snapshot.sizes
        if is_final or not refresh:
            return snapshot
    snapshot = _look_up_snapshot(model, revision)
    _snapshots[model, revision] = _snapshots[model, snapshot.commit] = snapshot
    return snapshot


def forget_unverified() -> None:
    """Make `resolve` ask the Hub again about the models that it took from the cache in an outage.

    Call this when a load fails, because the cause may be a file that the cache lacks.
    """
    for key, snapshot in list(_snapshots.items()):
        if snapshot.problem:
            _snapshots.pop(key, None)


def refuse_incomplete(model: str, missing: str, problem: str) -> ModelRefused:
    """Return the error for a cached model that lacks `missing` while the Hub has a `problem`."""
    return ModelRefused(
        f"the cached copy of {model!r} lacks {missing}, and {problem}. Retry when this machine has "
        "access to the Hub, to complete the cache"
    )


def download_weights(snapshot: Snapshot) -> None:
    """Download the weight files that the cache lacks, and log the progress.

    Raises:
        ModelRefused: The download failed.
    """
    _delete_abandoned_downloads(snapshot.folder)
    missing = snapshot.list_missing_weights()
    if not missing:
        return
    if problem := hub_problem(snapshot.model, snapshot.commit):
        raise ModelRefused(
            f"cannot download {missing[0]}, which is missing from the cached copy of "
            f"{snapshot.model!r}: {problem}. Load the model once on this machine with access to "
            "the Hub, to complete the cache"
        )
    total = progress.format_bytes(sum(snapshot.sizes.get(name, 0) for name in missing))
    progress.log.info("Downloading %s at commit %s (%s).", snapshot.model, snapshot.commit, total)
    try:
        _download(snapshot.model, snapshot.commit, missing)
    except Exception as error:  # The type depends on the Hub client's HTTP library.
        _reject_unwritable_cache(snapshot.model, error)
        raise ModelRefused(
            f"the download of {snapshot.model!r} failed: {_summarize_error(error)}. Check the "
            "network and the free disk space, then retry; completed files stay in the cache"
        ) from error


def _delete_abandoned_downloads(folder: Path) -> None:
    """Delete what killed processes have left of files that another has downloaded since.

    The Hub client never resumes or deletes these parts, which would fill a shared volume. A part
    is deleted only once its file is complete and it is older than `ABANDONED_AFTER_S`.
    """
    for part in (folder.parent.parent / "blobs").glob("*.incomplete"):
        blob = part.with_name(part.name.partition(".")[0])
        with suppress(OSError):  # The cache is read-only, or another process was faster.
            if blob.exists() and time.time() - part.stat().st_mtime > ABANDONED_AFTER_S:
                part.unlink()


def read_remote_shapes(snapshot: Snapshot) -> list[Shapes]:
    """Return the tensor shapes of each safetensors file on the Hub, or [] if unavailable.

    Only the file headers are downloaded.
    """
    if not any(name.endswith(".safetensors") for name in snapshot.sizes):
        return []
    try:
        return _read_headers(snapshot.model, snapshot.commit)
    except Exception:  # The shapes are checked again after the download.
        return []


@lru_cache(maxsize=16)
def _read_headers(model: str, commit: str) -> list[Shapes]:
    from huggingface_hub import get_safetensors_metadata

    files = get_safetensors_metadata(model, revision=commit).files_metadata.values()
    return [{name: tuple(tensor.shape) for name, tensor in file.tensors.items()} for file in files]


def _look_up_snapshot(model: str, revision: str) -> Snapshot:
    problem = hub_problem(model, revision)
    if not problem:
        try:
            folder, sizes = _list_files(model, revision)
        except Exception as error:  # The type depends on the Hub client's HTTP library.
            if _find_cached_folder(model, revision) is None:
                _reject_unwritable_cache(model, error)
            problem = f"the Hub request for it failed ({_summarize_error(error)})"
        else:
            return _download_small_files(Snapshot(model, folder, sizes))
    cached = _find_cached_folder(model, revision)
    if cached is None and revision != "main":
        raise ModelRefused(
            f"model {model!r} is not on this machine at the revision {revision!r}, and {problem}. "
            "If you changed `model`, remove or update `revision`. Otherwise check the name and "
            "your access to the Hub (HF_TOKEN, HF_ENDPOINT, HTTPS_PROXY)"
        )
    if cached is None:
        raise ModelRefused(
            f"model {model!r} is not on this machine, and {problem}. Specify a local folder, or "
            "check the name, the revision and your access to the Hub (HF_TOKEN, HF_ENDPOINT, "
            "HTTPS_PROXY)"
        )
    if missing := _list_unfinished(cached):
        raise refuse_incomplete(model, missing[0], problem)
    return Snapshot(model, cached, {}, problem)


def _list_files(model: str, revision: str) -> tuple[Path, dict[str, int]]:
    from huggingface_hub import list_repo_tree
    from huggingface_hub.hf_api import RepoFile

    folder = _download(model, revision, ["config.json", "adapter_config.json"])
    entries = list_repo_tree(model, revision=folder.name, recursive=True)
    return folder, {entry.path: entry.size for entry in entries if isinstance(entry, RepoFile)}


def _download_small_files(snapshot: Snapshot) -> Snapshot:
    """Download the config, tokenizer, adapter and head files.

    A failure is an error, because the model could be scored differently without one of these files.
    """
    is_adapter = "config.json" not in snapshot.sizes
    names = [
        name
        for name in snapshot.sizes
        if name.startswith("additional_chat_templates/")
        or ("/" not in name and name.endswith(SMALL_SUFFIXES))
        or name.partition(".")[0] in SMALL_TENSOR_FILES
        or (is_adapter and name == "pytorch_model.bin")
    ]
    record = _locate_download_record(snapshot.folder)
    if not all((snapshot.folder / name).exists() for name in names):
        with suppress(OSError):  # The download reports a cache that is not writable.
            record.write_text("\n".join(names), "utf-8")
    try:
        _download(snapshot.model, snapshot.commit, names)
    except Exception as error:
        offline = ". If the cache has every file that the model needs, set HF_HUB_OFFLINE=1"
        _reject_unwritable_cache(snapshot.model, error, offline)
        raise ModelRefused(
            f"cannot download the config and tokenizer of {snapshot.model!r}: "
            f"{_summarize_error(error)}. Check the network and retry"
        ) from error
    with suppress(OSError):
        record.unlink()
    return snapshot


def _locate_download_record(folder: Path) -> Path:
    """Return the file that lists a snapshot's small files until all of them are downloaded."""
    return folder.parent.parent / f".downloading-{folder.name}"


def _list_unfinished(folder: Path) -> list[str]:
    """Return the small files that an interrupted download, by any process, has left out."""
    try:
        names = _locate_download_record(folder).read_text("utf-8").splitlines()
    except OSError:
        return []
    return [name for name in names if not (folder / name).exists()]


def _find_cached_folder(model: str, revision: str) -> Path | None:
    from huggingface_hub import try_to_load_from_cache
    from huggingface_hub.errors import HFValidationError

    for name in ("config.json", "adapter_config.json"):
        try:
            path = try_to_load_from_cache(model, name, revision=revision)
        except HFValidationError:
            return None
        if isinstance(path, str):
            return Path(path).parent
    return None


def _download(model: str, revision: str, names: Iterable[str]) -> Path:
    from huggingface_hub import snapshot_download
    from huggingface_hub.utils.tqdm import tqdm

    class LoggedProgress(tqdm):
        """A progress bar that writes log lines, because a replica has no terminal."""

        def __init__(self, *args: Any, **options: Any) -> None:
            self._logged_s = 0.0
            self._is_duplicate = str(options.pop("name", "")).endswith(".transfer")
            options |= {"disable": False, "file": io.StringIO()}
            super().__init__(*args, **options)  # type: ignore[no-untyped-call]

        def close(self) -> None:
            self.disable = True  # The garbage collector closes a bar long after its download.

        def display(self, *_: Any, **__: Any) -> None:
            elapsed_s = self.format_dict["elapsed"]
            is_due = elapsed_s >= self._logged_s + PROGRESS_INTERVAL_S
            if is_due and self.unit == "B" and not self._is_duplicate:
                self._logged_s = elapsed_s
                progress.log.info(
                    "Downloaded %s of %s so far.", progress.format_bytes(self.n), model
                )

    patterns = [glob.escape(name) for name in names]
    return Path(
        snapshot_download(
            model, revision=revision, allow_patterns=patterns, tqdm_class=LoggedProgress
        )
    )


def _reject_unwritable_cache(model: str, error: Exception, advice: str = "") -> None:
    """Raise ModelRefused if a download failed because the file system denied access."""
    from huggingface_hub import constants

    # A firewall can cause the same codes, but names no file.
    if isinstance(error, OSError) and error.errno in UNWRITABLE_ERRORS and error.filename:
        raise ModelRefused(
            f"cannot download {model!r}, because user {os.getuid()} cannot write to the Hub cache "
            f"{constants.HF_HUB_CACHE} ({error.strerror}: {error.filename}). Give that user write "
            f"access, or name another folder in HF_HOME, or in HF_HUB_CACHE if that is set{advice}"
        ) from error


def _summarize_error(error: Exception) -> str:
    first_line = str(error).strip().partition("\n")[0].rstrip(".")
    return f"{type(error).__name__}: {first_line}"
