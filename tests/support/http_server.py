"""Real servers on loopback, each in a thread of the test's process."""

import socket
import threading
from contextlib import ExitStack, contextmanager

import uvicorn


@contextmanager
def listening(app, port=0, **options):
    """Serve an ASGI app and yield its host and port. `options` go to uvicorn."""
    with socket.create_server(("127.0.0.1", port)) as bound:
        config = uvicorn.Config(app, log_config=None, lifespan="off", loop="asyncio", **options)
        server = uvicorn.Server(config)
        thread = threading.Thread(target=server.run, kwargs={"sockets": [bound]})
        thread.start()
        try:
            yield bound.getsockname()
        finally:
            server.should_exit = True
            thread.join()


@contextmanager
def behaving(behaviour):
    """Yield the port of a TCP server that calls `behaviour` with each connection."""
    with socket.create_server(("127.0.0.1", 0)) as server, ExitStack() as connections:

        def serve():
            while True:
                try:
                    connection, _ = server.accept()
                except OSError:
                    return
                behaviour(connections.enter_context(connection))

        thread = threading.Thread(target=serve)
        thread.start()
        try:
            yield server.getsockname()[1]
        finally:
            server.shutdown(socket.SHUT_RDWR)
            thread.join()
