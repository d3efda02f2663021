"""The console's view of a run, and the way from a step to its samples, in a real browser."""

import json
import re
from urllib.parse import parse_qsl, urlsplit

import pytest
from support.console import HOSTILE, texts

from cluster.config import EngineConfig
from cluster.data.files.jsonl import read_log, write_rows
from cluster.offline.second_opinion import rescore_file

pytestmark = pytest.mark.thorough

START = 1_800_000_000
SHA = "0123456789abcdef0123456789abcdef01234567"


def entry(first, last=None, name="judge", **changes):
    """Steps of 10 s, of which the job waits 2.5 s. The mean reward is a tenth of the step."""
    last = first if last is None else last
    n = last - first + 1
    stats = {"n": 8 * n, "std": 0.25, "saturated": 0.0, "by_length": 0.5, "by_repetition": None}
    return {
        "first": first,
        "last": last,
        "n_steps": n,
        "started_at": START + 10 * first,
        "ended_at": START + 10 * (last + 1),
        "n_samples": 8 * n,
        "n_failed": 0,
        "length": 100.0 + first,
        "waited_s": 2.5,
        "rewards": {
            "reward": stats | {"mean": first / 10, "agrees": {name: -0.9}},
            name: stats | {"mean": -1.0, "agrees": {}},
        },
        "flat_groups": {"reward": 0.5},
        "n_failed_by_reward": {},
        "models": {name: "org/judge@r1"},
        "model_changed": False,
        "recording": "r/1&2",
    } | changes


def run(job="grpo", unit="step", steps=None, remarks=()):
    steps = steps or [entry(1, 4), *map(entry, range(5, 10))]
    return {"job": job, "unit": unit, "steps": steps, "remarks": remarks}


def row(step, rewards=(1.0, 2.0, 3.0), **changes):
    return {
        "job": "grpo",
        "run": "1",
        "step": step,
        "kept": ["random"],
        "prompt": [{"role": "user", "content": f"prompt {step}"}],
        "responses": [[{"role": "assistant", "content": text}] for text in "abc"],
        "rewards": rewards,
        "group_size": 3,
    } | changes


class Service:
    """Answers the page's requests for the status and for samples."""

    def __init__(self, page):
        self.page = page
        self.queries = []
        self.rows = [row(step) for step in range(1, 10)]
        self.status = {
            "status": "RUNNING",
            "at": 0.0,
            "deployments": [],
            "runs": [run()],
            "usage": {},
            "recording": {
                "folder": "samples",
                "job_mib": {"r/1&2": 1.5},
                "max_mib": 1024,
                "error": "",
            },
        }
        page.route("**/v1/status", lambda route: self.answer(route, json.dumps(self.status)))
        page.route("**/v1/samples?*", self.samples)

    def answer(self, route, body):
        if route.request.headers.get("authorization") == "Bearer open-sesame":
            route.fulfill(body=body)
        else:
            route.fulfill(status=401, json={"error": {"message": "Send a key."}})

    def samples(self, route):
        query = dict(parse_qsl(urlsplit(route.request.url).query))
        self.queries.append(query)
        rows = [r for r in self.rows if int(query["first"]) <= r["step"] <= int(query["last"])]
        self.answer(route, "".join(json.dumps(each) + "\n" for each in rows))

    def visit(self, **status):
        self.status |= status
        self.page.reload()
        self.page.get_by_label("API key").fill("open-sesame")
        self.page.locator(".run canvas").first.wait_for()


@pytest.fixture
def service(page):
    return Service(page)


def values(page, place="#live"):
    """The values that each chart shows, by its title."""
    return dict(
        zip(texts(page, f"{place} .curves h3"), texts(page, f"{place} .values"), strict=True)
    )


def point(page, share, place="#live"):
    """The first chart, and the position at `share` of its width."""
    plot = page.locator(f"{place} .u-over").first
    return plot, {"x": share * plot.bounding_box()["width"], "y": 40}


def test_without_a_run_the_console_opens_on_compare(page):
    page.locator("#compare").wait_for()
    page.get_by_role("tab", name="Live").click()
    page.get_by_text("No run yet").wait_for()


def test_evaluation_has_its_own_curve_or_a_note(page, service):
    service.visit(runs=[run() | {"may_include_evaluation": True}])
    assert "evaluation may be included" in page.text_content(".run .heading")
    service.rows = [row(5, phase="eval", responses=[[7, 8], [7, 9], [6]])]
    service.visit(runs=[run()], evaluations=[run(steps=[entry(0), entry(5, recording="e")])])
    assert "may be included" not in page.text_content(".run .heading")
    assert values(page)["Service's total in evaluation"] == "Step 5, 8 samples: 0.5 ± 0.25"
    assert page.locator(".jobs option").all_text_contents() == ["grpo", "grpo (evaluation)"]
    plot, position = point(page, 0.9, ".evaluation")
    plot.click(position=position)
    page.locator(".group").get_by_text("Token ids: 7 9").wait_for()
    assert service.queries == [{"recording": "e", "first": "5", "last": "5"}]


def test_the_console_opens_on_the_whole_run(page, service):
    grpo = run(remarks=["Longer responses get higher rewards."])
    grpo["steps"][-1] |= {"n_failed": 2, "n_failed_by_reward": {"judge": 3}}

    service.visit(runs=[grpo, run("other", remarks=["Of another job."])])
    assert "9 steps · 72 samples" in page.text_content(".run .heading")
    assert texts(page, ".remarks p") == ["Longer responses get higher rewards."]
    assert values(page) == {
        "Service's total": "0.9 ± 0.25",
        "Response length": "109",
        "judge": "-1 ± 0.25",
        "Groups without variance": "service's total 50%",
        "Failures per step": "samples 2judge 3",
        "Waiting time per step": "2.5 s",
    }
    assert "in flight for 22.5 s, 25% of the run" in page.text_content(".run")
    assert texts(page, ".run .step tbody tr:first-child > *") == [
        *("service's total", "0.9", "0.25", "0%", "50%", "2", "0.50", "–", "judge", "–")
    ]

    plot, position = point(page, 0.02)
    plot.hover(position=position)
    assert page.text_content(".position") == "Steps 1–4"
    assert values(page)["Response length"] == "101"


def test_bursts_are_called_bursts_and_the_remedy_for_no_recording_is_named(page, service):
    failed = entry(1, rewards={}, flat_groups={}, length=None, n_failed=8, recording="")
    service.visit(runs=[run("", "burst", [failed])], recording=None)
    text = page.inner_text(".run")
    assert "Unnamed callers" in text
    assert "Burst 1: 8 samples" in text
    assert not re.search(r"Step|per step|NaN|undefined|null", text)
    assert "--recording.folder FOLDER" in text
    assert page.get_by_role("button", name="Open samples").is_disabled()


def test_a_model_change_is_marked_at_its_step(page, service):
    changed = entry(2, model_changed=True, models={"judge": f"org/judge@{SHA}"})
    service.visit(runs=[run(steps=[entry(1), changed, entry(3)])])
    assert page.text_content(".changes") == "The model changed to org/judge@0123456 in step 2."
    plot, mark = (page.locator(each).first.bounding_box() for each in (".u-over", ".u-over .mark"))
    assert mark["x"] == pytest.approx(plot["x"] + plot["width"] / 2, abs=1)


def test_a_hosted_judges_gpus_are_shown(page, service):
    judge = {"rewards": ["style"], "is_judge": True, "replicas": 2, "items": 5, "tokens": 900}
    seconds = {"times": [START, START + 20], "gpu_s_used": [0, 30], "gpu_s_held": [0, 40]}
    service.visit(usage={"qwen": judge | seconds | {"queued_tokens": 7}})
    assert values(page, ".usage") == {"qwen: judge for style": "busy 1.5held 2"}
    assert "75% of the 40.0 s held · 2 replicas" in page.text_content(".usage")


def test_the_job_and_the_step_stay_chosen_while_runs_go_on(page, service):
    service.visit(runs=[run("", "burst"), run("a"), run("b")])
    assert page.text_content(".run h2") == "a"
    page.locator(".jobs select").select_option(label="b")
    page.get_by_role("slider").press("ArrowLeft")
    assert page.text_content(".position") == "Step 8"
    merged = run("b", steps=[entry(1, 6), entry(7, 8), entry(9, 10), entry(11)])
    service.status["runs"] = [run("new"), run("a"), merged]
    page.get_by_text("11 steps").wait_for()
    assert texts(page, ".run h2, .position") == ["b", "Steps 7–8"]


@pytest.mark.parametrize("device", ["mouse", "keyboard", "touch"])
def test_a_step_leads_to_its_samples_and_back(page, service, device):
    service.visit()
    plot, position = point(page, 0.02)

    if device == "mouse":
        plot.click(position=position)
    elif device == "keyboard":
        page.get_by_role("slider").press("Home")
        page.keyboard.press("Enter")
    else:
        plot.tap(position=position)
        page.get_by_role("button", name="Open samples").tap()

    assert texts(page, ".group .asked") == [f"prompt {step}" for step in range(1, 5)]
    assert service.queries == [{"recording": "r/1&2", "first": "1", "last": "4"}]
    assert page.text_content("#explore .name") == "grpo · Steps 1–4"

    page.go_back()
    page.locator(".position", has_text="Steps 1–4").wait_for()


@pytest.mark.slow
def test_samples_can_be_paged_and_linked_but_need_the_key(page, service):
    del service.rows[6]
    service.visit()
    page.get_by_role("button", name="Open samples").click()
    page.get_by_role("link", name="Earlier").click()
    page.get_by_text("prompt 8").wait_for()
    page.keyboard.press("Enter")
    page.get_by_text("The recording has no samples here").wait_for()
    page.get_by_role("link", name="Later").click()
    page.reload()
    page.locator("#explore").get_by_text("Send a key.").wait_for()
    page.get_by_label("API key").fill("open-sesame")
    page.get_by_text("prompt 8").wait_for()


def test_a_group_without_any_reward_shows_its_responses_and_errors(page, explore):
    errors = [{"item": f"responses[{i}]", "code": "late", "message": f"m{i}"} for i in range(3)]
    call = {"role": "assistant", "content": None, "tool_calls": [{"name": "search"}]}
    responses = [[call, {"role": "tool", "content": "found"}], "x" * 1000 + "end", ""]
    text = explore([row(3, [None] * 3, kept=["failed"], reward_errors=errors, responses=responses)])
    assert "1 row, 3 responses, 1 row with an error" in text
    assert texts(page, ".group .labels > :not(button)") == ["Step 3 · Line 1", "failed"]
    assert texts(page, ".group li .message") == ["late: m0", "late: m1", "late: m2"]
    page.get_by_role("button", name="Show all").click()
    assert texts(page, ".answer .sample") == ['[{"name":"search"}]', "found", responses[1]]


def test_a_second_opinion_leads_to_the_groups_of_disagreement(page, explore):
    rows = [
        row(1, other_rewards=[4, 5, 6]),
        row(2, other_rewards=[5, 4, 6], kept=["best"]),
        row(2, other_rewards=[6, 5, 4], prompt="reversed"),
        row(3, other_rewards=[4, 4, None], other_errors=[{"item": "responses[2]"}]),
    ]
    assert "order 55.6% of the pairs alike" in explore(rows)  # 3 + 2 + 0 of 9; a tie is no order
    assert texts(page, ".group .asked") == ["reversed", "prompt 2", "prompt 1", "prompt 3"]
    assert texts(page.locator(".group").first, "dd") == [
        *("3.000", "4.000", "2.000", "5.000", "1.000", "6.000")
    ]
    plot, position = point(page, 0.5, "#explore")
    plot.click(position=position)
    assert page.locator("#explore").get_by_label("Step", exact=True).input_value() == "2"
    assert values(page, "#explore")["Agreement"] == "Step 2: 33%"
    assert texts(page, ".group .warn") == [f"{n} of 3 pairs in opposite order" for n in (3, 1)]
    page.get_by_label("Kept as").select_option("best")
    assert texts(page, ".group .asked") == ["prompt 2"]


def test_the_agreement_is_that_of_the_rescore_command(explore, tmp_path):
    words = ["Paris.", "no no no", "I like trains."]
    rows = [
        {"score": 1, "prompt": f"Q{i // 3}", "response": words[i % 3], "reward": reward}
        for i, reward in enumerate([3, 1, 2, 1, 3, 2])
    ]
    rows.append({"prompt": "Q0", "completions": words, "rewards": [1, 0, 2]})
    pair = {"chosen": words[0], "rejected": words[1:], "rejected_reward": [0, 2]}
    rows.append({"prompt": "Q0", "chosen_reward": 1, **pair})
    source = tmp_path / "scored.jsonl"
    write_rows(source, rows)
    config = EngineConfig(model="tiny", device="cpu")
    out = tmp_path / "second.jsonl"

    [printed] = rescore_file(str(source), out, config).table.by_step().values()

    assert printed.n_pairs == 12
    assert f"{printed.share:.1%} of the pairs alike (12 pairs" in explore(read_log(out))


def test_the_steps_of_two_runs_are_not_mixed(page, explore):
    explore([row(1), row(1, run="2", prompt="again")])
    assert texts(page, ".group .asked") == ["prompt 1"]
    page.get_by_label("Run", exact=True).select_option("grpo · 2")
    assert texts(page, ".group .asked") == ["again"]


def test_a_recorded_group_opens_in_compare_with_its_fields(page, explore):
    explore([row(1, fields=[{"answer": "12"}] * 3)])
    page.get_by_role("button", name="Compare").click()
    assert json.loads(page.get_by_label("Fields", exact=True).input_value()) == {"answer": "12"}


def test_long_hostile_names_stay_text_and_fit_a_phone(page, service):
    text = HOSTILE + "x" * 300
    steps = [entry(1, name=text), entry(2, name=text, model_changed=True, models={text: text})]
    failed = {text: {"value": None, "source": text, "code": text, "message": text}}
    service.rows = [
        row(2, job=text, kept=[text], prompt=text, responses=[text] * 3, fields=[{text: text}] * 3)
        | {"reward_components": [failed, {text: {"value": 1}}, None], "other_rewards": [1, 2, 3]}
    ]
    recording = {"folder": text, "job_mib": {}, "max_mib": 1, "error": text}

    service.visit(runs=[run(text, steps=steps, remarks=[text]), run()], recording=recording)
    page.set_viewport_size({"width": 390, "height": 844})
    assert page.text_content(".run h2") == text
    assert page.evaluate("document.documentElement.scrollWidth") <= 390

    page.get_by_role("button", name="Open samples").click()
    assert texts(page, ".group .asked") == [text]
    assert page.evaluate("document.documentElement.scrollWidth") <= 390
    assert page.locator("main img, main script, main b").count() == 0


def test_a_remark_shows_its_backticks_as_code(page, service):
    service.visit(runs=[run(remarks=["Set `clip`, or `gate`."])])
    assert texts(page, ".remarks p") == ["Set clip, or gate."]
    assert texts(page, ".remarks code") == ["clip", "gate"]
