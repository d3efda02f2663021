"""Detects that a service was redeployed with other reward settings while a run uses it.

Each score reports its model and revision. It does not report the chat template, the reward head or
the composite reward, although these change its value too, so a run requests them from the service.
"""

from __future__ import annotations

import time
from collections.abc import Callable
from typing import TYPE_CHECKING, Any, TypeVar

from cluster.errors import ConfigError, DeadlineExceeded, InvalidInput, NotReady
from cluster.serving.client.http_response import MissingRoute

if TYPE_CHECKING:
    from cluster.rewards.plan import RewardPlan
    from cluster.serving.client.contract import Client
    from cluster.types import ModelInfo

T = TypeVar("T")
RETRY_INTERVAL_S = 1.0


class ServiceWatch:
    """Records a service's reward settings, and checks later that they are unchanged.

    Args:
        client: A client of the service.
        name: The service's application name or URL, for error messages.
        timeout_s: Seconds to wait for an unresponsive service.
        uses_plan: Whether the run uses the composite reward. Calls to an adapter do not.

    Attributes:
        plan: The service's composite reward, or None if it has none or cannot report it.
    """

    def __init__(self, client: Client, name: str, timeout_s: float, uses_plan: bool = True) -> None:
        self._client, self._name = client, name
        self._timeout_s, self._uses_plan = timeout_s, uses_plan
        self.plan, self._model = self._fetch_settings()

    def check(self) -> None:
        """Raise ConfigError if the settings have changed, or NotReady if the service is down."""
        plan, model = self._fetch_settings()
        changed = ["reward configuration"] if plan != self.plan else []
        if model and self._model:
            if model.encoder != self._model.encoder:
                changed.append("tokenization (tokenizer, chat template or length limit)")
            if model.head_settings != self._model.head_settings:
                changed.append("reward head (head, label or activation)")
        if changed:
            raise ConfigError(
                f"the {changed[0]} of the service {self._name!r} has changed since this run began; "
                "deploy the original configuration again, or use a new output"
            )

    def to_manifest(self) -> dict[str, Any]:
        """Return the manifest entries that describe the served model's tokenization and head.

        Their key includes the scoring version, since a new version may change the token ids.
        """
        if self._model is None:
            return {}
        settings = {"tokenization": self._model.encoder, "head": self._model.head_settings}
        return {f"service_v{self._model.scoring_version}": settings}

    def _fetch_settings(self) -> tuple[RewardPlan | None, ModelInfo | None]:
        plan = None
        if self._uses_plan:
            plan = self._request(lambda: self._client.reward_plan(self._timeout_s))
        return plan, self._request(self._client.model)

    def _request(self, call: Callable[[], T]) -> T | None:
        """Retry `call` until the timeout. Return None if the service is too old to support it."""
        deadline = time.monotonic() + self._timeout_s
        while True:
            try:
                return call()
            except (InvalidInput, MissingRoute):  # raised by the Ray and the HTTP client
                return None
            except (NotReady, DeadlineExceeded):
                if time.monotonic() >= deadline:
                    raise
            time.sleep(RETRY_INTERVAL_S)
