"""`fastokens` gives the ids of `tokenizers`, or is not used."""

import json
import random
import sys
import unicodedata
from concurrent.futures import ThreadPoolExecutor
from itertools import product
from types import SimpleNamespace

import pytest
from tokenizers import AddedToken, Regex, Tokenizer, decoders, models, normalizers, pre_tokenizers
from transformers import AutoTokenizer, PreTrainedTokenizerFast

from cluster import Encoding
from cluster.checkpoint import locate
from cluster.encoding.encoder import ChatEncoder
from cluster.encoding.fast_bpe import WORD_PATTERNS, FastBpe

fastokens = pytest.importorskip("fastokens", reason="it has no wheel for this CPU")

KINDS = [*WORD_PATTERNS, "GPT-2"]
CHATML = "{% for m in messages %}<|im_start|>{{ m.role }}\n{{ m.content }}<|im_end|>\n{% endfor %}"
ADDED = [
    AddedToken("<tool>", normalized=False),
    AddedToken("cafe\u0301", normalized=True),
    AddedToken("[gap]", lstrip=True, rstrip=True),
    AddedToken("word", single_word=True),
]
FRAGMENTS = [
    *" \t\n\r\x00\x0b\x1c\x85\xa0\u180e\u2028\u3000\u200d\ufeff\ufffd\U0010ffff",
    *"'.!=aZ19²Ⅷ٣ßİſ你한🙂\u212a\u0301\u0323\u093e\u1100\u1161",
    *("'s", "'LL", "'Re", "'ſ", "\r\n", "   ", " the", "1234567", "caf\xe9"),
]


def build_backend(kind):
    backend = AutoTokenizer.from_pretrained(locate("tiny")).backend_tokenizer
    return with_pattern(backend, kind)


def with_pattern(backend, kind):
    backend = Tokenizer.from_str(backend.to_str())
    pattern = WORD_PATTERNS.get(kind)
    steps = [pre_tokenizers.Split(Regex(pattern), "isolated")] if pattern else []
    steps.append(pre_tokenizers.ByteLevel(add_prefix_space=False, use_regex=not pattern))
    backend.pre_tokenizer = pre_tokenizers.Sequence(steps)
    backend.model.ignore_merges = kind == "Llama 3"
    if "Qwen" in kind:
        backend.normalizer = normalizers.NFC()
    return backend


def build_word_backend(kind, texts):
    """Return a tokenizer with a token for each word of `texts`, so that no wrong split can hide."""
    backend = with_pattern(Tokenizer(models.BPE()), kind)
    words = {word for text in texts for word, _ in backend.pre_tokenizer.pre_tokenize_str(text)}
    vocab = sorted(words.union(pre_tokenizers.ByteLevel.alphabet()))
    backend.model = models.BPE({word: i for i, word in enumerate(vocab)}, [], ignore_merges=True)
    backend.decoder = decoders.ByteLevel()
    return backend


def generate_texts(backend, n, extra=()):
    rng = random.Random(0)
    draws = [
        lambda: rng.choice([*FRAGMENTS, *extra]),
        lambda: rng.choice(FRAGMENTS) * rng.choice([1, 2, 3, 70]),
        lambda: backend.decode([rng.randrange(backend.get_vocab_size())]),
        lambda: chr(rng.choice([rng.randrange(0xD800), rng.randrange(0xE000, 0x20000)])),
    ]
    return ["".join(draw() for draw in rng.choices(draws, k=rng.randrange(24))) for _ in range(n)]


def compare(backend, texts):
    fast = FastBpe.load(backend)
    found = {text: ids for each in texts for text, ids in fast.encode([each]).items()}
    assert len(found) > len(texts) / 2
    for text, ids in found.items():
        assert ids.tolist() == backend.encode(text, add_special_tokens=False).ids, ascii(text)


def build_encoder(backend, template=CHATML):
    backend.add_special_tokens(["<|im_start|>", "<|im_end|>"])
    tokenizer = PreTrainedTokenizerFast(tokenizer_object=backend, chat_template=template)
    tokenizer.bos_token = "<|begin_of_text|>"
    return ChatEncoder(tokenizer, len(tokenizer), 10_000)


def encode(encoder, chats):
    return [
        (each.input_ids.tolist(), each.prompt_len) if isinstance(each, Encoding) else str(each)
        for each in encoder.encode_all(chats)
    ]


@pytest.mark.thorough
@pytest.mark.parametrize("kind", KINDS)
def test_random_texts_get_the_same_ids(kind):
    backend = build_backend(kind)
    compare(backend, generate_texts(backend, 1000))


@pytest.mark.thorough
@pytest.mark.parametrize("kind", KINDS)
def test_words_end_at_the_same_places(kind):
    texts = [f"a{x}{y}{end}" for x, y, end in product(FRAGMENTS, FRAGMENTS, ["", "b"])]
    compare(build_word_backend(kind, texts), texts)


@pytest.mark.slow
@pytest.mark.hub
@pytest.mark.parametrize("kind", KINDS)
def test_a_real_vocabulary_gives_the_same_ids_for_every_character(kind, hub_model):
    tokenizer = AutoTokenizer.from_pretrained(hub_model("HuggingFaceTB/SmolLM2-135M-Instruct"))
    backend = with_pattern(tokenizer.backend_tokenizer, kind)
    points = [*map(chr, range(0xD800)), *map(chr, range(0xE000, 0x34000))]
    texts = ["'s ".join(points[i : i + 32]) for i in range(0, len(points), 32)]
    texts = [unicodedata.normalize("NFC", text) for text in texts]
    compare(backend, [*texts, *generate_texts(backend, 5000), *(x * 5000 for x in FRAGMENTS)])


@pytest.mark.thorough
@pytest.mark.parametrize("kind", KINDS)
def test_chats_with_added_tokens_markers_and_malformed_text_are_unchanged(kind):
    backend = build_backend(kind)
    backend.add_tokens(ADDED)
    llama = AutoTokenizer.from_pretrained(locate("tiny")).chat_template
    encoder = build_encoder(backend, llama if kind == "Llama 3" else CHATML)
    extra = [*(token.content for token in ADDED), "<|im_end|>", "<|eot_id|>", "<|im_", "\ud83d"]
    texts = generate_texts(backend, 400, extra)
    groups = [[(texts[i], text) for text in texts[i : i + 4]] for i in range(0, len(texts), 4)]
    expected = [encode(encoder, group) for group in groups]
    assert encoder.accelerate()
    with ThreadPoolExecutor(4) as threads:
        assert list(threads.map(lambda group: encode(encoder, group), groups)) == expected


@pytest.mark.parametrize(
    ("part", "value"),
    [
        ("normalizer", normalizers.NFKC()),
        ("pre_tokenizer", pre_tokenizers.ByteLevel(add_prefix_space=True)),
        ("pre_tokenizer", pre_tokenizers.Metaspace()),
    ],
)
def test_other_kinds_of_tokenizer_are_left_alone(part, value):
    backend = build_backend("GPT-2")
    setattr(backend, part, value)
    assert not build_encoder(backend).accelerate()


@pytest.mark.parametrize("fault", ["not installed", "loses 1% of the merges"])
def test_a_missing_or_wrong_library_is_not_used(fault, monkeypatch):
    def load(text):
        state = json.loads(text)
        del state["model"]["merges"][-40:]
        return fastokens.Tokenizer.from_json_str(json.dumps(state))

    wrong = SimpleNamespace(Tokenizer=SimpleNamespace(from_json_str=load))
    monkeypatch.setitem(sys.modules, "fastokens", None if fault == "not installed" else wrong)
    encoder = build_encoder(build_backend("Qwen 2"))
    assert not encoder.accelerate()
    assert encoder.encode(("Hi", "Hello")).n_tokens
