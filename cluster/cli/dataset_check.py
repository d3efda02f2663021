"""The options with which `serve --check` checks a dataset's references."""

from __future__ import annotations

from collections.abc import Iterable, Sequence

import click

from cluster.cli.messages import echo
from cluster.config import ClusterConfig

dataset_option = click.option(
    "--dataset",
    metavar="IN",
    help="With --check, list the rows of this file or Hub dataset whose reference the rules cannot "
    "use, or can compare only as text. The exit status is 1 if a row is unusable.",
)
dataset_field_option = click.option(
    "--dataset-field",
    "dataset_fields",
    multiple=True,
    metavar="FIELD=COLUMN",
    help="Column of --dataset that the trainer sends as FIELD, as in answer=label. Repeatable.",
)


def check_dataset(source: str, fields: Sequence[str], configs: Iterable[ClusterConfig]) -> bool:
    """Print the findings for each application's rules, and return whether every row is usable."""
    from cluster.offline.reference_check import ReferenceChecker
    from cluster.rewards.plan import RewardPlan

    columns = {name: column for name, _, column in (each.partition("=") for each in fields)}
    plans = filter(None, map(RewardPlan.from_config, configs))
    checkers = [each for plan in plans if (each := ReferenceChecker(plan, columns)).rules]
    if not checkers:
        raise click.UsageError(
            "--dataset checks the references of the rules `math` and `exact`, but the config has "
            "neither; add one to `rewards`"
        )
    known = {name for checker in checkers for name in checker.fields}
    if not (columns.keys() <= known and all(columns.values())):
        raise click.UsageError(
            f"--dataset-field takes FIELD=COLUMN, where FIELD is {' or '.join(sorted(known))}"
        )
    verdicts = [checker.check(source, echo) for checker in checkers]
    return all(verdicts)
