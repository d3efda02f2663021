"""A network link of limited speed: a TCP relay on loopback, whose connections share its rate."""

import socket
import threading
import time
from contextlib import contextmanager, suppress
from urllib.parse import urlsplit

from support.http_server import behaving

CHUNK_BYTES = 2**16


class Link:
    """Carries uploads to `target` at `bytes_per_s`, and counts them in `n_uploaded`."""

    def __init__(self, target, bytes_per_s):
        self.target = urlsplit(target)
        self.bytes_per_s = bytes_per_s
        self.n_uploaded = 0
        self.url = ""
        self._wire = threading.Lock()

    def connect(self, near):
        far = socket.create_connection((self.target.hostname, self.target.port))
        for arguments in ((near, far, True), (far, near, False)):
            threading.Thread(target=self._carry, args=arguments, daemon=True).start()

    def _carry(self, source, sink, is_upload):
        with suppress(OSError), source:
            while chunk := source.recv(CHUNK_BYTES):
                if is_upload:
                    with self._wire:
                        self.n_uploaded += len(chunk)
                        time.sleep(len(chunk) / self.bytes_per_s)
                sink.sendall(chunk)
        with suppress(OSError):
            sink.shutdown(socket.SHUT_RDWR)


@contextmanager
def limited_link(target, bytes_per_s):
    link = Link(target, bytes_per_s)
    with behaving(link.connect) as port:
        link.url = f"http://127.0.0.1:{port}{link.target.path}"
        yield link
