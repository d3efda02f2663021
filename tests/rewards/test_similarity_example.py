"""The example of a batched reward, with a stand-in for sentence-transformers."""

import inspect
from pathlib import Path

import pytest
import yaml
from support import letter_embeddings
from support.held_functions import list_calls

from cluster import ClusterConfig
from cluster.config.loader import parse_config
from cluster.rewards.components import Components, Question
from cluster.rewards.plan import RewardPlan

EXAMPLE = Path(__file__).parents[2] / "ops" / "examples" / "similarity_reward.py"
SIMILARITIES = {("ab", "ba"): 1, ("ab", "cd"): 0, ("abcd", "a"): 0.5, ("c", "cd"): 0.5**0.5}


@pytest.fixture
def components(tmp_path, monkeypatch):
    """The rewards of the config in the example's docstring."""
    (tmp_path / "sentence_transformers.py").write_text(inspect.getsource(letter_embeddings))
    monkeypatch.syspath_prepend(tmp_path)
    monkeypatch.syspath_prepend(EXAMPLE.parent)
    docstring = EXAMPLE.read_text().split('"""')[1]
    values = yaml.safe_load(docstring.split("\n\n")[-1])
    return Components(RewardPlan.from_config(parse_config(ClusterConfig, values)))


async def score(components, pairs):
    questions = [
        Question(("Hi", response), {"reference": reference}, {"similar"})
        for response, reference in pairs
    ]
    return [row["similar"].value for row in await components.compute(questions, None)]


@pytest.mark.thorough
async def test_each_response_meets_its_own_reference_also_after_sleep(components, tmp_path):
    expected = pytest.approx(list(SIMILARITIES.values()))
    assert await score(components, SIMILARITIES) == expected

    await components.set_sleep_level(1)
    await components.set_sleep_level(0)

    assert list_calls(tmp_path) == ["cpu", "cuda"]
    assert await score(components, SIMILARITIES) == expected
