"""A stand-in for `vllm serve` on loopback, whose responses depend only on the request's seed.

python -P generation_server.py MODEL PORT FOLDER

FOLDER/server.json holds the settings of `stand_in_command`. Each response adds a byte to
FOLDER/served. Without -P, `http.py` in this folder would hide the standard module.
"""

import asyncio
import json
import os
import resource
import shlex
import sys
from pathlib import Path
from random import Random

WORDS = ["Rome", "is", "the", "capital", "I", "do", "not", "know", "good", "ideas", "for", "you"]


def stand_in_command(folder, words=4, seconds=0.0, exit_after=None, gather=1):
    """Return a `generation.command`.

    Args:
        words: The mean length of a response.
        seconds: The mean time of a response.
        exit_after: The number of responses after which the server dies.
        gather: The number of requests that must arrive before the first response.
    """
    settings = {"words": words, "seconds": seconds, "exit_after": exit_after, "gather": gather}
    Path(folder, "server.json").write_text(json.dumps(settings))
    return shlex.join([sys.executable, "-P", __file__, "{model}", "{port}", str(folder)])


def count_served(folder):
    served = Path(folder, "served")
    return served.stat().st_size if served.exists() else 0


def serve(model, port, folder):
    from aiohttp import web

    settings = json.loads(Path(folder, "server.json").read_text())
    served = os.open(Path(folder, "served"), os.O_WRONLY | os.O_APPEND | os.O_CREAT)
    arrived = 0
    gathered = asyncio.Event()

    async def complete(request):
        nonlocal arrived
        random = Random((await request.json())["seed"])
        arrived += 1
        if arrived >= settings["gather"]:
            gathered.set()
        await gathered.wait()
        scale = random.uniform(0.5, 1.5)
        await asyncio.sleep(settings["seconds"] * scale)
        if os.fstat(served).st_size == settings["exit_after"]:
            os._exit(1)
        os.write(served, b".")
        text = " ".join(random.choices(WORDS, k=round(settings["words"] * scale)))
        choice = {"message": {"role": "assistant", "content": text}, "finish_reason": "stop"}
        return web.json_response({"model": model, "choices": [choice]})

    async def list_models(_):
        return web.json_response({"data": [{"id": model, "root": model}]})

    _, hard = resource.getrlimit(resource.RLIMIT_NOFILE)
    resource.setrlimit(resource.RLIMIT_NOFILE, (hard, hard))  # vLLM raises it too.
    app = web.Application()
    app.add_routes([web.get("/v1/models", list_models), web.post("/v1/chat/completions", complete)])
    web.run_app(app, host="127.0.0.1", port=int(port), backlog=2048, shutdown_timeout=0.1)


if __name__ == "__main__":
    serve(*sys.argv[1:])
