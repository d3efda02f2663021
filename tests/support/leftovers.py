"""Removes what a failed test has left on the shared Ray, so that it fails no other test."""

from contextlib import suppress
from functools import partial

import pytest

FAILED = pytest.StashKey[bool]()


def list_removers(cluster):
    """Return a function that removes each application, placement group, actor and added node."""
    import ray
    from ray import serve
    from ray.util.placement_group import PlacementGroup

    def kill(entry):
        with suppress(ValueError):  # It has ended with its application.
            ray.kill(ray.get_actor(**entry))

    found = {("app", name): partial(serve.delete, name) for name in serve.status().applications}
    for id_, group in ray.util.placement_group_table().items():
        if group["state"] != "REMOVED" and not group["name"].startswith("SERVE_"):
            handle = PlacementGroup(ray.PlacementGroupID.from_hex(id_))
            found["group", id_] = partial(ray.util.remove_placement_group, handle)
    for entry in ray.util.list_named_actors(all_namespaces=True):
        if entry["namespace"] != "serve":
            found["actor", entry["name"]] = partial(kill, entry)
    for node in cluster.worker_nodes:
        found["node", node.unique_id] = partial(cluster.remove_node, node)
    return found


@pytest.hookimpl(wrapper=True)
def pytest_runtest_makereport(item):
    report = yield
    if report.failed:
        item.stash[FAILED] = True
    return report


@pytest.fixture(autouse=True)
def _remove_leftovers(request):
    """Fixtures of a wider scope are set up before this one, so what they provide is kept."""
    if "ray_cluster" not in request.fixturenames:
        yield
        # tests/conftest.py stops the shared Ray only after a test that names it before it runs.
        is_late = "ray_cluster" in request.fixturenames
        assert not is_late, "make `ray_cluster` an argument of the test, or of one of its fixtures"
        return
    cluster = request.getfixturevalue("ray_cluster")
    before = list_removers(cluster)
    yield
    if FAILED in request.node.stash:
        for key, remove in list_removers(cluster).items():
            if key not in before:
                remove()
