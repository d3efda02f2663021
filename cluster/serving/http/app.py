"""Build the ASGI application from its routes, error handlers, middleware and OpenAPI schema."""

from __future__ import annotations

from typing import Any

from fastapi import Depends, FastAPI, Request, Response
from starlette.exceptions import HTTPException

from cluster import __version__
from cluster.config import HttpConfig
from cluster.errors import RewardError
from cluster.serving.http.api_keys import KeyRing, require_admin_key
from cluster.serving.http.console import add_console
from cluster.serving.http.dialects.routes import (
    build_description_routes,
    build_dialect_routes,
    build_probe_routes,
)
from cluster.serving.http.dialects.table import map_error_formatters
from cluster.serving.http.errors import (
    get_request_id,
    make_routing_error_response,
)
from cluster.serving.http.limits import BodyReader, RequestLimit
from cluster.serving.http.middleware import RequestMiddleware
from cluster.serving.http.polled_requests import PolledRequests
from cluster.serving.http.protocol_stamp import ProtocolStamp
from cluster.serving.http.routes import (
    build_inspection_routes,
    build_native_routes,
    build_sleep_routes,
)
from cluster.serving.http.schemas import build_request_schemas
from cluster.serving.http.service import Inspector, Scorer, Service, Sleeper
from cluster.serving.http.upload_timer import Ping
from cluster.serving.telemetry.metrics import ServingMetrics

DESCRIPTION = """\
Scores conversations with a reward model.

- `reward` is the model's raw logit by default, or the total of composite rewards. Transforms do not
  change it, and a failure is never returned as a number.
- With `transforms` a score also has a `transformed_reward`, and the response lists the transforms.
- Every error, of a call or of an item, is `{code, message, item}`; the message explains the fix.
- With API keys configured, every scoring route requires `Authorization: Bearer <key>`.
- Without them, the service answers only the user who runs it, unless it is open to the network.
- With admin keys configured, `/sleep` and `/wake_up` require an admin key.
- Every response has an `X-Request-Id` header, which is also logged. It echoes the request's header,
  or holds a generated id.
"""


_latest_app: list[FastAPI] = []


def get_latest_http_app() -> FastAPI:
    """Return the most recently built app. Serve calls this after constructing an Ingress."""
    return _latest_app[0]


def build_http_app(
    scorer: Scorer,
    config: HttpConfig,
    metrics: ServingMetrics | None = None,
    *,
    inspector: Inspector | None = None,
    sleeper: Sleeper | None = None,
    keys: KeyRing | None = None,
    limit: RequestLimit | None = None,
    echo_request_id: bool = True,
    activated: bool = False,
    polled: PolledRequests | None = None,
    ping_proxies: Ping | None = None,
) -> FastAPI:
    """Build the HTTP API.

    Args:
        scorer: Scores the requests.
        config: The HTTP settings.
        metrics: Counts errors, and the failed samples that got the substitute
            `http.reward_for_failed`.
        inspector: Backs `/v1/tokenize`, `/v1/status` and `/v1/reward_plan`. None omits them.
        sleeper: Backs `/sleep`, `/wake_up` and `/is_sleeping`. None omits them.
        keys: The API keys. By default they are read from the key files or the environment.
        limit: Limits concurrent requests. The default follows `config`.
        echo_request_id: Add the `X-Request-Id` header to responses.
        activated: Whether `engine.activation` has already turned the rewards into probabilities, in
            which case the routes that emulate other servers must not apply a sigmoid again.
        polled: Continues the requests of clients that poll. With None, their headers are ignored.
        ping_proxies: Makes a round trip to the processes that request bodies pass through.

    Raises:
        ConfigError: A key file is unreadable, or a key file or variable is empty.
    """
    metrics = metrics or ServingMetrics()
    keys = KeyRing.load(config) if keys is None else keys
    limit = RequestLimit(config) if limit is None else limit
    # FastAPI's interactive docs are disabled because they load scripts from a CDN.
    app = FastAPI(
        title="reward-cluster",
        version=__version__,
        description=DESCRIPTION,
        docs_url=None,
        redoc_url=None,
        redirect_slashes=False,
    )
    reader = BodyReader(config, ping_proxies)
    service = Service(scorer, config, metrics, keys, limit, reader, activated, polled)
    app.include_router(build_native_routes(service))
    app.include_router(build_dialect_routes(service))
    app.include_router(build_description_routes(service))
    app.include_router(build_probe_routes(service))
    if inspector is not None:
        app.include_router(build_inspection_routes(service, inspector))
    if sleeper is not None:
        admin = Depends(require_admin_key(keys))
        app.include_router(build_sleep_routes(service, sleeper), dependencies=[admin])
    add_console(app)
    error_formatters = map_error_formatters(config.dialects)
    app.add_middleware(
        RequestMiddleware,
        metrics=metrics,
        echo_id=echo_request_id,
        error_formatters=error_formatters,
    )
    app.add_middleware(ProtocolStamp)
    _add_error_handlers(app, service)
    _add_request_schemas(app)
    _latest_app[:] = [app]
    return app


def _add_error_handlers(app: FastAPI, service: Service) -> None:
    @app.exception_handler(RewardError)
    async def handle_reward_error(request: Request, error: RewardError) -> Response:
        return service.reject(request, error)

    @app.exception_handler(HTTPException)
    async def handle_router_error(request: Request, error: HTTPException) -> Response:
        if error.status_code == 404:
            paths = f"{request.scope.get('root_path', '')}/openapi.json"
            error.detail = (
                f"path {request.scope['path']!a:.200} not found; {paths} lists the available paths"
            )
        return make_routing_error_response(error, get_request_id(request))


def _add_request_schemas(app: FastAPI) -> None:
    """Add request schemas to OpenAPI. FastAPI cannot infer them, as routes parse raw bodies."""
    generate = app.openapi

    def openapi() -> dict[str, Any]:
        if app.openapi_schema is None:
            generate()["components"]["schemas"] |= build_request_schemas()
        assert app.openapi_schema is not None
        return app.openapi_schema

    app.openapi = openapi  # type: ignore[method-assign]
