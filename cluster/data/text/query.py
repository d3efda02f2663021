"""Splits OpenRLHF's query, the decoded prompt and response, where the prompt ends."""

from __future__ import annotations

import re
import unicodedata
from itertools import islice

from cluster.data.media import PLACEHOLDER, ExpandedPair
from cluster.data.mentions import may_stand_for_media
from cluster.data.text import frames
from cluster.data.text.grammar import compile_alternatives
from cluster.errors import InvalidInput
from cluster.types import Conversation, JoinedPair

TAIL_CHARS = 32
"""How many of a prompt's last characters are used to find its end in a query."""
MAX_TAIL_MATCHES = 16
"""The maximum number of such ends to check. Each check is one pass over the text."""
_LEADING = re.compile(rf"(?:\ufffd|{compile_alternatives(frames.LEADING_TOKENS).pattern})*+")
"""Matches padding, and the remains of a character that truncation has split."""
_TOKENS = re.compile(r"<[^<>\s]{1,40}>|\[[A-Z]{3}\]")
_MEDIA_TOKENS = re.compile(
    r"(<[^<>\s]{1,40}>|\[IMG\])\1{3,}+"
    rf"|{PLACEHOLDER.pattern}|<\|(?:vision|audio)_(?:start|end|bos|eos)\|>|<(?:image|video|audio)>"
    r"|<end_of_image>|</?img>|<global-img>|<row_\d+_col_\d+>|<[\d.]{1,9} seconds>|\[IMG\w{0,6}\]"
)
"""Matches a run of any one token, a placeholder, and what processors write around its expansion."""
_MEDIA_TAGS = ("<image>", "<video>", "<audio>")


def split_query(query: str, prompt: str) -> Conversation:
    """Return the prompt and the response of `query`, or `query` itself if `prompt` is empty.

    The query's copy of the prompt may be padded, cut on the left, or changed by decoding, and
    its placeholders for media may be expanded. If only the query is templated, `prompt` is the text
    of a message in it. An expansion makes the result an `ExpandedPair`.

    Raises:
        InvalidInput: The query does not contain the end of the prompt.
    """
    if not prompt.strip():
        return query
    if query.startswith(prompt):
        return JoinedPair((prompt, query[len(prompt) :]))
    split = _split_changed(query, prompt)
    if isinstance(split, JoinedPair) and _is_expanded(query.removesuffix(split[1]), prompt):
        return ExpandedPair(split)
    return split


def _is_expanded(seen: str, prompt: str) -> bool:
    """Return whether `seen`, the query's copy of `prompt`, has the expansion of a placeholder."""
    if any(seen.count(tag) > prompt.count(tag) > 0 for tag in _MEDIA_TAGS):
        return True
    has_more = len(PLACEHOLDER.findall(seen)) > len(PLACEHOLDER.findall(prompt))
    if has_more and may_stand_for_media(seen):
        return True
    # A run at the start is padding.
    runs = (match for match in _MEDIA_TOKENS.finditer(seen) if match[1] and match.start())
    return any(run[1] in prompt and run[0] not in prompt for run in islice(runs, MAX_TAIL_MATCHES))


def _split_changed(query: str, prompt: str) -> Conversation:
    if not frames.begins_templated(prompt) and (templated := _split_templated(query, prompt)):
        return templated
    end = _find_end(query, prompt)
    if end is None and (end := _find_after_expansion(query, prompt)) is None:
        if frames.begins_templated(query) and not frames.find_template_marker(prompt):
            return query
        raise InvalidInput(
            f"the query does not start with its prompt, which ends with {prompt[-40:]!r}; send "
            "each query with its own prompt, or without one to score it as a single text"
        )
    return JoinedPair((prompt, query[end:]))


def _split_templated(query: str, message: str) -> Conversation | None:
    """Split a query that has a template's text before `message`, or return None for any other.

    That text precedes the response, so the policy cannot influence the choice.
    """
    if (start := query.find(message.strip())) < 0:
        return None
    if end := frames.find_response_start(query, start):
        return JoinedPair((query[:end], query[end:]))
    before = query[:start]
    is_padding = not _TOKENS.sub("", before).strip()
    return query if frames.find_template_marker(before) and not is_padding else None


def _find_end(query: str, prompt: str) -> int | None:
    leading = _LEADING.match(query)
    skipped = leading.end() if leading else 0
    end = _find_after_truncation(query[skipped:], prompt)
    if end is not None:
        return skipped + end
    if (start := query.find(prompt)) >= 0:  # after padding with an unknown token
        return start + len(prompt)
    return _find_after_decoding(query, prompt)


def _find_after_expansion(query: str, prompt: str) -> int | None:
    """Find the prompt's end if a processor has replaced its placeholders by many tokens."""
    matches = list(_MEDIA_TOKENS.finditer(query))
    text = _MEDIA_TOKENS.sub("", prompt)
    end = None
    if matches and text.strip():
        reduced = _MEDIA_TOKENS.sub("", query)
        end = _find_end(reduced, text)
        unknown = next((match[1] for match in matches if match[1] and match[1] in text), "")
        if end is None and unknown and not text.rstrip().endswith(unknown):
            end = _find_end(reduced, text.replace(unknown, ""))
    for match in matches:
        if end is not None and match.start() < end:
            end += len(match[0])
    return end


def _find_after_truncation(query: str, prompt: str) -> int | None:
    """Return the length of the longest start of `query` with which `prompt` ends."""
    tail = prompt[-TAIL_CHARS:]
    limit = len(prompt)
    for _ in range(MAX_TAIL_MATCHES):
        if (start := query.rfind(tail, 0, limit)) < 0:
            break
        limit = start + len(tail)
        if prompt.endswith(query[:limit]):
            return limit
        limit -= 1
    return None


def _find_after_decoding(query: str, prompt: str) -> int | None:
    """Find the prompt's end if the tokenizer has changed its spaces or its Unicode form."""
    letters = "".join(_normalize(character) for character in prompt)
    pieces = [_normalize(character) for character in query[: 2 * len(prompt) + 1000]]
    joined = "".join(pieces)
    tail = letters[-TAIL_CHARS:]
    unpadded = _LEADING.sub("", joined, 1)
    end = _find_after_truncation(unpadded, letters)
    if end is not None:
        end += len(joined) - len(unpadded)
    elif letters.count(tail) == 1 and tail in joined:  # An earlier character was lost.
        end = joined.index(tail) + len(tail)
    else:
        return None
    position = 0
    while end > 0:
        end -= len(pieces[position])
        position += 1
    space = prompt[len(prompt.rstrip()) :]
    # SentencePiece decodes a space after a special token, before that whitespace or in its place.
    decoded = (space, f" {space}", " ") if space else ()
    return position + len(next((each for each in decoded if query.startswith(each, position)), ""))


def _normalize(character: str) -> str:
    return "".join(unicodedata.normalize("NFKD", character).split())
