"""A model gets one pad token in place of each run in a prompt, and all other text as it was."""

import numpy as np
import pytest
from support.public_templates import answer, user
from transformers import AutoTokenizer

from cluster.checkpoint import locate
from cluster.config import EngineConfig
from cluster.data.sample import Sample
from cluster.data.turns import encode_samples
from cluster.encoding.encoder import ChatEncoder
from cluster.engine.offline import OfflineScorer
from cluster.errors import IncompleteInput, TooLong
from cluster.types import ChatWithTools, Score

PAD = "<|image_pad|>"
RUN = PAD * 3
CHATML = "<|im_start|>user\n{}<|im_end|>\n<|im_start|>assistant\n"
N_PADS_OF_A_LARGE_IMAGE = 16384


@pytest.fixture(scope="module")
def encoder():
    return ChatEncoder.load(EngineConfig(model="tiny"))


@pytest.fixture(scope="module")
def tokenizer():
    return AutoTokenizer.from_pretrained(locate("tiny"))


def encode(encoder, conversation):
    return encoder.encode(conversation).input_ids.tolist()


def encode_plainly(tokenizer, chat):
    return tokenizer.apply_chat_template(chat)["input_ids"]


def show(pads):
    return f"What is <|vision_start|>{pads}<|vision_end|>?"


def build_forms(tokenizer, question, response):
    chat = [user(question), answer(response)]
    own_prompt = tokenizer.apply_chat_template(chat[:1], tokenize=False, add_generation_prompt=True)
    return {
        "messages": chat,
        "pair": (question, response),
        "pair with messages": (chat[:1], response),
        "templated pair": (CHATML.format(question), response),
        "templated text": f"{CHATML.format(question)}{response}<|im_end|>",
        "pair in the model's template": (own_prompt, response),
        "text in the model's template": tokenizer.apply_chat_template(chat, tokenize=False),
    }


@pytest.mark.parametrize("response", ["A cat.", f"A {RUN} cat."])
@pytest.mark.parametrize("n_pads", [1, 2, N_PADS_OF_A_LARGE_IMAGE])
def test_every_form_loses_only_the_run_of_its_prompt(encoder, tokenizer, n_pads, response):
    expected = encode_plainly(tokenizer, [user(show(PAD)), answer(response)])
    for name, conversation in build_forms(tokenizer, show(PAD * n_pads), response).items():
        assert encode(encoder, conversation) == expected, name


@pytest.mark.parametrize(
    "pad", ["<|video_pad|>", "<|media_pad|>", "<|AUDIO|>", "<image_soft_token>", "<IMG_CONTEXT>"]
)
def test_each_image_keeps_one_pad(encoder, tokenizer, pad):
    expected = encode_plainly(tokenizer, [user(show(pad) * 2), answer("Cats.")])
    assert encode(encoder, (show(pad * 9) + show(pad * 4), "Cats.")) == expected


@pytest.mark.parametrize(
    "question",
    [
        "<|image_1|><|image_2|>",
        "<|image|><|image|>",
        "<image><image>",
        "<start_of_image><start_of_image>",
        "<|image_pad|><|video_pad|>",
        "<|image_pad|> <|image_pad|>",
        "<br><br><br><br>",
    ],
)
def test_other_placeholders_stay(encoder, tokenizer, question):
    chat = [user(f"Compare {question}"), answer("No.")]
    assert encode(encoder, chat) == encode_plainly(tokenizer, chat)


def test_every_turn_of_the_policy_stays_also_in_per_turn_rewards(encoder, tokenizer):
    def build_chat(pads):
        return [user(show(pads)), answer(RUN), user(show(pads)), answer(RUN)] * 2

    [turns] = encode_samples(encoder, [Sample.of(build_chat(RUN), per_turn=True)])

    expected = [encode_plainly(tokenizer, build_chat(PAD)[:end]) for end in (2, 4, 6, 8)]
    assert [each.input_ids.tolist() for each in turns.encodings] == expected


def test_the_result_of_a_tool_loses_its_run():
    def build_chat(pads):
        messages = [user("Look."), answer("Zoom."), {"role": "tool", "content": pads}, answer("Ok")]
        return ChatWithTools(messages, tools=[{"type": "function", "function": {"name": "zoom"}}])

    tokenizer = AutoTokenizer.from_pretrained(locate("tiny"))
    tokenizer.chat_template = "{{ tools | tojson }}" + tokenizer.chat_template
    encoder = ChatEncoder(tokenizer, vocab_size=len(tokenizer), max_tokens=512)

    text = tokenizer.decode(encode(encoder, build_chat(RUN)))
    assert text.count(PAD) == 1
    assert '"zoom"' in text


def test_a_long_run_in_the_response_is_too_long(encoder):
    with pytest.raises(TooLong):
        encoder.encode((show(RUN), PAD * N_PADS_OF_A_LARGE_IMAGE))


def test_input_without_turns_stays(encoder, tokenizer):
    ids = encode_plainly(tokenizer, [user(show(RUN)), answer("A cat.")])
    assert encode(encoder, np.array(ids)) == ids
    assert RUN in tokenizer.decode(encode(encoder, f"{show(RUN)} A cat."))


def test_a_model_that_knows_the_pad_reads_its_own_text_with_that_token():
    tokenizer = AutoTokenizer.from_pretrained(locate("tiny"))
    tokenizer.add_tokens([PAD], special_tokens=True)
    encoder = ChatEncoder(tokenizer, vocab_size=len(tokenizer), max_tokens=512)
    text = tokenizer.apply_chat_template([user(show(RUN)), answer("A cat.")], tokenize=False)

    assert encode(encoder, text) == encode_plainly(tokenizer, [user(show(PAD)), answer("A cat.")])


def test_a_scorer_without_a_media_setting_refuses_the_pad_of_a_prompt():
    scorer = OfflineScorer.load(EngineConfig(model="tiny", numerics="reference"))
    lost, scored = scorer.score([(f"{PAD}What is it?", "Red."), ("What is <image>?", PAD)])
    assert isinstance(lost, IncompleteInput)
    assert isinstance(scored, Score)
