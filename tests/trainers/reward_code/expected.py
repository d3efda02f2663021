"""Any reward model's rewards for whole chats, from plain Transformers."""

import json
from collections.abc import Sequence
from itertools import groupby
from typing import Any

import torch
from trainers.reward_code.calls import Chat
from transformers import AutoModelForSequenceClassification, AutoTokenizer

from cluster.checkpoint import locate


def tag_tools(chat: Chat) -> Chat:
    """Write tool use between tags, as the manual says for a template that knows no tools."""

    def tag(name: str, *values: Any) -> str:
        texts = (each if isinstance(each, str) else json.dumps(each) for each in values)
        return "\n".join([f"<{name}>", *texts, f"</{name}>"])

    messages = []
    for role, group in groupby(chat.messages, lambda message: message["role"]):
        texts = []
        for each in group:
            texts += [
                tag("tool_call", call["function"]) for call in each.get("tool_calls", ())
            ] or [tag("tool_response", each["content"]) if role == "tool" else each["content"]]
        messages.append({"role": role.replace("tool", "user"), "content": "\n".join(texts)})
    messages[0]["content"] = f"{tag('tools', *chat.tools)}\n\n{messages[0]['content']}"
    return Chat(messages)


@torch.no_grad()
def score_plainly(name: str, chats: Sequence[Chat]) -> list[float]:
    tokenizer = AutoTokenizer.from_pretrained(locate(name))
    model = AutoModelForSequenceClassification.from_pretrained(
        locate(name), dtype=torch.float32, attn_implementation="eager"
    )
    if "tools" not in tokenizer.chat_template:
        chats = [tag_tools(chat) if chat.tools else chat for chat in chats]
    inputs = (
        tokenizer.apply_chat_template(messages, list(tools) or None, return_tensors="pt")
        for messages, tools in chats
    )
    return [model(**each).logits.item() for each in inputs]
