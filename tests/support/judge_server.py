"""A scripted OpenAI-compatible server on loopback."""

import json
import re
import threading
from contextlib import contextmanager, suppress
from http.server import BaseHTTPRequestHandler, ThreadingHTTPServer


def said(text, **choice):
    """Return a chat completion with this text, 7 prompt tokens and 3 completion tokens."""
    choices = [{"message": {"role": "assistant", "content": text}, **choice}]
    return {"choices": choices, "usage": {"prompt_tokens": 7, "completion_tokens": 3}}


def is_recount(request):
    """Return whether a request only tests the server's token counts, behind a random marker."""
    content = request["messages"][0]["content"]
    text = content if isinstance(content, str) else content[-1].get("text", "")
    return bool(re.match(r"[0-9a-f]{32}\n", text))


class Scripted(BaseHTTPRequestHandler):
    def handle(self):
        with suppress(ConnectionError):  # A client that gives up closes its connection.
            super().handle()

    def do_POST(self):
        server = self.server
        asked = json.loads(self.rfile.read(int(self.headers["Content-Length"])))
        is_scripted = server.scripts_recounts or not is_recount(asked)
        reply = self.take_reply(asked) if is_scripted else said("OK")
        reply = reply(asked) if callable(reply) else reply
        if reply is None:
            return
        status, body, headers = reply if isinstance(reply, tuple) else (200, reply, {})
        self.send_response_only(
            status if self.path.split("?")[0] == "/v1/chat/completions" else 404
        )
        for header in {"Content-Type": "application/json", **headers}.items():
            self.send_header(*header)
        self.end_headers()
        self.wfile.write((body if isinstance(body, str) else json.dumps(body)).encode())

    def take_reply(self, asked):
        server = self.server
        with server.lock:
            server.asked.append(asked)
            server.headers.append(self.headers)
            server.paths.append(self.path)
            return server.replies.pop(0) if len(server.replies) > 1 else server.replies[0]


@contextmanager
def judge_server():
    """Yield a server that responds with its `replies` in order and then repeats the last one.

    A reply is a body, a tuple (status, body, headers), None to close the connection, or a function
    of the request. `asked` records the request bodies. Unless `scripts_recounts` is set, requests
    that test the token counts are not recorded, and show that 7 is a constant.
    """
    with ThreadingHTTPServer(("127.0.0.1", 0), Scripted) as server:
        server.replies = [said("Score: 7")]
        server.scripts_recounts = False
        server.asked = []
        server.headers = []
        server.paths = []
        server.socket.listen(256)
        server.url = f"http://127.0.0.1:{server.server_port}/v1"
        server.lock = threading.Lock()
        threading.Thread(target=server.serve_forever, args=[0.01]).start()
        try:
            yield server
        finally:
            server.shutdown()
