"""What holds across the console's pages and the report: widths, lengths and the way back."""

import asyncio
import json
import re
from concurrent.futures import ThreadPoolExecutor
from dataclasses import replace
from types import SimpleNamespace

import pytest
from click.testing import CliRunner
from support.console import rank, texts
from support.http import made_score
from support.runs import Watched, score

from cluster.cli import main
from cluster.data.response import parse_response
from cluster.data.text.reasoning import REASONING_TAGS
from cluster.errors import ScoringFailed
from cluster.serving.status.snapshots import Snapshot, as_json
from cluster.types import Component

pytestmark = pytest.mark.thorough

LONG = "W" * 5000
NAME = "n" * 120
BROKEN = Component(None, f"rule {NAME}", "scoring_failed", LONG)
FAILED = ScoringFailed(LONG).made_of({NAME: BROKEN})


@pytest.fixture
def record(monkeypatch, tmp_path, page, scorer):
    """A function that records calls, serves their history and samples, and writes their report.

    A call is a job's name, a step, the responses to one prompt, and their results.
    """
    folder = tmp_path / NAME

    async def watch(calls):
        job = Watched(monkeypatch, folder)
        for name, step, responses, results in calls:
            chats = [[{"role": "user", "content": LONG}, turn(each)] for each in responses]
            await job.call(chats, results, job_name=name, step=step)
        report = await job.settle()
        entries = [entry for run in report.runs for entry in run.steps]
        queries = [(entry.recording, entry.first, entry.last) for entry in entries]
        scorer.recorded = {query: await job.monitor.read_samples(*query) for query in queries}
        await job.stop()
        return report

    def record_calls(*calls):
        with ThreadPoolExecutor() as pool:  # The browser's driver has this thread's event loop.
            report = pool.submit(asyncio.run, watch(calls)).result()
        status = Snapshot("fake", "RUNNING", "", 0.0, runs=report.runs, recording=report.recording)
        page.route("**/v1/status", lambda route: route.fulfill(body=as_json(status)))
        return SimpleNamespace(folder=folder, runs=report.runs)

    return record_calls


@pytest.fixture
def open_report(browser):
    with browser.new_page() as page:

        def open_page(folder):
            assert CliRunner().invoke(main, ["report", str(folder)]).exit_code == 0
            page.goto((folder / "report.html").as_uri())
            page.locator(".group").first.wait_for()
            return page

        yield open_page


def turn(response):
    return {
        "role": "assistant",
        **(response if isinstance(response, dict) else {"content": response}),
    }


def open_tab(page, name):
    page.get_by_role("tab", name=name).click()


def assert_fits(page):
    """Check that the page does not scroll sideways, and that no button's word is broken."""
    is_broken = """button => {
        const range = document.createRange();
        range.selectNodeContents(button);
        return range.getClientRects().length > button.textContent.split(" ").length;
    }"""
    for width in (1280, 390):
        page.set_viewport_size({"width": width, "height": 844})
        page.evaluate(
            "new Promise(done => requestAnimationFrame(() => requestAnimationFrame(done)))"
        )
        assert page.evaluate("document.documentElement.scrollWidth") <= width
        script = f"all => all.filter({is_broken}).map(button => button.textContent)"
        assert page.locator("button").evaluate_all(script) == []


def test_compare_fits_with_long_unbroken_lines(page, scorer):
    parts = {NAME: Component(1.0, "judge", parts={LONG: 1.0})}
    scorer.instead = [FAILED, replace(made_score(1.0), components=parts), made_score(2.0)]
    chat = {"prompt": [{"role": NAME, "content": LONG}], "responses": [LONG] * 3}
    page.get_by_role("button", name="Paste …").click()
    page.get_by_label("Conversation to paste").fill(json.dumps(chat))
    assert_fits(page)

    page.get_by_role("button", name="Import").click()
    assert_fits(page)

    page.get_by_label("Role of turn 1").select_option("user")
    page.get_by_label("Turn 1", exact=True).fill("W" * 200)
    page.get_by_label("Response 3", exact=True).fill("W" * 200)
    rank(page)
    page.locator(".card summary").first.click()
    page.locator(".token").first.wait_for()
    assert_fits(page)


def test_a_file_fits_with_long_unbroken_lines(page, explore):
    row = {"prompt": LONG, "responses": [LONG, "b"], "rewards": [1, 2], f"{NAME}_rewards": [2, 1]}
    explore([row] * 3)
    page.get_by_role("button", name="Show all").first.click()
    assert_fits(page)


def test_a_run_its_samples_and_its_report_fit_with_long_unbroken_lines(page, record, open_report):
    results = [score(1.0, **{NAME: 1.0}), score(2.0, **{NAME: 2.0}), FAILED]
    recorded = record(*[(NAME, step, [LONG] * 3, results) for step in (1, 2)])

    open_tab(page, "Live")
    page.locator(".run canvas").first.wait_for()
    assert_fits(page)

    page.get_by_role("button", name="Open samples").click()
    page.locator(".group").first.wait_for()
    assert_fits(page)

    assert_fits(open_report(recorded.folder))


def read_lengths(page):
    lines = texts(page, ".group .components")
    return [int(re.search(r"([\d,]+) character", line)[1].replace(",", "")) for line in lines]


def test_a_response_has_one_length_everywhere(page, record, open_report):
    responses = [LONG + "🙂", {"content": "🙂", "reasoning_content": "Hm."}]
    lengths = [5001, len("<think>\nHm.\n</think>\n\n🙂")]
    recorded = record(("grpo", 1, responses, [score(2.0), score(1.0)]))
    assert recorded.runs[0].steps[0].length == sum(lengths) / 2

    open_tab(page, "Live")
    page.get_by_role("button", name="Open samples").click()
    assert read_lengths(page) == lengths
    assert read_lengths(open_report(recorded.folder)) == lengths

    [file] = recorded.folder.glob("*/step-*.jsonl")
    row = json.loads(file.read_text())
    assert row.pop("response_lengths") == lengths
    file.write_text(json.dumps(row))
    assert read_lengths(open_report(recorded.folder)) == lengths


def test_a_file_without_lengths_is_measured_as_python_does(page, explore):
    call = {"type": "function", "function": {"name": "search", "arguments": {}}}
    responses = [
        [turn("é 🙂 👩‍👩‍👧")],
        [turn("<think>Hm.</think> Yes")],
        [turn("Write `</think>`.")],
        [turn({"content": " Yes", "reasoning_content": " Hm. "})],
        [turn({"content": "", "reasoning_content": "Cut off"})],
        [turn({"content": [{"type": "text", "text": "a"}, {"type": "text", "text": "b"}]})],
        [turn({"content": "Wait.", "tool_calls": [call]}), {"role": "tool", "content": "found it"}],
        *([turn(f"Hm.{tags.closing}Yes")] for tags in REASONING_TAGS),
    ]
    prompt = [{"role": "user", "content": "hi"}]
    descending = [-i for i in range(len(responses))]

    explore([{"prompt": prompt, "responses": responses, "rewards": descending}])

    assert read_lengths(page) == [len(parse_response(prompt + r).full_text) for r in responses]


def test_after_a_reload_samples_lead_to_their_neighbours_and_their_own_run(page, record):
    calls = [(job, step, ["a"], [score(1.0)]) for job in ("old", "new") for step in (1, 2, 3)]
    record(*calls)
    open_tab(page, "Live")
    page.locator(".jobs select").select_option(label="old")
    page.get_by_role("button", name="Open samples").click()
    page.get_by_role("link", name="Earlier").click()
    page.get_by_text("old · Step 2").wait_for()

    page.reload()
    page.get_by_label("API key").fill("open-sesame")
    page.get_by_role("link", name="Later").wait_for()
    page.get_by_role("link", name="Earlier").click()
    page.get_by_text("old · Step 1").wait_for()
    page.get_by_role("link", name="Back to the run").click()

    page.locator("#live .position", has_text="Step 1").wait_for()
    assert page.text_content(".run h2") == "old"
    assert page.locator("#live .u-over").first.bounding_box()["width"] > 300


def test_live_marks_its_figures_as_old_while_the_status_hangs(page):
    page.clock.install()
    open_tab(page, "Live")
    page.get_by_text("No run yet").wait_for()
    held = []

    with page.expect_request("**/v1/status"):
        page.route("**/v1/status", lambda route: held.append(route))
    page.clock.fast_forward(5000)
    page.locator("#live.stale").get_by_text("The service is not answering").wait_for()
    assert "These figures are from" in page.text_content("#live > .message")

    held[0].continue_()
    page.locator("#live:not(.stale)").wait_for()
    assert page.text_content("#live > .message") == ""


def test_the_report_shows_the_highest_and_the_lowest_reward_of_a_step(
    monkeypatch, tmp_path, open_report
):
    groups = {"wide": [9.0, -1.0], "narrow": [2.0, 1.0], "low": [0.0, -5.0]}

    async def train():
        job = Watched(monkeypatch, tmp_path)
        for prompt, rewards in groups.items():
            await job.call([(prompt, "a"), (prompt, "b")], [*map(score, rewards)], step=1)
        await job.settle()
        await job.stop()

    with ThreadPoolExecutor() as pool:
        pool.submit(asyncio.run, train()).result()
    page = open_report(tmp_path)

    assert texts(page, ".group .asked") == ["wide", "low"]
    assert texts(page, ".group .badge") == ["best", "worst"]


def test_each_job_shows_the_size_of_its_own_samples(page, record):
    large = ["a" * 100_000, "b" * 100_000]
    results = [score(1.0), score(2.0)]
    record(("large", 1, large, results), ("small", 1, ["a", "b"], results))
    open_tab(page, "Live")

    for job, size in [("large", "0.2"), ("small", "0.0")]:
        page.locator(".jobs select").select_option(label=job)
        assert f": {size} of 1,024 MiB" in page.text_content(".help")


@pytest.mark.parametrize("key", ["", "open\u2011sesame"])
def test_a_wrong_key_is_named_and_hides_what_the_right_one_loaded(page, record, key):
    record(("job", 1, ["a", "b"], [score(1.0), score(2.0)]))
    open_tab(page, "Live")
    page.get_by_role("button", name="Open samples").click()
    page.locator("#explore .group").wait_for()
    open_tab(page, "Live")
    page.unroute("**/v1/status")

    page.get_by_label("API key").fill(key)

    page.locator("#live > .message", has_text="missing or invalid").wait_for()
    assert page.inner_text("#live").strip() == page.text_content("#live > .message")
    assert page.locator("#explore .group").count() == 0


@pytest.mark.parametrize("scheme", ["light", "dark"])
def test_text_on_a_tinted_background_has_the_contrast_of_wcag_aa(page, explore, scheme):
    contrast = """element => {
        const pen = new OffscreenCanvas(1, 1).getContext("2d");
        const paint = color => {
            pen.fillStyle = color;
            pen.fillRect(0, 0, 1, 1);
            const [r, g, b] = [...pen.getImageData(0, 0, 1, 1).data].map(byte => byte / 255)
                .map(c => (c <= 0.04045 ? c / 12.92 : ((c + 0.055) / 1.055) ** 2.4));
            return 0.2126 * r + 0.7152 * g + 0.0722 * b + 0.05;
        };
        const behind = each => {
            if (each.parentElement) behind(each.parentElement);
            return paint(getComputedStyle(each).backgroundColor);
        };
        const ratio = behind(element) / paint(getComputedStyle(element).color);
        return Math.max(ratio, 1 / ratio);
    }"""
    page.emulate_media(color_scheme=scheme)
    row = {"prompt": "p", "responses": ["a", "b"], "rewards": [1, 2], "other_rewards": [2, 1]}
    explore([row | {"kept": ["best", "failed"]}])

    tinted = page.locator(".badge, [aria-selected=true], .scores .best > *")
    ratios = tinted.evaluate_all(f"all => all.map({contrast})")

    assert len(ratios) >= 6
    assert min(ratios) >= 4.5


def test_compare_shows_the_tokens_that_fit_of_a_response_that_is_too_long(page, scorer):
    open_tab(page, "Compare")
    page.get_by_label("Response 1", exact=True).fill("word " * 3000)
    rank(page)

    page.locator(".card.failed summary").click()

    note, size = texts(page, ".card.failed .tokens .hint")
    assert re.fullmatch(r"Only the first [\d,]+ of the response's 15,000 characters fit.", note)
    assert size.startswith(f"{scorer.encoder.max_tokens} tokens")
