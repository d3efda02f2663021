import json

import pytest
from starlette.testclient import TestClient
from support.console import installed
from support.serving import TEST_TIMEOUT_S

BROWSERS = (
    "chromium-headless-shell",  # It builds no window for each test, which saves most of the time.
    "chromium",
    "chromium-browser",
    "google-chrome",
    "google-chrome-stable",
)


@pytest.fixture
def connect(http_app):
    """Return a factory of in-process clients, such as `connect(max_items=2)` for HTTP settings."""
    return lambda **settings: TestClient(http_app(**settings), base_url="http://localhost:8000")


@pytest.fixture
def client(connect):
    with connect() as started:
        yield started


@pytest.fixture(scope="module")
def browser():
    """A Chromium instance. While it runs, this thread cannot start another event loop."""
    path = installed(*BROWSERS)
    with pytest.importorskip("playwright.sync_api").sync_playwright() as driver:
        yield driver.chromium.launch(executable_path=path, args=["--no-sandbox"])


@pytest.fixture
def console_url(listen, http_app):
    return listen(http_app(keys="open-sesame"))


@pytest.fixture
def page(browser, console_url):
    """The console with its key entered. Fails on a script error, alert or request to another
    host."""
    problems = []
    requested = []
    with browser.new_context(has_touch=True) as context:
        context.set_default_timeout(1000 * TEST_TIMEOUT_S)
        context.on("request", lambda request: requested.append(request.url))
        page = context.new_page()
        page.on("pageerror", lambda error: problems.append(error))
        page.on("dialog", lambda dialog: (problems.append(dialog), dialog.dismiss()))
        page.goto(console_url)
        page.get_by_label("API key").fill("open-sesame")
        yield page
    external = [each for each in requested if not each.startswith((f"{console_url}/", "data:"))]
    assert problems + external == []


@pytest.fixture
def explore(page, tmp_path):
    """A function that opens a file of `rows` on the Explore page and returns the page's text."""

    def open_file(rows, more=""):
        (tmp_path / "rows.jsonl").write_text("".join(json.dumps(row) + "\n" for row in rows) + more)
        page.get_by_role("tab", name="Explore").click()
        page.set_input_files("#file", tmp_path / "rows.jsonl")
        page.locator("#explore .group, #explore .message:not(:empty)").first.wait_for()
        return page.inner_text("#explore")

    return open_file
