"""Pickles reward settings for clients, whose release may differ from the service's."""

from __future__ import annotations

import io
import pickle
from pkgutil import resolve_name
from typing import Any

from cluster import config
from cluster.credentials import Secret


class PortablePickle:
    """A wrapper that unpickles as `value`, with config classes imported from `cluster.config`.

    That module exports the config classes in every release, wherever they are defined.
    Credentials are left out, because clients have no use for them.
    """

    def __init__(self, value: Any) -> None:
        self._value = value

    def __reduce__(self) -> tuple[Any, ...]:
        buffer = io.BytesIO()
        _Pickler(buffer).dump(self._value)
        return pickle.loads, (buffer.getvalue(),)


class _Pickler(pickle.Pickler):
    def reducer_override(self, value: Any) -> Any:
        if isinstance(value, type) and getattr(config, name := value.__name__, None) is value:
            return resolve_name, (f"{config.__name__}:{name}",)
        if isinstance(value, Secret):
            return str, (str(value),)
        return NotImplemented
