"""What rules, functions and judges get of a sample's media, and how a prompt with media is read."""

import asyncio
import base64
import html
import io
import json

import numpy as np
import pytest
from PIL import Image
from support.judge_server import judge_server, said

from cluster.config import ClusterConfig
from cluster.config.loader import parse_config
from cluster.data.admission import Admission
from cluster.data.conversation import Reader, check_messages
from cluster.data.failures import component_error
from cluster.data.group_ids import hash_prompt
from cluster.data.images import MAX_IMAGE_BYTES, ImageEncoder
from cluster.data.response import parse_response
from cluster.data.sample import Sample
from cluster.data.text.query import split_query
from cluster.data.text.tools_as_text import write_tools_as_text
from cluster.errors import InvalidInput, TooLong
from cluster.rewards.components import Components, Question
from cluster.rewards.media import apply_media_setting, find_media_errors
from cluster.rewards.plan import RewardPlan
from cluster.rewards.validation import find_reward_problems
from cluster.types import ChatWithTools

A = "data:image/png;base64,AAAA"
B = "data:image/png;base64,BBBB"
ANSWER = {"role": "assistant", "content": "Red."}


def shown(uri, role="user", text="Look."):
    parts = [{"type": "image_url", "image_url": {"url": uri}}, {"type": "text", "text": text}]
    return {"role": role, "content": parts}


EPISODE = [shown(A), {"role": "assistant", "content": "Zoom."}, shown(B, "tool"), ANSWER]


def judge(chats, reply="Score: 7", media="send", **settings):
    """Return the judge's component for each chat, and the messages of its requests."""
    with judge_server() as server:
        server.replies = [reply if callable(reply) else said(reply)]
        rewards = {"j": {"judge": {"url": server.url, **settings}, "media": media}}
        components = Components(
            RewardPlan.from_config(parse_config(ClusterConfig, {"rewards": rewards}))
        )
        questions = [Question(chat, {}, {"j"}) for chat in chats]

        async def run():
            try:
                return await components.compute(questions, None, [0] * len(chats))
            finally:
                await components._backends["j"]._backend._client.close()

        return [row["j"] for row in asyncio.run(run())], [r["messages"] for r in server.asked]


def list_uris(messages):
    return [
        (m["role"], [part["image_url"]["url"] for part in m["content"][:-1]])
        for m in messages
        if isinstance(m["content"], list)
    ]


def test_images_are_parts_of_user_messages_and_never_text():
    _, [request] = judge([EPISODE], prompt="{{ chat_turns }} {{ parsed.messages }} {{ response }}")
    assert list_uris(request) == [("user", [A, B])]
    assert json.dumps(request).count("base64") == 2
    _, [request] = judge([EPISODE], messages=["history", shown_text("{{ response }}")])
    assert list_uris(request) == [("user", [A]), ("user", [B])]


@pytest.mark.parametrize(("chat", "part"), [(EPISODE, "episode"), (EPISODE[:-1], "answer")])
def test_a_judge_gets_the_images_within_the_rated_turns(chat, part):
    _, [request] = judge([chat], part=part)
    assert list_uris(request) == [("user", [A, B])]
    assert "base64" not in request[0]["content"][-1]["text"]


def shown_text(text):
    return {"role": "user", "content": text}


def encode(kind):
    file = io.BytesIO()
    Image.new("RGB", (32, 32)).save(file, kind)
    return f"data:image/{kind};base64,{base64.b64encode(file.getvalue()).decode()}"


@pytest.mark.parametrize("earlier", [[], [("Hi", "Yes")], [[shown(encode("png")), ANSWER]]])
@pytest.mark.parametrize("settings", [{}, {"messages": ["history", shown_text("{{ response }}")]}])
@pytest.mark.parametrize(("limit", "code"), [(1, "scoring_failed"), (0, "config_error")])
def test_rejected_images_are_at_fault_only_if_the_judge_takes_one(earlier, settings, limit, code):
    def rate(request):
        uris = [uri for _, uris in list_uris(request["messages"]) for uri in uris]
        if len(uris) > limit:
            return 400, "Too many.", {}
        for uri in uris:
            Image.open(io.BytesIO(base64.b64decode(uri.partition(",")[2]))).load()
        return said("Score: 7")

    (*_, result), _ = judge([*earlier, EPISODE], rate, concurrency=1, **settings)
    assert result.code == code
    assert component_error(result).sample_fault == bool(limit)


def test_a_judge_gets_one_pad_for_a_run_that_the_policy_did_not_write():
    run = "<|image_pad|>" * 3
    _, [request] = judge(
        [(f"Q{run}", f"A{run}")], media="ignore", prompt="{{ chat }} {{ response }}"
    )
    assert html.unescape(request[-1]["content"]) == f"Q<|image_pad|> A{run}"


def test_a_function_gets_the_run_of_pads_that_a_judge_does_not():
    question = "Look: " + "<|image_pad|>" * 3
    rewards = {"f": {"call": "my_rewards:score"}}
    plan = RewardPlan.from_config(parse_config(ClusterConfig, {"rewards": rewards}))
    sample = Sample.of((question, "Red."))
    response = apply_media_setting(plan, "f", sample, parse_response(sample))
    assert response.messages == [shown_text(question)]


@pytest.mark.parametrize("kind", ["png", "jpeg", "webp"])
def test_a_data_uri_gets_its_missing_subtype(kind):
    [uri] = ImageEncoder().encode([encode(kind).replace(f"image/{kind}", "image")])
    _, [request] = judge([[shown(uri), ANSWER]])
    assert list_uris(request) == [("user", [encode(kind)])]


def test_only_samples_with_equal_images_share_a_request():
    _, requests = judge([[shown(uri), ANSWER] for uri in (A, B, A)])
    assert sorted(map(list_uris, requests)) == [[("user", [A])], [("user", [B])]]


def test_a_comparison_shows_the_shared_images_and_refuses_others():
    _, requests = judge([([shown(A)], text) for text in "ab"], "Better: 1", compare="ring")
    assert [*map(list_uris, requests)] == [[("user", [A])]] * 2
    results, requests = judge([EPISODE, [shown(A), ANSWER]], "Better: 1", compare="ring")
    assert "different images" in results[0].message
    assert not requests


@pytest.mark.parametrize(
    ("media", "chat", "cause"),
    [
        ("refuse", EPISODE, "cannot see"),
        ("send", [shown(A), shown(B, "assistant")], "response has"),
    ],
)
def test_a_judge_is_not_asked_about_what_it_would_miss(media, chat, cause):
    [result], requests = judge([chat], media=media)
    assert cause in result.message
    assert not requests


def list_media_problems(reward, **engine):
    settings = {"engine": engine, "rewards": {"r": reward | {"media": "send"}}}
    problems = find_reward_problems(parse_config(ClusterConfig, settings))
    return [each for each in problems if "`media: send`" in each]


@pytest.mark.parametrize("reward", [{"model": True}, {"adapter": "a"}, {"judge": {"app": "self"}}])
def test_only_a_model_that_sees_can_be_sent_images(reward):
    [problem] = list_media_problems(reward)
    assert "set engine.images" in problem
    assert not list_media_problems(reward, images=True)


@pytest.mark.parametrize("reward", [{"app": "other"}, {"judge": {"app": "other"}}])
def test_another_application_has_its_own_engine_settings(reward):
    assert not list_media_problems(reward)


@pytest.mark.parametrize(
    "reward", [{"call": "a:b"}, {"judge": {"app": "self", "chat_template": False}}]
)
def test_what_reads_only_text_cannot_be_sent_images(reward):
    assert list_media_problems(reward, images=True)


def test_admitted_samples_keep_only_digests():
    first, second = (Admission().admit([shown(uri), ANSWER]) for uri in (A, B))
    assert "base64" not in json.dumps(first.conversation)
    assert list(first.media.values()) == [A]
    assert len({hash_prompt(Reader(None)(each)) for each in (first, second)}) == 2


def test_media_survives_conversions_or_is_rejected():
    output = [{"type": "input_image", "image_url": B}]
    chat = Reader(None)([*EPISODE[:3], {"type": "function_call_output", "output": output}, ANSWER])
    assert [len(m.get("images", ())) for m in write_tools_as_text(chat)] == [1, 0, 2, 0]
    with pytest.raises(InvalidInput, match="message 0 has an image"):
        check_messages(EPISODE)


@pytest.mark.parametrize("n", [1, 4, 100, 16384])
@pytest.mark.parametrize(
    ("placeholder", "start", "token", "end"),
    [
        ("<|image_pad|>", "", "<|image_pad|>", ""),
        ("<start_of_image>", "\n\n<start_of_image>", "<image_soft_token>", "<end_of_image>\n\n"),
        ("<image>", "<img>", "<IMG_CONTEXT>", "</img>"),
        ("<|video_pad|>", "", "<0.5 seconds><|vision_start|><|video_pad|><|vision_end|>", ""),
        ("<new>", "", "<new>", ""),
    ],
)
def test_a_query_is_split_however_far_its_images_are_expanded(n, placeholder, start, token, end):
    prompt = f"<|im_start|>user\n{placeholder}Is it{placeholder}<|im_end|>\n<|im_start|>assistant\n"
    seen = prompt.replace(placeholder, start + token * n + end)
    for response in ("Yes.", f"{token * 5} No<|im_end|>\n<|im_start|>assistant\nYes."):
        assert split_query(seen + response, prompt) == (prompt, response)


@pytest.mark.parametrize("is_templated", [True, False])
@pytest.mark.parametrize(
    ("tag", "seen", "has_media"),
    [
        ("<image>", "<image>" * 576, True),
        ("<image>", "<fake_token_around_image><global-img>" + "<image>" * 64, True),
        ("<new>", "<new>" * 576, True),
        ("<image>", "<image>", False),
        ("`<|image_pad|>`", "`<|image_pad|>`", False),
    ],
    ids=["llava", "smolvlm", "unknown", "svg", "quoted"],
)
def test_an_expansion_shows_that_a_query_has_media(tag, seen, has_media, is_templated):
    template = "<|im_start|>user\n{}What colour?<|im_end|>\n<|im_start|>assistant\n".format
    prompt = template(tag) if is_templated else f"{tag}What colour?"
    query = "<|im_end|>" * 8 + template(seen) + "<image>" * 8
    sample = Admission().admit(split_query(query, prompt))

    for media in ("send", "refuse"):
        assert ("any pixels" in str(find_error(sample, media))) == has_media


def find_error(chat, media):
    rewards = {"j": {"judge": {"url": "http://127.0.0.1"}, "media": media}}
    plan = RewardPlan.from_config(parse_config(ClusterConfig, {"rewards": rewards}))
    return find_media_errors(plan, {"j"}, Admission().admit(chat)).get("j")


def in_every_form(question, reply):
    templated = f"<|im_start|>user\n{question}<|im_end|>\n<|im_start|>assistant\n"
    answer = {"role": "assistant", "content": reply}
    return [
        (question, reply),
        (templated, reply),
        f"{templated}{reply}<|im_end|>",
        ([shown_text(question)], reply),
        [shown_text([{"type": "text", "text": question}]), answer],
        [{"from": "human", "value": question}, {"from": "gpt", "value": reply}],
        ChatWithTools([shown_text(question), answer], template_kwargs={"x": 1}),
    ]


@pytest.mark.parametrize("chat", in_every_form("<|image_pad|>What is it?", "Red."))
def test_a_placeholder_in_the_prompt_is_refused_unless_media_is_ignored(chat):
    error = find_error(chat, "refuse")
    assert "`media: ignore`" in error.message
    assert not error.sample_fault
    assert find_error(chat, "ignore") is None


@pytest.mark.parametrize("start", ["<|image_pad|>", "<|vision_start|><|image_pad|><|vision_end|>"])
def test_a_placeholder_that_opens_a_plain_prompt_is_no_chat_template(start):
    parsed = parse_response((f"{start}What is it?", "Red."))
    assert parsed.answer == "Red."


@pytest.mark.parametrize(
    "chat",
    [
        *in_every_form("What does <image> mean in SVG?", "It is like <|image_pad|>."),
        *in_every_form("Is `<|image_pad|>` like the <|video_pad|> token?", "Yes."),
        [shown_text("Hi"), ANSWER, {"role": "tool", "content": "<|image_pad|>"}, ANSWER],
    ],
)
def test_a_bare_tag_and_what_the_policy_can_write_are_text(chat):
    assert find_error(chat, "refuse") is None


QWEN_IMAGE = "<|vision_start|><|image_pad|><|vision_end|>"


@pytest.mark.parametrize(
    ("question", "verdict"),
    [
        (f"What does `{QWEN_IMAGE}` mean?", "text"),
        (f'What does "{QWEN_IMAGE}" mean?', "text"),
        (f"Is the {QWEN_IMAGE} placeholder needed?", "text"),
        ("Why does ``f(`x`, <|image_1|>)`` fail?", "text"),
        ('Fix it:\n```python\nprompt = """\n<|image_1|>\n"""\n```', "text"),
        (f"I get:\n~~~\n{'<|image_pad|>' * 9}\n~~~\nWhy?", "text"),
        ("What does <|image_pad|> mean?", "either"),
        (f"What does {QWEN_IMAGE} mean?", "either"),
        ("Explain this: <|image_pad|>", "either"),
        ("Is this template right?\n<|user|>\n<|image_1|>\nHello<|end|>", "either"),
        (f"{QWEN_IMAGE}What is it?", "image"),
        (f"What is it?{QWEN_IMAGE}", "image"),
        (f"Look:\n{QWEN_IMAGE}\nFind x.", "image"),
        ("<|begin_of_image|><|image|><|end_of_image|>What is it?", "image"),
        (f"Is {'<|image_pad|>' * 4} red?", "image"),
        (f"```\na\n```\n{QWEN_IMAGE}\n```\nb\n```", "image"),
        (f"It`s this:\n{QWEN_IMAGE}\nIsn`t it?", "image"),
        (f"```\n{QWEN_IMAGE}", "image"),
    ],
)
def test_only_an_evident_placeholder_gets_no_substitute(question, verdict):
    verdicts = {None: "text", True: "either", False: "image"}
    chats = in_every_form(question, "Use\n```")
    prompt, reply = chats[1]
    chats.append(split_query("<|im_end|>" * 8 + prompt + reply, prompt))

    errors = [find_error(chat, "refuse") for chat in chats]

    assert [verdicts[error and error.sample_fault] for error in errors] == [verdict] * len(chats)


def test_a_judge_fails_the_sample_whose_placeholder_may_be_text():
    chats = [("What does <|image_pad|> mean?", "Red."), ("What does it mean?", "Red.")]
    (unsure, plain), requests = judge(chats, media="refuse")
    assert component_error(unsure).sample_fault
    assert (plain.value, len(requests)) == (7, 1)


@pytest.mark.thorough
def test_the_images_of_a_sample_share_its_limit():
    noise = np.random.default_rng(0).integers(0, 255, (2, 1024, 1024, 3), np.uint8)
    file = io.BytesIO()
    Image.fromarray(noise[0]).save(file, "PNG")
    encoder = ImageEncoder()
    sources = [file.getvalue(), noise[1], noise[1, :8, :8]]
    assert encoder.encode(sources[:1])[0].startswith("data:image/png")
    uris = encoder.encode(sources)
    assert [uri[11:14] for uri in uris] == ["jpe", "jpe", "png"]
    assert sum(map(len, uris)) <= MAX_IMAGE_BYTES
    with pytest.raises(TooLong, match="6 MiB"):
        encoder.encode(sources[:1] * 16)


def test_a_judge_that_a_condition_needs_gets_the_images():
    judge = {"judge": {"url": "http://127.0.0.1:1/v1"}, "media": "send"}
    rewards = {
        "j": judge,
        "x": {"rule": {"exact": {}}, "when": {"j": 1}},
        "y": {"rule": {"exact": {}}},
    }
    plan = RewardPlan.from_config(parse_config(ClusterConfig, {"rewards": rewards}))
    assert [plan.shows_images([name]) for name in "jxy"] == [True, True, False]
