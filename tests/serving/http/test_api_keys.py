"""API keys: their sources, the routes that they protect, and a service without keys."""

import pytest

from cluster.config import HttpConfig
from cluster.errors import ConfigError
from cluster.serving.http.api_keys import KeyDigest, KeyRing


def status(client, **headers):
    return client.post("/v1/score", json={"conversations": []}, headers=headers).status_code


@pytest.mark.parametrize("file", ["first\n\n  second  \n", None], ids=["file", "environment"])
def test_only_the_configured_keys_are_accepted(connect, metrics, monkeypatch, file):
    monkeypatch.setenv("REWARD_CLUSTER_KEYS", "wrong" if file else "first, second,,")
    client = connect(keys=file)
    assert {status(client, authorization=f"Bearer {key}") for key in ("first", "second")} == {200}
    wrong = [b"Bearer " + key for key in (b"wrong", b"firs", b"first2", b"", b"caf\xe9")]
    wrong += [b"Bearer", b"Basic first", b"first", b""]
    for header in wrong:
        response = client.post("/v1/score", content=b"{", headers={b"Authorization": header})
        assert response.status_code == 401
        assert response.headers["www-authenticate"] == "Bearer"
    assert metrics.totals.errors == {"unauthorized": len(wrong)}


@pytest.mark.parametrize("variable", ["", " , "])
def test_an_empty_key_source_is_an_error_instead_of_disabling_authentication(
    connect, monkeypatch, variable
):
    monkeypatch.setenv("REWARD_CLUSTER_KEYS", variable)
    with pytest.raises(ConfigError, match="REWARD_CLUSTER_KEYS"):
        connect()
    for file in ({"keys": " \n\n"}, {"keys_file": "/nowhere"}):
        with pytest.raises(ConfigError, match="keys_file"):
            connect(**file)


def test_all_native_routes_but_the_probes_need_a_key(connect):
    client = connect(keys="key")
    for path, [method] in client.get("/openapi.json").json()["paths"].items():
        expected = 200 if path in ("/healthz", "/readyz") else 401
        assert client.request(method, path).status_code == expected, path


@pytest.mark.thorough
@pytest.mark.parametrize(
    ("header", "values", "expected"),
    [
        ("origin", ["http://localhost:8000", "http://127.0.0.1:3000"], 200),
        ("origin", ["http://evil.example", "null", "http://["], 401),
        ("host", ["127.0.0.1", "[::1]:8000"], 200),
        ("host", ["evil.example:8000", "127.0.0.1.evil.example", "["], 401),  # DNS rebinding
    ],
)
def test_a_foreign_web_page_cannot_use_a_service_without_keys(connect, header, values, expected):
    for sent in ({header: value} for value in values):
        assert status(connect(), **sent) == expected
        assert status(connect(keys="key"), **sent, authorization="Bearer key") == 200
        networked = connect(open_to_network=True)
        assert status(networked, **sent) == (200 if header == "host" else expected)


def test_keys_reach_ray_as_salted_digests():
    keys = [b"first", b"second"]
    user_config = KeyRing(map(KeyDigest.from_key, keys)).to_user_config()
    assert "first" not in str(user_config)
    assert user_config != KeyRing(map(KeyDigest.from_key, keys)).to_user_config()
    ring = KeyRing.from_user_config(user_config, HttpConfig(keys_file="/nowhere"))
    assert [key for key in (*keys, b"third", b"") if ring.accepts(key)] == keys
    assert str(ring) == "2 keys"
    for broken in ("", "ab", "ab:cd", ":", "xy:zz", 3, "00:" + "0" * 63):
        with pytest.raises(ConfigError, match="key_digests"):
            KeyRing.from_user_config({"key_digests": [broken]}, HttpConfig())


def sleep_statuses(client, key):
    """Return the statuses of sleep, wake, the sleep state and scoring for one key."""
    headers = {"authorization": f"Bearer {key}"}
    changes = [client.post(path, headers=headers) for path in ("/sleep", "/wake_up")]
    responses = [*changes, client.get("/is_sleeping", headers=headers)]
    return [*(response.status_code for response in responses), status(client, **headers)]


@pytest.mark.parametrize("source", ["file", "environment"])
def test_only_an_admin_key_can_sleep_and_wake(connect, monkeypatch, tmp_path, source):
    file = tmp_path / "admin"
    file.write_text("admin\n")
    monkeypatch.setenv("REWARD_CLUSTER_ADMIN_KEYS", "wrong" if source == "file" else "admin")
    client = connect(keys="trainer", admin_keys_file=str(file) if source == "file" else None)

    rejected = client.post("/sleep", headers={"authorization": "Bearer trainer"})
    assert "requires an admin key" in rejected.json()["error"]["message"]

    state = client.get("/is_sleeping", headers={"authorization": "Bearer trainer"})
    assert state.json() == {"is_sleeping": False}

    assert sleep_statuses(client, "admin") == [200, 200, 200, 200]
    assert sleep_statuses(client, "trainer") == [401, 401, 200, 200]
    assert sleep_statuses(client, "wrong") == [401, 401, 401, 401]


def test_each_kind_of_key_works_without_the_other(connect, monkeypatch):
    assert sleep_statuses(connect(keys="trainer"), "trainer") == [200, 200, 200, 200]
    monkeypatch.setenv("REWARD_CLUSTER_ADMIN_KEYS", "admin")
    assert sleep_statuses(connect(), "anything") == [401, 401, 200, 200]
    assert sleep_statuses(connect(), "admin") == [200, 200, 200, 200]


def test_an_empty_source_of_admin_keys_is_an_error(connect, monkeypatch):
    monkeypatch.setenv("REWARD_CLUSTER_ADMIN_KEYS", " ,")
    with pytest.raises(ConfigError, match="REWARD_CLUSTER_ADMIN_KEYS"):
        connect()
    with pytest.raises(ConfigError, match="admin_keys_file"):
        connect(admin_keys_file="/nowhere")
