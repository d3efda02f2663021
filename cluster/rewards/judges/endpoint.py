"""The address and credentials of a judge's server."""

from __future__ import annotations

import json
import os
import re
from typing import Any
from urllib.parse import quote, unquote, unquote_plus, urlsplit
from urllib.request import getproxies, proxy_bypass

from cluster.config.judges import JudgeConfig
from cluster.credentials import REDACTED, VARIABLE, is_key_text, list_credentials, map_credentials
from cluster.errors import ConfigError
from cluster.proxies import is_this_machine

MIN_CREDENTIAL_CHARS = 6
"""A shorter value in a URL's query or an option is not removed from error messages."""
_PLAIN_NAME = re.compile(r"(?=.{1,64}$)(?:(?:[A-Z]{1,12}\d{0,3}|\d{1,3})(?:_|$))+")
"""Matches a variable's name that consists of capitalized words, and so is not a pasted key."""


class JudgeEndpoint:
    """Holds the credentials of one judge in plain text. It prints as the server's address.

    Attributes:
        url: The URL of the chat completions route.
        headers: The header with the API key, if there is one.
        options: The fields that are added to each request.
        trusts_env: Whether aiohttp finds the proxy and a netrc login itself. It would refuse to
            send that login together with a key.
        proxy: The URL of the proxy, if one applies and `trusts_env` is false.

    Raises:
        ConfigError: A credential is missing.
    """

    def __init__(self, config: JudgeConfig) -> None:
        settings = map_credentials({"url": config.url, "options": config.options}, _resolve)
        url = urlsplit(settings["url"])
        key = _read_key(config)
        path = url.path.rstrip("/").removesuffix("/chat/completions")
        self.url = url._replace(path=f"{path}/chat/completions").geturl()
        self._address = url._replace(query="").geturl()
        header = config.key_header or (
            "api-key" if "api-version=" in url.query else "Authorization"
        )
        scheme = "Bearer " if header.lower() == "authorization" else ""
        self.headers = {header: scheme + key} if key else {}
        self.options: dict[str, Any] = {**(settings["options"] or {}), "model": config.model}
        proxy = getproxies().get(url.scheme)
        is_direct = is_this_machine(url.hostname or "") or proxy_bypass(url.netloc)
        self.trusts_env = not key and not (proxy and is_direct)
        self.proxy = None if is_direct or self.trusts_env else proxy
        self._credentials = _list_spellings(key, list_credentials(settings))

    def __repr__(self) -> str:
        return f"the judge at {self._address}"

    def scrub(self, text: str) -> str:
        """Remove the credentials from a text that the server wrote."""
        for credential in self._credentials:
            text = text.replace(credential, "***")
        return text


def _resolve(public: str, credential: str) -> str:
    """Return a setting's text, with each `${NAME}` replaced by that environment variable."""
    if credential == REDACTED:
        raise ConfigError(
            "a credential in judge.url or judge.options is redacted, because these settings were "
            "printed or saved; write ${NAME} there, and set the environment variable NAME"
        )
    return public + VARIABLE.sub(lambda match: _read_variable(match[1], "the judge"), credential)


def _read_key(config: JudgeConfig) -> str:
    return _read_variable(config.key_variable, "judge.key_variable") if config.key_variable else ""


def _read_variable(name: str, setting: str) -> str:
    value = os.environ.get(name, "").strip()
    if not is_key_text(value):
        if not _PLAIN_NAME.fullmatch(name):
            raise ConfigError(
                f"{setting} names no environment variable with a key in the Rewards deployment. "
                "The name is not shown, because it may be the key itself; put the key in a "
                "variable such as JUDGE_KEY, and write that name in the config"
            )
        raise ConfigError(
            f"{setting} names the environment variable {name}, which is unset, empty or not "
            "printable ASCII in the Rewards deployment; set it to the API key"
        )
    return value


def _list_spellings(key: str, credentials: list[str]) -> list[str]:
    """Return each way in which a server may repeat a credential or part of one, longest first."""
    parts = [part.split("=", 1)[-1] for text in credentials for part in re.split("[& ]", text)]
    values = {text for text in (*credentials, *parts) if len(text) >= MIN_CREDENTIAL_CHARS}
    spellings = {
        spelling
        for value in values | {key}
        for text in (value, unquote(value), unquote_plus(value))
        for spelling in (text, quote(text), quote(text, safe=""), json.dumps(text)[1:-1])
    }
    return sorted(filter(None, spellings), key=len, reverse=True)
