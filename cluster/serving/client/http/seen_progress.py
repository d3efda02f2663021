"""The latest progress of each service that this process has seen in responses, for a hook's log."""

from __future__ import annotations

from cluster.serving.progress import Progress

_by_url: dict[str, Progress] = {}


def note_progress(url: str, progress: Progress) -> None:
    """Record a report. Responses can overtake each other, so the time never goes back."""
    at = max(progress.at, get_progress(url).at)
    _by_url[url] = Progress(at, progress.cause)


def get_progress(url: str) -> Progress:
    """Return the last progress of the service at `url`, and the last cause that it has named."""
    return _by_url.get(url, Progress())
