import pytest
from starlette.testclient import TestClient


@pytest.fixture
def connect(http_app):
    """Return a factory of in-process clients, such as `connect(max_items=2)` for HTTP settings."""
    return lambda **settings: TestClient(http_app(**settings), base_url="http://localhost:8000")


@pytest.fixture
def client(connect):
    with connect() as started:
        yield started
