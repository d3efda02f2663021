"""The page of `reward-cluster report`, opened as a file in a real browser."""

import asyncio
from concurrent.futures import ThreadPoolExecutor

import pytest
from click.testing import CliRunner
from support.console import HOSTILE, texts
from support.effects import QUALITY, make_plan, send
from support.runs import Watched

from cluster.cli import main

pytestmark = pytest.mark.thorough

TEXT = f"</script><!--{HOSTILE} $data \u2028 é"


async def record(job):
    plan = make_plan(quality=QUALITY)
    for step in range(3):
        await send(job, plan, step, [[1, 0]] * 50, text=TEXT, quality=[[20, step]] * 50)
    await job.stop()


def test_the_page_works_offline_and_text_stays_text(browser, monkeypatch, tmp_path):
    with ThreadPoolExecutor() as pool:  # The browser's driver has this thread's event loop.
        pool.submit(asyncio.run, record(Watched(monkeypatch, tmp_path))).result()
    assert CliRunner().invoke(main, ["report", str(tmp_path)]).exit_code == 0
    problems = []
    with browser.new_context(offline=True) as context:
        page = context.new_page()
        for event in ("pageerror", "console", "requestfailed"):
            page.on(event, lambda what: problems.append(str(what)))
        page.goto((tmp_path / "report.html").as_uri())
        titles = texts(page, ".curves h3")
        assert titles[0] == "Total reward"
        assert {"Service's total", "Influence under GRPO", "Clipped values"} < set(titles)
        assert texts(page, ".curves .values")[0].startswith("0.62 ")
        cells = texts(page, ".effects tbody tr:nth-child(2) td")
        assert cells[2:] == ["100.0% of 150 pairs", "50.0%", "0", "0", "m@r1"]
        assert "rewards.quality.clip" in page.text_content(".run .remarks")
        assert texts(page, ".answer .sample")[:2] == [f"{TEXT} 0", f"{TEXT} 1"]
        assert page.locator("main img, main b").count() == 0
        page.get_by_role("button", name="Open samples").click()
        assert set(texts(page, ".labels strong")) == {"Step 2"}
        page.get_by_role("button", name="Show all steps").click()
        assert len(set(texts(page, ".labels strong"))) == 3
    assert problems == []


def test_the_page_of_a_lone_model_that_rates_only_answers(browser, monkeypatch, tmp_path):
    async def record_reasoning():
        job = Watched(monkeypatch, tmp_path)
        job.answer_only = True
        plan = make_plan(quality=QUALITY)
        await send(job, plan, 0, [[None, None]], text="<think>Hm.</think>Yes", quality=[[2, 1]])
        await job.stop()

    with ThreadPoolExecutor() as pool:
        pool.submit(asyncio.run, record_reasoning()).result()
    CliRunner().invoke(main, ["report", str(tmp_path)])

    with browser.new_page() as page:
        page.goto((tmp_path / "report.html").as_uri())
        effects = page.text_content(".effects")
        assert "rated only the answers" in effects
        assert "log_completions" in effects
        assert "100.0%" not in effects
        assert texts(page, ".answer .sample") == ["Yes 0", "Hm.", "Yes 1", "Hm."]
        assert "service's total" in page.text_content(".step")
