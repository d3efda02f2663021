"""Fixtures: the HTTP app with a deterministic fake scorer, and virtual time."""

import math
import os
import random
import time
from contextlib import ExitStack
from unittest.mock import patch

import pytest
from support.http import FakeScorer
from support.http_server import listening

from cluster.client.http import service_traits
from cluster.config import EngineConfig, HttpConfig
from cluster.config.loader import parse_config
from cluster.encoding.encoder import ChatEncoder
from cluster.lab.virtual_time import virtual_time
from cluster.serving.http.app import build_http_app
from cluster.serving.telemetry.metrics import ServingMetrics

__all__ = ["_virtual_time", "encoder", "http_app", "listen", "metrics", "scorer"]


@pytest.fixture(scope="session")
def encoder(byte_tokenizer):
    return ChatEncoder.load(EngineConfig(model=byte_tokenizer))


@pytest.fixture
def scorer(encoder):
    return FakeScorer(encoder)


@pytest.fixture
def metrics():
    return ServingMetrics()


@pytest.fixture
def http_app(scorer, metrics, tmp_path):
    """Build the ASGI app with the given `HttpConfig` settings; `keys` is its key file's text."""

    def make(keys=None, limit=None, **settings):
        if keys is not None:
            (tmp_path / "keys").write_text(keys)
            settings["keys_file"] = str(tmp_path / "keys")
        config = parse_config(HttpConfig, settings)
        return build_http_app(
            scorer, config, metrics, inspector=scorer, sleeper=scorer, limit=limit
        )

    return make


@pytest.fixture
def listen():
    """Serve an app on loopback until the test ends: `listen(app)` returns its URL."""
    with ExitStack() as servers:
        yield lambda app: "http://{}:{}".format(*servers.enter_context(listening(app)))


@pytest.fixture(name="virtual_time")
def _virtual_time():
    """Run a test on a virtual clock. A seed sets the clock's start and the state of `random`.

    A failed test shows its seed. By default, that is the real clock, which other threads keep.
    """
    seed = int(os.environ.get("TEST_SEED", math.ceil(time.monotonic())))
    print(f"Repeat this test with TEST_SEED={seed}")
    random.seed(seed)
    # The progress that an earlier test has seen may lie in this test's future.
    without_progress = patch.object(service_traits, "_progress_by_url", {})
    with virtual_time(start=seed + random.random()), without_progress:
        yield
    random.seed()
