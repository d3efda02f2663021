"""A fixed corpus gets the results that the releases gave, except where the changelog says so.

The corpus is in `tests/support/behaviour`. The folder `behaviour` next to this file holds:

    VERSION.json      what that release's own code gave, if the previous release gave another result
    unreleased.json   the same for the working tree
    changes.toml      the intended differences, each with its release or its entry in the changelog
    record.py         writes the JSON files

At a release, rename the changelog's heading "Unreleased", and run `record.py VERSION HEAD` and then
`record.py`. Once it has been published, add it to `tests/support/releases.txt`.
Then set `RELEASED_SCORING_VERSION` below.
When a release's notes leave the changelog, give its entries in `changes.toml` a `release`, and move
the steps that users must still take to `ops/docs/upgrading.md`.
After adding a case, record every release again, oldest first.
"""

import re
import tomllib
from pathlib import Path

import pytest
from support.behaviour.corpus import AREAS, compute_results
from support.behaviour.records import read_records
from support.releases import COMMITS

from cluster import __version__
from cluster.types import SCORING_VERSION

UNRECORDED = re.compile(r"0\.1\.0|.*\.dev\d+")
VERSIONS = [each for each in {**COMMITS, __version__: "HEAD"} if not UNRECORDED.fullmatch(each)]
"""The releases whose results are recorded, including one that is about to be published."""
RELEASED_SCORING_VERSION = 10
"""The highest scoring version of the latest release."""
FOLDER = Path(__file__).parent / "behaviour"
CHANGELOG = Path(__file__).parents[2] / "ops/docs/changelog.md"
RECORDS = read_records(FOLDER)
CHANGES = tomllib.loads((FOLDER / "changes.toml").read_text("utf-8"))
HOW_TO_ACCEPT = """
Fix each regression. If a difference is a correction:
  1. Describe it in ops/docs/changelog.md, under "Unreleased".
  2. Add an entry to tests/release/behaviour/changes.toml, in which `*` matches any text:
       [[change]]
       changelog = "a few words that occur only in that entry of the changelog"
       cases = ["ids: response analysis*"]
  3. Run `python tests/release/behaviour/record.py`, and commit unreleased.json."""


def matches(pattern, name):
    regex = re.escape(pattern).replace(r"\*\*", "[*]").replace(r"\*", ".*")
    return re.fullmatch(regex, name, re.DOTALL)


def find_version(change):
    """Return the release that a change names, or whose section of the changelog has it."""
    if "release" in change:
        assert change["release"] in COMMITS, f"{change['release']} is not a published release"
        return change["release"]
    sections = re.split(r"(?m)^## ", CHANGELOG.read_text("utf-8"))
    found = [s.split()[0].lower() for s in sections if change["changelog"] in " ".join(s.split())]
    assert len(found) == 1, f"{change['changelog']!r} must be in one section of {CHANGELOG.name}"
    return found[0]


def fail_on_differences(names, before, now):
    lines = [
        f"{name!r}\n    was: {before.get(name)!r}\n    now: {now.get(name)!r}" for name in names
    ]
    if lines:
        pytest.fail("\n".join([*lines, HOW_TO_ACCEPT]), pytrace=False)


@pytest.mark.parametrize("area", AREAS)
def test_each_result_is_the_recorded_one(area):
    before = {n: result for n, result in RECORDS["unreleased"].items() if n.startswith(f"{area}: ")}
    now = compute_results(area)
    fail_on_differences([n for n in before | now if before.get(n) != now.get(n)], before, now)


@pytest.mark.parametrize("version", VERSIONS)
def test_each_difference_from_a_release_is_in_the_changelog(version):
    before = RECORDS[version]
    now = RECORDS["unreleased"]
    versions = list(RECORDS)
    later = versions[versions.index(version) + 1 :]
    patterns = [p for c in CHANGES["change"] if find_version(c) in later for p in c["cases"]]
    changed = [name for name in before if before[name] != now[name]]
    unlisted = [name for name in changed if not any(matches(p, name) for p in patterns)]
    fail_on_differences(unlisted, before, now)


def test_each_listed_case_changed_in_the_release_that_describes_it():
    versions = list(RECORDS)
    assert versions[:-1] == VERSIONS
    for change in CHANGES["change"]:
        index = versions.index(find_version(change))
        before, after = (RECORDS[version] for version in versions[index - 1 : index + 1])
        changed = [name for name in before if before[name] != after[name]]
        for pattern in change["cases"]:
            assert any(matches(pattern, name) for name in changed), f"remove {pattern!r}"


def test_a_correction_raises_the_scoring_version():
    *_, latest, now = RECORDS.values()
    assert now == latest or SCORING_VERSION > RELEASED_SCORING_VERSION


def test_each_case_was_recorded_for_the_latest_release():
    *_, latest, now = RECORDS.values()
    assert latest.keys() == now.keys(), "run `record.py VERSION COMMIT` for each release"
