"""A model hub on loopback for the real `huggingface_hub` client."""

import hashlib

from fastapi import FastAPI, Request, Response


def hub_app(commits, downloads, failing=()):
    """Serve one repository. `commits` maps commits to folders, and the last one is `main`.

    The name of every file that is downloaded whole is appended to `downloads`. A request
    fails with status 503 if its path contains one of the texts in `failing`.
    """
    app = FastAPI()

    @app.middleware("http")
    async def outage(request, respond):
        is_down = any(text in request.url.path for text in failing)
        return Response(status_code=503) if is_down else await respond(request)

    def commit_of(revision):
        return revision if revision in commits else list(commits)[-1]

    def digest(path):
        return hashlib.sha1(path.read_bytes()).hexdigest()

    @app.get("/api/models/org/{name}/revision/{revision}")
    def info(name: str, revision: str):
        return {"id": f"org/{name}", "sha": commit_of(revision)}

    @app.get("/api/models/org/{name}/tree/{revision}")
    def tree(revision: str):
        return [
            {"type": "file", "path": path.name, "size": path.stat().st_size, "oid": digest(path)}
            for path in commits[commit_of(revision)].iterdir()
        ]

    @app.api_route("/org/{name}/resolve/{revision}/{file}", methods=["GET", "HEAD"])
    def content(revision: str, file: str, request: Request):
        path = commits[commit_of(revision)] / file
        headers = {"X-Repo-Commit": commit_of(revision)}
        if not path.exists():
            return Response(status_code=404, headers={**headers, "X-Error-Code": "EntryNotFound"})
        headers["ETag"] = digest(path)
        if "range" in request.headers:
            first, last = map(int, request.headers["range"].removeprefix("bytes=").split("-"))
            return Response(path.read_bytes()[first : last + 1], 206, headers)
        if request.method == "GET":
            downloads.append(file)
        return Response(path.read_bytes(), headers=headers)

    return app
