"""Adds to a failure's report what explains it: programs' exit statuses, Serve's status and logs.

After a timeout, it also adds the stacks of this process and of the Ray actors.
"""

import shutil
import subprocess
import sys
import threading
import traceback
from contextlib import contextmanager, suppress
from pathlib import Path

import pytest
from support.serve_command import describe, programs

MAX_LOGS = 12
MAX_PROGRAMS = 6
TAIL_BYTES = 3000
QUERY_TIMEOUT_S = 60
TIMEOUTS = ("Timeout", "DeadlineExceeded")


def tail(file):
    with suppress(OSError), file.open("rb") as stream:
        stream.seek(max(file.stat().st_size - TAIL_BYTES, 0))
        return stream.read().decode(errors="replace")
    return ""


def list_logs(folders):
    """Return the end of each controller's log in `folders`, and of the latest other logs."""
    files = {file.resolve() for folder in folders for file in folder.glob("*.log")}
    files = sorted(files, key=lambda f: (not f.name.startswith("controller"), -f.stat().st_mtime))
    return [(str(file), tail(file)) for file in files[:MAX_LOGS]]


def list_serve_status():
    import yaml
    from ray import serve

    def summarize(each):
        return f"{each.status.value} {each.message}".strip()

    status = {
        f"{name} {summarize(app)}": {
            part: f"{summarize(each)} {dict(each.replica_states)}"
            for part, each in app.deployments.items()
        }
        for name, app in serve.status().applications.items()
    }
    return [("Serve's status", yaml.safe_dump(status, width=200))]


def list_actor_stacks():
    from ray._private.state import actors

    spy = shutil.which("py-spy", path=f"{Path(__file__).parents[2]}/.venv/bin") or "py-spy"
    for actor in actors(actor_state_name="ALIVE").values():
        words = [spy, "dump", "--nonblocking", "--pid", str(actor["Pid"])]
        done = subprocess.run(words, capture_output=True, text=True)
        yield f"stacks of {actor['Name'] or actor['ActorClassName']}", done.stdout + done.stderr


def list_own_stacks():
    names = {thread.ident: thread.name for thread in threading.enumerate()}
    return [
        (f"stack of thread {names.get(id_, id_)}", "".join(traceback.format_stack(frame, 12)))
        for id_, frame in sys._current_frames().items()
        if id_ != threading.get_ident()
    ]


def collect(function, *arguments):
    """Return a function's sections. A broken cluster must not hang or replace the report."""
    sections = []

    def call():
        try:
            for section in function(*arguments):
                sections.append(section)  # noqa: PERF402 (a hang keeps the earlier sections)
        except Exception as error:
            sections.append((function.__name__, f"failed: {error!r}"))

    thread = threading.Thread(target=call, daemon=True)
    thread.start()
    thread.join(QUERY_TIMEOUT_S)
    return sections + [(function.__name__, "no answer")] * thread.is_alive()


def explain(error, log_folders=()):
    """Return the (title, text) sections that explain `error`."""
    timed_out = any(word in type(error).__name__ for word in TIMEOUTS)
    sections = list_own_stacks() if timed_out else []
    folders = list(log_folders)
    for program, env, start in programs[-MAX_PROGRAMS:]:
        sections.append(("program", describe(program)))
        for session in Path(env.get("RAY_TMPDIR", "/tmp")).glob("ray/session_2*"):
            with suppress(OSError):
                if session.stat().st_mtime >= start:
                    folders.append(session / "logs/serve")
    if (ray := sys.modules.get("ray")) and ray.is_initialized():
        sections += collect(list_serve_status)
        sections += collect(list_actor_stacks) if timed_out else []
        with suppress(AttributeError):  # A test may have mocked the connection.
            folders.append(Path(ray._private.worker._global_node.get_logs_dir_path(), "serve"))
    return sections + collect(list_logs, folders)


@contextmanager
def explained():
    """Explain an error of the block now, for a service that is gone when pytest reports it."""
    try:
        yield
    except Exception as error:
        for title, text in explain(error):
            error.add_note(f"--- {title}\n{text}")
        raise


def pytest_runtest_logstart():
    programs[:] = [each for each in programs if each[0].returncode is None]


@pytest.hookimpl(wrapper=True)
def pytest_runtest_makereport(item, call):
    report = yield
    if report.failed and call.excinfo:
        own = (getattr(item, "funcargs", None) or {}).get("plain_logs")
        report.sections += explain(call.excinfo.value, [own] if own else [])
    return report
