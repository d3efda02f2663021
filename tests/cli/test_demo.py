"""`reward-cluster demo`: its table, --keep, and invalid input files."""

import re
import signal

import httpx
import pytest
from rich.console import Console
from support.serve_command import own_environment, started

from cluster import Score, demo
from cluster.errors import InvalidInput, NotFinite


@pytest.mark.ray
def test_the_demo_counts_expected_responses_and_keeps_running_until_ctrl_c(tmp_path):
    env = own_environment(tmp_path)
    out = tmp_path / "demo.log"
    with started(["demo", "--keep"], env, out, says="until Ctrl-C.") as process:
        assert "30 of 30 responses scored by tiny" in process.log
        assert re.search(r"has the highest reward for \d+ of 10 prompts", process.log)
        assert "only detects obviously corrupted responses" in " ".join(process.log.split())
        (url,) = re.findall(r"http://127\.0\.0\.1:\d+/", process.log)
        assert httpx.get(url).headers["content-type"].startswith("text/html")
        assert process.end(signal.SIGINT) == 0


def test_the_expected_responses_of_the_packaged_chats_are_at_every_position():
    groups = list(demo.read_demo_groups(demo.packaged_chats()))
    assert all(len(set(group.responses)) == 3 for group in groups)
    assert {group.expected for group in groups} == {0, 1, 2}


def test_errors_never_rank_best_and_only_prompts_with_an_expected_response_count(capsys):
    low, high = (
        Score(
            reward=reward,
            n_tokens=7,
            n_bos=1,
            truncated=False,
            queue_s=0,
            forward_s=0,
            model="m",
            revision="r1",
            numerics="fast",
        )
        for reward in (-1.5, -0.25)
    )
    groups = [demo.DemoGroup([{"content": "Hi"}], "abc", expected) for expected in (2, 0, None)]
    results = [[low, NotFinite("NaN"), high]] * 3

    Console(width=200).print(demo.build_reward_table(groups[:1], results[:1]))

    cells = re.findall(r"-\d\.\d+|not_finite|best", capsys.readouterr().out)
    assert cells == ["-1.500", "not_finite", "-0.250", "best", "best"]
    assert demo.summarize_results(results, 1.0).startswith("6 of 9 responses scored by m at r1")
    assert "for 1 of 2 prompts" in demo.describe_agreement(groups, results)


@pytest.mark.parametrize(
    ("row", "message"),
    [
        ("{", ""),
        ('{"prompt": "a"}', ""),
        ('{"prompt": "Hi", "responses": 5}', "`responses` must be a list of"),
        ('{"prompt": "Hi", "responses": ["Yo", 5]}', "`responses` must be a list of strings"),
        ('{"prompt": 5, "responses": ["Yo"]}', "`prompt` must be a string or a list of messages"),
        ('{"prompt": [{"role": "user"}], "responses": ["Yo"]}', "message 0"),
        ('{"prompt": "Hi", "responses": ["Yo"], "expected": true}', "`expected` must be .*True"),
        ('{"prompt": "Hi", "responses": ["Yo"], "person": 1}', "`person` must .*got 1"),  # old name
    ],
)
def test_an_invalid_row_is_rejected_with_its_line_number(tmp_path, row, message):
    file = tmp_path / "rows.jsonl"
    file.write_text(f'{{"prompt": "Hi", "responses": ["Yo"]}}\n{row}\n')
    with pytest.raises(InvalidInput, match=f"line 2: {message}"):
        list(demo.read_demo_groups(file))
