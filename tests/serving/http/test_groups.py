"""Group ids and accidental groups of one in native requests."""

import pytest
from support.http import made_score

from cluster.config import TransformConfig
from cluster.serving.http.schemas import ScoreResponse

TEXTS = [{"text": "a"}, {"text": "b"}]


def post(client, items, **options):
    return client.post("/v1/score", json={"conversations": items, **options})


def test_items_of_every_format_are_grouped_by_their_ids(connect, scorer):
    chat = [{"role": "user", "content": "Ho"}, {"role": "assistant", "content": "a"}]
    items = [
        {"text": "a", "group": "x"},
        {"prompt": "Hi", "responses": ["a", "b"], "group": 1},
        {"ids": [1], "group": "x"},
        {"text": "a", "group": ["x"]},
        {"messages": chat, "group": 1},
        {"prompt": "Hi", "response": "c", "group": "x"},
        {"prompt": "Hi", "responses": ["d", "e"], "group": None},
    ]
    scorer.instead = [made_score(one) for one in (1.0, 10.0, 20.0, 2.0, 60.0, 6.0, 5.0, 7.0)]

    body = post(connect(), items, transforms=["centre"]).json()

    found = [one.get("transformed_reward") for one in body["results"]]
    assert found == [-2, -20, -10, -1, None, 30, 3, -1, 1]
    assert "`group` must be a group id" in body["results"][4]["error"]["message"]
    assert "warnings" not in body


@pytest.mark.parametrize("name", ["centre", "normalise", "leave_one_out"])
def test_a_request_that_would_get_only_zeros_is_rejected_before_scoring(connect, scorer, name):
    response = post(connect(), [{"ids": [7]}, {"ids": [8]}], transforms=["clip", {"name": name}])
    assert response.status_code == 400
    assert scorer.asked == []
    response = post(connect(), TEXTS, transforms=[name])  # Only scoring shows if text is readable.
    assert response.status_code == 400
    assert "a `group` in each item" in response.json()["error"]["message"]


def test_the_default_transforms_of_a_service_only_add_a_warning(connect):
    client = connect(transforms=(TransformConfig("centre"),))
    [warning] = ScoreResponse(**post(client, TEXTS).json()).warnings
    assert "a `group` in each item" in warning
    assert "warnings" not in post(client, TEXTS, transforms=["clip"]).json()


def test_group_rewards_get_the_ids_and_the_malformed_members(connect, scorer):
    items = [
        {"prompt": "Hi", "responses": ["a", None]},
        {"text": "a"},
        {"text": 1},
        {"text": 1, "group": "x"},
        {"prompt": "Hi", "responses": ["a"], "group": "x"},
    ]
    results = post(connect(), items).json()["results"]
    assert ["error" in one for one in results] == [False, True, False, True, True, False]
    [[first, second, *others]] = scorer.groups
    assert first == second
    assert others == [None, "x", "x"]
    assert first not in others


def test_the_responses_of_a_ranking_are_a_group(connect, scorer):
    connect().post("/v1/rank", json={"prompt": "Hi", "responses": ["a", "b"]})
    [[first, second]] = scorer.groups
    assert first == second is not None
