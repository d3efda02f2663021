"""Credentials in settings: where they are, and the type that keeps them out of every output."""

from __future__ import annotations

import re
from collections.abc import Callable, Mapping
from typing import Any, Self

REDACTED = "<redacted>"
CREDENTIAL_NAME = re.compile(
    r"(?<!prompt_cache_)(?<!\b(?:bos|eos|pad)_)"
    r"(key|token|secret|password|credentials?|authorization)$",
    re.IGNORECASE,
)
"""Matches the name of a setting that may hold a credential: `api_key`, but not `eos_token`."""
VARIABLE = re.compile(r"\$\{(\w+)\}")
"""Matches a reference to an environment variable, which may stand for a credential."""
_PUBLIC_QUERY = re.compile(r"(api-version=[\w.-]*)?")


class Secret(str):
    """A text that ends with a credential. Only `reveal` returns the credential.

    As a string, it has `<redacted>` in that place, and so do logs, errors and JSON that contain it.
    """

    _public: str
    _credential: str

    def __new__(cls, public: str, credential: str) -> Self:
        secret = super().__new__(cls, public + REDACTED)
        secret._public = public
        secret._credential = credential
        return secret

    def __reduce__(self) -> tuple[Any, ...]:
        return type(self), (self._public, self._credential)

    def reveal(self) -> str:
        """Return the original text, to send to the server that it is for."""
        return self._public + self._credential


def map_credentials(value: Any, convert: Callable[[str, str], Any], name: str = "") -> Any:
    """Return a copy of the setting `name`, with each text that may hold a credential converted.

    These are a URL with a query, HTTP headers, and strings that are named like credentials, at any
    depth. `convert` receives the public start of the text and the rest.
    """
    if isinstance(value, Mapping):
        are_headers = name.lower().endswith("headers")
        return {
            key: map_credentials(child, convert, "secret" if are_headers else str(key))
            for key, child in value.items()
        }
    if type(value) in (list, tuple):
        return type(value)(map_credentials(child, convert, name) for child in value)
    if not isinstance(value, str):
        return value
    text = value.reveal() if isinstance(value, Secret) else value
    address, _, query = text.partition("?")
    if name == "url" and not _PUBLIC_QUERY.fullmatch(query):
        return convert(f"{address}?", query)
    return convert("", text) if CREDENTIAL_NAME.search(name) else value


def is_key_text(text: str) -> bool:
    """Return whether `text` can be a key: printable ASCII without surrounding spaces."""
    return text.isascii() and text.isprintable() and text == text.strip() != ""


def protect(value: Any, name: str = "") -> Any:
    """Return a copy of the setting `name` in which each credential is a `Secret`."""
    return map_credentials(value, Secret, name)


def redact(value: Any, name: str = "") -> Any:
    """Return a copy of the setting `name` without its credentials."""
    return map_credentials(value, lambda public, _: public + REDACTED, name)


def list_credentials(value: Any, name: str = "") -> list[str]:
    """Return the credentials in the setting `name`."""
    found: list[str] = []
    map_credentials(value, lambda _, credential: found.append(credential), name)
    return found
