"""`serve --check --dataset` names the rows whose references the rules cannot use."""

import json
from contextlib import suppress

import pytest
from click.testing import CliRunner

from cluster.cli import main

MATH = {"correct": {"rule": {"math": {}}}}


@pytest.fixture
def check(tmp_path):
    def run(data, *flags, rewards=MATH, **args):
        config = tmp_path / "serve.yaml"
        dataset = tmp_path / "data"
        app = {"import_path": "cluster.serving.app:build", "args": {"rewards": rewards, **args}}
        schema = {"http_options": {"host": "127.0.0.1"}, "applications": [app]}
        config.write_text(json.dumps(schema))
        dataset.write_text(data if isinstance(data, str) else "\n".join(map(json.dumps, data)))
        words = ["serve", str(config), "--check", "--dataset", str(dataset), *flags]
        return CliRunner().invoke(main, words, catch_exceptions=False)

    return run


def list_findings(done):
    lines = [line.split(": ") for line in done.stdout.splitlines() if line.startswith("line ")]
    return {int(line.split()[1]): kind for line, kind, *_ in lines}


def test_each_finding_has_its_row_and_reason(check):
    answers = [12, r"\frac{1}{2}", r"\frac{1}{0}", ["5", r"1, 2, \ldots, n"], None, {"a": 1}]
    done = check([*({"answer": each} for each in answers), "no object"])
    assert list_findings(done) == {4: "compared as text"} | dict.fromkeys([3, 5, 6, 7], "unusable")
    assert "its value is undefined" in done.stdout
    assert done.stdout.endswith("7 rows checked for correct: 4 unusable, 1 compared as text\n")
    assert done.exit_code == 1


def test_equal_findings_share_a_line_and_closed_answers_have_none(check):
    answers = ["Yes", "no", r"\text{True}", "False.", *["n is even"] * 8, "1/0", "1/0"]
    done = check([{"answer": each} for each in answers])
    assert list_findings(done) == {5: "compared as text", 13: "unusable"}
    assert "(also on 6, 7, 8, 9, 10 and 2 more)" in done.stdout
    assert done.stdout.endswith(
        "(also on 14)\n14 rows checked for correct: 2 unusable, 8 compared as text\n"
    )


def test_missing_values_and_decimal_commas_are_found(check):
    answers = ["n/a", "NaN", "#DIV/0!", "2,5", "0,125", "2, 5", "1,200", "n/2"]
    done = check([{"answer": each} for each in answers])
    kinds = dict.fromkeys([1, 2, 3], "unusable") | dict.fromkeys([4, 5], "ambiguous")
    assert list_findings(done) == kinds


def test_a_row_of_verl_has_the_fields_that_its_hook_sends(check):
    rows = [{"reward_model": {"ground_truth": each}, "extra_info": None} for each in ("1", "1/0")]
    done = check(rows, rewards={"correct": {"rule": {"math": {"reference": "ground_truth"}}}})
    assert list_findings(done) == {2: "unusable"}


def test_a_row_is_checked_for_the_rules_of_its_route(check):
    rewards = MATH | {"same": {"rule": {"exact": {"reference": "info.gold", "after": "####"}}}}
    rows = [
        {"task": "math", "answer": "12"},
        {"task": "quiz", "info": {"gold": "1/0"}},
        {"task": "quiz", "info": {"gold": "Add. #### 12"}},
        {"task": "quiz", "info": {"gold": '["a", "b"]'}},
        {"task": "other", "answer": "12"},
    ]
    total = {"route": "task", "routes": {"math": ["correct"], "quiz": ["same"]}}
    done = check(rows, rewards=rewards, total=total)
    assert list_findings(done) == {3: "unusable", 4: "compared as text", 5: "unusable"}


def test_a_column_may_have_another_name(check):
    table = "\ufeffQuestion;Label\r\nAdd.;12\r\n"
    done = check(table)
    assert done.exit_code == 2
    assert "--dataset-field answer=COLUMN" in done.stderr
    assert check(table, "--dataset-field", "answer=label").exit_code == 0
    assert "where FIELD is answer" in check(table, "--dataset-field", "label=answer").stderr


@pytest.mark.parametrize("is_interrupt_lost", [False, True])
def test_a_reference_that_hangs_the_parser_is_unusable(check, monkeypatch, is_interrupt_lost):
    def hang(_):
        with suppress(BaseException):
            while is_interrupt_lost:
                pass
        while True:
            pass

    monkeypatch.setattr("cluster.rewards.math.answers.check_reference", hang)
    done = check([{"answer": "1"}], rewards={"correct": MATH["correct"] | {"timeout_s": 0.05}})
    assert done.exit_code == 1
    assert "`timeout_s` (0.05 s)" in done.stdout


def test_a_config_without_references_is_an_error(check):
    done = check([{"answer": "1"}], rewards={"short": {"rule": {"length": {}}}})
    assert done.exit_code == 2
    assert "has neither" in done.stderr
