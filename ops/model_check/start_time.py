"""Measure the CPU time of each phase of a replica's start, including that of child processes."""

#     OMP_NUM_THREADS=1 python ops/model_check/start_time.py MODEL
#
# The table has the CPU seconds of one run each (2026-12-26, AMD EPYC with AVX-512, shared with
# other work, so a phase varies by a second or two). The first model is SmolLM2-135M-Instruct with a
# random head, in bfloat16. The second has random weights, three layers of width 2,048 and 128,256
# tokens in its vocabulary. It ran with AVX2 only, and so in float32.
#
# phase                                           SmolLM2-135M  wide model, AVX2
# ----------------------------------------------  ------------  ----------------
# Imports of Ray Serve and this package           2.0           2.5
# Imports of torch and Transformers, tokenizer    6.2           6.3
# Weights                                         0.3           2.5
# Comparison with Transformers                    0.6           2.3
# Kernel checks, weight layout, batch invariance  1.2           21.8
# Warm-up, prefix cache check                     0.2           2.2
# Total                                           10.6          37.6
#
# Every replica runs the self-checks on its own device. They use a model's first layers, so their
# time grows with its width. The download is not included, nor are the few seconds in which the
# first replica on a machine compiles the CPU kernels. A shared `HF_HOME` avoids the former.

import argparse
import logging
import os
import resource
from importlib import import_module

PHASES = {
    "Loading ": "imports of torch and Transformers, tokenizer",
    "Comparing ": "weights",
    "Selecting ": "comparison with Transformers",
    "Warming ": "kernel checks, weight layout, batch invariance",
    "Loaded ": "warm-up, prefix cache check",
}
"""Maps the start of each progress message of the engine to the phase that it ends."""
CHATS = [("What is 2 + 2?", "It is 4."), ("Name a colour.", "Blue, like the sea. " * 10)]


class Stopwatch(logging.Handler):
    """Prints the CPU seconds of each phase when it ends."""

    def __init__(self) -> None:
        super().__init__()
        self.total_s = 0.0

    def emit(self, record: logging.LogRecord) -> None:
        for start, phase in PHASES.items():
            if record.getMessage().startswith(start):
                self.end(phase)

    def end(self, phase: str) -> None:
        before = self.total_s
        self.total_s = sum(os.times()[:4])
        print(f"{self.total_s - before:6.1f} s  {phase}", flush=True)


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("model", help="a reward model: a Hub name, a folder or `tiny`")
    parser.add_argument("--device", default="cpu")
    args = parser.parse_args()
    stopwatch = Stopwatch()
    import_module("cluster.serving.replica.replica")
    stopwatch.end("imports of Ray Serve and this package")

    from cluster import EngineConfig
    from cluster.engine import progress
    from cluster.serving.replica.backends import EngineFactory

    progress.log.setLevel(logging.INFO)
    progress.log.addHandler(stopwatch)
    factory = EngineFactory()
    engine = factory(factory.fetch(EngineConfig(model=args.model, device=args.device)))
    peak_gib = resource.getrusage(resource.RUSAGE_SELF).ru_maxrss / 2**20
    print(f"{stopwatch.total_s:6.1f} s  in total, with at most {peak_gib:.1f} GiB")
    print(engine.info.execution_plan, *engine.info.fallbacks, sep="\n")
    encodings = engine.encoder.encode_all(CHATS)  # type: ignore[attr-defined]
    print("rewards:", *(getattr(score, "reward", score) for score in engine.score(encodings)))


if __name__ == "__main__":
    main()
