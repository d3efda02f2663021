"""The system message that a model's trainer gave to every chat without one."""

from __future__ import annotations

from dataclasses import replace

from cluster.data.sample import Reading
from cluster.types import ChatWithTools, Message


def add_default_system(reading: Reading, system: str) -> Reading:
    """Begin a chat with the message `system`, unless it has a system message or `system` is ""."""
    messages = reading.messages
    if not system or not messages or messages[0]["role"] == "system":
        return reading
    chat = [Message(role="system", content=system), *messages]
    if isinstance(reading.chat, ChatWithTools):
        return reading._replace(chat=replace(reading.chat, messages=chat), verbatim=None)
    return reading._replace(chat=chat, verbatim=None)
