"""An external judge's log-probabilities are read at the verdict's token, in real vocabularies.

The server's model is a distribution over a few whole replies, so the expected reward is known.
"""

import math
from collections import defaultdict

import pytest
from support.judge_server import judge_server, said

from cluster.config import JudgeConfig
from cluster.data.response import Response
from cluster.errors import ConfigError
from cluster.rewards.judge import Judge
from cluster.rewards.judges.verdict import JudgeCall

GRADES = {str(n): n for n in range(1, 11)}
DIGITS = {str(n): n for n in range(1, 6)}
YES_NO = {"Yes": 1, "No": 0}
LETTERS = {"A": 1, "B": 0, "Z": 0.5}


@pytest.fixture
def server():
    with judge_server() as found:
        yield found


def generate(tokenizer, replies, raw, reasoning=""):
    """Return the first of `replies`, with the probability that all of them give each next token."""

    def spell(id_):
        token = tokenizer.convert_ids_to_tokens(id_)
        is_text = not raw and "▁" not in token
        return tokenizer.decode([id_]) if is_text else token if raw else token.replace("▁", " ")

    encoded = [
        [*tokenizer.encode(reasoning + text, add_special_tokens=False), tokenizer.eos_token_id]
        for text in replies
    ]
    content = []
    for i, chosen in enumerate(encoded[0]):
        odds = defaultdict(float)
        for ids, p in zip(encoded, replies.values(), strict=True):
            if ids[:i] == encoded[0][:i]:
                odds[ids[i]] += p
        total = sum(odds.values())
        top = {k: {"token": spell(k), "logprob": math.log(p / total)} for k, p in odds.items()}
        content.append({**top[chosen], "top_logprobs": [*top.values()]})
    return said(next(iter(replies)), logprobs={"content": content})


def make_judge(server, tokenizer, replies, raw=False, reasoning="", **settings):
    def reply(asked):
        request, _, line = asked["messages"][-1]["content"].partition("\n")
        if request.startswith("Repeat"):
            return generate(tokenizer, {line: 1}, raw)
        return generate(tokenizer, replies, raw, reasoning)

    server.replies = [reply]
    return Judge(JudgeConfig(url=server.url, prompt="{{ response }}", logprobs=True, **settings))


async def rate(judge):
    response = Response([{"role": "user", "content": "Hi"}], "4")
    [result] = (await judge.score([response], [[0]], JudgeCall())).values()
    return result


@pytest.mark.parametrize("raw", [False, True], ids=["text", "vocabulary entries"])
@pytest.mark.parametrize("name", ["smollm2", "llama3", "t5"])
@pytest.mark.parametrize(
    ("form", "odds", "settings"),
    [
        ("No doubt.\nVerdict: {}", {"Yes": 0.7, "No": 0.3}, {"labels": YES_NO}),
        ("Verdict: {}\nNo more to say.", {"Yes": 0.7, "No": 0.3}, {"labels": YES_NO}),
        ('Verdict: {}\nIt says "no".', {"No": 0.6, "Yes": 0.4}, {"labels": YES_NO}),
        ("Grade: {} / 5", {"5": 0.6, "4": 0.4}, {"labels": DIGITS, "pattern": r"(\d) / 5"}),
        (
            "A is fine. [[ {} ]] A pleasure.",
            {"A": 0.8, "B": 0.2},
            {"labels": LETTERS, "reasoning": "Hm, A or B? "},
        ),
        (
            '{{"verdict": " {} ", "reason": "No, yes"}}',
            {"Yes": 0.7, "No": 0.3},
            {"labels": YES_NO, "json_verdict": True},
        ),
    ],
)
async def test_the_verdict_s_own_token_is_read(
    server, vocabularies, name, raw, form, odds, settings
):
    replies = {form.format(label): p for label, p in odds.items()}
    found = await rate(make_judge(server, vocabularies[name], replies, raw, **settings))
    assert found == pytest.approx(sum(settings["labels"][label] * p for label, p in odds.items()))


@pytest.mark.parametrize("name", ["smollm2", "llama3"])
@pytest.mark.parametrize("labels", ["AB", "BA", "ZA", ("Yes", "No"), ("No", "Yes")], ids=str)
async def test_a_label_that_merges_with_its_tag(server, vocabularies, name, labels):
    odds = dict(zip(labels, (0.8, 0.2), strict=True))
    replies = {f"A is fine. <answer>{label}</answer>": p for label, p in odds.items()}
    values = dict(zip(labels, (1, 0), strict=True))
    judge = make_judge(server, vocabularies[name], replies, labels=values, pattern=r">(\w+)</")
    if (name, labels) == ("llama3", ("No", "Yes")):  # It has `>No`, and hides Yes behind `>`.
        assert "'>Yes' as one token" in (await rate(judge)).message
    else:
        assert await rate(judge) == pytest.approx(0.8)


@pytest.mark.parametrize(
    "odds", [{"9": 0.55, "10": 0.45}, {"10": 0.9, "9": 0.1}, {"1": 1, "10": 1}]
)
async def test_ten_is_read_only_if_it_is_one_token(server, vocabularies, odds):
    replies = {f"Grade: {label}": p / sum(odds.values()) for label, p in odds.items()}
    whole = make_judge(server, vocabularies["llama3"], replies, labels=GRADES)
    await whole.check()
    assert await rate(whole) == pytest.approx(sum(int(text[6:]) * p for text, p in replies.items()))
    split = make_judge(server, vocabularies["smollm2"], replies, labels=GRADES)
    error = await rate(split)
    assert isinstance(error, ConfigError)
    assert "label '10' as one token" in error.message
    with pytest.raises(ConfigError, match="label '10' as one token"):
        await split.check()


async def test_a_low_grade_is_read_if_ten_is_merely_unlikely(server, vocabularies):
    replies = {"Grade: 2": 0.6, "Grade: 1": 0.4}
    judge = make_judge(server, vocabularies["llama3"], replies, labels=GRADES)
    assert [await rate(judge), len(server.asked)] == [pytest.approx(1.6), 2]


@pytest.mark.parametrize("status", [400, 404])
async def test_a_passing_error_does_not_fail_the_check_of_a_label(server, vocabularies, status):
    replies = {"Grade: 2": 0.6, "Grade: 1": 0.4}
    judge = make_judge(server, vocabularies["llama3"], replies, labels=GRADES)
    [reply] = server.replies
    server.replies = [reply, (status, "Try again.", {}), reply]

    assert await rate(judge) == pytest.approx(1.6)


async def test_the_start_of_a_word_is_not_taken_for_an_unlikely_label(server, vocabularies):
    replies = {"Grade: Good": 0.6, "Grade: Atrocious": 0.4}
    labels = {"Good": 1, "Atrocious": 0}
    error = await rate(make_judge(server, vocabularies["llama3"], replies, labels=labels))
    assert "label 'Atrocious' as one token" in error.message


@pytest.mark.parametrize("order", [1, -1])
@pytest.mark.parametrize("generated", [("Yes", 0.54), ("No", 0.36), ("Yes", 0.0002)], ids=str)
async def test_of_two_tokens_with_the_same_text_the_likelier_counts(server, generated, order):
    def make_entry(text, probability):
        return {"token": text, "logprob": math.log(probability)}

    listed = [("Yes", 0.54), ("No", 0.36), ("Yes", 0.0002), ("No", 0.0001)][::order]
    token = make_entry(*generated) | {"top_logprobs": [make_entry(*each) for each in listed]}
    server.replies = [said(token["token"], logprobs={"content": [token]})]
    config = JudgeConfig(url=server.url, prompt="{{ response }}", logprobs=True, labels=YES_NO)

    assert await rate(Judge(config)) == pytest.approx(0.54 / (0.54 + 0.36))


async def test_a_server_that_is_down_does_not_stop_the_start(server):
    server.replies = [(503, "", {"x-should-retry": "false"})]
    config = JudgeConfig(url=server.url, prompt="{{ response }}", logprobs=True, labels=GRADES)
    await Judge(config).check()
    assert len(server.asked) == 1


@pytest.mark.parametrize("key", ["sk-abc123DEF456", "hf_aBcDeFgHiJkLmNoP", "9F2A77C0D1E4B5A6"])
def test_a_key_in_the_place_of_its_variable_is_not_printed(key):
    with pytest.raises(ConfigError, match="may be the key itself") as raised:
        Judge(JudgeConfig(key_variable=key))
    assert key not in str(raised.value)
