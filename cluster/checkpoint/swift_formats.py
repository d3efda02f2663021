"""The text on which ms-swift trains, which has its own formats instead of the tokenizer's template.

A run's args.json names the format and its options. `tests/trainers/with_swift` compares each
format here with ms-swift's encoder.
"""

from __future__ import annotations

from dataclasses import dataclass, replace
from typing import Any

Around = tuple[str, str]
"""The texts before and after the content of a message."""
EOS = "{eos}"
"""Stands for the tokenizer's EOS token in `SwiftFormat.end`."""


@dataclass(frozen=True, slots=True, kw_only=True)
class SwiftFormat:
    """How ms-swift writes a chat without tools.

    Attributes:
        start: The text before all messages.
        system: What surrounds a system message. If None, the first prompt begins with it.
        no_system: What stands in the place of a missing system message.
        default_system: The system message of chats that have none.
        user: What surrounds a user's message.
        assistant: What surrounds an assistant's message.
        end: What follows the last response instead, if that differs.
        image: What stands for an image, if that is known.
        adds_special_tokens: Whether the tokenizer adds its own tokens, such as a BOS.
        reasoning: The tags around reasoning, if the format is that of a reasoning model.
        empty_reasoning: The start of responses that have no reasoning.
        keeps_reasoning: Whether earlier responses keep theirs.
        fills_history: Whether earlier responses that keep it also get `empty_reasoning`.
        is_chat: If false, only the last prompt and its response are written.
        is_jinja: Whether the run used the tokenizer's template, so only the system message applies.
    """

    start: str = ""
    system: Around | None = None
    no_system: str = ""
    default_system: str = ""
    user: Around = ("", "")
    assistant: Around = ("", "")
    end: str | None = None
    image: str = ""
    adds_special_tokens: bool = False
    reasoning: Around | None = None
    empty_reasoning: str = ""
    keeps_reasoning: bool = True
    fills_history: bool = False
    is_chat: bool = True
    is_jinja: bool = False


def _with_headers(
    header: str, close: str, assistant: str = "assistant", **rest: Any
) -> SwiftFormat:
    """Return the format whose turns all have `header` with their role, and end with `close`."""
    return SwiftFormat(
        system=(header.format("system"), close),
        user=(header.format("user"), close),
        assistant=(header.format(assistant), close),
        **rest,
    )


_HELPFUL = "You are a helpful assistant."
_THINK = ("<think>", "</think>")
_QWEN_IMAGE = "<|vision_start|><|image_pad|><|vision_end|>"
_CHATML = _with_headers("<|im_start|>{}\n", "<|im_end|>\n")
_QWEN = replace(_CHATML, default_system=_HELPFUL)
_QWEN_THINKING = replace(_CHATML, reasoning=_THINK)
_QWEN3 = replace(_QWEN_THINKING, empty_reasoning="<think>\n\n</think>\n\n")
_LLAMA3 = _with_headers(
    "<|start_header_id|>{}<|end_header_id|>\n\n", "<|eot_id|>", start="<|begin_of_text|>"
)
_LLAMA_DATES = (
    "<|start_header_id|>system<|end_header_id|>\n\n"
    "Cutting Knowledge Date: December 2023\nToday Date: 26 Jul 2024\n\n"
)
"""ms-swift writes the day of the run. This has the date that every template gets here."""
_GEMMA = _with_headers(
    "<start_of_turn>{}\n", "<end_of_turn>\n", "model", start="<bos>", end="<end_of_turn>"
)
_GEMMA4 = _with_headers("<|turn>{}\n", "<turn|>\n", "model", start="<bos>")
_DEEPSEEK = SwiftFormat(
    start="<｜begin▁of▁sentence｜>",
    system=("", ""),
    user=("<｜User｜>", ""),
    assistant=("<｜Assistant｜>", "<｜end▁of▁sentence｜>"),
)
_PLAIN = SwiftFormat(end=EOS, adds_special_tokens=True, is_chat=False)

FORMATS = {
    "chatml": replace(_CHATML, adds_special_tokens=True),
    "qwen": _QWEN,
    **dict.fromkeys(("qwen2_vl", "qwen2_5_vl"), replace(_QWEN, image=_QWEN_IMAGE)),
    "qwen2_5": replace(_QWEN, default_system=f"You are Qwen, created by Alibaba Cloud. {_HELPFUL}"),
    "qwen2_5_math": replace(
        _QWEN,
        default_system="Please reason step by step, and put your final answer within \\boxed{}.",
    ),
    **dict.fromkeys(("qwen3_nothinking", "qwen3_coder"), _CHATML),
    "qwen3_vl": replace(_CHATML, image=_QWEN_IMAGE),
    **dict.fromkeys(("qwq", "qwen3_thinking"), _QWEN_THINKING),
    "qwen3": _QWEN3,
    "qwen3_5": replace(_QWEN3, image=_QWEN_IMAGE),
    "llama3": _LLAMA3,
    "llama3_2": replace(
        _LLAMA3, system=(_LLAMA_DATES, "<|eot_id|>"), no_system=f"{_LLAMA_DATES}<|eot_id|>"
    ),
    "gemma": _GEMMA,
    **dict.fromkeys(("gemma3_text", "gemma3_vision", "gemma3n"), replace(_GEMMA, system=None)),
    "gemma4_nothinking": _GEMMA4,
    "gemma4": replace(
        _GEMMA4,
        reasoning=("<|channel>thought", "<channel|>"),
        empty_reasoning="<|channel>thought\n<channel|>",
    ),
    "deepseek_v2_5": _DEEPSEEK,
    "deepseek_r1": replace(_DEEPSEEK, reasoning=_THINK),
    "phi3": _with_headers("<|{}|>\n", "<|end|>\n", end="<|end|>", adds_special_tokens=True),
    "phi4": _with_headers("<|im_start|>{}<|im_sep|>", "<|im_end|>", adds_special_tokens=True),
    "zephyr": _with_headers("<|{}|>\n", "</s>\n", end="</s>"),
    "default": SwiftFormat(
        system=("", "\n\n"),
        default_system=_HELPFUL,
        user=("### Human:\n", "\n\n"),
        assistant=("### Assistant:\n", "\n\n"),
        end=EOS,
        adds_special_tokens=True,
    ),
    "dummy": _PLAIN,
}
"""The formats by their names in ms-swift's `--template`."""


def find_swift_format(arguments: dict[str, Any]) -> SwiftFormat | None:
    """Return the format of the run with these `arguments`, or None if its text is unknown."""
    is_jinja = arguments["template_backend"] != "swift"
    if arguments.get("use_chat_template") is False and not is_jinja:
        return _PLAIN
    found = FORMATS.get(arguments.get("template") or "")
    # Gemma 3 writes the run's system message in another way than that of a chat.
    if found is None or (found.system is None and arguments.get("system")):
        return None
    if arguments.get("system") is not None:
        found = replace(found, default_system=arguments["system"])
    if is_jinja:
        return SwiftFormat(default_system=found.default_system, is_jinja=True)
    if found.reasoning is None:
        return found
    default_scale = "last_round" if arguments.get("rlhf_type") == "rm" else "default"
    learns_history = "last_round" not in (arguments.get("loss_scale") or default_scale)
    keeps_reasoning = arguments.get("preserve_thinking")
    adds_prefix = arguments.get("add_non_thinking_prefix", True)
    return replace(
        found,
        empty_reasoning=found.empty_reasoning if adds_prefix else "",
        keeps_reasoning=learns_history if keeps_reasoning is None else keeps_reasoning,
        fills_history=learns_history,
    )
