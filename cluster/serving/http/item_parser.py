"""Item parsing: converts one item of a request to the conversations that it contains.

Only the item's shape is checked here. `cluster.data.conversation` validates messages, text and
tools during encoding, as it does for every other caller.
"""

from __future__ import annotations

from collections.abc import Iterator, Mapping
from dataclasses import dataclass
from itertools import combinations
from typing import Any, get_args

from cluster.data.conversation import check_messages
from cluster.data.group_ids import GroupId, check_group_id
from cluster.data.sample import with_tools
from cluster.errors import InvalidInput
from cluster.serving.http import schemas
from cluster.serving.http.json_body import (
    describe_json_type,
    describe_keys,
    parse_token_ids,
)
from cluster.types import Conversation, JoinedPair


def _list_keys(schema: type[schemas.StrictBody], required: bool) -> list[str]:
    return [key for key, field in schema.model_fields.items() if field.is_required() == required]


*_FIRST, _LAST = (
    "{" + ", ".join(_list_keys(schema, True)) + "}" for schema in get_args(schemas.RequestItem)
)
ITEM_FORMS_TEXT = f"{', '.join(_FIRST)} or {_LAST}"
SCHEMA_BY_KEYS = {
    frozenset((*_list_keys(schema, True), *optional)): schema
    for schema in get_args(schemas.RequestItem)
    for n in range(len(schema.model_fields))
    for optional in combinations(_list_keys(schema, False), n)
}


@dataclass(frozen=True, slots=True)
class QueryItem:
    """One conversation to score, with its position in the request.

    Attributes:
        item: The index of its entry in the request's `conversations` list.
        response: The index in that entry's `responses`, if the entry has several responses to one
            prompt.
        conversation: The conversation, or the reason why it is invalid.
        fields: The sample's metadata, such as a reference answer.
        group: The id of the sample's group, if the request gives one.
    """

    item: int
    response: int | None
    conversation: Conversation | InvalidInput
    fields: Mapping[str, Any] | None = None
    group: GroupId | None = None

    def get_compared_group(self) -> GroupId | None:
        """Return the id for group rewards. Without `group`, an entry's responses are a group."""
        if self.group is None and self.response is not None:
            return f"the responses of item {self.item}"
        return self.group


def parse_item(index: int, item: Any) -> Iterator[QueryItem]:
    """Parse entry `index` of a request's `conversations`, and yield each conversation to score.

    An entry with `prompt` and `responses` yields one `QueryItem` per response. A malformed entry
    yields a single `QueryItem` that holds the error.
    """
    group = None
    try:
        if not isinstance(item, dict):
            raise InvalidInput(
                f"an item must be an object with the keys {ITEM_FORMS_TEXT}, "
                f"not {describe_json_type(item)}"
            )
        group = None if item.get("group") is None else check_group_id(item["group"], "`group`")
        schema = SCHEMA_BY_KEYS.get(frozenset(item))
        fields = parse_fields(item)
        if schema is schemas.Group:
            for response, conversation in enumerate(parse_group(item)):
                yield QueryItem(index, response, conversation, fields, group)
        else:
            yield QueryItem(index, None, _parse_conversation(schema, item), fields, group)
    except InvalidInput as error:
        yield QueryItem(index, None, error, group=group)


def parse_single_conversation(item: Any) -> Conversation:
    """Parse an item that requests exactly one reward. Raises InvalidInput otherwise."""
    parsed = list(parse_item(0, item))
    if len(parsed) != 1:
        raise InvalidInput(
            "a Ray Data row gets one reward, so it cannot have several responses; put each in its "
            "own row, as `response` instead of `responses`"
        )
    conversation = parsed[0].conversation
    if isinstance(conversation, InvalidInput):
        raise conversation
    return conversation


def parse_group(item: Mapping[str, Any]) -> Iterator[Conversation | InvalidInput]:
    """Pair the item's `prompt` with each of its `responses`; an invalid response gives an error.

    Raises:
        InvalidInput: `prompt` is malformed, or `responses` is not a non-empty list.
    """
    prompt = _parse_prompt(item)
    responses = item.get("responses")
    if not isinstance(responses, list) or not responses:
        raise InvalidInput("`responses` must be a list of at least one string")
    return (
        _with_template_options(item, (prompt, response))
        if isinstance(response, str)
        else InvalidInput(f"a response must be a string, not {describe_json_type(response)}")
        for response in responses
    )


def parse_fields(item: Mapping[str, Any]) -> Mapping[str, Any] | None:
    """Return the item's metadata, `fields`. Raises InvalidInput if it is malformed."""
    fields = item.get("fields")
    if fields is not None and not isinstance(fields, dict):
        raise InvalidInput(f"`fields` must be an object, not {describe_json_type(fields)}")
    return fields


def _parse_conversation(
    schema: type[schemas.StrictBody] | None, item: Mapping[str, Any]
) -> Conversation:
    if schema is schemas.Templated:
        return _parse_text(item, "text")
    if schema is schemas.Ids:
        return parse_token_ids(item["ids"], "ids")
    if schema is schemas.Chat:
        return _with_template_options(item, _parse_messages(item["messages"], "`messages` must be"))
    if schema is schemas.Pair:
        pair = _parse_prompt(item), _parse_text(item, "response")
        joined = item.get("joined", False)
        if not isinstance(joined, bool):
            raise InvalidInput(f"`joined` must be true or false, not {describe_json_type(joined)}")
        is_text = joined and isinstance(pair[0], str)
        return _with_template_options(item, JoinedPair(pair) if is_text else pair)
    raise InvalidInput(f"an item must have the keys {ITEM_FORMS_TEXT}; found {describe_keys(item)}")


def _with_template_options(item: Mapping[str, Any], conversation: Conversation) -> Conversation:
    return with_tools(conversation, item.get("tools"), item.get("chat_template_kwargs"))


def _parse_prompt(item: Mapping[str, Any]) -> Any:
    prompt = item.get("prompt")
    if isinstance(prompt, str):
        return prompt  # unchanged: the encoder detects a templated prompt
    return _parse_messages(prompt, "`prompt` must be a string or")


def _parse_messages(value: Any, error_prefix: str) -> Any:
    """Check that `value` is a list of messages, so that it cannot be mistaken for token ids."""
    if not isinstance(value, list):
        raise InvalidInput(f"{error_prefix} a list of messages, not {describe_json_type(value)}")
    if not value or type(value[0]) is not dict:
        return check_messages(value)
    return value


def _parse_text(item: Mapping[str, Any], name: str) -> str:
    text = item[name]
    if not isinstance(text, str):
        raise InvalidInput(f"`{name}` must be a string, not {describe_json_type(text)}")
    return text
