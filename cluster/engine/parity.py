"""Parity check (`verify`): the engine against the model card's pipeline on fixed chats.

The pipeline is loaded on its own and freed before the engine loads, so the two share no weights,
ids or batch; the engine gets all chats in one call. Token ids must be equal, and rewards must
differ by no more than `bound_ulp`.

The rounding of bfloat16 hides faults of several ulp, so a packed engine is held to a second
comparison in float32, whose bound is 2^-14 of the largest reward: with the checkpoint's own
weights, and skipped by name where these do not fit in memory.
"""

from __future__ import annotations

import math
from collections.abc import Sequence
from dataclasses import dataclass, replace
from functools import partial
from itertools import combinations
from statistics import fmean
from typing import Any, cast

import numpy as np
import torch

from cluster.config import EngineConfig
from cluster.engine.checkpoint import (
    base_of,
    described_head,
    head_of,
    load_config,
    locate,
    longest,
    pretrained_options,
    renamings,
)
from cluster.engine.encoder import ChatEncoder
from cluster.engine.engine import OfflineScorer
from cluster.engine.head_layers import RewardHead
from cluster.engine.heads import Head, HeadReader
from cluster.engine.loading import (
    free_bytes,
    load_module,
    refuse_unreadable,
    register_classifier,
    weight_bytes,
)
from cluster.engine.model import resolve_device
from cluster.engine.templates import ChatTemplate
from cluster.engine.tokenizer import ids_of, last_read, load_tokenizer
from cluster.errors import InvalidInput, ModelRefused, RewardError
from cluster.types import Chat, ChatWithTools, Encoding, Message, ModelInfo, Score

SIGNIFICANT_BITS = {"bfloat16": 8, "float16": 11, "float32": 24}
NOISE_ULP = {"bfloat16": 16.0, "float16": 16.0, "float32": 512.0}
"""Allowed where kernels or precision differ. Random Llamas of 4 to 32 layers are 11 ulp from their
own float32 number in bfloat16. In float32 trained weights are noisier than random ones: with those
of SmolLM2-135M, two attention kernels of transformers differ by 72 ulp."""
QUANTIZED_SHARE = 0.5
"""Of the rewards' standard deviation, which quantization may move them by (root mean square). At
this noise one pair of unrelated chats in seven changes its order: a limit for what is broken, not
for what is good enough."""
GIB = 2**30


@dataclass(frozen=True, slots=True)
class VerifyRow:
    """One chat scored twice.

    pipeline, engine: the rewards.  problem: why there is none, and then both are NaN.
    """

    name: str
    n_tokens: int
    same_ids: bool = False
    pipeline: float = math.nan
    engine: float = math.nan
    problem: str | None = None

    @property
    def difference(self) -> float:
        return self.engine - self.pipeline


@dataclass(frozen=True, slots=True)
class QuantizationCost:
    """The quantized engine beside the pipeline, which is not quantized."""

    name: str
    rows: tuple[VerifyRow, ...]

    @property
    def share(self) -> float:
        """Root mean square of the differences, in standard deviations of the pipeline's rewards."""
        moved = math.sqrt(fmean(row.difference**2 for row in self.rows))
        spread = float(np.std([row.pipeline for row in self.rows]))
        return moved / spread if spread else math.inf

    @property
    def passed(self) -> bool:
        return self.share <= QUANTIZED_SHARE

    @property
    def summary(self) -> str:
        if failed := next((row for row in self.rows if row.problem), None):
            return f"{self.name} does not score {failed.name!r}: {failed.problem}"
        kept = [
            (a.pipeline - b.pipeline) * (a.engine - b.engine) > 0
            for a, b in combinations(self.rows, 2)
            if a.pipeline != b.pipeline
        ]
        largest = max(abs(row.difference) for row in self.rows)
        return (
            f"{self.name} moves rewards by {self.share:.1%} of their standard deviation (root mean "
            f"square; allowed {QUANTIZED_SHARE:.0%}) and by at most {largest:.3g}; {sum(kept)} of "
            f"{len(kept)} pairs of chats keep their order"
        )


@dataclass(frozen=True, slots=True)
class VerifyReport:
    """What the check found.

    skipped: chats that the model does not take, and why.  bound_ulp: largest allowed difference,
    in units of `ulp`.  float32: the same in float32 arithmetic; None if this is exact already,
    or not done for `no_float32`.  quantized: what the config's quantization costs; all the rest is
    without it.
    """

    info: ModelInfo
    rows: tuple[VerifyRow, ...]
    skipped: tuple[str, ...]
    bound_ulp: float
    float32: VerifyReport | None = None
    no_float32: str = ""
    quantized: QuantizationCost | None = None

    @property
    def ulp(self) -> float:
        """Spacing of the weights' dtype at the set's largest reward, the pipeline's own grid."""
        largest = max((abs(row.pipeline) for row in self._scored), default=0.0)
        return math.ldexp(1.0, math.frexp(largest)[1] - SIGNIFICANT_BITS[self.info.dtype])

    @property
    def max_difference(self) -> float:
        return max((abs(row.difference) for row in self._scored), default=0.0)

    @property
    def passed(self) -> bool:
        """Every chat scored, from the pipeline's ids, within the bound."""
        complete = bool(self.rows) and all(row.same_ids for row in self.rows)
        others = all(each.passed for each in (self.float32, self.quantized) if each is not None)
        return complete and len(self._scored) == len(self.rows) and self._close and others

    @property
    def rounding(self) -> tuple[float, float] | None:
        """How far pipeline and engine are at most from the pipeline's float32 numbers, which both
        round in their own way: a mixture of experts may choose others."""
        if self.float32 is None or not self._scored:
            return None
        exact = {row.name: row.pipeline for row in self.float32.rows}
        pairs = [(row, exact[row.name]) for row in self._scored if row.name in exact]
        return (
            max((abs(row.pipeline - truth) for row, truth in pairs), default=0.0),
            max((abs(row.engine - truth) for row, truth in pairs), default=0.0),
        )

    @property
    def _close(self) -> bool:
        """Whether the engine is near the pipeline, or as near to the exact number as that is."""
        if self.max_difference <= self.bound_ulp * self.ulp:
            return True
        return self.rounding is not None and self.rounding[1] <= max(
            self.rounding[0], self.bound_ulp * self.ulp
        )

    @property
    def summary(self) -> str:
        """The largest difference beside the allowed one, in a sentence."""
        return (
            f"largest difference {self.max_difference:.3g} = {self.max_difference / self.ulp:.3g} "
            f"ulp, allowed {self.bound_ulp:g} ulp (1 ulp = {self.ulp:.3g}, the spacing of "
            f"{self.info.dtype} at the largest reward)"
        )

    @property
    def findings(self) -> list[str]:
        """`summary`, what float32 shows, and how the forward was chosen, a sentence each."""
        found = [self.summary]
        if self.float32 is not None:
            found.append(f"in float32: {self.float32.summary}")
        if self.rounding is not None:
            pipeline, engine = self.rounding
            found.append(
                f"largest distance from the pipeline's float32 rewards: pipeline {pipeline:.3g}, "
                f"engine {engine:.3g}"
            )
        if self.no_float32:
            found.append(f"not compared in float32: {self.no_float32}")
        if self.quantized is not None:
            found.append(self.quantized.summary)
        return [*found, _forward_in_words(self.info)]

    @property
    def _scored(self) -> list[VerifyRow]:
        return [row for row in self.rows if row.problem is None]


def verify(config: EngineConfig) -> VerifyReport:
    """Compare the engine's rewards with the model card's pipeline on a fixed set of chats.

    Loads the model twice, one after the other, and twice more in float32 unless `numerics` is
    `reference` or the weights are float32. BOS, the head's dtype and truncation are the pipeline's,
    whatever `config` says, and its adapters are left out: each is a model by itself. Raises
    ModelRefused and ConfigError.
    """
    config = replace(config, bos="tokenizer", head_dtype="model", truncate="error", adapters={})
    refuse_unreadable(config)
    ChatEncoder.load(config)
    if config.quantization:
        return _verify_quantized(config, config.quantization)
    report = _compare(config)
    if config.numerics == "reference" or config.dtype == "float32":
        return report
    attention = "auto" if config.attention == "varlen" else config.attention
    finer = replace(config, dtype="float32", compute="model", attention=attention)
    need, free = weight_bytes(finer), free_bytes(report.info.device)
    if need is not None and need > free:
        reason = f"its weights need {need / GIB:.1f} GiB and {free / GIB:.1f} GiB are free"
        return replace(report, no_float32=reason)
    return replace(report, float32=_compare(finer))


def _verify_quantized(config: EngineConfig, name: str) -> VerifyReport:
    """The engine is held to its usual bounds without quantization, whose noise hides faults."""
    plain, device = replace(config, quantization=None), resolve_device(config.device)
    need, free = weight_bytes(replace(plain, tensor_parallel=1)), free_bytes(str(device))
    if need is not None and need > free:
        raise ModelRefused(
            f"{name} is compared with the weights in {config.dtype}, which need {need / GIB:.1f} "
            f"GiB, and {free / GIB:.1f} GiB are free on {device}. Verify on a device that has "
            "room, such as --device cpu, and serve without verify_at_start"
        )
    rows = _compare(config).rows
    return replace(verify(plain), quantized=QuantizationCost(name, rows) if rows else None)


def _compare(config: EngineConfig) -> VerifyReport:
    chats = [(name, _with_steps(chat, described_head(config))) for name, chat in CHATS]
    expected = CardPipeline(config).rewards([chat for _, chat in chats])
    pairs = [
        (name, chat, answer)
        for (name, chat), answer in zip(chats, expected, strict=True)
        if isinstance(answer, PipelineReward)
    ]
    scorer = OfflineScorer.load(config)
    encodings = scorer.encode([chat for _, chat, _ in pairs])
    scores = scorer.score_encoded(encodings)
    rows = tuple(
        _row(name, answer, encoding, score)
        for (name, _, answer), encoding, score in zip(pairs, encodings, scores, strict=True)
    )
    skipped = tuple(
        f"{name} ({answer.reason})"
        for (name, _), answer in zip(chats, expected, strict=True)
        if isinstance(answer, NotScored)
    )
    return VerifyReport(scorer.info, rows, skipped, bound_ulp(scorer.info))


def _with_steps(chat: Chat | ChatWithTools, head: Head | None) -> Chat | ChatWithTools:
    """`chat` with each answer as one step, for a model that scores steps."""
    if head is None or not head.step_ending:
        return chat
    if isinstance(chat, ChatWithTools):
        return replace(chat, messages=cast(Chat, _with_steps(chat.messages, head)))
    return [
        {**message, "content": message["content"] + head.step_ending}
        if message["role"] == "assistant"
        else message
        for message in chat
    ]


def require_parity(config: EngineConfig) -> VerifyReport:
    """`verify`, for the start of a server: raises ModelRefused where it does not pass."""
    report = verify(config)
    if not report.passed:
        raise ModelRefused(
            f"the rewards of {config.model!r} differ from the plain pipeline's: "
            f"{'; '.join(report.findings)}. Compare them chat by chat with `reward-cluster "
            "verify`, or serve without verify_at_start"
        )
    return report


def bound_ulp(info: ModelInfo) -> float:
    """How far a right engine may be from the pipeline, in ulps at the largest reward.

    `reference` on a CPU runs the pipeline's own kernels on the same shapes: 0, bit-equal.
    Elsewhere the order of sums and the arithmetic's dtype differ, and the pipeline's own rounding
    noise remains.
    """
    exact = info.numerics == "reference" and info.device == "cpu"
    return 0.0 if exact else NOISE_ULP[info.dtype]


def _forward_in_words(info: ModelInfo) -> str:
    if info.not_packed:
        return f"scored by its own forward, one chat at a time, as {info.not_packed}"
    if info.forward == "own":
        return "scored by its own forward, one chat at a time"
    alone = ", one chat per forward" if info.forward == "alone" else ""
    return f"packed{alone}: proven at load against the model's own forward"


def _row(
    name: str,
    expected: PipelineReward,
    encoding: Encoding | RewardError,
    score: Score | RewardError,
) -> VerifyRow:
    n_tokens = len(expected.input_ids)
    if isinstance(encoding, RewardError):
        return VerifyRow(name, n_tokens, problem=encoding.message)
    same_ids = encoding.input_ids.tolist() == list(expected.input_ids)
    if isinstance(score, RewardError):
        return VerifyRow(name, n_tokens, same_ids, problem=score.message)
    if not math.isfinite(expected.reward):
        problem = f"the pipeline answers {expected.reward}"
        return VerifyRow(name, n_tokens, same_ids, problem=problem)
    return VerifyRow(name, n_tokens, same_ids, expected.reward, score.reward)


# Parity chats: the fixed set of short, long, multi-turn, system and grouped conversations, other
# scripts, a prompt shared by a group, an exact duplicate, a chat that ends on the user, thoughts,
# tools, repeated roles and empty turns.


def _chat(*turns: str, system: str | None = None) -> list[Message]:
    """Turns by user and assistant in alternation."""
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
_THOUGHT = "<think>\n12*3 is 36.\n</think>\n\n36."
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
_CALLED: list[Message] = [
    Message(role="user", content="Is it high tide in Calais?"),
    Message(role="assistant", content="", tool_calls=[_CALL]),
]

CHATS: tuple[tuple[str, Chat | ChatWithTools], ...] = (
    ("one word", _chat("Hi", "Hello!")),
    ("sum", _chat("What is 2+2?", "4")),
    (
        "ends on the user",
        _chat(
            "Hello, how are you?",
            "I'm doing great. How can I help you today?",
            "I'd like to show off how chat templating works!",
        ),
    ),
    ("system", _chat("Name a noble gas.", "Argon.", system="Answer in one word.")),
    ("other scripts", _chat("你好 🙂 Как дела?", "Спасибо, хорошо! नमस्ते — ça va ? \u202eabc")),
    ("spaces to trim", _chat("  What is the capital of Peru? \n", "\n Lima. \n\n")),
    (
        "group, good",
        _chat(
            _QUESTION,
            "Dear Ms Okafor, the heating in flat 4 has not worked since the 2nd. Please have it "
            "mended by Friday the 20th. I would be glad to let the technician in at any time.",
        ),
    ),
    ("group, curt", _chat(_QUESTION, "Fix the heating now.")),
    ("group, off topic", _chat(_QUESTION, "Bananas are rich in potassium and taste of summer.")),
    ("duplicate", _chat(_QUESTION, "Fix the heating now.")),
    (
        "many turns",
        _chat(*(f"And what is {n} times {n}?" if n % 2 else f"{n * n - 1}." for n in range(1, 13))),
    ),
    ("code", _chat("Reverse a list in Python.", "```python\nitems[::-1]\n```\n\n\tor `reversed`.")),
    ("long prompt", _chat(_STORY * 12 + "\n\nHow many children are there?", "Three.")),
    ("long answer", _chat("Tell me a story about a ferry.", _STORY * 16)),
    ("thought", _chat("What is 12*3?", _THOUGHT)),
    ("earlier thought", _chat("What is 12*3?", _THOUGHT, "Are you sure?", "Yes.")),
    (
        "thought as a field",
        [
            Message(role="user", content="What is 12*3?"),
            Message(role="assistant", content="36.", reasoning_content="12*3 is 36."),
        ],
    ),
    ("repeated roles", [*_chat("Hi"), *_chat("Are you there?", "Yes."), *_chat("Good.")]),
    ("empty turns", _chat("", "Hello!", "", "")),
    ("tool call", ChatWithTools(_CALLED, [_TOOL])),
    (
        "tool result",
        ChatWithTools(
            [
                *_CALLED,
                Message(
                    role="tool", content="High at 14:20", tool_call_id="tide00001", name="tide_at"
                ),
                Message(role="assistant", content="Yes, at 14:20."),
            ],
            [_TOOL],
        ),
    ),
)


# The model card's pipeline, as it has to be written for transformers 5.
#
# `tokenizer.apply_chat_template(chat, tokenize=False).replace(bos, "")` through the text
# classification pipeline, one chat at a time, `top_k=None`, raw logits. What every claim of parity
# is measured against; shares no code with the engine beyond where the files are.


@dataclass(frozen=True, slots=True)
class PipelineReward:
    """input_ids: what the pipeline's tokenizer made of the chat, BOS included, up to the token
    that its head reads."""

    reward: float
    input_ids: tuple[int, ...]


@dataclass(frozen=True, slots=True)
class NotScored:
    """The model does not take this chat: its template refuses it, say for want of a system role or
    of tools, or it is longer than the model's context."""

    reason: str


class CardPipeline:
    """The plain pipeline over `config`'s model, in `config.dtype`, on `config.device`.

    For a described head, which the pipeline does not know, transformers' body alone, a chat at a
    time, and the engine's own layers behind it.
    """

    def __init__(self, config: EngineConfig) -> None:
        found = load_config(config)
        self._max_tokens = longest(found.get_text_config(), config.max_tokens)
        self._pad_id = found.get_text_config().pad_token_id
        self._tokenizer = load_tokenizer(config)
        self._reader: HeadReader | None = None
        if head := described_head(config):
            self._reader = HeadReader(head, partial(ids_of, self._tokenizer))
            self._template = ChatTemplate(self._tokenizer, [head.step_ending])
            device = resolve_device(config.device)
            self._module = load_module(config, getattr(torch, config.dtype), device).eval()
        else:
            self._pipe = self._pipeline(config, found)

    def _pipeline(self, config: EngineConfig, found: Any) -> Any:
        from transformers import AutoModelForSequenceClassification, pipeline

        register_classifier(found)
        options = {"dtype": getattr(torch, config.dtype), **pretrained_options(config)}
        model: Any = locate(config.model)
        base = base_of(config)
        if base is not None or head_of(config) != "score":
            # By its name the pipeline would find another head, or the labels of an adapter's base.
            model = AutoModelForSequenceClassification.from_pretrained(
                model, config=found, key_mapping=renamings(base or config), **options
            )
        return pipeline(
            "text-classification",
            model=model,
            config=found,
            device=resolve_device(config.device),
            tokenizer=self._tokenizer,
            **options,
        )

    def reward(self, chat: Chat | ChatWithTools) -> PipelineReward | NotScored:
        """The card's number for one chat."""
        by_template = self._reader is not None and self._reader.head.bos == "template"
        try:
            text = self._render(chat, by_template)
        except Exception as error:  # templates raise what they like
            return NotScored(f"refused by the model's template: {error}")
        if isinstance(chat, ChatWithTools) and not _shows_tools(text, chat):
            return NotScored("the model's template leaves out the tools or their calls")
        ids = self._tokenizer(text, add_special_tokens=not by_template)["input_ids"]
        prompt_len = 0
        if self._reader is not None:
            ids += ids_of(self._tokenizer, self._reader.head.closing)
            prompt_len = self._template.prompt_len(np.array(ids, np.int32))
            if self._reader.head.lines:
                ids, prompt_len = self._by_line(cast(Chat, chat))
        if len(ids) > self._max_tokens:
            return NotScored(f"{len(ids)} tokens, at most {self._max_tokens}")
        ids = ids[: last_read(ids, self._pad_id) + 1]
        if self._reader is not None:
            try:
                return PipelineReward(self._read(self._reader, ids, prompt_len), tuple(ids))
            except InvalidInput as error:
                return NotScored(error.message)
        output = self._pipe(text, top_k=None, function_to_apply="none", batch_size=1)
        return PipelineReward(output[0]["score"], tuple(ids))

    def _by_line(self, chat: Chat) -> tuple[list[int], int]:
        """The ids of a question and of each line of its answer, and how many are the question's."""
        question, answer = (message["content"] for message in chat)
        bos, texts = self._tokenizer.bos_token_id, [f"{question}\n"]
        for line in answer.split("\n"):
            texts += [line, "\n"]
        parts = [self._tokenizer(text, add_special_tokens=False)["input_ids"] for text in texts]
        begun = ([] if bos is None else [bos]) + parts[0]
        return begun + [id_ for part in parts[1:] for id_ in part], len(begun)

    @torch.inference_mode()
    def _read(self, reader: HeadReader, ids: Sequence[int], prompt_len: int) -> float:
        """By a described head."""
        at = reader.places(np.array(ids, np.int32), prompt_len)
        ids_1T = torch.tensor([ids], device=self._module.device)
        hidden_TD = self._module.base_model(ids_1T, use_cache=False).last_hidden_state[0]
        head: RewardHead = self._module.score
        outputs_RK, gate_GD = head(hidden_TD)[at.outputs], hidden_TD[at.gates]
        gate_GK = head.gate(gate_GD) if head.gate else gate_GD
        return head.reading(
            outputs_RK.double().numpy(force=True), gate_GK.double().numpy(force=True)
        ).reward

    def rewards(self, chats: Sequence[Chat | ChatWithTools]) -> list[PipelineReward | NotScored]:
        """One chat after another."""
        return [self.reward(chat) for chat in chats]

    def _render(self, chat: Chat | ChatWithTools, keep_bos: bool) -> str:
        tokenizer = self._tokenizer
        whole = chat if isinstance(chat, ChatWithTools) else ChatWithTools(chat)
        text = cast(
            str,
            tokenizer.apply_chat_template(
                list(whole.messages),
                tools=list(whole.tools) or None,
                tokenize=False,
                add_generation_prompt=False,
                **whole.template_kwargs,
            ),
        )
        bos = None if keep_bos else tokenizer.bos_token
        return text.replace(bos, "") if bos else text


def _shows_tools(text: str, chat: ChatWithTools) -> bool:
    """Whether the text has each tool, call and result, as often as the chat."""
    calls = [call for message in chat.messages for call in message.get("tool_calls", ())]
    names = [one["function"]["name"] for one in (*chat.tools, *calls)]
    results = [message["content"] for message in chat.messages if message["role"] == "tool"]
    return all(text.count(word) >= names.count(word) for word in names) and all(
        result in text for result in results
    )
