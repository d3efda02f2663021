"""The built-in model `tiny`: its shape, tokenizer and pretraining."""

from __future__ import annotations

from collections import Counter
from collections.abc import Callable, Iterable, Iterator, Sequence
from dataclasses import dataclass
from itertools import accumulate
from math import log
from random import Random
from typing import TYPE_CHECKING, Any

import torch
from tokenizers import Regex, Tokenizer, decoders, models, pre_tokenizers, processors, trainers
from torch import Tensor, nn
from torch.nn.functional import binary_cross_entropy_with_logits, rms_norm

from cluster.lab.tiny.dialogues import Dialogue, LabelledReply, WordSwapper, labelled_reply
from cluster.rlhf.training.trainer import Schedule
from cluster.types import Message

if TYPE_CHECKING:
    from transformers import PreTrainedTokenizerFast


# The shape of `tiny`: a Llama small enough to ship in the package. Random weights.

MAX_TOKENS = 8192
HIDDEN, LAYERS, HEADS, KV_HEADS, INTERMEDIATE = 128, 4, 4, 2, 320
INIT_STD = 0.08
"""About 1/sqrt(HIDDEN). The usual 0.02 is for widths of thousands; here attention would start
almost uniform and take several times as many steps to find matching words."""
QUERY_LIKE_KEY = 0.9


def untrained(tokenizer: PreTrainedTokenizerFast, seed: int) -> Any:
    """A LlamaForSequenceClassification of random float32 weights for the tokenizer.

    From the second layer on, every second head begins by looking for tokens like its own: its
    query weights are nearly its key weights (mimetic initialization, arXiv 2305.09828).
    """
    from transformers import LlamaConfig, LlamaForSequenceClassification

    describe: Any = LlamaConfig
    build: Any = LlamaForSequenceClassification
    config = describe(
        vocab_size=len(tokenizer),
        hidden_size=HIDDEN,
        intermediate_size=INTERMEDIATE,
        num_hidden_layers=LAYERS,
        num_attention_heads=HEADS,
        num_key_value_heads=KV_HEADS,
        max_position_embeddings=MAX_TOKENS,
        rms_norm_eps=1e-5,
        rope_parameters={"rope_type": "default", "rope_theta": 500000.0},
        initializer_range=INIT_STD,
        bos_token_id=tokenizer.bos_token_id,
        eos_token_id=tokenizer.eos_token_id,
        pad_token_id=tokenizer.pad_token_id,
        num_labels=1,
        use_cache=False,
    )
    torch.manual_seed(seed)
    model = build(config)
    for layer in model.model.layers[1:]:
        _look_for_like(layer.self_attn)
    return model


@torch.no_grad()
def _look_for_like(attention: Any) -> None:
    queries = attention.q_proj.weight.view(HEADS, -1, HIDDEN)
    keys = attention.k_proj.weight.view(KV_HEADS, -1, HIDDEN)
    of_each = keys.repeat_interleave(HEADS // KV_HEADS, dim=0)
    noise = (1 - QUERY_LIKE_KEY**2) ** 0.5
    queries[1::2] = QUERY_LIKE_KEY * of_each[1::2] + noise * queries[1::2]


# Tokenizer of `tiny`: a small byte-level BPE with Llama-3's special tokens and template.
#
# Invariant: any text encodes and decodes to itself, as the alphabet is the 256 bytes. Every digit
# is a token of its own, so that a number is read the same way wherever it stands.

BOS, EOS, EOT, PAD = "<|begin_of_text|>", "<|end_of_text|>", "<|eot_id|>", "[PAD]"
SPECIAL_TOKENS = (BOS, EOS, "<|start_header_id|>", "<|end_header_id|>", EOT, PAD)

# Word by word as Llama-3 publishes it.
LLAMA3_TEMPLATE = (
    "{% set loop_messages = messages %}"
    "{% for message in loop_messages %}"
    "{% set content = '<|start_header_id|>' + message['role'] + '<|end_header_id|>\n\n'"
    "+ message['content'] | trim + '<|eot_id|>' %}"
    "{% if loop.index0 == 0 %}{% set content = bos_token + content %}{% endif %}"
    "{{ content }}"
    "{% endfor %}"
    "{% if add_generation_prompt %}"
    "{{ '<|start_header_id|>assistant<|end_header_id|>\n\n' }}"
    "{% endif %}"
)
# Llama-3's own split pattern, but for digits: one by one instead of up to three together.
_SPLIT = (
    r"(?i:'s|'t|'re|'ve|'m|'ll|'d)|[^\r\n\p{L}\p{N}]?\p{L}+|\p{N}"
    r"| ?[^\s\p{L}\p{N}]+[\r\n]*|\s*[\r\n]+|\s+(?!\S)|\s+"
)


def train_tokenizer(
    texts: Iterable[str], vocab_size: int, model_max_length: int
) -> PreTrainedTokenizerFast:
    """A tokenizer of exactly `vocab_size` tokens where the texts are varied enough for it.

    `texts` are plain contents, without template. Ties between merges are broken by the library
    in a fixed order, so the same texts give the same tokenizer.
    """
    from transformers import PreTrainedTokenizerFast

    tokenizer = Tokenizer(models.BPE())
    tokenizer.pre_tokenizer = pre_tokenizers.Sequence(
        [
            pre_tokenizers.Split(Regex(_SPLIT), behavior="isolated"),
            pre_tokenizers.ByteLevel(add_prefix_space=False, use_regex=False),
        ]
    )
    tokenizer.decoder = decoders.ByteLevel()
    trainer = trainers.BpeTrainer(
        vocab_size=vocab_size,
        special_tokens=list(SPECIAL_TOKENS),
        initial_alphabet=sorted(pre_tokenizers.ByteLevel.alphabet()),
        show_progress=False,
    )
    tokenizer.train_from_iterator(texts, trainer)
    tokenizer.post_processor = processors.TemplateProcessing(
        single=f"{BOS}:0 $A:0",
        pair=f"{BOS}:0 $A:0 {BOS}:1 $B:1",
        special_tokens=[(BOS, tokenizer.token_to_id(BOS))],
    )
    build: Any = PreTrainedTokenizerFast
    wrapped: PreTrainedTokenizerFast = build(
        tokenizer_object=tokenizer,
        bos_token=BOS,
        eos_token=EOT,
        pad_token=PAD,
        model_max_length=model_max_length,
        clean_up_tokenization_spaces=False,
        chat_template=LLAMA3_TEMPLATE,
    )
    return wrapped


# Pretraining of `tiny`: the scalar head at every token of a damaged reply.
#
# Replaced-token detection (ELECTRA, arXiv 2003.10555) with the damage of `spans`: the head's value
# at a token says whether it is intact, at the end of the turn whether the whole reply is. Two more
# heads, thrown away afterwards, ask for the comparison that all judging of topics rests on: half-
# way up, whether a token was seen in the prompt or in the reply before; at the top, which share of
# the reply was.

POOL = 128
"""Replies that are drawn at a time and sorted by length, so that little is padding."""


@dataclass(frozen=True, slots=True, kw_only=True)
class PretrainingConfig:
    """tokens_per_step: padding included.  swapped_share: of dialogues, see `WordSwapper`.
    recent_words: longest prompt.  end_weight: of an end of turn beside another token.
    shared_weight: of that question beside the others."""

    n_steps: int = 2200
    tokens_per_step: int = 2500
    lr: float = 2e-3
    swapped_share: float = 0.6
    recent_words: int = 80
    end_weight: float = 10.0
    shared_weight: float = 3.0
    betas: tuple[float, float] = (0.9, 0.98)
    weight_decay: float = 0.03
    warmup_ratio: float = 0.05
    min_lr_ratio: float = 0.02
    max_steps: int | None = None


def pretrain(
    module: Any,
    tokenizer: Any,
    dialogues: tuple[Dialogue, ...],
    config: PretrainingConfig,
    schedule: Schedule,
    seed: int,
    say: Callable[[str], None],
) -> None:
    """Train a LlamaForSequenceClassification in place, float32 on the CPU."""
    torch.manual_seed(seed)
    heads = _Heads(module.config.hidden_size)
    optimizer = torch.optim.AdamW(
        [*module.parameters(), *heads.parameters()],
        lr=config.lr,
        betas=config.betas,
        weight_decay=config.weight_decay,
    )
    rows = _batches(tokenizer, dialogues, config, Random(seed))
    for step in range(min(config.n_steps, config.max_steps or config.n_steps)):
        for group in optimizer.param_groups:
            group["lr"] = config.lr * schedule(step)
        loss, right = _loss(module, heads, next(rows), tokenizer.eos_token_id, config)
        optimizer.zero_grad()
        torch.autograd.backward(loss)
        nn.utils.clip_grad_norm_(module.parameters(), 1.0)
        optimizer.step()
        if (step + 1) % 250 == 0 or step + 1 == config.n_steps:
            say(f"tokens {step + 1}/{config.n_steps}  loss {loss:.3f}  accuracy {right:.3f}")


class _Heads(nn.Module):
    """The questions that are dropped after pretraining."""

    def __init__(self, width: int) -> None:
        super().__init__()
        self.seen = nn.Linear(width, 2)
        self.shared = nn.Linear(width, 1)


def _loss(
    module: Any, heads: _Heads, batch: LabelledBatch, end: int, config: PretrainingConfig
) -> tuple[Tensor, float]:
    """Loss of a batch, and the share of its tokens that are predicted correctly.

    Attention is causal and padding is on the right, so nothing needs a mask.
    """
    out = module.model(input_ids=batch.ids_BT, use_cache=False, output_hidden_states=True)
    asked = batch.intact_BT >= 0
    top, wanted = out.last_hidden_state[asked], batch.intact_BT[asked].float()
    weights = torch.where(batch.ids_BT[asked] == end, config.end_weight, 1.0)
    weights /= weights.sum()
    logits = module.score(top)[:, 0]
    intact = binary_cross_entropy_with_logits(logits, wanted, weights, reduction="sum")
    shared = binary_cross_entropy_with_logits(
        heads.shared(top)[:, 0], batch.shared_BT[asked], weights, reduction="sum"
    )
    half = out.hidden_states[module.config.num_hidden_layers // 2]
    is_seen = batch.seen_BT2[..., 0] >= 0
    answers = heads.seen(rms_norm(half, half.shape[-1:]))[is_seen]
    seen = binary_cross_entropy_with_logits(answers, batch.seen_BT2[is_seen].float())
    right = ((logits > 0) == (wanted > 0)).float().mean()
    return intact + seen + config.shared_weight * shared, float(right)


def _batches(
    tokenizer: Any, dialogues: tuple[Dialogue, ...], config: PretrainingConfig, rng: Random
) -> Iterator[LabelledBatch]:
    """Batches without end, of rows of about one length."""
    labeller, swapper = Labeller(tokenizer, dialogues), WordSwapper(dialogues)
    while True:
        drawn = [_draw(labeller, swapper, dialogues, config, rng) for _ in range(POOL)]
        cut = list(_cut(sorted(drawn, key=lambda row: len(row.ids)), config.tokens_per_step))
        rng.shuffle(cut)
        for rows in cut:
            yield LabelledBatch.of(rows, tokenizer.pad_token_id)


def _draw(
    labeller: Labeller,
    swapper: WordSwapper,
    dialogues: tuple[Dialogue, ...],
    config: PretrainingConfig,
    rng: Random,
) -> LabelledTokens:
    dialogue, other = rng.choice(dialogues).recent(config.recent_words), rng.choice(dialogues)
    if rng.random() < config.swapped_share:
        dialogue, other = swapper.swapped(rng, dialogue), swapper.swapped(rng, other)
    return labeller.label(dialogue.prompt, labelled_reply(rng, dialogue, other))


def _cut(rows: list[LabelledTokens], budget: int) -> Iterator[list[LabelledTokens]]:
    """`rows`, shortest first, in runs that take at most `budget` tokens once padded."""
    run: list[LabelledTokens] = []
    for row in rows:
        if run and (len(run) + 1) * len(row.ids) > budget:
            yield run
            run = []
        run.append(row)
    yield run


# A dialogue with a labelled reply as tokens and their labels.
#
# Every token of the reply is asked four things: whether it is intact, whether it stands in the
# prompt, whether it stands in the reply before it, and which share of the reply up to it stands in
# the prompt, rare tokens counting more (inverse document frequency). "The same" are tokens of the
# same letters, whatever their case or the space before them.

IGNORED = -1


@dataclass(frozen=True, slots=True)
class LabelledTokens:
    """ids [T]; intact [T]: 1 or 0; seen [T]: (in the prompt, in the reply), 1 or 0; shared [T]: the
    share that stands in the prompt. Outside the reply all are IGNORED."""

    ids: list[int]
    intact: list[int]
    seen: list[tuple[int, int]]
    shared: list[float]


@dataclass(frozen=True, slots=True)
class LabelledBatch:
    """Rows padded on the right. ids_BT; intact_BT; seen_BT2; shared_BT."""

    ids_BT: Tensor
    intact_BT: Tensor
    seen_BT2: Tensor
    shared_BT: Tensor

    @classmethod
    def of(cls, rows: Sequence[LabelledTokens], pad: int) -> LabelledBatch:
        length = max(len(row.ids) for row in rows)

        def padded(values: Iterable[list[Any]], fill: Any) -> Tensor:
            return torch.tensor([row + [fill] * (length - len(row)) for row in values])

        return cls(
            padded((row.ids for row in rows), pad),
            padded((row.intact for row in rows), IGNORED),
            padded((row.seen for row in rows), (IGNORED, IGNORED)),
            padded((row.shared for row in rows), float(IGNORED)),
        )


class Labeller:
    """Labels the tokens of one tokenizer."""

    def __init__(self, tokenizer: Any, dialogues: Iterable[Dialogue]) -> None:
        self._tokenizer = tokenizer
        self._special = frozenset(tokenizer.get_added_vocab().values())
        known: dict[str, int] = {}
        letters = [tokenizer.decode([token]).strip().lower() for token in range(len(tokenizer))]
        self._same = [known.setdefault(text, token) for token, text in enumerate(letters)]
        self._rarity = self._rarities([dialogue.reply for dialogue in dialogues])

    def label(self, prompt: Sequence[Message], reply: LabelledReply) -> LabelledTokens:
        """Tokens of the whole chat; its end of turn is intact where the reply is."""
        start: str = self._tokenizer.apply_chat_template(
            list(prompt), tokenize=False, add_generation_prompt=True
        )
        texts = [(" " if i else "") + text for i, (text, _) in enumerate(reply.parts)]
        ends = [len(start) + n for n in accumulate(map(len, texts))]
        found = self._tokenizer(
            start + "".join(texts) + EOT, add_special_tokens=False, return_offsets_mapping=True
        )
        ids: list[int] = found["input_ids"]
        starts = [begin for begin, _ in found["offset_mapping"]]
        last = ends[-1] if ends else len(start)
        intact = [IGNORED] * len(ids)
        for place, begin in enumerate(starts):
            if begin >= last:
                intact[place] = int(reply.intact)
            elif begin >= len(start):
                part = next(i for i, end in enumerate(ends) if begin < end)
                intact[place] = int(reply.parts[part][1])
        seen = self._seen(ids, starts, len(start), last)
        return LabelledTokens(ids, intact, seen, self._shared(ids, intact, seen))

    def _rarities(self, texts: list[str]) -> list[float]:
        """log(texts / texts that hold the token) of every token."""
        found: Counter[int] = Counter()
        for ids in self._tokenizer(texts, add_special_tokens=False)["input_ids"]:
            found.update({self._same[token] for token in ids})
        return [log((len(texts) + 1) / (found[same] + 1)) for same in self._same]

    def _shared(
        self, ids: list[int], intact: list[int], seen: list[tuple[int, int]]
    ) -> list[float]:
        """The running share; the end of the turn is asked for that of the whole reply."""
        held, total = 0.0, 1.0
        shared = [float(IGNORED)] * len(ids)
        for place, token in enumerate(ids):
            in_prompt = seen[place][0]
            if in_prompt != IGNORED:
                held += in_prompt * self._rarity[token]
                total += self._rarity[token]
            if intact[place] != IGNORED:
                shared[place] = held / total
        return shared

    def _seen(
        self, ids: list[int], starts: list[int], reply_start: int, reply_end: int
    ) -> list[tuple[int, int]]:
        in_prompt: set[int] = set()
        in_reply: set[int] = set()
        seen = [(IGNORED, IGNORED)] * len(ids)
        for place, (token, begin) in enumerate(zip(ids, starts, strict=True)):
            same = self._same[token]
            if begin < reply_start and token not in self._special:
                in_prompt.add(same)
            elif reply_start <= begin < reply_end:
                seen[place] = int(same in in_prompt), int(same in in_reply)
                in_reply.add(same)
        return seen
