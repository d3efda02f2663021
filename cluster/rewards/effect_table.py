"""The effects of rewards as a table of text."""

from __future__ import annotations

from collections.abc import Mapping

from cluster.errors import escape_controls
from cluster.rewards.effect import LABELS, REST, TOTAL, TRAINER, Effects

_HEADS = ("reward", "influence (GRPO)", "only centred", "agreement", "clipped", "substitutes")


def format_effects(effects: Effects) -> list[str]:
    """Return a line for the trainer's own reward, each component and the service's total."""
    components = [name for name in effects if name not in (TRAINER, REST, TOTAL)]
    if not components and not has_trainer_reward(effects):
        return []  # A lone reward has all the influence.
    names = [name for name in (TRAINER, *components, REST, TOTAL) if name in effects]
    rows = [_HEADS, *(_format_cells(name, effects[name]) for name in names)]
    widths = [max(map(len, column)) for column in zip(*rows, strict=True)]
    lines = []
    for label, *cells in rows:
        padded = [cell.rjust(width) for cell, width in zip(cells, widths[1:], strict=True)]
        lines.append("  ".join([label.ljust(widths[0]), *padded]))
    return lines


def has_trainer_reward(effects: Effects) -> bool:
    return "n_pairs" in effects.get(TOTAL, {})


def _format_cells(name: str, figures: Mapping[str, float]) -> tuple[str, str, str, str, str, str]:
    def show(figure: str, form: str = "z.1%") -> str:
        return format(figures[figure], form) if figure in figures else "-"

    label = "service's total" if name == TOTAL else LABELS.get(name, name)
    agreement = show("agreement")
    if "agreement" in figures:
        agreement += f" of {figures['n_pairs']:,.0f} pairs"
    return (
        escape_controls(label),
        show("influence"),
        show("centred_influence"),
        agreement,
        show("clipped"),
        show("n_substituted", ",.0f"),
    )
