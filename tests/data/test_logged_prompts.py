"""A prompt that a trainer logged without special tokens is read as the chat that it rendered."""

import pytest
from support.public_templates import answer, system, user
from support.rollouts import make_tokenizer

from cluster.data.converter import BUILT_IN
from cluster.data.files.formats import ask_of

PROMPTS = [
    [user("What is 7 + 5?")],
    [user("Add 7 and 5")],
    [user("Open a/"), answer("It has b/"), user("Open b/")],
    [system("You are my_assistant\n\nBe brief."), user("Why?")],
    [system("You are an assistant"), user("七加五")],
    [user("Hi"), answer("Hello"), user("Add 7 and 5")],
    [user("Hi"), answer("Hello"), user("What is 7 + 5?")],
    [user("An ecosystem\n\nAsk the user\n\nor an assistant\n\nnow")],
    [user("I am a superuser\n\nWhat is 7 + 5?")],
]


@pytest.mark.parametrize("name", ["llama3", "llama3_1", "llama3_2", "qwen2_5"])
@pytest.mark.parametrize("prompt", PROMPTS)
def test_a_logged_prompt_gives_its_messages(name, prompt):
    tokenizer = make_tokenizer(name)
    ids = tokenizer.apply_chat_template(prompt, add_generation_prompt=True)["input_ids"]
    text = tokenizer.decode(ids, skip_special_tokens=True)
    [chat] = ask_of({"input": text, "output": "12", "score": 1, "step": 1}).conversations
    assert BUILT_IN.read(chat).chat == [*prompt, answer("12")]
