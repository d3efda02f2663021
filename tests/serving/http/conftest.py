import pytest
from starlette.testclient import TestClient


@pytest.fixture
def connect(http_app):
    """`connect(max_items=2)`: a client of `http_app` with these settings, in this process."""
    return lambda **settings: TestClient(http_app(**settings), base_url="http://localhost:8000")


@pytest.fixture
def client(connect):
    with connect() as started:
        yield started
