"""Per-application values stored in Ray's GCS, so that they survive process restarts."""

from __future__ import annotations

from typing import Any

from cluster.errors import InvalidInput, NotReady
from cluster.rewards.plan import NO_MODEL
from cluster.serving.names import BATCHER, REPLICA
from cluster.serving.protocol import from_bytes, to_bytes
from cluster.serving.ray_private import get_deployment_start_ms, get_gcs_value, put_gcs_value
from cluster.serving.ray_session import calling_serve


class AppRecord:
    """A named value that belongs to one application. All methods block on the GCS."""

    def __init__(self, app: str, name: str) -> None:
        self._app, self._key = app, f"{name}/{app}"
        self._created_at_ms: int | None = None

    def get(self) -> Any:
        """Return the value, or None. Deleting the application discards the value."""
        stored = get_gcs_value(self._key)
        if stored is None:
            return None
        created_at_ms, value = from_bytes(stored)
        return value if created_at_ms == self.deployed_since() else None

    def put(self, value: Any) -> None:
        """Store the value, or raise NotReady if the application does not exist."""
        put_gcs_value(self._key, to_bytes((self.deployed_since(), value)))

    def deployed_since(self) -> int:
        """Return the creation time that distinguishes this application from earlier namesakes.

        Raises:
            NotReady: The application does not exist.
        """
        if self._created_at_ms is None:
            self._created_at_ms = found_since(self._app)
            if self._created_at_ms is None:
                raise NotReady(f"this Ray serves no application {self._app!r}")
        return self._created_at_ms


def found_since(app: str) -> int | None:
    """Return when `app` was first deployed, or None if it does not exist.

    Raises:
        NotReady: Serve does not respond.
        InvalidInput: The application has no model.
    """
    with calling_serve():
        created_at_ms = get_deployment_start_ms(app, REPLICA)
        if created_at_ms is None and get_deployment_start_ms(app, BATCHER) is not None:
            raise InvalidInput(NO_MODEL)
        return created_at_ms
