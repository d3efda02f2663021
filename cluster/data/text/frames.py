"""Built-in frames: the turn markers of well-known templates, for text whose template is unknown.

A text is parsed completely or not at all: every character must belong to a message or to the
frame. Only the end of the last turn may be missing. Tool definitions and calls stay as text, and so
does a system message, unless only a template would have written it.

The frames are frozen. They serve callers without `policy`, and a new model family needs `policy`.
"""

from __future__ import annotations

import re
from collections.abc import Iterable
from dataclasses import dataclass
from functools import cache
from typing import NamedTuple

from cluster.data.media import WRAPPED_PLACEHOLDER
from cluster.data.text.generation import (
    Channels,
    GenerationFormat,
    match_remains,
    strip_empty_reasoning,
    strip_trailing,
)
from cluster.data.text.plain_dialogues import Dialogue, parse_dialogue
from cluster.data.text.reasoning import HARMONY_ANSWER, REASONING_TAGS, tag_pattern
from cluster.types import ForeignTemplate, Message

BOS_TOKENS = (
    *("<s>", "<bos>", "<BOS_TOKEN>", "<|begin_of_text|>", "<|startoftext|>"),
    "<｜begin▁of▁sentence｜>",
)
PADDING_TOKENS = (
    *("</s>", "<eos>", "<pad>", "<PAD>", "[PAD]", "<|endoftext|>", "<|end_of_text|>"),
    *("<｜end▁of▁sentence｜>", "<|finetune_right_pad_id|>"),
)
"""The EOS and padding tokens that may surround a text, any number of times."""
LEADING_TOKENS = (*BOS_TOKENS, *PADDING_TOKENS, "<|im_end|>", "<|eot_id|>")
"""The tokens that may precede a text. SmolLM2 and Llama 3 are padded with the end of a turn."""
_BEGINNING = rf"(?:\s|{'|'.join(map(re.escape, LEADING_TOKENS))})*"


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


class FramedPrompt(NamedTuple):
    """A templated text, parsed up to the policy's turn.

    Attributes:
        template: The frame that matched.
        messages: The messages before that turn.
        rest: The text of that turn, or None if the text does not end with one.
    """

    template: ForeignTemplate
    messages: list[Message]
    rest: str | None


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
        stops: The tokens other than `ends` with which a policy ends its turn.
        defaults: Matches the system text that only a template would have written.
    """

    turn: str
    ends: tuple[str, ...]
    marks: tuple[str, ...]
    before: str = _BEGINNING
    always_closed: bool = True
    space: str = ""
    in_words: bool = False
    stops: tuple[str, ...] = ()
    defaults: str = "(?!)"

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
            content = strip_trailing(raw, PADDING_TOKENS) if last else raw
            content = strip_trailing(content, self.ends, None if last else 1)
            closed = len(content) < len(raw)
            needs_end = self.always_closed or (self.ends and _normalize_role(role) == "assistant")
            if needs_end and not closed and not last:
                return None
            content = content.removesuffix(self.space)
            if any(mark in content for mark in self.marks):
                return None
            parsed.append(Turn(role, content, closed))
        return parsed


_ROLE = r"<\|(system|user|assistant|tool|observation)\|>"
_ROLE_MARKS = ("<|user|>", "<|assistant|>", "<|system|>", "<|end|>", "</s>", "[gMASK]")
_LINE_START = r"(?:\A|(?<=>)|(?<!\s{3})\s*\n)"
"""Matches the line break before a plain-text role marker such as `User:`.

The lookbehind avoids quadratic time on long runs of whitespace.
"""
_CHATML_MARKS = ("<|im_start|>", "<|im_end|>", "<|im_sep|>")
_CHATML_DEFAULTS = (
    r"\AYou are Qwen, created by Alibaba Cloud\. You are a helpful assistant\.\Z"
    r"|\AYou are a helpful AI assistant named SmolLM, trained by Hugging Face\.?\Z"
    r"|\AYou are (?:a helpful function-calling AI assistant\."
    r"|O(?:LM|lm)o, a helpful [^\n]{0,60}? built by Ai2\.)"
    r"(?: Your date cutoff is [^\n]{0,80}?huggingface\.co/allenai\.)?"
    r"(?= You do not currently have|\Z)"
    r"| ?You do not currently have access to any functions\. <functions></functions>\Z"
    r"|\AReasoning effort is set to \w+\.[^\n]*(?:\n\n|\Z)"
)
_EFFORT = r"\AReasoning Effort: \w+(?: \([^\n]*\))?(?:\n\n|\Z)"
_MARKUP_BY_TEMPLATE: dict[ForeignTemplate, _Markup] = {
    "chatml": _Markup(
        r"<\|im_start\|>(\w+)\n", ("<|im_end|>",), _CHATML_MARKS, defaults=_CHATML_DEFAULTS
    ),
    "llama3": _Markup(
        r"<\|start_header_id\|>(\w+)<\|end_header_id\|>\n\n",
        ("<|eot_id|>", "<|eom_id|>"),
        ("<|start_header_id|>", "<|end_header_id|>", "<|eot_id|>"),
        defaults=r"\ACutting Knowledge Date: [^\n]*\nToday Date: [^\n]*\n(?:\n|\Z)",
    ),
    "llama4": _Markup(
        r"<\|header_start\|>(\w+)<\|header_end\|>\n\n",
        ("<|eot|>", "<|eom|>"),
        ("<|header_start|>", "<|header_end|>", "<|eot|>"),
    ),
    "gemma": _Markup(
        r"<start_of_turn>(\w+)\n", ("<end_of_turn>",), ("<start_of_turn>", "<end_of_turn>")
    ),
    "gemma4": _Markup(
        r"<\|turn>(\w+)\n",
        ("<turn|>",),
        ("<|turn>", "<turn|>"),
        stops=("<|tool_response>",),
        defaults=r"\A<\|think\|>\n?",
    ),
    "mistral": _Markup(
        r"(?: ?<s>)? ?\[(/?INST)\] ?",
        ("</s>",),
        ("[INST]", "[/INST]", "[TOOL_CALLS]", "[AVAILABLE_TOOLS]", "</s>"),
        rf"{_BEGINNING}(?:\[SYSTEM_PROMPT\](.*)\[/SYSTEM_PROMPT\])?"
        r"(?:\[MODEL_SETTINGS\][^\[]*\[/MODEL_SETTINGS\])?",
        always_closed=False,
        space=" ",
        defaults=r"\AYou are Mistral [^\n]{0,40}, a Large Language Model \(LLM\) created by .*\Z",
    ),
    "phi3": _Markup(rf"{_ROLE}\n", ("<|end|>",), _ROLE_MARKS),
    "phi4": _Markup(r"<\|im_start\|>(\w+)<\|im_sep\|>", ("<|im_end|>",), _CHATML_MARKS),
    "phi4-mini": _Markup(
        _ROLE,
        ("<|end|>",),
        _ROLE_MARKS,
        defaults=r"\AYour name is Phi, an AI math expert developed by Microsoft\.(?: |\Z)",
    ),
    "zephyr": _Markup(rf"{_ROLE}(?:\n|\Z)", ("</s>",), _ROLE_MARKS),
    "tulu": _Markup(rf"{_ROLE}\n", PADDING_TOKENS, _ROLE_MARKS, always_closed=False, space="\n"),
    "glm": _Markup(
        rf"{_ROLE}\n?",
        (),
        _ROLE_MARKS,
        rf"{_BEGINNING}\[gMASK\]\s?<sop>\s*",
        always_closed=False,
        stops=("<|user|>", "<|observation|>"),
        defaults=_EFFORT,
    ),
    "deepseek": _Markup(
        r"<｜(System|User|Assistant)｜>",
        ("<｜end▁of▁sentence｜>",),
        ("<｜User｜>", "<｜Assistant｜>", "<｜end▁of▁sentence｜>", "<｜tool"),
        rf"{_BEGINNING}+(?:(?:(?<=｜>)|(?<=｜>\n\n))(.+))?",
        always_closed=False,
        defaults=_EFFORT,
    ),
    "gpt-oss": _Markup(
        r"<\|start\|>([\w.-]++(?:[^<]|<\|channel\|>|<\|constrain\|>){0,300}+)(?:<\|message\|>|\Z)",
        ("<|end|>", "<|return|>", "<|call|>"),
        ("<|start|>", "<|message|>", "<|channel|>", "<|call|>"),
        defaults=r"\AYou are ChatGPT, a large language model trained by OpenAI\.\nKnowledge .*\Z"
        r"|\A# Instructions\n\n|\n\n\Z",
    ),
    "cohere": _Markup(
        r"<\|START_OF_TURN_TOKEN\|><\|(\w+)_TOKEN\|>(?:<\|START_RESPONSE\|>)?",
        ("<|END_RESPONSE|><|END_OF_TURN_TOKEN|>", "<|END_OF_TURN_TOKEN|>", "<|END_RESPONSE|>"),
        ("<|START_OF_TURN_TOKEN|>", "<|END_OF_TURN_TOKEN|>", "<|START_"),
        defaults=r"\A# System Preamble\n.*?(?:\n# Developer Preamble\n[^\n]*\n|\Z)",
    ),
    "vicuna": _Markup(
        r"\s?\b(USER|ASSISTANT): ?",
        ("</s>",),
        ("ASSISTANT:", "</s>"),
        rf"{_BEGINNING}(?:BEGINNING OF CONVERSATION:|A chat between a curious (?:user|human) and "
        r"an artificial intelligence assistant\.(?: The assistant gives helpful, detailed, and "
        r"polite answers to the (?:user|human)'s questions\.)?)?",
        always_closed=False,
    ),
    "alpaca": _Markup(
        rf"{_LINE_START}### (Instruction|Response): ?\n?",
        (),
        ("### Response:", "### Instruction:", "### Input:"),
        rf"{_BEGINNING}(?:Below is an instruction that describes a task\. Write a response that "
        r"appropriately completes the request\.)?",
        always_closed=False,
        in_words=True,
    ),
    "transcript": _Markup(
        rf"{_LINE_START}(?:### ?)?(User|Human|Assistant): ?",
        (),
        ("Assistant:", "<end_of_utterance>"),
        always_closed=False,
        in_words=True,
    ),
}
_STOPS = {end for each in _MARKUP_BY_TEMPLATE.values() for end in (*each.ends, *each.stops)}
_REMAINS: dict[ForeignTemplate, list[tuple[str, str]]] = {
    "gpt-oss": [("analysis", "assistantfinal"), (" to=self", "assistant to=user")],
    "gemma4": [("thought\n", "")],
}
"""What decoding without special tokens leaves of the texts before and after reasoning."""


def _build_generation(
    frame: ForeignTemplate | None, stops: Iterable[str], has_remains: bool = True
) -> GenerationFormat:
    """Return the format of the models of one frame, or a guess that covers those of all frames."""
    is_guess = frame is None
    channels = [
        Channels.between(tags.opening, tags.closing, is_guess)
        for tags in REASONING_TAGS
        if tags.frame and frame in (None, tags.frame)
    ]
    # Remains without a closing are ordinary words, unless the frame shows who wrote them.
    channels += [
        Channels.without_special_tokens(opening, closing, is_guess)
        for name, remains in _REMAINS.items()
        for opening, closing in remains
        if has_remains and (frame == name or (is_guess and closing))
    ]
    openings = []
    if frame in (None, "gpt-oss"):
        answers = [HARMONY_ANSWER] if is_guess else [HARMONY_ANSWER, "<|message|>"]
        openings = [re.compile(tag_pattern(text)) for text in answers]
        openings += [match_remains(text, is_guess) for text in ("final", " to=user") if has_remains]
    return GenerationFormat(tuple(stops), channels, openings)


ANY_GENERATION = _build_generation(None, sorted(_STOPS, key=lambda stop: (-len(stop), stop)))
"""The format of a response whose policy is unknown."""
_EARLIER_TURN = {name: _build_generation(name, (), False) for name in _MARKUP_BY_TEMPLATE}
_MARK = re.compile(
    r"<\|im_(?:start|end|sep|user)\|>|<\|(?:start|end)_header_id\|>|<\|eot_id\|>|<\|header_start\|>"
    r"|<(?:start|end)_of_turn>|<\|turn>|<turn\|>|\[/?INST\]|\[SYSTEM_PROMPT\]"
    r"|<\|(?:system|user|assistant)\|>|\[gMASK\]|<｜(?:System|User|Assistant)｜>|<\|start\|>"
    r"|\[MODEL_SETTINGS\]|\[AVAILABLE_TOOLS\]|<<SYS>>(?=\n)|<end_of_utterance>"
    r"|<\|START_OF_TURN_TOKEN\|>|<\|start_of_role\|>|\]~b\]"
    r"|<\|message_(?:system|user|model)\|>|〈\|EOS\|〉|\[\|(?:system|user|assistant)\|\]|<seed:bos>"
    r"|<extra_id_[01]>(?:System|User|Assistant)\n|<SPECIAL_1[01]>|GPT4 Correct User:"
    r"|A chat between a curious (?:user|human) and an artificial intelligence assistant\."
)
"""Matches a marker of any known chat template, including templates that cannot be parsed."""
_TOKEN = re.compile(rf"(?>{_BEGINNING})(<\|[\w-]{{1,40}}\|>|<｜[\w▁]{{1,40}}｜>|<reserved_\d+>)")
"""A special token at the start of a text, which indicates a template even if it is unknown."""
_PLAIN = re.compile(
    rf"{_BEGINNING}((?:### ?)?(?:User|Human):|### Instruction:|Below is an instruction that "
    r"|(?:BEGINNING OF CONVERSATION: )?USER:)"
    r".*\s(?:### ?)?(?:Assistant|Response|ASSISTANT):",
    re.DOTALL,
)
"""Matches a dialogue in a template without special tokens, such as `User: ... Assistant:`."""
_STRIPPED = re.compile(r"\s*(?>(?:system\n.*?)?user\n).*(?:assistant|\nmodel)(?:\n|\Z)", re.DOTALL)
"""A chat that was decoded without special tokens, whose roles look like ordinary words."""
NO_SPECIAL_TOKENS = "its special tokens were removed"
"""Stands in for the marker of such a chat."""
_ROLES = {"model": "assistant", "chatbot": "assistant", "developer": "system"}
_ROLES |= {"inst": "user", "/inst": "assistant", "human": "user"}
_ROLES |= {"instruction": "user", "response": "assistant"}
_ROLES |= {"functions": "tool"}
_SPACE_BEFORE_RESPONSE = re.compile(r"(?:Assistant:|ASSISTANT:|\[/INST\])\Z")
"""Matches the end of a prompt after which the template puts a space before the response."""
_BEFORE_SYSTEM = "<｜begin▁of▁sentence｜>"
"""DeepSeek's system message follows this token directly, without a role marker."""
_BEFORE_TOOLS = f"{_BEFORE_SYSTEM}\n\n"
"""Precedes DeepSeek V4's tool definitions if there is no system message."""
_LLAMA2_SYSTEM = re.compile(r"<<SYS>>\n(.*?)\n<</SYS>>\n\n", re.DOTALL)
_TOOL_DEFINITIONS = re.compile(
    r"# Tools\n\n(?:You may call|You have access|## functions)|functions:\n\n<tools>\n"
    r"|List of tools: [\[<]|<functions>\[|<\|tool>declaration:|\AEnvironment: ipython\n"
    r"|</tools>\n\nTool usage guidelines:\n- You may call zero or more functions"  # MiniCPM5
    r'|(?:\A|\n)<tools>\n(?:\{"name": .*\n)+</tools>\Z'  # LFM3
)
"""Matches the system text with which well-known templates introduce tool definitions."""
_AWAITS_RESPONSE = re.compile(rf"(?:{_MARK.pattern})\s*+(?i:assistant|model)?:?\s*+\Z")
_NAMES_ASSISTANT = re.compile(r"(?i)assistant|model|chatbot")
_GLUED_MARK = re.compile(rf"""(?<![ `'"(])(?:{_MARK.pattern})|</s> ?\[INST\]""")
"""Matches a marker as a template writes it. A sentence that names one sets it off like a word."""


def find_template_marker(text: str) -> str | None:
    """Return a chat template marker found in `text`, such as `<|im_start|>`, or None.

    If the text looks like a chat that was decoded without special tokens, a phrase that says so is
    returned instead, for use in error messages.
    """
    if marker := _MARK.search(text):
        return marker.group()
    if plain := _PLAIN.match(text):
        return plain[1]
    if _find_dialogue(text):
        return "its role names"
    return NO_SPECIAL_TOKENS if _STRIPPED.match(text) else None


def _find_dialogue(text: str) -> Dialogue | None:
    preamble = re.match(_BEGINNING, text)
    assert preamble is not None
    body = text[preamble.end() :]
    dialogue = parse_dialogue(body)
    if dialogue is None or dialogue.frame == "transcript":
        return dialogue
    # A message in another template may quote these words.
    marks = {*list_markers(body), first_token(text)} - {None}
    return dialogue if all(str(mark).startswith("A chat") for mark in marks) else None


def list_markers(text: str) -> list[str]:
    """Return the markers of known chat templates in `text`."""
    return _MARK.findall(text)


def first_token(text: str) -> str | None:
    """Return the special token that opens the first turn, even if the template is unknown."""
    token = _TOKEN.match(text)
    if token is None or WRAPPED_PLACEHOLDER.match(text, token.start(1)):
        return None
    return token[1]


def begins_templated(text: str) -> bool:
    """Return whether `text` starts as if it was rendered with a chat template.

    If its markers are plain words (`User: ... Assistant:`), the text must also end where the
    response would begin. Otherwise it may be an ordinary question that quotes a dialogue.
    """
    preamble = re.match(_BEGINNING, text)
    assert preamble is not None
    if (
        preamble[0].endswith(_BEFORE_SYSTEM)
        or (preamble[0].endswith(_BEFORE_TOOLS) and "<｜Assistant｜>" in text)
        or _MARK.match(text, preamble.end())
        or first_token(text)
    ):
        return True
    ending = _AWAITS_RESPONSE.search(text, max(0, len(text) - 64))
    if ending and _MARK.search(text, 0, ending.start()):
        is_header = "[/INST]" in ending[0] or _NAMES_ASSISTANT.search(text[-64:])
        if is_header and _GLUED_MARK.search(text):
            return True
    if text.startswith("System: ", preamble.end()) and (dialogue := _find_dialogue(text)):
        return dialogue.rest == ""
    plain = _PLAIN.match(text) or _STRIPPED.match(text)
    prefills = ("", "<think>", "<think></think>")
    return plain is not None and "".join(text[plain.end() :].split()) in prefills


def find_response_start(text: str, position: int) -> int | None:
    """Return where the assistant's turn starts that follows the user's message at `position`."""
    starts = []
    for name, markup in _MARKUP_BY_TEMPLATE.items():
        role = ""
        # The rest of gpt-oss's header is part of the response.
        opening = r"<\|start\|>(assistant|\w+)" if name == "gpt-oss" else markup.turn
        for turn in re.finditer(opening, text) if markup.marks[0] in text else ():
            if turn.end() <= position:
                role = _normalize_role(turn[1])
                continue
            if (role, _normalize_role(turn[1])) == ("user", "assistant"):
                starts.append((turn.start(), -turn.end()))
            break
    return -min(starts)[1] if starts else None


def find_last_response(text: str) -> int:
    """Return where the last assistant's turn of `text` starts, or 0 if no frame marks one."""
    starts = [
        turn.end()
        for markup in _MARKUP_BY_TEMPLATE.values()
        if markup.marks[0] in text
        for turn in re.finditer(markup.turn, text)
        if _normalize_role(turn[1]) == "assistant"
    ]
    return max(starts, default=0)


def has_tool_definitions(messages: list[Message]) -> bool:
    """Return whether a template appears to have written tool definitions into the messages."""
    return any(m["role"] == "system" and _TOOL_DEFINITIONS.search(m["content"]) for m in messages)


@cache
def get_generation_format(template: ForeignTemplate) -> GenerationFormat:
    """Return the format of a response to a prompt in the frame `template`."""
    markup = _MARKUP_BY_TEMPLATE[template]
    if not markup.marks[0].startswith(("<", "[")):  # Plain words do not reveal the policy.
        return ANY_GENERATION
    # Several templates share the markers `<|user|>` and `<|assistant|>`.
    siblings = [each for each in _MARKUP_BY_TEMPLATE.values() if each.marks == markup.marks]
    stops = [stop for each in siblings for stop in (*each.ends, *each.stops)]
    spaced = [" </s>"] * (markup.space == " ")  # Llama 2
    return _build_generation(template, (*spaced, *stops, *PADDING_TOKENS))


def opens_with_space(prompt: str) -> bool:
    """Return whether the template of `prompt` puts a space before the response."""
    return _SPACE_BEFORE_RESPONSE.search(prompt[-16:]) is not None


def parse_frames(
    text: str, template: ForeignTemplate | None = None, has_response: bool = False
) -> FramedPrompt | None:
    """Parse templated text, or return None if it matches no frame or is ambiguous.

    Args:
        text: A rendered prompt, or a whole conversation.
        template: The only frame to try. By default, all are tried.
        has_response: Whether the text ends with a response, which could imitate plain-word markers.
    """
    dialogue = _find_dialogue(text)
    is_read = dialogue and dialogue.rest is not None and template in (None, dialogue.frame)
    plain = FramedPrompt(*dialogue) if dialogue and is_read else None
    if plain and plain.template == "transcript":  # That frame would keep the EOS tokens as text.
        return plain
    candidates: list[FramedPrompt] = []
    for name, markup in _MARKUP_BY_TEMPLATE.items():
        if template not in (None, name) or markup.marks[0] not in text:
            continue
        stops = (*markup.stops, *PADDING_TOKENS) if has_response and markup.stops else ()
        turns = markup.split_turns(strip_trailing(text, stops))
        if turns and not (has_response and markup.in_words and len(turns) > 2):
            turns = _join_channels(turns, text) if name == "gpt-oss" else turns
            candidates.append(_to_prompt(name, turns, has_response))
    distinct = {
        (*((m["role"], m["content"].strip()) for m in each.messages), (each.rest or "").strip())
        for each in candidates
    }
    return candidates[0] if len(distinct) == 1 else plain


def strip_template_defaults(messages: list[Message], text: str | None = None) -> list[Message]:
    """Remove what templates add on their own: default system text and empty reasoning.

    Args:
        messages: The messages that were read from a text.
        text: That text, whose markers limit the templates in question.
    """
    known = _MARKUP_BY_TEMPLATE.values()
    return _strip_defaults(messages, [m for m in known if text is None or m.marks[0] in text])


def _strip_defaults(messages: list[Message], markups: list[_Markup]) -> list[Message]:
    stripped: list[Message] = []
    for message in messages:
        content = original = message["content"]
        if message["role"] == "assistant":
            content = strip_empty_reasoning(content)
        elif message["role"] == "system":
            for markup in markups:
                content = re.sub(markup.defaults, "", content, flags=re.DOTALL)
            if not content.strip() and (not stripped or content != original):
                continue
        stripped.append(message if content == original else {**message, "content": content})
    return stripped


def _to_prompt(template: ForeignTemplate, turns: list[Turn], has_response: bool) -> FramedPrompt:
    roles = [_normalize_role(turn.role) for turn in turns[-2:]]
    if has_response and turns[-1][1:] == ("", False) and roles == ["assistant"] * 2:
        turns = turns[:-1]  # a generation prompt after the response
    last = turns[-1]
    rest = None
    if _normalize_role(last.role) == "assistant" and (has_response or not last.closed):
        turns = turns[:-1]
        rest = last.content
    messages: list[Message] = []
    for raw_role, content, _ in turns:
        role = _normalize_role(raw_role)
        if role == "assistant":
            messages.append(_EARLIER_TURN[template].read(content))
            continue
        if not messages and (system := _LLAMA2_SYSTEM.match(content)):
            messages.append({"role": "system", "content": system[1]})
            content = content[system.end() :]
        messages.append({"role": role, "content": content})
    return FramedPrompt(template, _strip_defaults(messages, [_MARKUP_BY_TEMPLATE[template]]), rest)


def _join_channels(turns: list[Turn], whole: str) -> list[Turn]:
    """Join gpt-oss's consecutive channels to one turn each, as the policy generated it."""
    joined: list[Turn] = []
    for i, (role, content, closed) in enumerate(turns, 1):
        if not role.startswith("assistant"):
            joined.append(Turn(role, content, closed))
            continue
        header = role.removeprefix("assistant")
        is_cut = i == len(turns) and not content and whole.endswith(role)
        text = f"{header}<|message|>{content}" if (header or content) and not is_cut else header
        if joined and joined[-1].content.startswith("<|channel|>analysis"):
            text = f"{joined.pop().content}<|end|><|start|>assistant{text}"
        joined.append(Turn("assistant", text, closed))
    return joined


def _normalize_role(raw_role: str) -> str:
    role = re.split(r"[ .<]", raw_role, maxsplit=1)[0].lower()
    return _ROLES.get(role, role)
