"""`rescore` on a log in which half of the responses end in their reasoning."""

import json

import pytest

from cluster import EngineConfig
from cluster.offline.second_opinion import rescore_file


@pytest.mark.parametrize(
    ("tag", "words"), [("", "lacks the template's <think>"), ("<think>", "4 of 8 samples")]
)
def test_cut_off_reasoning_gets_a_warning(tmp_path, tag, words):
    responses = [f"{tag}Hm.</think>12", f"{tag}Hm"] * 4
    log = tmp_path / "log.jsonl"
    log.write_text(json.dumps({"prompt": "7 + 5?", "responses": responses, "rewards": [1, 0] * 4}))
    config = EngineConfig(model="tiny", numerics="reference", answer_only=True)
    lines = rescore_file(str(log), tmp_path / "out.jsonl", config).effects
    [warning] = [line for line in lines if line.startswith("WARNING")]
    assert words in warning
