"""Reads all that a row says about its samples besides their messages and images.

Every command gets these parts from `read_parts`, and then uses, writes or refuses each of them.
"""

from __future__ import annotations

from collections.abc import Collection, Mapping, Sequence
from dataclasses import dataclass
from typing import Any

from cluster.data.files.columns import Columns, first_value, is_blank
from cluster.data.files.cut_off_marks import find_cut_off
from cluster.data.files.unread_columns import reject_unread_columns
from cluster.data.results import catch_invalid
from cluster.data.serialized import deserialize
from cluster.data.trainer_messages import find_saved_tools
from cluster.errors import InvalidInput
from cluster.types import Conversation


@dataclass(frozen=True, slots=True)
class SampleParts:
    """The unvalidated parts of a row's samples.

    Attributes:
        tools: The tool definitions.
        template_kwargs: The variables of the chat template.
        are_tools_saved: Whether the tools come from a saved rollout, not from a `tools` column.
        marks: The indices of the responses that are marked as cut off, or why that is unclear. A
            model alone does not read them, so only `get_cut_off` raises.
    """

    tools: Any = None
    template_kwargs: Any = None
    are_tools_saved: bool = False
    marks: Collection[int] | InvalidInput = ()

    def get_cut_off(self) -> Collection[int]:
        """Return the indices of the cut-off responses, or raise InvalidInput."""
        if isinstance(self.marks, InvalidInput):
            raise self.marks
        return self.marks


def read_parts(
    row: Mapping[str, Any],
    fields: Mapping[str, Any],
    columns: Columns,
    chats: Sequence[Conversation],
    replies: Sequence[Any],
    has_model: bool,
    sent: Collection[str] = (),
) -> SampleParts:
    """Return the parts of a row.

    Args:
        row: The row.
        fields: Its result of `collect_fields`.
        columns: The `--columns` mapping.
        chats: The conversations, with their images.
        replies: The responses as the row has them.
        has_model: Whether a model, judge or policy reads the conversations.
        sent: The columns that a service gets as fields.

    Raises:
        InvalidInput: With `has_model`, the row has options or media that `chats` lack.
    """
    if has_model:
        reject_unread_columns(row, columns, chats, sent)
    tools = _read_option(fields, "tools")
    saved = [] if tools or "tools" in columns else find_saved_tools(fields)
    return SampleParts(
        tools=saved or tools,
        template_kwargs=_read_variables(fields),
        are_tools_saved=bool(saved),
        marks=catch_invalid(find_cut_off, row, replies, columns),
    )


def _read_option(fields: Mapping[str, Any], name: str) -> Any:
    value = deserialize(first_value(fields, name))
    return None if isinstance(value, str) and is_blank(value) else value


def _read_variables(fields: Mapping[str, Any]) -> Any:
    """A null variable is absent, because a table adds one for each that only other rows have."""
    variables = _read_option(fields, "chat_template_kwargs")
    if not isinstance(variables, Mapping):
        return variables
    return {name: value for name, value in variables.items() if value is not None}
