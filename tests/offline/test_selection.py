"""`select` and `pairs`: which responses become chats to fine-tune on, and which become pairs."""

import json
from collections import Counter
from pathlib import Path

import pytest
from click.testing import CliRunner
from support.groups import annotated, read_lines, write_lines

from cluster.cli import main
from cluster.data.cut_off_turn import make_cut_off_turn
from cluster.errors import ConfigError
from cluster.offline.best_of_n import TopK

ROWS = [
    annotated([1, 3, 3]) | {"rewards": "[1, 3, 3]"},  # as a table saves them
    "{oops",
    annotated([2]),
    annotated([4, 0]),
    {"prompt": "Hi"},
    annotated([2, 2]),
]
USER = {"role": "user", "content": "Hi"}
WORST, BEST = ({"role": "assistant", "content": f"answer {i}"} for i in range(2))
ORIGIN = {"reward": 3.0, "line": 1, "index": 1}
SIDES = {"chosen": [BEST], "rejected": [WORST], "margin": 2.0}
TRACE = {"chosen_line": 1, "chosen_index": 1, "rejected_line": 1, "rejected_index": 0}


@pytest.fixture(autouse=True)
def _in_an_empty_folder(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)


def run(command, rows=ROWS):
    write_lines(Path("in.jsonl"), rows)
    name, *options = command.split()
    return CliRunner().invoke(main, [name, "in.jsonl", *options])


def printed(command, rows):
    done = run(f"{command} -", rows)
    assert done.exit_code == 0, done.output
    return [json.loads(line) for line in done.stdout.splitlines()]


def selected(options, rewards):
    rows = printed(f"select {options}", map(annotated, rewards))
    return [(row["line"], row["index"]) for row in rows]


@pytest.mark.parametrize(
    ("options", "rewards", "places"),
    [
        ("", [[1, 3, 3], [2, 2], [-1]], [(1, 1), (2, 0), (3, 0)]),
        ("--top-k 3", [[1, 3, 3, 3, 4], [2]], [(1, 4), (1, 1), (1, 2), (2, 0)]),
        ("--top-fraction 0.6", [[4, 1, 5], [4, 4, 0]], [(1, 0), (1, 2), (2, 0)]),
        ("--top-fraction 1", [[1, 2]], [(1, 0), (1, 1)]),
        ("--top-fraction 0.29", [[1]] * 100, [(i, 0) for i in range(1, 30)]),  # not 28.99...
        ("--threshold 2", [[1, 2, 3], [0]], [(1, 1), (1, 2)]),
        ("--first-n 2", [[1, 2, 3]], [(1, 1)]),
    ],
)
def test_each_selector_keeps_the_best_and_breaks_ties_by_position(options, rewards, places):
    assert selected(options, rewards) == places


def test_short_and_forbidden_responses_are_not_candidates(tmp_path):
    rows = [annotated([3, 2, 1], ["a#", "b", "ok"]), annotated([1], ["#"])]
    done = run("select out --forbid # --min-chars 2", rows)
    assert [row["index"] for row in read_lines(Path("out"))] == [2]
    assert "1 row without any candidate" in done.stderr
    assert done.exit_code == 0
    assert len(list(tmp_path.iterdir())) == 2


def test_random_selection_ignores_rewards_and_is_seeded_and_uniform():
    rewards = [[9, 0, 0, 0]] * 400
    first = selected("--random 1", rewards)
    assert first == selected("--random 1", [[0, 0, 0, 7]] * 400) != selected("--random 2", rewards)
    counts = Counter(index for _, index in first)
    assert all(57 < counts[index] < 143 for index in range(4))  # 100 +- 5 deviations
    assert len(selected("--top-fraction 0.3 --random 1", rewards)) == 480


def test_top_k_of_zero_is_rejected():
    with pytest.raises(ConfigError, match="at least 1"):
        TopK(0)


def paired(options, rewards):
    """Return (chosen, rejected, margin) of each pair, where response i has i + 1 characters."""
    rows = [annotated(row, ["x" * (i + 1) for i in range(len(row))]) for row in rewards]
    return [
        (*(len(pair[side][0]["content"]) - 1 for side in ("chosen", "rejected")), pair["margin"])
        for pair in printed(f"pairs {options}", rows)
    ]


@pytest.mark.parametrize(
    ("options", "rewards", "pairs"),
    [
        ("", [[1, 3, 3, 0, 0], [2, 2]], [(1, 3, 3)]),
        ("--method max_random", [[1, 3, 0], [3, 1, 0], [3, 3, 0]], [(1, 0, 2), (0, 1, 2)]),
        ("--method max_max", [[1, 3, 2], [2, 3, 2], [3, 3, 0]], [(1, 2, 1), (1, 0, 1)]),
        ("--method random", [[1, 3, 9], [3, 1, 9], [1, 1, 9]], [(1, 0, 2), (0, 1, 2)]),
        ("--length-penalty 2", [[0, 5, 6], [1, 2], [1, 3]], [(1, 0, 3), (0, 1, 1)]),
    ],
)
def test_each_method_pairs_a_better_with_a_worse_response_and_drops_ties(options, rewards, pairs):
    assert paired(options, rewards) == pairs


def test_max_uniform_draws_the_rejected_response_uniformly_by_seed():
    rewards = [[0, 1, 5, 2]] * 300
    first, again, other = (paired(f"--method max_uniform --seed {n}", rewards) for n in (1, 1, 2))
    assert first == again != other
    assert set(first) == {(2, 0, 5), (2, 1, 4), (2, 3, 3)}
    assert all(59 < count < 141 for count in Counter(first).values())  # 100 +- 5 deviations


@pytest.mark.parametrize(
    ("command", "first"),
    [
        ("select", {"messages": [USER, BEST], "loss_mask": [0, 1]} | ORIGIN),
        ("select --form completion", {"prompt": [USER], "completion": [BEST]} | ORIGIN),
        ("pairs", {"prompt": [USER]} | SIDES | TRACE),
    ],
)
def test_valid_rows_are_written_and_invalid_ones_go_to_the_rejects_file(command, first):
    done = run(f"{command} out")
    assert done.exit_code == 1
    assert read_lines(Path("out"))[0] == first
    assert "line 2: not JSON" in done.stderr
    assert [row["error"]["line"] for row in read_lines(Path("out.rejects.jsonl"))] == [2, 5]


def test_every_row_is_accounted_for():
    assert run("select out").stderr.splitlines()[-2:] == [
        "selected 4 of 8 responses from 4 rows",
        "mean reward: first response 2.2500, all responses 2.1250, selected 2.7500",
    ]
    stderr = run("pairs - --rejects bad", [*ROWS, annotated([1, 2], ["a", "a"])]).stderr
    counts = "2 pairs from 7 rows, 1 short, 1 tied, 1 same text, 2 invalid; mean margin 3.0000"
    assert counts in stderr
    assert len(read_lines(Path("bad"))) == 2


@pytest.mark.parametrize(
    ("command", "message"),
    [
        ("select out --strict", "line 2: not JSON"),
        ("pairs out --strict", "line 2: not JSON"),
        ("select out --top-fraction 0.1", "no response was selected, so nothing was written"),
        ("pairs out --min-responses 9", "found, so nothing was written (0 pairs from 6 rows"),
        ("select in.jsonl", "is the input"),
        ("pairs in.jsonl", "is the input"),
        ("select out --top-k 1 --threshold 0", "only one of --top-k"),
        ("select out --top-fraction 1.5", "must be above 0 and at most 1"),
        ("select out --threshold 0 --random 1", "cannot be combined with --threshold"),
        ("pairs out --method max_random --seed 1", "max_uniform"),
    ],
)
def test_a_failed_command_leaves_input_and_output_unchanged(tmp_path, command, message):
    before = write_lines(Path("out"), ROWS).read_text()
    done = run(command)
    assert done.exit_code == 2
    assert message in done.stderr
    assert [path.read_text() for path in tmp_path.iterdir()] == [before, before]


@pytest.mark.slow
@pytest.mark.filterwarnings("ignore:`is_gradient_checkpointing` is deprecated:FutureWarning")
def test_trl_tokenizes_the_rows_like_the_chat_template(small_policy):
    import trl
    from datasets import Dataset

    turns = [USER, {"role": "assistant", "content": "Hello."}, USER]
    rows = [annotated([0, 1], prompt=turns)]
    settings = {"use_cpu": True, "bf16": False, "report_to": "none"}

    pairs = Dataset.from_list(printed("pairs", rows))
    dpo = trl.DPOTrainer(str(small_policy), args=trl.DPOConfig(**settings), train_dataset=pairs)
    [seen] = dpo.train_dataset
    tokenizer = dpo.processing_class
    for side, answer in (("chosen_ids", BEST), ("rejected_ids", WORST)):
        whole = tokenizer.apply_chat_template([*turns, answer], return_dict=False)
        assert seen["prompt_ids"] + seen[side] == whole

    best = Dataset.from_list(printed("select --form completion", rows))
    sft = trl.SFTTrainer(str(small_policy), args=trl.SFTConfig(**settings), train_dataset=best)
    [labels] = [batch["labels"] for batch in sft.get_train_dataloader()]
    assert tokenizer.decode(labels[labels != -100]).strip() == "answer 1<|eot_id|>"


@pytest.mark.parametrize("command", ["pairs", "select --form completion"])
@pytest.mark.parametrize("ignored", ["context", "history", "instruction", "query", "video"])
def test_a_column_that_scoring_ignored_does_not_reject_the_row(command, ignored):
    row = {"system": "Be brief.", "prompt": "Hi", "responses": ["a", "b"], "rewards": [2, 1]}
    done = CliRunner().invoke(main, f"{command} - -", input=json.dumps(row | {ignored: "other"}))
    assert [turn["content"] for turn in json.loads(done.stdout)["prompt"]] == ["Be brief.", "Hi"]


def turns(*texts):
    return [{"role": ("user", "assistant")[i % 2], "content": one} for i, one in enumerate(texts)]


def rollout(task, reward, *texts):
    return {"messages": turns(*texts), "reward": reward, "info": {"task": task}}


ROLLOUTS = [
    rollout("a", 1, "Hi", "Yo", "Add", "13", "Sure?", "Yes"),
    {"prompt": "Ho", "response": "bad", "reward": 0, "info": {"task": 2}, "context": "unused"},
    rollout("a", 4, "Hi", "Yo", "Add", "12", "Sure?", "Yes"),
    annotated([5, 1], ["good", "fair"], "Ho") | {"info": {"task": 2}},
]


def test_groups_that_span_rows_give_their_best_episode_and_a_pair():
    best, other = printed("select --groups info.task", ROLLOUTS)
    assert best["messages"] == ROLLOUTS[2]["messages"]
    assert best["loss_mask"] == [0, 0, 0, 1, 0, 1]
    assert [(row["line"], row["index"]) for row in (best, other)] == [(3, 0), (4, 0)]
    episodes, responses = printed("pairs --groups info.task", ROLLOUTS)
    assert episodes == {
        "prompt": turns("Hi", "Yo", "Add"),
        "chosen": ROLLOUTS[2]["messages"][3:],
        "rejected": ROLLOUTS[0]["messages"][3:],
        "margin": 3,
        "chosen_line": 3,
        "chosen_index": 0,
        "rejected_line": 1,
        "rejected_index": 0,
        "group": "a",
    }
    assert [row["group"] for row in (best, other)] == ["a", 2]
    assert [responses[side][0]["content"] for side in ("chosen", "rejected")] == ["good", "bad"]


@pytest.mark.parametrize(
    ("row", "cause"),
    [
        (rollout("a", 9, "Bye", "Yo"), "as line 1, but another prompt"),
        (rollout(None, 9, "Hi", "Yo"), "no group id in `info.task`"),
        (rollout("a", "high", "Hi", "Yo"), "finite number"),
    ],
)
def test_a_row_that_does_not_fit_its_group_is_rejected_alone(row, cause):
    done = run("pairs out --groups info.task", [*ROLLOUTS, row])
    assert done.exit_code == 1
    assert cause in done.stderr
    assert "2 pairs from 2 groups, 1 invalid" in done.stderr


def test_single_rollouts_without_groups_name_the_flag():
    assert "with --groups" in run("select out", ROLLOUTS[1:2]).stderr


TEXTS = ["worst", "fragment", "best"]
REASONS = ["stop", "length", None]


@pytest.mark.parametrize(
    "marks",
    [
        {"finish_reasons": REASONS},
        {"finishReason": json.dumps(["stop", "abort", "stop"])},
        {"finish_reason": [{"type": reason} for reason in REASONS]},
        {"stop_reason": ["end_turn", "max_tokens", 128009]},
        {"is_truncated": [False, True, False]},
        {"is_truncated": [0, 1, 0]},
        {"truncated": [False, True, False]},
        {"status": ["completed", "truncated", "completed"]},
        {"done_reason": REASONS},
        {"fields": [{"finish_reason": reason} for reason in REASONS]},
        {"responses": ["worst", {"text": "fragment", "finish_reason": "length"}, "best"]},
        {"responses": ["worst", [make_cut_off_turn()], "best"]},
    ],
)
def test_a_response_that_is_marked_as_cut_off_is_left_out_and_counted(marks):
    rows = [annotated([0, 9, 1], TEXTS) | marks]

    best = run("select -", rows)
    assert json.loads(best.stdout)["index"] == 2
    assert "selected 1 of 2 responses from 1 row; left out 1 cut-off response" in best.stderr

    pair = run("pairs -", rows)
    assert [json.loads(pair.stdout)[f"{side}_index"] for side in ("chosen", "rejected")] == [2, 0]
    assert "left out 1 cut-off response" in pair.stderr


@pytest.mark.parametrize("is_whole_chat", [False, True])
def test_a_cut_off_rollout_is_neither_side_of_its_groups_pair(is_whole_chat):
    rows = []
    for reward, reason in enumerate(["length", "stop", "stop", "length"]):
        text = f"answer {reward}"
        chat = {"messages": turns("Hi", text)}
        sample = chat if is_whole_chat else {"prompt": "Hi", "response": text}
        rows.append(sample | {"id": 0, "reward": reward, "finish_reason": reason})

    [pair] = printed("pairs --groups id", rows)
    assert (pair["chosen_line"], pair["rejected_line"], pair["group"]) == (3, 2, 0)


def test_marks_that_do_not_fit_the_responses_reject_the_row_unless_they_are_ignored():
    rows = [annotated([0, 9, 1]) | {"finish_reasons": ["stop", "length"]}]
    assert "has 2 values for 3 responses" in run("select -", rows).stderr
    assert printed("select --columns finish_reasons=", rows)[0]["index"] == 1


def test_a_file_of_only_cut_off_responses_says_why_nothing_was_written():
    done = run("pairs out", [annotated([0, 1]) | {"finish_reason": "length"}])
    assert done.exit_code == 2
    assert "1 short, 0 invalid; left out 2 cut-off responses" in done.stderr
    assert "pass --columns finish_reason=" in done.stderr


def test_the_field_finish_reason_names_or_ignores_the_marks():
    rows = [annotated([0, 9, 5]) | {"finish_reasons": REASONS, "why": ["stop", "stop", "length"]}]
    named = printed("select --top-k 3 --columns finish_reason=why", rows)
    assert [row["index"] for row in named] == [1, 0]
    assert len(printed("select --top-k 3 --columns finish_reason=", rows)) == 3


TOOLS = [{"type": "function", "function": {"name": "wait", "description": "Waits."}}]
NO_THINKING = {"enable_thinking": False}


@pytest.mark.parametrize("command", ["select", "select --form completion", "pairs"])
def test_every_row_has_tools_and_variables_if_one_does(command):
    row = annotated([0, 1])
    found = printed(command, [row, row | {"tools": TOOLS, "chat_template_kwargs": NO_THINKING}])
    assert [each["tools"] for each in found] == [None, json.dumps(TOOLS)]
    assert [each["chat_template_kwargs"] for each in found] == [{}, NO_THINKING]


@pytest.mark.parametrize(
    "sample",
    [
        {"messages": [USER, BEST], "tools": TOOLS},
        {"prompt": [USER], "completion": [BEST], "tool_defs": [TOOLS[0]["function"]]},
    ],
)
def test_rollouts_keep_their_tools_and_need_the_same_ones_in_a_group(sample):
    rows = [sample | {"id": 0, "reward": 0}, {"messages": [USER, WORST], "id": 0, "reward": 1}]
    done = run("select - --groups id", rows)
    assert json.loads(json.loads(done.stdout)["tools"]) == TOOLS
    assert "as line 1, but other `tools`" in done.stderr


@pytest.mark.parametrize("command", ["select", "pairs"])
def test_options_that_the_prompt_lacks_are_refused_unless_they_are_ignored(command):
    rows = [annotated([0, 1], "AB", "Capital of Italy?") | {"choices": ["Paris", "Rome"]}]
    assert "`choices` may belong to the question" in run(f"{command} -", rows).stderr
    assert len(printed(f"{command} --columns choices=", rows)) == 1
