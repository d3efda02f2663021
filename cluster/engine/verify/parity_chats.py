"""The fixed test chats on which `reward-cluster verify` compares the engine with Transformers."""

from __future__ import annotations

from cluster.types import Chat, ChatWithTools, Message


def _build_chat(*turns: str, system: str | None = None) -> list[Message]:
    """Return a chat in which the user and the assistant alternate."""
    roles = ("user", "assistant")
    chat = [Message(role=roles[i % 2], content=turn) for i, turn in enumerate(turns)]
    return [Message(role="system", content=system), *chat] if system else chat


_QUESTION = (
    "I have to tell my landlord that the heating has been broken for two weeks. Write three "
    "sentences that are polite, firm, and name a date by which I want it mended."
)
_STORY = (
    "The ferry left at nine, an hour late, and nobody on the pier could say why. A woman with two "
    "suitcases counted her children again; there were three, as there had been all morning. "
)
_REASONED_RESPONSE = "<think>\n12*3 is 36.\n</think>\n\n36."
_TOOL = {
    "type": "function",
    "function": {
        "name": "tide_at",
        "description": "The tide at a port",
        "parameters": {"type": "object", "properties": {"port": {"type": "string"}}},
    },
}
_CALL = {
    "id": "tide00001",
    "type": "function",
    "function": {"name": "tide_at", "arguments": {"port": "Calais"}},
}
_TOOL_CALL_CHAT: list[Message] = [
    Message(role="user", content="Is it high tide in Calais?"),
    Message(role="assistant", content="", tool_calls=[_CALL]),
]

CHATS: tuple[tuple[str, Chat | ChatWithTools], ...] = (
    ("one word", _build_chat("Hi", "Hello!")),
    ("sum", _build_chat("What is 2+2?", "4")),
    (
        "ends on the user",
        _build_chat(
            "Hello, how are you?",
            "I'm doing great. How can I help you today?",
            "I'd like to show off how chat templating works!",
        ),
    ),
    ("system", _build_chat("Name a noble gas.", "Argon.", system="Answer in one word.")),
    (
        "other scripts",
        _build_chat("你好 🙂 Как дела?", "Спасибо, хорошо! नमस्ते — ça va ? \u202eabc"),
    ),
    ("spaces to trim", _build_chat("  What is the capital of Peru? \n", "\n Lima. \n\n")),
    (
        "group, good",
        _build_chat(
            _QUESTION,
            "Dear Ms Okafor, the heating in flat 4 has not worked since the 2nd. Please have it "
            "mended by Friday the 20th. I would be glad to let the technician in at any time.",
        ),
    ),
    ("group, curt", _build_chat(_QUESTION, "Fix the heating now.")),
    (
        "group, off topic",
        _build_chat(_QUESTION, "Bananas are rich in potassium and taste of summer."),
    ),
    ("duplicate", _build_chat(_QUESTION, "Fix the heating now.")),
    (
        "many turns",
        _build_chat(
            *(f"And what is {n} times {n}?" if n % 2 else f"{n * n - 1}." for n in range(1, 13))
        ),
    ),
    (
        "code",
        _build_chat("Reverse a list in Python.", "```python\nitems[::-1]\n```\n\n\tor `reversed`."),
    ),
    ("long prompt", _build_chat(_STORY * 12 + "\n\nHow many children are there?", "Three.")),
    ("long answer", _build_chat("Tell me a story about a ferry.", _STORY * 16)),
    ("thought", _build_chat("What is 12*3?", _REASONED_RESPONSE)),
    ("earlier thought", _build_chat("What is 12*3?", _REASONED_RESPONSE, "Are you sure?", "Yes.")),
    (
        "thought as a field",
        [
            Message(role="user", content="What is 12*3?"),
            Message(role="assistant", content="36.", reasoning_content="12*3 is 36."),
        ],
    ),
    (
        "repeated roles",
        [*_build_chat("Hi"), *_build_chat("Are you there?", "Yes."), *_build_chat("Good.")],
    ),
    ("empty turns", _build_chat("", "Hello!", "", "")),
    ("tool call", ChatWithTools(_TOOL_CALL_CHAT, [_TOOL])),
    (
        "tool result",
        ChatWithTools(
            [
                *_TOOL_CALL_CHAT,
                Message(
                    role="tool", content="High at 14:20", tool_call_id="tide00001", name="tide_at"
                ),
                Message(role="assistant", content="Yes, at 14:20."),
            ],
            [_TOOL],
        ),
    ),
)
"""The test chats of `reward-cluster verify`, each with its name in that command's report."""
