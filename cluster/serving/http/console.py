"""The web console at `/`, served from package files only.

Anyone may load the page itself, but its requests to the service are checked like any other.
"""

from __future__ import annotations

from importlib.resources import files
from pathlib import Path

from fastapi import FastAPI, Request, Response
from fastapi.responses import FileResponse, RedirectResponse
from starlette.staticfiles import StaticFiles

SECURITY_HEADERS = {
    "Content-Security-Policy": (
        "default-src 'none'; script-src 'self'; style-src 'self'; connect-src 'self'; "
        "img-src 'self' data:; form-action 'none'; base-uri 'none'; frame-ancestors 'none'"
    ),
    "Referrer-Policy": "no-referrer",
    "X-Content-Type-Options": "nosniff",
    "Cache-Control": "no-cache",
}
"""Security headers that restrict the page to this service's files and endpoints."""


def add_console(app: FastAPI) -> None:
    """Add the routes of the web console: its page at `/` and its static files under `/console`."""
    folder = Path(str(files("cluster").joinpath("assets/console")))

    @app.get("/", include_in_schema=False)
    async def serve_console(request: Request) -> Response:
        path = request.url.path
        if not path.endswith("/"):  # the page's own links are relative to it
            return RedirectResponse(f"{path}/")
        return FileResponse(folder / "index.html", headers=SECURITY_HEADERS)

    app.mount("/console", StaticFiles(directory=folder), name="console")
