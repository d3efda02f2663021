"""`verl_sleep` over Ray when things fail. check_grpo.py has an ordinary run with it."""

import httpx
import ray
from trainers.runs import GRPO, SLEEPING, Run
from trainers.service import serving


def test_the_service_wakes_after_a_killed_job_a_restart_and_a_crash(tmp_path):
    with serving(tmp_path) as service:
        httpx.post(f"{service.url}/sleep", trust_env=False, timeout=120).raise_for_status()
        run = Run(service, "sleep")
        run.pause_at("update-1", "update-2")
        run.start_verl(GRPO, module=SLEEPING)

        with run.paused("update-1"):
            service.stop()
        run.program.wait_for("The reward service cannot wake yet")
        service.start()

        with run.paused("update-2"):
            assert service.get("/is_sleeping")["is_sleeping"]
            names = ray.util.list_named_actors(all_namespaces=True)
            [generator] = [each for each in names if each["name"] == "generator-0"]
            ray.kill(ray.get_actor(**generator))
            assert run.program.wait(600) != 0
        assert not service.get("/is_sleeping")["is_sleeping"]
