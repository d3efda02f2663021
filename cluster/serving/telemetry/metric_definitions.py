"""Names, types and descriptions of the service's Prometheus metrics.

Ray exports each metric with the prefix `ray_` and Serve's labels `application`, `deployment` and
`replica`. Rewards can be negative, which Ray's histograms do not support, so their distribution is
exported as gauges over a sliding window.
"""

from __future__ import annotations

from dataclasses import dataclass
from typing import Literal


@dataclass(frozen=True, slots=True)
class Metric:
    """The definition of one metric.

    Attributes:
        tags: The names of its labels.
        buckets: The upper bounds of a histogram's buckets.
    """

    kind: Literal["counter", "gauge", "histogram"]
    name: str
    description: str
    tags: tuple[str, ...] = ()
    buckets: tuple[float, ...] = ()


SECONDS_BUCKETS = (
    0.001,
    0.0025,
    0.005,
    0.01,
    0.025,
    0.05,
    0.1,
    0.25,
    0.5,
    1.0,
    2.5,
    5.0,
    10.0,
    30.0,
    60.0,
)
FRACTION_BUCKETS = (0.05, 0.1, 0.2, 0.3, 0.4, 0.5, 0.6, 0.7, 0.8, 0.9, 1.0)
REWARD_WINDOW_SIZE = 8192
"""The number of recent rewards from which their mean, deviation and quantiles are computed."""

QUEUED_ITEMS = Metric("gauge", "reward_queued_items", "Sequences in the batcher's queue.")
QUEUED_TOKENS = Metric("gauge", "reward_queued_tokens", "Tokens in the batcher's queue.")
BATCH_FILL = Metric(
    "histogram",
    "reward_batch_fill",
    "Fraction of the token budget used by a batch.",
    buckets=FRACTION_BUCKETS,
)
SAVED_SHARE = Metric(
    "gauge",
    "reward_prefix_saved_share",
    "Fraction of the last batch's tokens saved by prefix sharing.",
)
SCORED_ITEMS = Metric("counter", "reward_scored_items", "Sequences scored.")
SCORED_TOKENS = Metric("counter", "reward_scored_tokens", "Tokens scored.")
SAVED_TOKENS = Metric(
    "counter", "reward_prefix_saved_tokens", "Tokens saved by prefix sharing within batches."
)
FORWARD_S = Metric(
    "histogram", "reward_forward_seconds", "Duration of a forward pass.", buckets=SECONDS_BUCKETS
)
QUEUE_S = Metric(
    "histogram",
    "reward_queue_seconds",
    "Longest queue time in each batch.",
    buckets=SECONDS_BUCKETS,
)
OLDEST_S = Metric(
    "gauge", "reward_oldest_item_seconds", "Age of the oldest item that is queued or in flight."
)
SINCE_DISPATCH_S = Metric(
    "gauge", "reward_since_dispatch_seconds", "Seconds since a batch was last sent to a replica."
)
UNRESPONSIVE = Metric(
    "gauge",
    "reward_struck_replicas",
    "Replicas that get no batches because they are unresponsive or suspended.",
)
ERRORS = Metric("counter", "reward_errors", "Failed items and calls, by error code.", ("code",))
RETRIES = Metric("counter", "reward_batch_retries", "Batches that were retried or hedged.")
ASLEEP = Metric("gauge", "reward_asleep", "1 while the service is in sleep mode, otherwise 0.")
WEIGHTS_REFUSED = Metric(
    "gauge",
    "reward_weights_refused",
    "1 while a replica serves its previous model because the newly deployed one failed to load.",
)
FAULTY_REPLICA = Metric(
    "gauge",
    "reward_faulty_replica",
    "1 for an hour after a replica has failed the known-answer check. The series whose labels are "
    "`none` is always 0.",
    ("faulty_replica", "faulty_node", "faulty_gpu", "last_good_check"),
)
REWARD_MEAN = Metric("gauge", "reward_mean", f"Mean of the last {REWARD_WINDOW_SIZE} rewards.")
REWARD_STD = Metric(
    "gauge", "reward_std", f"Standard deviation of the last {REWARD_WINDOW_SIZE} rewards."
)
REWARD_QUANTILE = Metric(
    "gauge",
    "reward_quantile",
    f"Quantiles of the last {REWARD_WINDOW_SIZE} rewards.",
    ("quantile",),
)
ALL = (
    QUEUED_ITEMS,
    QUEUED_TOKENS,
    BATCH_FILL,
    SAVED_SHARE,
    SCORED_ITEMS,
    SCORED_TOKENS,
    SAVED_TOKENS,
    FORWARD_S,
    QUEUE_S,
    OLDEST_S,
    SINCE_DISPATCH_S,
    UNRESPONSIVE,
    ERRORS,
    RETRIES,
    ASLEEP,
    WEIGHTS_REFUSED,
    FAULTY_REPLICA,
    REWARD_MEAN,
    REWARD_STD,
    REWARD_QUANTILE,
)


# Metrics of the components of a composite reward.

COMPONENT_ERRORS = Metric(
    "counter",
    "reward_component_errors",
    "Failures of a rule, reward function or judge, by error code.",
    ("reward", "code"),
)
SUBSTITUTIONS = Metric(
    "counter",
    "reward_substitutions",
    "Failed rewards that were replaced by a configured substitute.",
    ("reward",),
)
JUDGE_TOKENS = Metric(
    "counter",
    "reward_judge_tokens",
    "Input (kind=read) and output (kind=written) tokens of LLM judges.",
    ("reward", "kind"),
)
COMPONENT_MEAN = Metric(
    "gauge", "reward_component_mean", "Mean of a reward in the latest training step.", ("reward",)
)
COMPONENT_STD = Metric(
    "gauge",
    "reward_component_std",
    "Standard deviation of a reward in the latest training step. 0 means no training signal.",
    ("reward",),
)
COMPONENT_SATURATION = Metric(
    "gauge",
    "reward_component_saturation",
    "Fraction of responses with a reward's highest value. Near 1, the reward is saturated.",
    ("reward",),
)
COMPONENT_BY_LENGTH = Metric(
    "gauge",
    "reward_component_length_correlation",
    "Correlation of a reward with response length. Near 1, the reward favors longer responses.",
    ("reward",),
)
COMPONENT_BY_REPETITION = Metric(
    "gauge",
    "reward_component_repetition_correlation",
    "Correlation of a reward with the fraction of repeated word n-grams in the response.",
    ("reward",),
)
COMPONENT_AGREEMENT = Metric(
    "gauge",
    "reward_component_agreement",
    "Correlation of two rewards. Below 0, they conflict.",
    ("reward", "other"),
)
COMPONENT_METRICS = (
    COMPONENT_ERRORS,
    SUBSTITUTIONS,
    JUDGE_TOKENS,
    COMPONENT_MEAN,
    COMPONENT_STD,
    COMPONENT_SATURATION,
    COMPONENT_BY_LENGTH,
    COMPONENT_BY_REPETITION,
    COMPONENT_AGREEMENT,
)


PROMPT_HITS = Metric("counter", "reward_prompt_cache_hits", "Prompts found in the prefix cache.")
PROMPT_MISSES = Metric(
    "counter", "reward_prompt_cache_misses", "Prompts not found in the prefix cache."
)
PROMPT_HIT_TOKENS = Metric(
    "counter", "reward_prompt_cache_hit_tokens", "Tokens saved by the prefix cache."
)
PROMPT_BYTES = Metric("gauge", "reward_prompt_cache_bytes", "Size of the prefix cache (KV cache).")
PROMPT_METRICS = (PROMPT_HITS, PROMPT_MISSES, PROMPT_HIT_TOKENS, PROMPT_BYTES)


# Metrics of the autoscaling policy. Every batcher exports the same values, so totals are gauges.

TARGET_REPLICAS = Metric("gauge", "reward_target_replicas", "Replicas that are requested.")
REPLICA_START_S = Metric(
    "gauge",
    "reward_replica_start_seconds",
    "Expected time from the request for a replica until it runs, including a new node.",
)
GPU_S_HELD = Metric(
    "gauge", "reward_gpu_seconds_held", "Total GPU-seconds of the requested replicas."
)
GPU_S_USED = Metric("gauge", "reward_gpu_seconds_used", "Total GPU-seconds of forward passes.")
_BY_JOB = ("training_job",)  # Prometheus sets the label `job` itself.
JOB_PERIOD_S = Metric(
    "gauge", "reward_job_period_seconds", "Time from one step of a job to the next.", _BY_JOB
)
JOB_NEXT_BURST_S = Metric(
    "gauge", "reward_job_next_burst_seconds", "Time until a job's next step is expected.", _BY_JOB
)
JOB_LAST_WAITED_S = Metric(
    "gauge", "reward_job_step_wait_seconds", "Time that a job's latest step has waited.", _BY_JOB
)
JOB_WAITED_S = Metric(
    "gauge", "reward_job_waited_seconds", "Total time that a job has waited.", _BY_JOB
)
JOB_GPU_S_HELD = Metric(
    "gauge", "reward_job_gpu_seconds_held", "A job's share of the GPU-seconds held.", _BY_JOB
)
JOB_GPU_S_USED = Metric(
    "gauge", "reward_job_gpu_seconds_used", "Total GPU-seconds of a job's tokens.", _BY_JOB
)
AUTOSCALING_METRICS = (
    TARGET_REPLICAS,
    REPLICA_START_S,
    GPU_S_HELD,
    GPU_S_USED,
    JOB_PERIOD_S,
    JOB_NEXT_BURST_S,
    JOB_LAST_WAITED_S,
    JOB_WAITED_S,
    JOB_GPU_S_HELD,
    JOB_GPU_S_USED,
)
