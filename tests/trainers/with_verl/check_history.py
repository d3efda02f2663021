"""The history of a verl job that is resumed after a restart of the service and of Ray."""

import json

from support.serving import until
from trainers.history import check_curve
from trainers.runs import GRPO, Run, count
from trainers.service import serving
from trainers.toy import N_VALIDATION

NAME = "+ray_kwargs.ray_init.runtime_env.env_vars.REWARD_CLUSTER_JOB=my-run"


def test_the_history_equals_the_log(tmp_path):
    def is_complete():
        last = service.get("/v1/status")["evaluations"][0]["steps"][-1]
        return (last["first"], last["n_samples"]) >= (4, N_VALIDATION)

    changes = {"args.recording": {"folder": str(tmp_path / "samples")}}
    with serving(tmp_path, changes) as service:
        run = Run(service, "history")
        log = run.start_verl(GRPO, NAME, steps=2).finish().program.log
        service.stop()

    with serving(tmp_path, changes) as service:
        run.service = service
        log += run.start_verl(GRPO, NAME, steps=4).finish().program.log
        until(is_complete)
        status = service.get("/v1/status")
    (tmp_path / "status.json").write_text(json.dumps(status))

    assert [each["job"] for each in status["runs"]] == ["my-run"]
    check_curve(status["runs"], log, " step:", "critic/score/mean:", count(run.read_samples()))
    validated = count(run.read_samples("validation"))
    check_curve(status["evaluations"], log, " step:", "val-core/chat/reward/mean@1:", validated)
    assert all(step["recording"] for step in status["runs"][0]["steps"])
