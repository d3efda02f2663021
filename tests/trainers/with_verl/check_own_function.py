"""verl's tool loop trains with the model and a function that was written for verl."""

from importlib.metadata import distribution
from pathlib import Path

from trainers.runs import GRPO, Run
from trainers.service import REPOSITORY, serving
from trainers.with_verl.check_tools_on_kuberay import CALLS, TOOL_LOOP, score

FILE = REPOSITORY / "tests/support/trainer_functions.py"
REWARDS = {"quality": {"model": True}, "own": {"call": f"{FILE}:for_verl", "kwargs": {"bonus": 2}}}
OVERRIDES = [
    f"reward.reward_manager.module.path={Path(__file__).with_name('both_managers.py')}",
    "reward.reward_manager.name=BothManagers",
    f"reward.custom_reward_function.path={FILE}",
    "reward.custom_reward_function.name=for_verl",
    "+reward.custom_reward_function.reward_kwargs.bonus=2",
    "+reward.reward_kwargs.components=[own]",
    "+reward.reward_kwargs.ignore_function=true",  # BothManagers calls it itself.
    "trainer.test_freq=-1",
]


def test_the_function_gives_what_verl_computes_by_itself(tmp_path):
    template = distribution("trl").locate_file("trl/chat_templates/qwen2_5.jinja").read_text()
    with serving(tmp_path, {"args.rewards": REWARDS}) as service:
        run = Run(service, "own", words=CALLS, template=template)
        run.start_verl(GRPO, *TOOL_LOOP, *OVERRIDES).finish()
        history = service.get("/v1/status")
    rows = run.check(score, validated=[0])  # The total without verl's own value is the model's.
    assert any("<tool_response>" in row["output"] for row in rows)
    assert "own.calls" in str(history)
