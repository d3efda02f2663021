"""TRL's GRPO under Qwen3.5's template, with a rule and a judge, gets the rewards of verl."""

import json
import sys
from importlib.resources import files

import pytest
from support.judge_server import judge_server, said
from support.serve_command import Program, own_environment
from trainers import toy
from trainers.reasoning import write_successors
from trainers.service import REPOSITORY, VARIABLES, kill_with_children

TEMPLATE = files("trl").joinpath("chat_templates/qwen3_5_think.jinja").read_text()
ENDLESS = "Hm, maybe 24. "
RIGHT = "It is 24."
WRONG = "It is 25."
END = "<|im_end|>"
SUCCESSORS = {
    "\n": {ENDLESS: 1, "Easy.": 2},
    ENDLESS: {ENDLESS: 1},
    "Easy.": {"</think>": 1},
    "</think>": {RIGHT: 1, WRONG: 1},
    RIGHT: {END: 1},
    WRONG: {END: 1},
}
"""A third of the responses reason until they are cut off, at the right number."""
JUDGE_WEIGHT = 0.01


def find_response(asked):
    prompt = asked["messages"][-1]["content"]
    return prompt.rpartition("<response>")[2].partition("</response>")[0].strip()


def compute_reward(text):
    _, is_closed, answer = text.partition("</think>")
    return (answer == RIGHT + END) + JUDGE_WEIGHT * (7 if is_closed else 1)


def test_cut_off_reasoning_is_not_the_answer(tmp_path):
    words = (ENDLESS, "Easy.", "</think>", RIGHT, WRONG)
    toy.save_policy(tmp_path / "policy", words=words, template=TEMPLATE)
    write_successors(tmp_path / "policy", SUCCESSORS)
    env = own_environment(tmp_path) | {"PYTHONPATH": VARIABLES["PYTHONPATH"], "FORK_SERVERS": ""}
    command = [f"{REPOSITORY}/.venv/bin/python", "-m", "cluster", "run", "rewards.yaml", "--"]
    command += [sys.executable, "-m", "trainers.with_trl.same_reward_grpo"]

    with judge_server() as judge:
        judge.replies = [lambda asked: said("Score: 7" if find_response(asked) else "Score: 1")]
        rewards = {
            "correct": {"rule": {"math": {}}},
            "style": {"judge": {"url": judge.url, "model": "judge"}, "weight": JUDGE_WEIGHT},
        }
        (tmp_path / "rewards.yaml").write_text(json.dumps({"rewards": rewards}))
        program = Program(command, env, tmp_path / "trainer.log")
        try:
            assert program.wait(900) == 0, program.log
        finally:
            kill_with_children(program)

    rollouts = json.loads((tmp_path / "rollouts.json").read_text())
    expected = pytest.approx([compute_reward(each["text"]) for each in rollouts])
    n_cut = sum("</think>" not in each["text"] for each in rollouts)
    print(f"{n_cut} of {len(rollouts)} rollouts were cut off")
    assert 0.2 < n_cut / len(rollouts) < 0.5
    assert [each["trl"] for each in rollouts] == expected
    assert [each["verl"] for each in rollouts] == expected
    assert {find_response(asked) for asked in judge.asked} == {"", RIGHT, WRONG}
    assert "may be rated as the answer" not in program.log
