"""Parses text that a chat template rendered back into messages.

A text is parsed completely or not at all. Every character must belong to a message or to the
template's markup, so the template would render the messages as the same text. Only the end of the
last turn may be missing. Text that a template adds by itself, such as a date, the model's name or
empty reasoning, is removed. Reasoning is converted to `<think>` tags, whichever tags the template
uses.
"""

from __future__ import annotations

import re
from collections.abc import Callable, Collection, Sequence
from dataclasses import dataclass
from typing import NamedTuple

from cluster.errors import InvalidInput
from cluster.types import Conversation, ForeignTemplate, Message

BEGINNING = (
    r"(?:\s|<s>|<bos>|<\|begin_of_text\|>|<\|startoftext\|>|<\|endoftext\|>|<\|end_of_text\|>"
    r"|<｜begin▁of▁sentence｜>)*"
)
"""The whitespace and BOS tokens that may precede the first turn."""
_EOS = (
    *("</s>", "<eos>", "<pad>", "[PAD]", "<|endoftext|>", "<|end_of_text|>"),
    *("<｜end▁of▁sentence｜>", "<|finetune_right_pad_id|>"),
)
"""The EOS and padding tokens that may follow a text, any number of times."""


class Turn(NamedTuple):
    """One turn of templated text.

    Attributes:
        role: The role as the template spells it.
        content: The text between the role marker and the end token.
        closed: Whether the turn has its end token.
    """

    role: str
    content: str
    closed: bool


class ParsedText(NamedTuple):
    """The result of parsing templated text: the chat template that matched, and the messages."""

    template: ForeignTemplate
    messages: list[Message]


@dataclass(frozen=True, slots=True)
class _Markup:
    """The markup that one chat template puts around messages.

    Attributes:
        turn: The regex that matches the start of a turn. Its capture group is the role.
        ends: The tokens that close a turn.
        marks: The template's marker strings, which a message's content must not contain. The first
            one occurs in every text that this template renders.
        before: The regex for the text before the first turn. Its capture group, if any, is the
            system message.
        always_closed: Whether turns of every role need an end token. Otherwise only assistant
            turns do. The last turn may always lack it.
        space: Text that may appear between the content and its end token.
        in_words: Whether turns open with plain words such as `User:` rather than special tokens. A
            response could contain those words too.
    """

    turn: str
    ends: tuple[str, ...]
    marks: tuple[str, ...]
    before: str = BEGINNING
    always_closed: bool = True
    space: str = ""
    in_words: bool = False

    def split_turns(self, text: str) -> list[Turn] | None:
        """Split `text` into turns, or return None if it does not completely match this template."""
        if self.marks[0] not in text:
            return None
        before, *rest = re.split(self.turn, text)
        preamble = re.fullmatch(self.before, before, re.DOTALL)
        if not preamble or not rest:
            return None
        parsed = [Turn("system", preamble[1], True)] if preamble.re.groups and preamble[1] else []
        for i in range(0, len(rest), 2):
            role, raw = rest[i : i + 2]
            last = i + 2 == len(rest)
            content = _strip_ends(raw, _EOS, len(raw)) if last else raw
            content = _strip_ends(content, self.ends, 1)
            closed = len(content) < len(raw)
            needs_end = self.always_closed or (self.ends and _normalize_role(role) == "assistant")
            if needs_end and not closed and not last:
                return None
            content = content.removesuffix(self.space)
            if any(mark in content for mark in self.marks):
                return None
            parsed.append(Turn(role, content, closed))
        return parsed


def _strip_ends(text: str, ends: tuple[str, ...], max_count: int) -> str:
    """Remove up to `max_count` trailing tokens in `ends`, and the whitespace after each."""
    length = end = len(text)
    for _ in range(max_count):
        while end and text[end - 1].isspace():
            end -= 1
        token = next((each for each in ends if text.endswith(each, 0, end)), None)
        if token is None:
            break
        length = end = end - len(token)
    return text[:length]


_ROLE = r"<\|(system|user|assistant|tool|observation)\|>"
_ROLE_MARKS = ("<|user|>", "<|assistant|>", "<|system|>", "<|end|>", "</s>", "[gMASK]")
_LINE_START = r"(?:\A|(?<=>)|(?<!\s{3})\s*\n)"
"""Matches the line break before a plain-text role marker such as `User:`.

The lookbehind avoids quadratic time on long runs of whitespace.
"""
_CHATML_MARKS = ("<|im_start|>", "<|im_end|>", "<|im_sep|>")
_MARKUP_BY_TEMPLATE: dict[ForeignTemplate, _Markup] = {
    "chatml": _Markup(r"<\|im_start\|>(\w+)\n", ("<|im_end|>",), _CHATML_MARKS),
    "llama3": _Markup(
        r"<\|start_header_id\|>(\w+)<\|end_header_id\|>\n\n",
        ("<|eot_id|>", "<|eom_id|>"),
        ("<|start_header_id|>", "<|end_header_id|>", "<|eot_id|>"),
    ),
    "llama4": _Markup(
        r"<\|header_start\|>(\w+)<\|header_end\|>\n\n",
        ("<|eot|>", "<|eom|>"),
        ("<|header_start|>", "<|header_end|>", "<|eot|>"),
    ),
    "gemma": _Markup(
        r"<start_of_turn>(\w+)\n", ("<end_of_turn>",), ("<start_of_turn>", "<end_of_turn>")
    ),
    "gemma4": _Markup(r"<\|turn>(\w+)\n", ("<turn|>",), ("<|turn>", "<turn|>", "<|tool")),
    "mistral": _Markup(
        r"(?: ?<s>)? ?\[(/?INST)\] ?",
        ("</s>",),
        ("[INST]", "[/INST]", "[TOOL_CALLS]", "[AVAILABLE_TOOLS]", "</s>"),
        rf"{BEGINNING}(?:\[SYSTEM_PROMPT\](.*)\[/SYSTEM_PROMPT\])?"
        r"(?:\[MODEL_SETTINGS\][^\[]*\[/MODEL_SETTINGS\])?",
        always_closed=False,
        space=" ",
    ),
    "phi3": _Markup(rf"{_ROLE}\n", ("<|end|>",), _ROLE_MARKS),
    "phi4": _Markup(r"<\|im_start\|>(\w+)<\|im_sep\|>", ("<|im_end|>",), _CHATML_MARKS),
    "phi4-mini": _Markup(_ROLE, ("<|end|>",), _ROLE_MARKS),
    "zephyr": _Markup(rf"{_ROLE}(?:\n|\Z)", ("</s>",), _ROLE_MARKS),
    "tulu": _Markup(rf"{_ROLE}\n", _EOS, _ROLE_MARKS, always_closed=False, space="\n"),
    "glm": _Markup(
        rf"{_ROLE}\n?", (), _ROLE_MARKS, r"\s*\[gMASK\]\s?<sop>\s*", always_closed=False
    ),
    "deepseek": _Markup(
        r"<｜(System|User|Assistant)｜>",
        ("<｜end▁of▁sentence｜>",),
        ("<｜User｜>", "<｜Assistant｜>", "<｜end▁of▁sentence｜>", "<｜tool"),
        r"\s*(?:<｜begin▁of▁sentence｜>)*(?:(?<=｜>)(.+))?",
        always_closed=False,
    ),
    "gpt-oss": _Markup(
        r"<\|start\|>(\w+(?:<\|channel\|>\w+)?)<\|message\|>",
        ("<|end|>", "<|return|>"),
        ("<|start|>", "<|message|>", "<|channel|>", "<|call|>"),
    ),
    "cohere": _Markup(
        r"<\|START_OF_TURN_TOKEN\|><\|(\w+)_TOKEN\|>",
        ("<|END_OF_TURN_TOKEN|>",),
        ("<|START_OF_TURN_TOKEN|>", "<|END_OF_TURN_TOKEN|>", "<|START_"),
    ),
    "vicuna": _Markup(
        r"\s?\b(USER|ASSISTANT): ?",
        ("</s>",),
        ("ASSISTANT:", "</s>"),
        rf"{BEGINNING}(?:BEGINNING OF CONVERSATION:|A chat between a curious (?:user|human) and an "
        r"artificial intelligence assistant\.(?: The assistant gives helpful, detailed, and polite "
        r"answers to the (?:user|human)'s questions\.)?)?",
        always_closed=False,
    ),
    "alpaca": _Markup(
        rf"{_LINE_START}### (Instruction|Response): ?\n?",
        (),
        ("### Response:", "### Instruction:", "### Input:"),
        rf"{BEGINNING}(?:Below is an instruction that describes a task\. Write a response that "
        r"appropriately completes the request\.)?",
        always_closed=False,
        in_words=True,
    ),
    "transcript": _Markup(
        rf"{_LINE_START}(?:### ?)?(User|Human|Assistant): ?",
        (),
        ("Assistant:",),
        always_closed=False,
        in_words=True,
    ),
}
_ENDS = (*{end for markup in _MARKUP_BY_TEMPLATE.values() for end in markup.ends},)
_MARK = re.compile(
    r"<\|im_(?:start|end|sep|user)\|>|<\|(?:start|end)_header_id\|>|<\|eot_id\|>|<\|header_start\|>"
    r"|<(?:start|end)_of_turn>|<\|turn>|<turn\|>|\[/?INST\]|\[SYSTEM_PROMPT\]"
    r"|<\|(?:system|user|assistant)\|>|\[gMASK\]|<｜(?:System|User|Assistant)｜>|<\|start\|>"
    r"|\[MODEL_SETTINGS\]|<\|START_OF_TURN_TOKEN\|>|<\|start_of_role\|>|\]~b\]"
    r"|<\|message_(?:system|user|model)\|>|〈\|EOS\|〉|\[\|(?:system|user|assistant)\|\]|<seed:bos>"
    r"|<extra_id_[01]>(?:System|User|Assistant)\n|<SPECIAL_1[01]>|GPT4 Correct User:"
    r"|A chat between a curious (?:user|human) and an artificial intelligence assistant\."
)
"""Matches a marker of any known chat template, including templates that cannot be parsed."""
_TOKEN = re.compile(rf"(?>{BEGINNING})(<\|[\w-]{{1,40}}\|>|<｜[\w▁]{{1,40}}｜>|<reserved_\d+>)")
"""A special token at the start of a text, which indicates a template even if it is unknown."""
_PLAIN = re.compile(
    rf"{BEGINNING}((?:### ?)?(?:User|Human):|### Instruction:|Below is an instruction that "
    r"|(?:BEGINNING OF CONVERSATION: )?USER:)"
    r".*\s(?:### ?)?(?:Assistant|Response|ASSISTANT):",
    re.DOTALL,
)
"""Matches a dialogue in a template without special tokens, such as `User: ... Assistant:`."""
_STRIPPED = re.compile(r"\s*(?>(?:system\n.*?)?user\n).*(?:assistant|\nmodel)(?:\n|\Z)", re.DOTALL)
"""A chat that was decoded without special tokens, whose roles look like ordinary words."""
_ROLES = {"model": "assistant", "chatbot": "assistant", "developer": "system"}
_ROLES |= {"inst": "user", "/inst": "assistant", "human": "user"}
_ROLES |= {"instruction": "user", "response": "assistant"}
_SPACE_BEFORE_RESPONSE = re.compile(r"(?:Assistant:|ASSISTANT:|\[/INST\])\Z")
"""Matches the end of a prompt after which the template puts a space before the response."""
_DEFAULT_SYSTEM_TEXT = re.compile(
    r"\ACutting Knowledge Date: [^\n]*\nToday Date: [^\n]*\n\n"
    r"|\AYou are (?:Qwen, created by Alibaba Cloud\. You are )?a helpful (?:AI )?assistant\.?\Z"
    r"|\AYou are a helpful AI assistant named SmolLM, trained by Hugging Face\Z"
    r"|\AYou are (?:a helpful function-calling AI assistant\."
    r"|O(?:LM|lm)o, a helpful [^\n]{0,60}? built by Ai2\.)"
    r"(?: Your date cutoff is [^\n]{0,80}?huggingface\.co/allenai\.)?"
    r"(?= You do not currently have|\Z)"
    r"| ?You do not currently have access to any functions\. <functions></functions>\Z"
    r"|\AYour name is Phi, an AI math expert developed by Microsoft\.(?: |\Z)"
    r"|\AReasoning effort is set to \w+\.[^\n]*(?:\n\n|\Z)"
    r"|\AReasoning Effort: \w+(?: \([^\n]*\))?(?:\n\n|\Z)"
    r"|\AYou are ChatGPT, a large language model trained by OpenAI\.\nKnowledge cutoff: .*\Z"
    r"|\AYou are Mistral [^\n]{0,40}, a Large Language Model \(LLM\) created by Mistral AI, .*\Z"
    r"|\A# Instructions\n\n",
    re.DOTALL,
)
"""Text that templates add to the system message by default."""
_REASONING = re.compile(
    r"(?:\[THINK\](.*?)\[/THINK\]|<\|channel>thought\n(.*?)<channel\|>)", re.DOTALL
)
_BEFORE_SYSTEM = "<｜begin▁of▁sentence｜>"
"""DeepSeek's system message follows this token directly, without a role marker."""
_GPT_OSS = "<|start|>assistant"
_GPT_OSS_ANALYSIS = "<|channel|>analysis<|message|>"
_GPT_OSS_FINAL = "<|channel|>final<|message|>"
_LLAMA2_SYSTEM = re.compile(r"<<SYS>>\n(.*?)\n<</SYS>>\n\n", re.DOTALL)
_EMPTY_REASONING = re.compile(r"\s*(?:<think>\s*)?</think>\s*")
PROMPT_TAIL_CHARS = 32
"""How many of a prompt's last characters are used to find where that prompt ends in a text.

The text is a prompt plus its response, from which a trainer may have cut the start.
"""
MAX_TAIL_MATCHES = 16
"""The maximum number of positions to check when finding where the prompt ends in a longer text.

Each check is one pass over the text, so this bounds the time on repetitive input.
"""


def find_template_marker(text: str) -> str | None:
    """Return a chat template marker found in `text`, such as `<|im_start|>`, or None.

    If the text looks like a chat that was decoded without special tokens, a phrase that says so is
    returned instead, for use in error messages.
    """
    if marker := _MARK.search(text):
        return marker.group()
    if plain := _PLAIN.match(text):
        return plain[1]
    return "its special tokens were removed" if _STRIPPED.match(text) else None


def first_token(text: str) -> str | None:
    """Return the special token that opens the first turn, even if the template is unknown."""
    token = _TOKEN.match(text)
    return token and token[1]


def begins_templated(text: str) -> bool:
    """Return whether `text` starts as if it was rendered with a chat template.

    If its markers are plain words (`User: ... Assistant:`), the text must also end where the
    response would begin. Otherwise it may be an ordinary question that quotes a dialogue.
    """
    preamble = re.match(BEGINNING, text)
    assert preamble is not None
    if (
        preamble[0].endswith(_BEFORE_SYSTEM)
        or _MARK.match(text, preamble.end())
        or first_token(text)
    ):
        return True
    plain = _PLAIN.match(text) or _STRIPPED.match(text)
    prefills = ("", "<think>", "<think></think>")
    return plain is not None and "".join(text[plain.end() :].split()) in prefills


def strip_end_tokens(text: str, keep: Collection[str] = ()) -> str:
    """Remove the end-of-turn tokens that some decoders leave, except those in `keep`."""
    if not text.endswith((">", "]", "\n")):
        return text
    is_html = "<s>" in text  # `</s>` then closes an HTML strikethrough
    ends = tuple(end for end in _ENDS if end not in keep and not (is_html and end == "</s>"))
    return _strip_ends(text, ends, len(text))


def parse_templated(text: str, template: ForeignTemplate | None = None) -> ParsedText | None:
    """Parse templated text, or return None if it matches no template or is ambiguous.

    Args:
        text: The rendered conversation.
        template: The only template to try. By default, all known templates are tried.
    """
    return _parse_unambiguous(text, template, _to_messages, whole=True)


def parse_templated_pair(
    prompt: str, response: str, template: ForeignTemplate | None = None
) -> ParsedText | None:
    """Parse a templated prompt like `parse_templated`, and append `response` as a single turn."""
    if prompt.endswith(_GPT_OSS):
        response = _join_channels(response)
        prompt = prompt.removesuffix(_GPT_OSS)

    opened = _SPACE_BEFORE_RESPONSE.search(prompt) is not None

    def messages(turns: list[Turn]) -> list[Message]:
        answer = _strip_ends(response.removeprefix(" " * opened), _ENDS, len(response))
        last = turns[-1]
        if last.closed or _normalize_role(last.role) != "assistant":
            return _to_messages([*turns, Turn("assistant", answer, True)])
        prefill = "" if answer.lstrip().startswith("<think>") else last.content
        return _to_messages([*turns[:-1], Turn("assistant", prefill + answer, True)])

    return _parse_unambiguous(prompt, template, messages)


def _join_channels(response: str) -> str:
    """Convert the analysis and final channels of a gpt-oss response to one assistant message."""
    if not response.startswith(_GPT_OSS_ANALYSIS):
        return response.removeprefix(_GPT_OSS_FINAL).removeprefix("<|message|>")
    channels = response.removeprefix(_GPT_OSS_ANALYSIS)
    reasoning, closed, answer = channels.partition(f"<|end|>{_GPT_OSS}{_GPT_OSS_FINAL}")
    return f"<think>\n{reasoning}" + (f"\n</think>\n\n{answer}" if closed else "")


def parse_query(query: str, prompt: str) -> Conversation:
    """Convert a trainer's decoded prompt-plus-response text, `query`, to a conversation to score.

    Everything after `prompt` counts as one response. Usually the result is `query` as text, with
    the start of the prompt and the final end-of-turn token restored if the trainer cut them off. If
    the response contains chat template markers that would start a new turn, messages are returned
    instead, so that those markers are tokenized as plain text.

    Raises:
        InvalidInput: The response has turn markers and the prompt's template cannot be parsed.
    """
    expected = parse_templated_pair(prompt, "") if begins_templated(prompt) else None
    if expected is None:
        return _check_unparsed_query(query, prompt)
    markup, text = (
        _MARKUP_BY_TEMPLATE[expected.template],
        _restore_truncated(query, prompt, expected.template),
    )
    if prompt.endswith(_GPT_OSS):
        n_turns, opening = prompt.count(_GPT_OSS), re.escape(_GPT_OSS)
    else:
        turns = markup.split_turns(prompt) or []
        is_open = _normalize_role(turns[-1].role) == "assistant" and not turns[-1].closed
        n_turns, opening = len(turns) + (not is_open), markup.turn
    # Turns are counted because decoding may have changed the prompt's whitespace.
    starts = [match.end() for match in re.finditer(opening, text)]
    if len(starts) < n_turns or (len(starts) == n_turns and parse_templated(text) is not None):
        return text
    start = starts[n_turns - 1]
    parsed = parse_templated_pair(text[:start], text[start:], expected.template)
    if parsed is None:
        return _check_unparsed_query(text, text[:start])
    return parsed.messages


def _check_unparsed_query(query: str, prompt: str) -> Conversation:
    """Keep a response from faking extra turns when its prompt cannot be parsed into messages.

    `query` is `prompt` followed by the response. It is returned unchanged if the response has no
    chat template markers. If the response has some, a plain-text query is split into a (prompt,
    response) pair, and a templated prompt raises InvalidInput.
    """
    response = strip_end_tokens(query.partition(prompt)[2]) if prompt else ""
    opening = first_token(prompt)
    if not (_MARK.search(response) or (opening and opening in response)):
        return query
    if begins_templated(prompt) or _MARK.search(prompt):
        raise InvalidInput(
            "the response contains turn markers (a chat template's special tokens) that could "
            "fake extra turns. They cannot be escaped, because the prompt text cannot be parsed "
            "into messages. Send messages instead of text, or configure a substitute reward for "
            "failed samples"
        ).blame_sample()
    return query if begins_templated(query) else (prompt, response)


def close_turn(text: str, ends: Sequence[str]) -> str:
    """End `text` with the end-of-turn token `ends[0]`, replacing any trailing padding.

    Text that already ends with one of the tokens in `ends`, apart from padding, is unchanged.
    """
    unpadded = _strip_ends(text, tuple(token for token in _EOS if token not in ends), len(text))
    return text if not ends or unpadded.rstrip().endswith(tuple(ends)) else unpadded + ends[0]


def strip_template_defaults(messages: list[Message]) -> list[Message]:
    """Remove what chat templates add on their own: default system prompts and empty reasoning."""
    return _to_messages([Turn(message["role"], message["content"], True) for message in messages])


def _restore_truncated(query: str, prompt: str, template: ForeignTemplate) -> str:
    """Restore the prompt's start and the final end-of-turn token if a trainer cut them off.

    `query` is the text of the prompt and its response. The end-of-turn token matters because a
    reward model reads its score there.
    """
    return close_turn(_restore_prompt(query, prompt), _MARKUP_BY_TEMPLATE[template].ends)


def _restore_prompt(query: str, prompt: str) -> str:
    """Restore the start of `prompt` in `query`, a prompt-plus-response text cut on the left.

    `query` is returned unchanged if it does not begin with a suffix of `prompt`.
    """
    text = query.lstrip("\ufffd")  # the remains of a truncated multi-byte character
    tail, limit = prompt[-PROMPT_TAIL_CHARS:], len(prompt)
    for _ in range(MAX_TAIL_MATCHES):
        if (start := text.rfind(tail, 0, limit)) < 0:
            break
        end = start + len(tail)
        if prompt.endswith(text[:end]):
            return prompt + text[end:]
        limit = end - 1
    return query


def _parse_unambiguous(
    text: str,
    template: ForeignTemplate | None,
    messages: Callable[[list[Turn]], list[Message]],
    whole: bool = False,
) -> ParsedText | None:
    candidates: list[ParsedText] = []
    for name, markup in _MARKUP_BY_TEMPLATE.items():
        turns = markup.split_turns(text) if template in (None, name) else None
        if turns and not (whole and markup.in_words and len(turns) > 2):
            candidates.append(ParsedText(name, messages(turns)))
    distinct = {
        tuple((m["role"], m["content"].strip()) for m in each.messages) for each in candidates
    }
    return candidates[0] if len(distinct) == 1 else None


def _to_messages(turns: list[Turn]) -> list[Message]:
    if (
        len(turns) > 1
        and turns[-1][1:] == ("", False)
        and _normalize_role(turns[-2].role) == "assistant"
    ):
        turns = turns[:-1]  # drop a trailing generation prompt
    messages: list[Message] = []
    reasoning = ""
    for i, (raw_role, content, _) in enumerate(turns):
        role, channel = _normalize_role(raw_role), raw_role.partition("<|channel|>")[2]
        if channel == "analysis":
            reasoning = f"<think>\n{content}\n</think>\n\n"
            continue
        if role == "system":
            content, original = _DEFAULT_SYSTEM_TEXT.sub("", content), content
            if not content.strip() and (not i or content != original):
                continue
        elif role == "assistant":
            content = reasoning + _normalize_reasoning(content)
            reasoning = ""
        elif not messages and (system := _LLAMA2_SYSTEM.match(content)):
            messages.append({"role": "system", "content": system[1]})
            content = content[system.end() :]
        messages.append({"role": role, "content": content})
    if reasoning:  # Generation stopped in gpt-oss's analysis channel.
        messages.append({"role": "assistant", "content": reasoning.removesuffix("\n</think>\n\n")})
    return messages


def _normalize_role(raw_role: str) -> str:
    role = raw_role.partition("<|channel|>")[0].lower()
    return _ROLES.get(role, role)


def _normalize_reasoning(answer: str) -> str:
    """Convert leading reasoning to `<think>` tags, and remove it if it is empty."""
    if marked := _REASONING.match(answer):
        reasoning = (marked[1] or marked[2] or "").strip()
        answer = f"<think>\n{reasoning}\n</think>\n\n{answer[marked.end() :]}"
    empty = _EMPTY_REASONING.match(answer)
    return answer[empty.end() :] if empty else answer
