"""Per-application values stored in Ray's GCS, so that they survive process restarts."""

from __future__ import annotations

from typing import Any

from cluster.errors import InvalidInput, NotReady
from cluster.rewards.plan import NO_MODEL_MESSAGE
from cluster.serving.names import BATCHER, REPLICA
from cluster.serving.protocol import from_bytes, to_bytes
from cluster.serving.runtime.ray_private import (
    get_deployment_start_ms,
    get_gcs_value,
    put_gcs_value,
)
from cluster.serving.runtime.ray_session import guard_serve_call


class AppRecord:
    """A named value that belongs to one application. All methods block on the GCS.

    The value lasts as long as the application has the deployment `owner`.
    """

    def __init__(self, app: str, name: str, owner: str = REPLICA) -> None:
        self._owner = owner
        self._app = app
        self._key = f"{name}/{app}"
        self._created_at_ms: int | None = None

    def get(self) -> Any:
        """Return the stored value, or None if none was stored since the application was created."""
        stored = get_gcs_value(self._key)
        if stored is None:
            return None
        created_at_ms, value = from_bytes(stored)
        return value if created_at_ms == self.get_created_at_ms() else None

    def put(self, value: Any) -> None:
        """Store the value, or raise NotReady if the application does not exist."""
        put_gcs_value(self._key, to_bytes((self.get_created_at_ms(), value)))

    def get_created_at_ms(self) -> int:
        """Return the application's creation time in milliseconds.

        It distinguishes this application from a deleted one that had the same name.

        Raises:
            NotReady: The application does not exist.
        """
        if self._created_at_ms is None:
            self._created_at_ms = find_app_created_at_ms(self._app, self._owner)
            if self._created_at_ms is None:
                raise NotReady(
                    f"application {self._app!r} not found on this Ray cluster; check the name, or "
                    "start it with `reward-cluster serve`"
                )
        return self._created_at_ms


def find_app_created_at_ms(app: str, deployment: str = REPLICA) -> int | None:
    """Return the creation time of `app` in milliseconds, or None if it does not exist.

    Raises:
        NotReady: Serve does not respond.
        InvalidInput: The application has no model.
    """
    with guard_serve_call():
        created_at_ms = get_deployment_start_ms(app, deployment)
        if created_at_ms is None and get_deployment_start_ms(app, BATCHER) is not None:
            raise InvalidInput(NO_MODEL_MESSAGE)
        return created_at_ms
