"""Decides whether a sample caused a failure, and may therefore get a substitute.

This package runs in the process that calls the functions and judges, which is `Rewards` in a
service. It is in the layer `rewards`, and may import the layers below that; see `cluster`.

A sample is blamed only on evidence, which is usually a *control*: another input that succeeds while
the sample keeps failing. Each procedure receives a callable that scores one input. Their
differences change rewards, and `tests/rewards/test_blame.py` records their decisions.

| failure               | module           | repetitions         | after a chance recovery   |
|-----------------------|------------------|---------------------|---------------------------|
| hang or crash         | `functions`      | once after controls |                           |
| ValueError            | `functions`      | three               |                           |
| RecursionError        | `functions`      | none                |                           |
| 502 or 504            | `gateway`        | three               | ten, for 600 s            |
| no verdict            | `judges`         | `attempts` in all   |                           |
| unknown finish reason | `judges`         | at least three      | no blame, for 64 verdicts |
| unexplained 400       | `judges`         | `attempts` in all   |                           |
| other rejection       | `judges`         | none                |                           |
| endless reply         | `endless`        | three, and probes   | ten, for good             |
| overflow              | `length_control` | none                |                           |

A function's procedure is chosen by its error's `kind`, which its worker process sets.
"""
