"""Error responses: each error class has one status, and each API has its own format."""

from unittest.mock import ANY, AsyncMock

import pytest
from starlette.responses import JSONResponse, PlainTextResponse
from starlette.testclient import TestClient

from cluster import errors
from cluster.serving.http.proxy_errors import ProxyErrors

STATUSES = {"vllm": {413: 400}, "sglang": {413: 400}, "tei": {400: 422, 500: 424}}
"""The statuses that a dialect changes, by native status. EmptyInput is 400 in every dialect."""
TEI_ERROR_TYPES = {
    400: "Empty",
    413: "Validation",
    422: "Validation",
    429: "Overloaded",
    503: "Unhealthy",
}
SENTENCE = {"name": "sentences", "shape": [1], "datatype": "BYTES", "data": ["a"]}
REQUESTS = [
    ("openrlhf", "/get_reward", {"query": ["a"]}, "plain"),
    ("slime", "/get_reward", {"prompt": "a", "response": "b"}, "plain"),
    ("llamafactory", "/v1/score/evaluation", {"messages": ["a"]}, "plain"),
    ("infinity", "/classify", {"input": ["a"], "raw_scores": True}, "infinity"),
    ("infinity", "/infinity/classify", {"input": ["a"]}, "infinity"),
    ("vllm", "/classify", {"input": "a"}, "openai"),
    ("sglang", "/classify", {"text": "a"}, "sglang"),
    ("sglang", "/v1/embeddings", {"input": "a"}, "flat"),
    ("tei", "/predict", {"inputs": "a"}, "tei"),
    ("triton", "/v2/models/reward_model/infer", {"inputs": [SENTENCE]}, "triton"),
    ("native", "/v1/score", {"conversations": [{"text": "a"}]}, "native"),
]
AT_THE_NATIVE_PATH = ("vllm", "/v1/score", {"text_1": "a", "text_2": "b"}, "openai")


def assert_error(response, error, dialect, form, **details):
    overrides = {} if error is errors.EmptyInput else STATUSES.get(dialect, {})
    status = overrides.get(error.http_status, error.http_status)
    native = {"code": error.code, "message": ANY, "item": None, **details}
    openai = {"code": status, "message": ANY, "type": ANY, "param": ANY}
    forms = {
        "native": {"error": native, "request_id": ANY},
        "plain": {"error": native},
        "openai": {"error": openai},
        "flat": openai | {"object": "error"},
        "infinity": {"detail": "Unauthorized", "message": openai["message"]}
        if status == 401
        else {"error": openai},
        "sglang": {"error": {"message": ANY}},
        "tei": {"error": ANY, "error_type": TEI_ERROR_TYPES.get(status, "Backend")},
        "triton": {"error": str(response.json().get("error"))},
    }
    assert response.status_code == status
    assert response.json() == forms[form]
    assert ("Retry-After" in response.headers) == (error.http_status in (429, 503))
    assert (response.headers.get("Connection") == "close") == (error.http_status in (408, 413))


@pytest.mark.thorough
@pytest.mark.parametrize(("dialect", "path", "body", "form"), [*REQUESTS, AT_THE_NATIVE_PATH])
class TestAnErrorUsesTheFormatOfTheRequestsDialect:
    def test_for_every_error_class(self, client, scorer, metrics, dialect, path, body, form):
        for error in errors.all_error_classes():
            scorer.fail = error("why")
            assert_error(client.post(path, json=body), error, dialect, form)
        assert metrics.totals.errors == {error.code: 1 for error in errors.all_error_classes()}

    def test_with_details_of_an_unexpected_exception_only_in_the_log(
        self, client, scorer, caplog, dialect, path, body, form
    ):
        scorer.fail = RuntimeError("a secret")
        response = client.post(path, json=body, headers={"X-Request-Id": "find-me"})
        assert_error(response, errors.RewardError, dialect, form)
        assert "find-me" in response.text
        assert "secret" not in response.text
        assert "find-me" in caplog.text
        assert "secret" in caplog.text


@pytest.mark.thorough
@pytest.mark.parametrize(("dialect", "path", "body", "form"), REQUESTS)
class TestAnUnparsedRequestGetsTheErrorFormatOfItsPath:
    def test_by_the_app_under_any_prefix(self, http_app, dialect, path, body, form):
        dialects = ["vllm" if dialect == "native" else dialect]
        app = http_app(keys="key", max_body_bytes=2, dialects=dialects)
        client = TestClient(app, "http://localhost/reward", root_path="/reward")
        assert_error(client.post(path, json=body), errors.Unauthorized, dialect, form)
        client.headers["Authorization"] = "Bearer key"
        response = client.post(path, json=body)
        assert_error(response, errors.TooLong, dialect, form, kind="body_too_large")
        assert_error(client.post(path, content=b"{"), errors.InvalidInput, dialect, form)

    def test_by_serves_proxy_when_the_ingress_has_died(self, dialect, path, body, form):
        """A shared path uses vLLM's format, which the other APIs' clients can also read."""
        for proxy in (AsyncMock(), PlainTextResponse("", 503), PlainTextResponse("", 408)):
            response = TestClient(ProxyErrors(proxy)).post(f"/reward{path}", json=body)
            assert_error(
                response, errors.NotReady, dialect, "openai" if path == "/classify" else form
            )


def test_an_unparsed_request_at_a_shared_path_gets_vllms_error_format(connect):
    assert_error(connect(keys="key").post("/classify"), errors.Unauthorized, "vllm", "openai")


MODEL_INFO_ROUTES = [
    ("vllm", "/v1/models", "openai"),
    ("sglang", "/v1/models", "flat"),
    ("sglang", "/get_model_info", "sglang"),
    ("tei", "/info", "tei"),
]


@pytest.mark.parametrize(("dialect", "path", "form"), MODEL_INFO_ROUTES)
def test_model_information_routes_need_the_key_and_a_replica(connect, scorer, dialect, path, form):
    client = connect(keys="key", dialects=[dialect])
    key = {"Authorization": "Bearer key"}
    assert_error(client.get(path), errors.Unauthorized, dialect, form)
    assert client.get(path, headers=key).status_code == 200
    scorer.serving = False
    assert_error(client.get(path, headers=key), errors.NotReady, dialect, form)
    assert client.get("/health").status_code == 503


def test_an_error_of_an_item_is_counted_once(client, metrics):
    assert client.post("/get_reward", json={"query": [5]}).status_code == 400
    assert metrics.totals.errors == {"invalid_input": 1}


@pytest.mark.parametrize(("seconds", "header"), [(0.01, "1"), (2.2, "3")])
def test_retry_after_is_rounded_up_to_integer_seconds(client, scorer, seconds, header):
    scorer.instead = [errors.Overloaded("the queue is full", retry_after_s=seconds)]
    assert client.post("/get_reward", json={"query": ["a"]}).headers["Retry-After"] == header


def test_if_every_item_fails_the_first_transient_error_takes_precedence(client, scorer):
    for error in errors.all_error_classes():
        scorer.instead = [errors.TooLong("why"), error("why"), error("why")]
        response = client.post("/v1/score", json={"conversations": [{"text": "a"}] * 3})
        chosen = 1 if error.retryable or error.http_status in (503, 504) else 0
        assert response.status_code == scorer.instead[chosen].http_status
        assert response.json()["error"] == response.json()["results"][chosen]["error"]


PROXIES = [  # each fake proxy returns the same response for its route table
    (PlainTextResponse("{}", 404), "/v1/score", 503, "try again"),
    (PlainTextResponse("{}", 404), "/reward/v1/embeddings", 503, "try again"),
    (PlainTextResponse("Route table is not populated", 404), "/reward/readyz", 503, "try again"),
    (PlainTextResponse('{"/rm": "reward"}', 404), "/get_reward", 404, "route prefixes: /rm"),
    (PlainTextResponse("of another app", 404), "/elsewhere", 404, "of another app"),
    (JSONResponse("of the ingress", 503), "/v1/score", 503, "of the ingress"),
]


@pytest.mark.parametrize(("proxy", "path", "status", "message"), PROXIES)
def test_a_proxy_404_becomes_503_only_until_the_proxy_has_routes(proxy, path, status, message):
    response = TestClient(ProxyErrors(proxy)).get(path)
    assert response.status_code == status
    assert message in response.text


@pytest.mark.parametrize("given", [b"\xff\xfe", b"<script>", b"abc"])
def test_the_proxy_passes_on_one_valid_request_id(given):
    proxy = AsyncMock()
    response = TestClient(ProxyErrors(proxy)).get("/x", headers={b"X-Request-Id": given})
    scope, _, _ = proxy.call_args.args
    [passed] = [value for name, value in scope["headers"] if name == b"x-request-id"]
    assert response.json()["request_id"] == passed.decode()
    assert (passed == given) == (given == b"abc")
