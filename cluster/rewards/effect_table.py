"""The effects of rewards as a table of text."""

from __future__ import annotations

from collections.abc import Mapping

from cluster.errors import escape_controls
from cluster.rewards.effect import (
    LABELS,
    REST,
    TOTAL,
    TRAINER,
    Effects,
    has_trainer_reward,
    list_unrivalled,
)

_HEADS = ("reward", "influence (GRPO)", "only centred", "agreement", "clipped", "substitutes")
_ABOUT_SUBSTITUTES = (
    "A component's agreement leaves out its substitutes. Influence and the total include them."
)
_WITHOUT_TRAINER = (
    "These figures cover only the service. To compare it with a reward of the trainer's own, use "
    "verl_turns or pass `trainer_rewards`. Under TRL or ms-swift, set log_completions, and run "
    "`reward-cluster rescore --by FUNCTION` on that log."
)


def format_effects(effects: Effects) -> list[str]:
    """Return a line for the trainer's own reward, each component and the service's total."""
    components = [name for name in effects if name not in (TRAINER, REST, TOTAL)]
    if not components and not has_trainer_reward(effects):
        return []  # A lone reward has all the influence.
    names = [name for name in (TRAINER, *components, REST, TOTAL) if name in effects]
    unrivalled = list_unrivalled(effects)
    rows = [_HEADS, *(_format_cells(name, effects[name], name in unrivalled) for name in names)]
    widths = [max(map(len, column)) for column in zip(*rows, strict=True)]
    lines = []
    for label, *cells in rows:
        padded = [cell.rjust(width) for cell, width in zip(cells, widths[1:], strict=True)]
        lines.append("  ".join([label.ljust(widths[0]), *padded]))
    if any(figures.get("n_substituted") for figures in effects.values()):
        lines.append(_ABOUT_SUBSTITUTES)
    if not has_trainer_reward(effects):
        lines.append(_WITHOUT_TRAINER)
    return lines


def _format_cells(name: str, figures: Mapping[str, float], is_unrivalled: bool) -> tuple[str, ...]:
    def show(figure: str, form: str = "z.1%") -> str:
        return format(figures[figure], form) if figure in figures else "-"

    label = "service's total" if name == TOTAL else LABELS.get(name, name)
    agreement = show("agreement")
    if "agreement" in figures:
        agreement += f" of {figures['n_pairs']:,.0f} pairs"
    return (
        escape_controls(label),
        "-" if is_unrivalled else show("influence"),
        "-" if is_unrivalled else show("centred_influence"),
        agreement,
        show("clipped"),
        show("n_substituted", ",.0f"),
    )
