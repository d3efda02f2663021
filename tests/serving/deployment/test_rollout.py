"""Serve reports RUNNING once the autoscaler changes its target, even in the middle of an update."""

from contextlib import nullcontext

import pytest

from cluster.serving.deployment import rollout


@pytest.mark.parametrize(
    ("matches", "is_complete", "text"),
    [
        ([True, True], True, "Replica: 2 running, 1 waiting for a GPU"),
        ([True], False, "1 running"),
        ([True, True, None], False, "1 not responding"),
        ([True, True, False], False, "1 with the old config, 1 waiting for a GPU; if this lasts"),
    ],
)
def test_enough_replicas_must_confirm_the_new_config(monkeypatch, matches, is_complete, text):
    monkeypatch.setattr(rollout, "guard_serve_call", nullcontext)
    monkeypatch.setattr(rollout, "compare_with_target", lambda *_: matches)
    replicas = [{"state": "RUNNING", "actor_name": ""}] * len(matches) + [{"state": "STARTING"}]
    config = {"autoscaling_config": {"min_replicas": 2}, "ray_actor_options": {"num_gpus": 1}}
    deployment = {
        "name": "Replica",
        "status": "UPSCALING",
        "status_trigger": "AUTOSCALING",
        "deployment_config": config,
        "target_num_replicas": len(replicas),
        "replicas": replicas,
    }
    app = {"name": "reward", "status": "RUNNING", "deployments": {"Replica": deployment}}
    progress = rollout.check_rollout(app)
    assert progress.is_complete == is_complete
    assert text in progress.remainder
