"""The sentiment recipe at its smallest: a one-layer policy against the real classifier."""

import json
import os
import shutil
import subprocess
import sys
from pathlib import Path

import pytest
import yaml
from support.groups import read_lines
from support.serve_command import TEST_TIMEOUT_S

RECIPE = Path(__file__).parents[2] / "ops/examples/sentiment"
# The report runs the classifier 21 times per held-out prompt.
KEEP_SIX_PROMPTS = """
held_out = Path("test.jsonl").rename("held_out.jsonl")
Path("test.jsonl").write_text("".join(held_out.read_text().splitlines(keepends=True)[:6]))
"""


@pytest.mark.ray
@pytest.mark.slow
def test_the_recipe_trains_and_reports_each_method_and_its_control(
    hub_model, small_policy, lone_env, tmp_path
):
    recipe = shutil.copytree(RECIPE, tmp_path / "recipe")
    out = tmp_path / "out"
    for path in recipe.glob("*.yaml"):
        config = yaml.safe_load(path.read_text()) | {"policy": str(small_policy)}
        config[path.stem] |= {"steps" if path.stem == "ppo" else "stages": 1, "prompts": 8}
        config |= {} if path.stem == "ppo" else {"evaluation_prompts": 2}
        classifier = hub_model(config["reward"]["model"])
        path.write_text(yaml.safe_dump(config))
    with (recipe / "prompts.py").open("a") as script:
        script.write(KEEP_SIX_PROMPTS)
    env = lone_env | {"PATH": f"{Path(sys.executable).parent}{os.pathsep}{lone_env['PATH']}"}
    # The classifier stands in for the second one, which is a download of 1.6 GB.
    command = ["bash", recipe / "run.sh", out, "--second", classifier]
    printed = subprocess.check_output(command, env=env, text=True, timeout=3 * TEST_TIMEOUT_S)

    train, test = (
        {str(row) for row in read_lines(out / f"{name}.jsonl")} for name in ("train", "held_out")
    )
    assert len(train) == 64
    assert len(test) == 48
    assert train & test == set()
    for method in ("raft", "dpo", "ppo"):
        assert f"{method} minus its control: reward" in printed
        rows = json.loads((out / f"report/{method}.json").read_text())
        mean = sum(row["reward"] for row in rows) / len(rows)
        assert f"| {method} | {mean:.2f} ± " in printed
        assert 0 < max(abs(row["kl"]) for row in rows) < 1, "one small update changes little"
