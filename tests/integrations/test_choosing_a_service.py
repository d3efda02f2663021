"""A hook without a URL says which service it takes."""

import pytest

from cluster.errors import NotReady
from cluster.integrations import discovery
from cluster.integrations.service import HookService
from cluster.serving.client import locate
from cluster.serving.deployment.local_cluster import free_port
from cluster.serving.runtime.registry import register_service

CHAT = [("Hi", "Hello")]


@pytest.fixture(autouse=True)
def _without_url(url, tmp_path, monkeypatch):
    monkeypatch.delenv("REWARD_CLUSTER_URL")
    monkeypatch.setattr("tempfile.tempdir", str(tmp_path))
    monkeypatch.setattr(discovery, "STARTUP_GRACE_S", 0)
    monkeypatch.setattr(discovery, "is_app_served", lambda _: False)


def test_it_takes_the_users_only_service_and_names_it_once(url, monkeypatch, caplog):
    monkeypatch.setattr(locate, "DEFAULT_URL", f"http://127.0.0.1:{free_port()}")
    caplog.set_level("INFO", "cluster")
    with register_service("a:1", ["reward"], url):
        hook = HookService()
        assert hook.rewards(CHAT) == hook.rewards(CHAT)
    assert f"and then using yours at {url}" in caplog.text
    assert caplog.text.count(f"Using the reward service at {url}") == 1


def test_it_takes_no_other_while_one_has_reserved_the_default_port(url):
    with register_service("a:1", ["reward"], url), pytest.raises(NotReady, match=f"serve at {url}"):
        HookService().rewards(CHAT)


def test_the_default_port_wins_with_a_warning(url, monkeypatch, caplog):
    own = locate.DEFAULT_URL
    monkeypatch.setattr(locate, "DEFAULT_URL", url)
    with register_service("a:1", ["reward"], own):
        HookService().rewards(CHAT)
    assert f"Using the service at {url}, although you serve at {own}" in caplog.text
