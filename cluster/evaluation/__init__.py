"""Evaluation of reward models by the public suites, side by side.

Suites say how a row becomes chats and what their rewards are worth (`suites`); everything else is
shared: `run` scores the rows, `bootstrap` gives intervals, and `report` shows them.
"""

from cluster.evaluation.run import (
    Contender,
    Evaluation,
    ModelResult,
    application,
    engine,
    evaluate,
    service,
)

__all__ = [
    "Contender",
    "Evaluation",
    "ModelResult",
    "application",
    "engine",
    "evaluate",
    "service",
]
