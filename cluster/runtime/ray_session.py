"""Connect a trainer, command or script to the Ray cluster of a service.

The address is taken from the first of these that exists: the argument, RAY_ADDRESS, a service that
`reward-cluster serve` runs on this machine, and a cluster that `ray start` started here. The auth
mode and versions are queried from the cluster, so no environment variables are needed. A cluster
that cannot be joined gives a one-line error within seconds. This module works without Ray Serve's
dependencies.
"""

from __future__ import annotations

import atexit
import logging
import os
import platform
import re
import shlex
import socket
import sys
from collections.abc import Callable, Collection, Iterator, Mapping
from contextlib import contextmanager, nullcontext, suppress
from importlib import import_module
from typing import Any

import ray
from ray.exceptions import RayError

from cluster.errors import NotReady
from cluster.forks import ForkSafeLock
from cluster.runtime import ray_files, ray_patches, ray_private
from cluster.runtime.job_entry import JobEntry, get_own_job, list_local_jobs, resolve_app
from cluster.runtime.names import APP
from cluster.runtime.ray_errors import get_first_line
from cluster.runtime.registry import list_services
from cluster.runtime.serve_calls import REPLICA_PREFIX, list_applications
from cluster.runtime.versions import is_supported, require_supported_ray

CLUSTER_TIMEOUT_S = 5.0
"""Timeout for a response from a Ray cluster, in seconds."""
START_SERVICE_HINT = (
    "start a service with `reward-cluster serve`, or set RAY_ADDRESS to the cluster that runs one"
)
EXPORT_TOKEN = "export RAY_AUTH_MODE=token"
"""The shell command that `ray.init` and `ray start` need before joining a token-protected cluster.
"""
VERSION_MATCH_VARIABLE = "RAY_DEFAULT_PYTHON_VERSION_MATCH_LEVEL"
JOIN_VARIABLES = ("RAY_AUTH_MODE", "RAY_AUTH_TOKEN", "RAY_AUTH_TOKEN_PATH", VERSION_MATCH_VARIABLE)
"""The variables that `join` may change."""
_joining = ForkSafeLock()


def join(
    address: str | None = None,
    *,
    app: str | None = None,
    quiet: bool = False,
    runtime_env: Mapping[str, Any] | None = None,
    to_deploy: bool = False,
    is_command: bool = False,
    **options: Any,
) -> None:
    """Connect to the Ray cluster that runs a service, unless already connected.

    Args:
        address: Address of the cluster. None or `auto` searches for one.
        app: Prefer a service that runs this application.
        quiet: Hide worker output and Ray's log messages.
        runtime_env: Ray runtime environment for the actors that this process creates.
        to_deploy: Whether this process starts the service, which has other remedies than a caller.
        is_command: Whether this process runs only this package's code on the cluster. A private
            Ray has that code, so nothing is uploaded to one under `uv run`.
        **options: Further arguments for `ray.init`.

    Raises:
        NotReady: No cluster was found, or it cannot be joined. The environment is then unchanged.
    """
    local = next((entry.address for entry in list_services() if app in entry.apps), "")
    require_supported_ray(f"; use {_format_http_hint(local)}")
    options |= {"runtime_env": dict(runtime_env)} if runtime_env else {}
    if quiet:
        options |= {"log_to_driver": False, "logging_level": logging.ERROR}
    # Two hooks may make their first calls at once, and the variables are the whole process's.
    with _joining, _restore_variables_unless_joined():
        if app and address is None and (job := get_own_job()) and job.find_app(app):
            address = _prepare_to_join(job)
        if ray.is_initialized():
            _check_same_cluster(address)
            return
        resolved = find_address(address, app)
        if not resolved.startswith("ray://"):
            use_auth_mode_of(resolved)
            check_versions(resolved, to_deploy)
        if ray.is_initialized():  # Another thread has called `ray.init` itself.
            _check_same_cluster(address)
            return
        has_packages = is_command and ray_patches.is_loopback_address(resolved)
        with ray_patches.skip_uv_hook() if has_packages else nullcontext():
            _init_on_cluster(resolved, options)
    if quiet:
        atexit.register(_leave_at_exit)  # A trainer may still need Ray in its own exit handlers.
        _hide_serve_messages()


def _hide_serve_messages() -> None:
    with suppress(ImportError):
        import_module("ray.serve")  # Its first import would reset the level.
    logging.getLogger("ray.serve").setLevel(logging.ERROR)


def _init_on_cluster(address: str, options: Mapping[str, Any]) -> None:
    try:
        ray.init(address=address, **options)
    except (OSError, ValueError, RuntimeError, RayError) as error:
        raise NotReady(
            f"cannot join the Ray cluster at {address}: {get_first_line(error)}"
        ) from None


@contextmanager
def _restore_variables_unless_joined() -> Iterator[None]:
    """Undo a failed join, so that a later `ray.init` keeps its authentication and its token."""
    before = {name: os.environ.get(name) for name in JOIN_VARIABLES}
    try:
        yield
    except BaseException:
        changed = {name: old for name, old in before.items() if os.environ.get(name) != old}
        if changed and not ray.is_initialized():
            for name, old in changed.items():
                if old is None:
                    del os.environ[name]
                else:
                    os.environ[name] = old
            ray_patches.reload_auth_settings()
        raise


def _prepare_to_join(job: JobEntry) -> str | None:
    """Return the address of the Ray cluster of this process's job, or None if it has joined one."""
    if not ray.is_initialized():
        if job.token_file:
            use_token_file(job.token_file)
        return job.address
    if job.token_file and ray.get_runtime_context().gcs_address != job.address:
        raise NotReady(
            "the job's service runs on a private Ray, but this process has joined another. To "
            "share one, start it with `ray start --head` and pass --address auto to "
            "`reward-cluster run`. Hooks, `connect()` and `HttpClient()` work as they are"
        )
    return None


def use_token_file(path: str) -> None:
    """Make this process and its children read Ray's auth token from `path`."""
    os.environ.pop("RAY_AUTH_TOKEN", None)
    os.environ["RAY_AUTH_TOKEN_PATH"] = path
    ray_private.find_auth_token()  # Ray caches the token.


def leave() -> None:
    """Disconnect from Ray, and stop the cluster if this process started it."""
    ray_patches.stop_routers()
    with ray_patches.drop_router_updates(), ray_patches.pause_routers():
        ray.shutdown()


def _leave_at_exit() -> None:
    """Precede Ray's own handler, during which a Serve handle can end the process with status 1."""
    if "ray.serve" in sys.modules:
        ray_patches.disable_auto_init()
        leave()


def require_app(app: str = APP) -> None:
    """Raise NotReady if the connected cluster has no application named `app`.

    An application that is still starting counts. The check runs only in drivers, where a user sees
    the error.
    """
    if ray_private.get_worker_mode() != ray.SCRIPT_MODE:
        return
    applications = list_applications()
    if resolve_app(app) not in applications:
        served = ", ".join(applications) or "nothing"
        address = ray.get_runtime_context().gcs_address
        elsewhere = [entry for entry in list_services() if app in entry.apps]
        remedy = (
            f"{app!r} runs on another local Ray cluster, and a process can join only one cluster, "
            f"so call it over HTTP with {_format_http_hint(elsewhere[0].address)}"
            if elsewhere
            else START_SERVICE_HINT
        )
        raise NotReady(
            f"no application {app!r} on the Ray cluster at {address}, which serves {served}; "
            f"{remedy}"
        )


def join_service(app: str, address: str | None = None) -> None:
    """Connect a command to the cluster that serves `app`, or raise NotReady within seconds."""
    join(address, app=app, quiet=True, is_command=True)
    require_app(app)


def fetch_runtime_env(app: str) -> dict[str, Any]:
    """Return the `runtime_env` of the application's processes.

    Other actors need it to run this package, which the cluster's default environment may lack. The
    result is empty if the application uses the default environment or no replica responds.
    """
    refs: list[Any] = []
    for actor in ray.util.list_named_actors(all_namespaces=True):
        if actor["name"].startswith(f"{REPLICA_PREFIX}{app}#"):
            with suppress(ValueError):  # The replica has exited in the meantime.
                replica = ray.get_actor(actor["name"], namespace=actor["namespace"])
                refs.append(ray_private.call_in_actor(replica, _make_environment_reader()))
    ready, _ = ray.wait(refs, timeout=CLUSTER_TIMEOUT_S) if refs else ([], [])
    with suppress(RayError):
        return ray.get(ready[0]) if ready else {}
    return {}


def _make_environment_reader() -> Callable[[object], dict[str, Any]]:
    def read(_: object) -> dict[str, Any]:  # Nested, so that it is pickled by value.
        import ray

        runtime_env = dict(ray.get_runtime_context().runtime_env)
        return {name: value for name, value in runtime_env.items() if name != "env_vars"}

    return read


def find_address(address: str | None = None, app: str | None = None) -> str:
    """Return the address of the Ray cluster to join.

    The first of these is used: `address`, RAY_ADDRESS, a service that runs on this machine
    (preferably one with the application `app`), and the user's own from `ray start`.

    Raises:
        NotReady: No cluster was found, or more than one.
    """
    given = address if address not in (None, "", "auto") else os.environ.get("RAY_ADDRESS")
    if given and given != "auto":
        return _respell_loopback(given)
    registered = list_services()
    services = [entry for entry in registered if app in entry.apps] or registered
    if len(services) > 1:
        several = "; ".join(f"{entry}, RAY_ADDRESS={entry.address}" for entry in services)
        raise NotReady(
            f"several services run on this machine; set RAY_ADDRESS to select one: {several}"
        )
    if services:
        return services[0].address
    return _find_local_cluster()


def _respell_loopback(address: str) -> str:
    """Change the host of a loopback address to `LOCALHOST` if a local service has that address.

    Ray would replace `127.0.0.1` or `localhost` with the machine's network address, where the
    service does not listen, but it leaves the upper-case spelling unchanged.
    """
    respelled = re.sub(r"^(127\.0\.0\.1|localhost):", f"{ray_patches.LOOPBACK_HOST}:", address)
    return respelled if any(entry.address == respelled for entry in list_services()) else address


def use_auth_mode_of(address: str) -> str:
    """Adopt and return the auth mode (`token` or `disabled`) of the cluster at `address`.

    Raises:
        NotReady: No cluster responds, or this process lacks its token.
    """
    _check_port_open(address)
    try:
        ray_patches.set_auth_mode("disabled")
        if ray_private.is_authorized(address, CLUSTER_TIMEOUT_S):
            return "disabled"
        spare = ray_files.get_spare_token_file()
        if ray_private.find_auth_token() is None and list_services() and spare.exists():
            use_token_file(str(spare))
        if ray_private.find_auth_token() is None:
            raise NotReady(
                f"the Ray cluster at {address} requires a token, but this process has none. Copy "
                "~/.ray/auth_token from the user who started the cluster, or set RAY_AUTH_TOKEN. "
                f"Before `ray.init` or `ray start`, also run `{EXPORT_TOKEN}`"
            )
        ray_patches.set_auth_mode("token")
        if ray_private.is_authorized(address, CLUSTER_TIMEOUT_S):
            return "token"
    except ConnectionError as error:
        raise NotReady(
            f"cannot reach a Ray cluster at {address!r}: {error}; {START_SERVICE_HINT}"
        ) from None
    raise NotReady(
        f"the Ray cluster at {address} rejected this process's token (from RAY_AUTH_TOKEN, "
        "RAY_AUTH_TOKEN_PATH or ~/.ray/auth_token); use the token that the cluster was started with"
    )


def format_token_instructions(address: str) -> str:
    """Return instructions for joining the token-protected cluster at `address`."""
    other_machines = (
        "Ray listens on loopback only; pass --allow-remote to let other machines join"
        if ray_patches.is_loopback_address(address)
        else "on another machine, copy ~/.ray/auth_token there too"
    )
    token_file = os.environ.get("RAY_AUTH_TOKEN_PATH")
    export = EXPORT_TOKEN + (
        f" RAY_AUTH_TOKEN_PATH={shlex.quote(token_file)}" if token_file else ""
    )
    return (
        f'connect() needs no setup. Before ray.init(address="{address}") or `ray start '
        f"--address={address}`, run:\n"
        f"  {export}\n"
        f"  # {other_machines}"
    )


def check_versions(address: str, to_deploy: bool = False) -> None:
    """Raise NotReady if the cluster has another Ray version or Python minor version.

    By default Ray also rejects another Python patch release. That combination works, so it is
    allowed here.
    """
    cluster_versions = ray_private.fetch_head_versions(address, CLUSTER_TIMEOUT_S)
    local_versions = ray.__version__, platform.python_version()
    if cluster_versions is None or cluster_versions == local_versions:
        return
    if (cluster_versions[0], _parse_minor_version(cluster_versions[1])) == (
        local_versions[0],
        _parse_minor_version(local_versions[1]),
    ):
        os.environ.setdefault(VERSION_MATCH_VARIABLE, "minor")
        return
    remedy = (
        _suggest_other_deployment(*cluster_versions)
        if to_deploy
        else "Install the cluster's Ray version and Python minor version here, or call the service "
        f"over HTTP with {_format_http_hint(address)}"
    )
    raise NotReady(
        f"cannot join the Ray cluster at {address}: the cluster has Ray {cluster_versions[0]} on "
        f"Python {cluster_versions[1]}, but this process has Ray {local_versions[0]} on Python "
        f"{local_versions[1]}. {remedy}"
    )


def _suggest_other_deployment(ray_version: str, python_version: str) -> str:
    private = (
        "serve on a private Ray with `--address local` and without --non-blocking, and the "
        "trainer's hooks will use HTTP"
    )
    minor = _parse_minor_version(python_version)
    if not is_supported(ray_version) or tuple(map(int, minor)) < (3, 11):
        return f"The service cannot run on the cluster's versions, so {private}"
    install = f"-m pip install 'ray[serve]=={ray_version}' 'protobuf<7'"
    if minor == _parse_minor_version(platform.python_version()):
        return f"Run `{shlex.quote(sys.executable)} {install}`, or {private}"
    return (
        f"Install the service in an environment of Python {'.'.join(minor)} with "
        f"ray[serve]=={ray_version}, or {private}"
    )


def _parse_minor_version(version: str) -> list[str]:
    return version.split(".")[:2]


def _format_http_hint(address: str) -> str:
    known = (entry.http for entry in list_services() if entry.address == address)
    url = next((url for url in known if url), "http://HOST:8000")
    return f'HttpClient("{url}") or, for a trainer\'s hook, REWARD_CLUSTER_URL={url}'


def _check_same_cluster(address: str | None) -> None:
    """Raise NotReady if this process is connected to a cluster other than `address`."""
    if address is None or address in ("", "auto") or address.startswith("ray://"):
        return
    _check_port_open(address)
    here = ray.get_runtime_context().gcs_address
    if ray_private.canonicalize_address(_respell_loopback(address)) != here:
        raise NotReady(
            f"cannot join the Ray cluster at {address}: this process is already connected to the "
            f"cluster at {here}. Call `ray.shutdown()` first, or call the service over HTTP"
        )


def find_started_cluster() -> str:
    """Return the address of this machine's cluster, which is never a service's private one."""
    private = {entry.address for entry in list_services()}
    private |= set(filter(ray_patches.is_loopback_address, ray_private.find_local_addresses()))
    return _find_local_cluster(private, "run `ray start --head` first, or omit --address")


def _find_local_cluster(excluded: Collection[str] = (), remedy: str = START_SERVICE_HINT) -> str:
    excluded = {*excluded, *(job.address for job in list_local_jobs() if job.token_file)}
    addresses = [each for each in ray_private.find_local_addresses() if each not in excluded]
    if len(addresses) == 1:
        return addresses[0]
    if addresses:
        raise NotReady(
            "several Ray clusters run on this machine; set RAY_ADDRESS to one of "
            f"{', '.join(addresses)}"
        )
    raise NotReady(f"no Ray cluster found on this machine; {remedy}")


def _check_port_open(address: str) -> None:
    """Raise NotReady if nothing listens at `address`. Ray itself would retry for minutes."""
    host, _, port = address.rpartition(":")
    try:
        socket.create_connection((host.strip("[]"), int(port)), timeout=CLUSTER_TIMEOUT_S).close()
    except (OSError, ValueError) as error:
        raise NotReady(
            f"cannot reach a Ray cluster at {address!r}: {error}; {START_SERVICE_HINT}"
        ) from None
