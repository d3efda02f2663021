"""The parity check (`verify`), which compares the engine with plain Transformers on fixed chats.

The Transformers reference is loaded separately and freed before the engine loads, so the two share
no weights, ids or batch. The engine gets all chats in one call. Token ids must be equal, and
rewards may differ by at most `bound_ulp` ulp (units in the last place of the weights' dtype).

Rounding in bfloat16 hides errors of several ulp, so the two are also compared in float32, with a
bound of 2^-14 of the largest reward. If the float32 weights do not fit in memory, that comparison
is skipped and the report gives the reason. TF32 alone would exceed that bound, so neither side uses
it, nor fla's kernels in float32.

The limits allow for the pipeline's own rounding, which is most of the difference in bfloat16. The
manual's benchmarks have the measured differences.
"""

from __future__ import annotations

import gc
import math
from collections.abc import Sequence
from dataclasses import dataclass, replace
from itertools import combinations
from statistics import fmean
from typing import cast

import numpy as np

from cluster import progress
from cluster.checkpoint import resolve_bos_policy, resolve_input_format, resolve_load_dtype
from cluster.checkpoint.head_detection import resolve_custom_head
from cluster.checkpoint.heads.heads import Head
from cluster.checkpoint.model_files import download, pin
from cluster.config import EngineConfig
from cluster.encoding.ambiguities import require_trained_input
from cluster.encoding.encoder import ChatEncoder
from cluster.encoding.preview import preview_input
from cluster.engine.device.environment import set_variable
from cluster.engine.device.selection import resolve_device
from cluster.engine.kernels.attention import GPU_KERNELS
from cluster.engine.kernels.recurrence.layers import avoid_fla_in_float32
from cluster.engine.offline import OfflineScorer
from cluster.engine.startup.self_checks.trials import disable_tf32
from cluster.engine.verify.image_reference import build_test_chat
from cluster.engine.verify.parity_chats import CHATS
from cluster.engine.verify.published_scores import compare_with_published
from cluster.engine.verify.reference import NotScored, PipelineReward, Recipe, TransformersReference
from cluster.engine.weights.load_checks import require_loadable
from cluster.engine.weights.loading import check_tensors
from cluster.engine.weights.memory import estimate_weight_bytes, plan_memory, read_free_bytes
from cluster.errors import ModelRefused, RewardError
from cluster.types import Chat, ChatWithTools, Encoding, ModelInfo, Score, Stored

SIGNIFICANT_BITS = {"bfloat16": 8, "float16": 11, "float32": 24}
NOISE_ULP = {"bfloat16": 16.0, "float16": 16.0, "float32": 512.0}
"""How far the engine's reward may be from Transformers' when their kernels or precision differ, by
dtype, in ulp (units in the last place). The limits come from measured rounding noise. In bfloat16,
the rewards of random-weight Llamas of 4 to 32 layers are 11 ulp from their float32 rewards. In
float32, trained weights are noisier than random ones: for SmolLM2-135M, two attention kernels of
Transformers differ by 72 ulp."""
QUANTIZED_SHARE = 0.5
"""The largest root-mean-square change in rewards that quantization may cause, in standard
deviations of the rewards. The limit is loose: a change of this size reverses the ranking of one in
seven pairs of unrelated chats. It detects broken quantization, but passing does not prove good
quality."""
GIB = 2**30


@dataclass(frozen=True, slots=True)
class VerifyRow:
    """One test chat, scored by the Transformers reference and by the engine.

    Attributes:
        name: The name of the test chat.
        n_tokens: The chat's length in the reference's tokenization.
        same_ids: Whether the engine's token ids equal the reference's.
        pipeline: The reference's reward.
        engine: The engine's reward.
        problem: Why the chat was not scored. If it is set, both rewards are NaN.
    """

    name: str
    n_tokens: int
    same_ids: bool = False
    pipeline: float = math.nan
    engine: float = math.nan
    problem: str | None = None

    @property
    def difference(self) -> float:
        """The engine's reward minus the reference's."""
        return self.engine - self.pipeline


@dataclass(frozen=True, slots=True)
class QuantizationCost:
    """A comparison of the quantized engine with the unquantized Transformers reference.

    Attributes:
        name: The quantization method, such as `fp8`.
        rows: The chats that were compared.
    """

    name: str
    rows: tuple[VerifyRow, ...]

    @property
    def share(self) -> float:
        """The size of the quantization error, relative to how much rewards vary between chats.

        It is the root-mean-square difference between the quantized and the unquantized rewards,
        divided by the standard deviation of the unquantized ones.
        """
        rms_difference = math.sqrt(fmean(row.difference**2 for row in self.rows))
        spread = float(np.std([row.pipeline for row in self.rows]))
        return rms_difference / spread if spread else math.inf

    @property
    def passed(self) -> bool:
        """Whether quantization changes rewards by at most 0.5 of their standard deviation (RMS)."""
        return self.share <= QUANTIZED_SHARE

    @property
    def summary(self) -> str:
        """A sentence on how much quantization changes the rewards and the ranking of chats."""
        if failed := next((row for row in self.rows if row.problem), None):
            return (
                f"the {self.name} model failed to score the test chat {failed.name!r}: "
                f"{failed.problem}"
            )
        same_order = [
            (a.pipeline - b.pipeline) * (a.engine - b.engine) > 0
            for a, b in combinations(self.rows, 2)
            if a.pipeline != b.pipeline
        ]
        largest = max(abs(row.difference) for row in self.rows)
        return (
            f"{self.name} moves rewards by {self.share:.1%} of their standard deviation (root mean "
            f"square; allowed {QUANTIZED_SHARE:.0%}) and by at most {largest:.3g}; "
            f"{sum(same_order)} of {len(same_order)} pairs of chats keep their order"
        )


@dataclass(frozen=True, slots=True)
class VerifyReport(Stored):
    """The result of `verify`, which compares the engine with plain Transformers (the reference).

    Attributes:
        info: The model and settings of the engine that was checked.
        rows: The chats that were compared.
        skipped: The chats that the model does not accept, with the reasons.
        bound_ulp: The largest allowed reward difference, in ulp (units in the last place).
        float32: The report of the same comparison in float32. It is None with `numerics: reference`
            or float32 weights, or if the comparison was skipped.
        no_float32: Why the float32 comparison was skipped.
        quantized: The effect of the config's quantization. All other fields describe the
            unquantized model.
        recipes: Sentences that state how the reference tokenized the chats, and how much other
            published ways of tokenizing would change the rewards. For a known model, the last one
            compares its rewards with published scores.
        preview: Lines with the training framework, a rendered chat and the token of its reward.
    """

    info: ModelInfo
    rows: tuple[VerifyRow, ...]
    skipped: tuple[str, ...]
    bound_ulp: float
    float32: VerifyReport | None = None
    no_float32: str = ""
    quantized: QuantizationCost | None = None
    recipes: tuple[str, ...] = ()
    preview: tuple[str, ...] = ()

    @property
    def ulp(self) -> float:
        """One unit in the last place of the weights' dtype, at the largest reference reward."""
        largest = max((abs(row.pipeline) for row in self._scored), default=0.0)
        return compute_ulp(largest, self.info.dtype)

    @property
    def max_difference(self) -> float:
        """The largest absolute difference between the engine's and the reference's rewards."""
        return max((abs(row.difference) for row in self._scored), default=0.0)

    @property
    def passed(self) -> bool:
        """Whether the engine matches Transformers on every compared chat.

        Token ids must be equal and rewards within the tolerance. The float32 and quantization
        comparisons, if they were made, must pass too.
        """
        complete = bool(self.rows) and all(row.same_ids for row in self.rows)
        others = all(
            report.passed for report in (self.float32, self.quantized) if report is not None
        )
        return complete and len(self._scored) == len(self.rows) and self._is_close and others

    @property
    def rounding(self) -> tuple[float, float] | None:
        """The largest reward errors of Transformers and of the engine, in that order.

        Both are measured against Transformers' float32 rewards, so this is None if no float32
        comparison was made. The two implementations round differently, which in a mixture of
        experts can even select different experts.
        """
        if self.float32 is None or not self._scored:
            return None
        exact = {row.name: row.pipeline for row in self.float32.rows}
        pairs = [(row, exact[row.name]) for row in self._scored if row.name in exact]
        return (
            max((abs(row.pipeline - truth) for row, truth in pairs), default=0.0),
            max((abs(row.engine - truth) for row, truth in pairs), default=0.0),
        )

    @property
    def _is_close(self) -> bool:
        """Whether the engine's rewards are close enough to those of Transformers.

        Either they differ by at most the tolerance, or the engine's distance from the float32
        rewards is within that tolerance or no larger than Transformers' own distance.
        """
        if self.max_difference <= self.bound_ulp * self.ulp:
            return True
        return self.rounding is not None and self.rounding[1] <= max(
            self.rounding[0], self.bound_ulp * self.ulp
        )

    @property
    def summary(self) -> str:
        """A sentence with the largest difference and the allowed difference."""
        return (
            f"largest difference {self.max_difference:.3g} = {self.max_difference / self.ulp:.3g} "
            f"ulp, allowed {self.bound_ulp:g} ulp (1 ulp = {self.ulp:.3g}, the spacing of "
            f"{self.info.dtype} at the largest reward)"
        )

    @property
    def findings(self) -> list[str]:
        """The lines of the printed report: differences, tokenization and the forward pass used."""
        lines = [self.summary, *self.recipes, *self.preview]
        if self.float32 is not None:
            lines.append(f"in float32: {self.float32.summary}")
        if self.rounding is not None:
            pipeline, engine = self.rounding
            lines.append(
                f"largest distance from the pipeline's float32 rewards: pipeline {pipeline:.3g}, "
                f"engine {engine:.3g}"
            )
        if self.no_float32:
            lines.append(f"not compared in float32: {self.no_float32}")
        if self.quantized is not None:
            lines.append(self.quantized.summary)
        return [*lines, _describe_forward(self.info)]

    @property
    def _scored(self) -> list[VerifyRow]:
        return [row for row in self.rows if row.problem is None]


def verify(config: EngineConfig) -> VerifyReport:
    """Compare the engine's rewards with plain Transformers on a fixed set of chats.

    Transformers and the engine each load the model, one after the other. The comparison is then
    repeated in float32, unless the weights are float32 or `config.numerics` is `reference`. TF32
    is off for the whole process until the call returns.

    Args:
        config: The model and its settings. The settings `head_dtype`, `truncate` and `adapters` are
            ignored, and `bos: one` and `bos: none` are checked as `template`. Verify each adapter
            as a separate model.

    Returns:
        The report. Check its `passed` property.

    Raises:
        ModelRefused: The model cannot be loaded.
        ConfigError: A setting is invalid.
    """
    config = replace(config, head_dtype="model", truncate="error", adapters={})
    config = replace(config, answer_only=False)  # The reference gets whole chats.
    config = resolve_load_dtype(pin(config))
    if resolve_bos_policy(config) in ("one", "none"):
        config = replace(config, bos="template")
    require_loadable(config)
    plan_memory(config)
    download(config)
    check_tensors(config)
    if config.quantization:
        return _verify_quantized(config, config.quantization)
    report = _compare(config, other_recipes=True)
    gc.collect()
    if config.numerics == "reference" or config.dtype == "float32":
        return report
    attention = "auto" if config.attention in GPU_KERNELS else config.attention
    in_float32 = replace(config, dtype="float32", compute="model", attention=attention)
    needed_bytes = estimate_weight_bytes(in_float32)
    available_bytes = read_free_bytes(report.info.device)
    if needed_bytes is not None and needed_bytes > available_bytes:
        reason = (
            f"the float32 weights need {needed_bytes / GIB:.1f} GiB, but only "
            f"{available_bytes / GIB:.1f} GiB are free"
        )
        return replace(report, no_float32=reason)
    return replace(report, float32=_compare(in_float32))


def _verify_quantized(config: EngineConfig, name: str) -> VerifyReport:
    """Verify the unquantized model, and measure the effect of quantization separately.

    Quantization changes rewards so much that a tolerance wide enough for it would hide real bugs.
    """
    unquantized = replace(config, quantization=None)
    device = resolve_device(config.device)
    needed_bytes = estimate_weight_bytes(replace(unquantized, tensor_parallel=1))
    available_bytes = read_free_bytes(str(device))
    if needed_bytes is not None and needed_bytes > available_bytes:
        raise ModelRefused(
            f"cannot verify {name} quantization: the unquantized {config.dtype} reference needs "
            f"{needed_bytes / GIB:.1f} GiB, but only {available_bytes / GIB:.1f} GiB are free on "
            f"{device}. Verify on a device with more memory (`reward-cluster verify --device "
            "cpu`). To serve on this device, turn off the `verify_at_start` setting"
        )
    rows = _compare(config).rows
    return replace(verify(unquantized), quantized=QuantizationCost(name, rows) if rows else None)


@disable_tf32()
@set_variable("TORCH_ALLOW_TF32_CUBLAS_OVERRIDE", "0")  # For the ranks of tensor parallelism.
def _compare(config: EngineConfig, other_recipes: bool = False) -> VerifyReport:
    """Score the test chats with plain Transformers, then with the engine, and report on both."""
    encoder = ChatEncoder.load(config)
    require_trained_input(encoder, config)
    with_image = [("image", build_test_chat())] if config.images else []
    head = resolve_custom_head(config)
    chats = [(name, _mark_steps(chat, head)) for name, chat in (*CHATS, *with_image)]
    expected, recipes = _run_reference(config, encoder, [chat for _, chat in chats], other_recipes)
    gc.collect()  # The reference's weights must be gone before the engine loads its own.
    pairs = [
        (name, chat, result)
        for (name, chat), result in zip(chats, expected, strict=True)
        if isinstance(result, PipelineReward)
    ]
    scorer = OfflineScorer.load(config)
    encodings = scorer.encode([chat for _, chat, _ in pairs])
    if other_recipes and (sentence := compare_with_published(config, scorer)):
        recipes = (*recipes, sentence)
    with avoid_fla_in_float32(scorer._engine.model.module):  # If the engine does not pack.
        scores = scorer.score_encoded(encodings, any_head=True)
    rows = tuple(
        _compare_chat(name, result, encoding, score)
        for (name, _, result), encoding, score in zip(pairs, encodings, scores, strict=True)
    )
    skipped = tuple(
        f"{name} ({result.reason})"
        for (name, _), result in zip(chats, expected, strict=True)
        if isinstance(result, NotScored)
    )
    # A decoder's activation is computed in float64, so it is not bitwise equal to torch's.
    bound = get_bound_ulp(scorer.info) or (0.0 if config.activation == "none" else 4.0)
    preview = tuple(f"{title}: {text}" for title, text in preview_input(encoder, config).items())
    return VerifyReport(scorer.info, rows, skipped, bound, recipes=recipes, preview=preview)


def _run_reference(
    config: EngineConfig,
    encoder: ChatEncoder,
    chats: Sequence[Chat | ChatWithTools],
    other_recipes: bool,
) -> tuple[list[PipelineReward | NotScored], tuple[str, ...]]:
    """Score `chats` with plain Transformers, to get the rewards that the engine must match.

    Model cards tokenize chats in different ways (recipes). Of those that are valid for this model,
    the one that reproduces the engine's token ids for the most chats is used.

    Returns:
        The result for each chat, and sentences for the report: which recipe was used and, if
        `other_recipes` is set, how much the other recipes would change the rewards.
    """
    engine_ids = [
        tuple(encoding.input_ids.tolist()) if isinstance(encoding, Encoding) else None
        for encoding in encoder.encode_all(chats)
    ]
    reference = TransformersReference(config, encoder.max_tokens)

    def count_matches(recipe: Recipe) -> int:
        reference.recipe = recipe
        return sum(reference.encode(c) == ids for c, ids in zip(chats, engine_ids, strict=True))

    chosen = reference.recipe = max(reference.list_valid_recipes(chats), key=count_matches)
    progress.log.info("Scoring %d chats with Transformers in %s.", len(chats), config.dtype)
    expected = reference.score_all(chats)
    notes = [f"the reference tokenizes with {chosen}"]
    if (ending := resolve_input_format(config).ending) != "template":
        appended = ", and ends with the EOS token" if ending == "eos" else ""
        notes.append(f"as in the model's training, a chat loses its final newlines{appended}")
    for recipe, policy in ((Recipe.TEMPLATE, "template"), (Recipe.FSFAIRX, "strip")):
        is_unrelated = recipe is Recipe.FSFAIRX and "fsfairx" not in config.model.lower()
        if not other_recipes or is_unrelated or chosen in (recipe, Recipe.PAIR):
            continue
        reference.recipe = recipe
        differences = [
            abs(other.reward - result.reward)
            for chat, result in zip(chats, expected, strict=True)
            if isinstance(result, PipelineReward)
            and reference.encode(chat) != result.input_ids
            and isinstance(other := reference.reward(chat), PipelineReward)
        ]
        if differences:
            notes.append(
                f"{recipe} gives different token ids for {len(differences)} chats, and rewards "
                f"that differ by up to {max(differences):.3g}; if the model was trained that way, "
                f"use --bos {policy}"
            )
    return expected, tuple(notes)


def _mark_steps(chat: Chat | ChatWithTools, head: Head | None) -> Chat | ChatWithTools:
    """Append a process reward model's end-of-step marker to each assistant message.

    `chat` is returned unchanged if the reward `head` needs no such marker.
    """
    if head is None or not head.step_ending:
        return chat
    if isinstance(chat, ChatWithTools):
        return replace(chat, messages=cast(Chat, _mark_steps(chat.messages, head)))
    return [
        {**message, "content": message["content"] + head.step_ending}
        if message["role"] == "assistant"
        else message
        for message in chat
    ]


def require_parity(config: EngineConfig) -> VerifyReport:
    """Check that the engine matches plain Transformers, before a replica starts serving.

    Raises:
        ModelRefused: The comparison (`verify`) failed.
    """
    report = verify(config)
    if not report.passed:
        raise ModelRefused(
            f"the engine's rewards for {config.model!r} differ from the plain Transformers "
            f"pipeline's: {'; '.join(report.findings)}. Run `reward-cluster verify` to compare "
            "each test chat, or serve without verify_at_start"
        )
    return report


def compute_ulp(reward: float, dtype: str) -> float:
    """Return the spacing of the numbers of `dtype` around `reward`."""
    return math.ldexp(1.0, math.frexp(reward)[1] - SIGNIFICANT_BITS[dtype])


def get_bound_ulp(info: ModelInfo) -> float:
    """Return how far the engine's rewards may be from those of plain Transformers.

    The unit is the ulp (unit in the last place) of the largest reward. With `numerics: reference`
    on a CPU, both run the same kernels on the same shapes, so the result is 0. Otherwise the
    summation order and the compute dtype differ, which leaves rounding noise.
    """
    exact = info.numerics == "reference" and info.device == "cpu"
    return 0.0 if exact else NOISE_ULP[info.dtype]


def _describe_forward(info: ModelInfo) -> str:
    """Return the report's line on which forward pass the engine used."""
    if info.forward == "padded":
        return "scored by the Transformers forward pass, in padded batches of similar length"
    if info.not_packed:
        return f"scored by the Transformers fallback, one chat at a time, because {info.not_packed}"
    if info.forward == "own":
        return "scored by the Transformers forward pass, one chat at a time"
    alone = ", one chat per forward" if info.forward == "alone" else ""
    return f"packed{alone}: checked at load against the Transformers forward pass"


def _compare_chat(
    name: str,
    expected: PipelineReward,
    encoding: Encoding | RewardError,
    score: Score | RewardError,
) -> VerifyRow:
    n_tokens = len(expected.input_ids)
    if isinstance(encoding, RewardError):
        return VerifyRow(name, n_tokens, problem=encoding.message)
    same_ids = encoding.vocabulary_ids.tolist() == list(expected.input_ids)
    if isinstance(score, RewardError):
        return VerifyRow(name, n_tokens, same_ids, problem=score.message)
    if not math.isfinite(expected.reward):
        problem = f"the Transformers reference returned the non-finite reward {expected.reward}"
        return VerifyRow(name, n_tokens, same_ids, problem=problem)
    return VerifyRow(name, n_tokens, same_ids, expected.reward, score.reward)
