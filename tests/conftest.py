"""Fixtures that more than one test file needs."""

from __future__ import annotations

import asyncio
import gc
import inspect
import os
import sys
import traceback
from collections.abc import Generator, Iterator
from contextlib import ExitStack
from pathlib import Path
from tempfile import TemporaryDirectory
from typing import Any

import pytest
from hypothesis import HealthCheck, settings
from support.forking import steady  # noqa: F401
from support.gpus import hide_gpus
from support.serve_command import LOOPBACK, QUIET, offline_home

pytest_plugins = [
    "support.ast_parse",
    "support.diagnostics",
    "support.garbage",
    "support.hub",
    "support.in_process",
    "support.leftovers",
    "support.progress",
    "support.shared_service",
    "support.skips",
    "support.vocabularies",
]

# Property tests have no time limit and use the same examples in every run.
settings.register_profile(
    "busy", deadline=None, derandomize=True, suppress_health_check=[HealthCheck.too_slow]
)
settings.load_profile("busy")
# Only the `hub_model` fixture uses the network, and only if the user has not turned it off.
os.environ.setdefault("USER_HF_HUB_OFFLINE", os.environ.get("HF_HUB_OFFLINE", "0"))
os.environ["HF_HUB_OFFLINE"] = "1"
# Test clusters use no authentication. Ray reads the mode once per process, and its default would
# write a token into the home folder.
os.environ["RAY_AUTH_MODE"] = "disabled"
os.environ.update(QUIET | LOOPBACK)
os.environ["PYTHONFAULTHANDLER"] = "1"  # A program that crashes prints its stacks.
# The test models are too small to gain from a second thread. tests/engine uses several.
os.environ["OMP_NUM_THREADS"] = "1"
# On a busy machine, a spinning OpenMP thread takes the core from the thread that it waits for.
os.environ.setdefault("OMP_WAIT_POLICY", "PASSIVE")
hide_gpus()

REPOSITORY = Path(__file__).resolve().parents[1]
ON_A_SECOND_RAY = (
    "test_beside_a_trainer",
    "test_failures",
    "test_foreground",
    "test_served_model",
)
EXIT_STATUS = pytest.StashKey[int]()
SESSION = ExitStack()


def pytest_sessionstart() -> None:
    """Create a temporary home folder, and enable the fork servers (see support/forking).

    All pytest workers share the servers. `FORK_SERVERS= pytest` disables them.
    """
    os.environ.setdefault("XDG_CACHE_HOME", str(Path.home() / ".cache"))
    os.environ["HOME"] = offline_home(Path(SESSION.enter_context(TemporaryDirectory())))
    if "FORK_SERVERS" not in os.environ:
        os.environ["FORK_SERVERS"] = SESSION.enter_context(TemporaryDirectory(dir="/tmp"))
    paths = [str(REPOSITORY / "tests/support/forking"), os.environ.get("PYTHONPATH", "")]
    if paths[0] not in paths[1]:
        os.environ["PYTHONPATH"] = os.pathsep.join(filter(None, paths))


@pytest.hookimpl(wrapper=True)
def pytest_collection() -> Generator[None, object, object]:
    """Freeze the objects that collection imports, so that garbage collection skips them."""
    gc.disable()
    try:
        return (yield)
    finally:
        gc.freeze()
        gc.enable()


@pytest.hookimpl(wrapper=True)
def pytest_sessionfinish(session: pytest.Session, exitstatus: int) -> Generator[None, None, None]:
    """Record the exit status for `pytest_unconfigure`."""
    session.config.stash[EXIT_STATUS] = int(exitstatus)
    yield
    SESSION.close()


@pytest.hookimpl(wrapper=True)
def pytest_unconfigure(config: pytest.Config) -> Generator[None, None, None]:
    """Exit the main pytest process without finalizing the interpreter.

    A thread of Ray's driver can crash or hang during finalization, after all tests have passed.
    xdist workers report to the main process and exit normally.
    """
    if EXIT_STATUS not in config.stash or hasattr(config, "workerinput"):
        yield
        return
    status = config.stash[EXIT_STATUS]
    try:
        yield
    except Exception:
        traceback.print_exc()
        status = status or pytest.ExitCode.INTERNAL_ERROR
    config.get_terminal_writer().flush()
    sys.stdout.flush()
    sys.stderr.flush()
    os._exit(status)


@pytest.hookimpl(tryfirst=True)
def pytest_pyfunc_call(pyfuncitem: pytest.Function) -> bool | None:
    """Run each `async def` test in a new event loop, after its fixtures are set up."""
    if not inspect.iscoroutinefunction(pyfuncitem.obj):
        return None
    wanted = inspect.signature(pyfuncitem.obj).parameters
    asyncio.run(pyfuncitem.obj(**{name: pyfuncitem.funcargs[name] for name in wanted}))
    return True


def shares_ray(item: Any) -> bool:
    return "ray_cluster" in item.fixturenames


def pytest_collection_modifyitems(items: list[pytest.Item]) -> None:
    """Mark the slow tests, assign tests to xdist groups, and run the slow ones first.

    The tests that use the shared Ray cluster form two groups. Every other file is one group. A test
    with the marker `stops` runs after the others that use the fixture which it stops.
    """
    for item in items:
        if "hub_model" in item.fixturenames:
            item.add_marker(pytest.mark.hub)
        if item.get_closest_marker("ray") or item.get_closest_marker("hub"):
            item.add_marker(pytest.mark.slow)
        group = f"{item.path.parent.name}/{item.path.stem}"
        if shares_ray(item):
            group = "shared/second" if item.path.stem in ON_A_SECOND_RAY else "shared"
        item.add_marker(pytest.mark.xdist_group(group))
    with_own = {i.path for i in items if i.get_closest_marker("ray") and not shares_ray(i)}
    items.sort(key=lambda item: 0 if shares_ray(item) else 1 if item.path in with_own else 2)
    for last in [item for item in items if item.get_closest_marker("stops")]:
        [fixture] = next(last.iter_markers("stops")).args
        users = [
            i for i in items if i.path == last.path and fixture in getattr(i, "fixturenames", ())
        ]
        position = items.index(users[-1])
        items.remove(last)
        items.insert(position, last)


@pytest.hookimpl(tryfirst=True)
def pytest_runtest_protocol(item: pytest.Item, nextitem: pytest.Item | None) -> object:
    """Tear down the session fixtures after the last test that uses the shared Ray cluster.

    A process can join only one cluster at a time, and an idle cluster uses a fifth of a core.
    """
    if nextitem is not None and shares_ray(item) and not shares_ray(nextitem):
        return item.ihook.pytest_runtest_protocol(item=item, nextitem=None)
    return None


@pytest.fixture(autouse=True, scope="session")
def _threads_at_start() -> int:
    """Return torch's thread count before any test, or 0 if no collected test imports torch."""
    torch: Any = sys.modules.get("torch")
    return torch.get_num_threads() if torch else 0


@pytest.fixture(autouse=True, scope="module")
def _same_threads_afterwards(_threads_at_start: int) -> Iterator[None]:
    """Fail a module that changes torch's thread count, which affects later tests' rewards."""
    yield
    if _threads_at_start:
        assert sys.modules["torch"].get_num_threads() == _threads_at_start


@pytest.fixture(scope="module")
def load_once() -> Iterator[None]:
    """Reuse the engine of each config, in a module that neither tests loading nor edits a model.

    The load-time checks take far longer than scoring a small file.
    """
    from cluster.engine.engine import Engine

    load = Engine.load
    engines: dict[str, Engine] = {}

    def load_or_reuse(config: Any, is_offline: bool = False) -> Engine:
        key = repr(config)
        if key not in engines:
            engines[key] = load(config, is_offline)
        return engines[key]

    with pytest.MonkeyPatch.context() as patch:
        patch.setattr(Engine, "load", load_or_reuse)
        yield


@pytest.fixture(scope="session")
def random_checkpoint(tmp_path_factory: pytest.TempPathFactory) -> Path:
    """Return a random two-layer bfloat16 Llama reward model with the built-in tokenizer.

    Its rewards spread over about one unit, so tests detect a wrong token, position or pooling.
    """
    return save_random_llama(tmp_path_factory.mktemp("random"), width=64, n_layers=2)


@pytest.fixture(scope="session")
def smallest_checkpoint(tmp_path_factory: pytest.TempPathFactory) -> Path:
    """Return a random model with one narrow layer, which scores whole files in seconds."""
    return save_random_llama(tmp_path_factory.mktemp("smallest"), width=16, n_layers=1)


@pytest.fixture(scope="session")
def small_policy(tmp_path_factory: pytest.TempPathFactory) -> Path:
    """See `save_small_policy`."""
    from support.policies import save_small_policy

    return save_small_policy(tmp_path_factory.mktemp("policy"))


def save_random_llama(folder: Path, width: int, n_layers: int) -> Path:
    """Save a seeded random Llama reward model in `folder` and return the folder."""
    import torch
    from transformers import AutoModelForSequenceClassification, AutoTokenizer, LlamaConfig

    from cluster.checkpoint import locate

    tokenizer: Any = AutoTokenizer.from_pretrained(locate("tiny"))
    config: Any = LlamaConfig(
        vocab_size=len(tokenizer),
        hidden_size=width,
        intermediate_size=2 * width,
        num_hidden_layers=n_layers,
        num_attention_heads=4,
        num_key_value_heads=2,
        max_position_embeddings=2048,
        initializer_range=0.1,
        pad_token_id=tokenizer.pad_token_id,
        bos_token_id=tokenizer.bos_token_id,
        eos_token_id=tokenizer.eos_token_id,
    )
    config.num_labels = 1
    auto: Any = AutoModelForSequenceClassification
    with torch.random.fork_rng():
        torch.manual_seed(0)
        auto.from_config(config, dtype=torch.bfloat16).save_pretrained(folder)
    tokenizer.save_pretrained(folder)
    return folder


@pytest.fixture(scope="session")
def tiny():
    """Return the encoder of the built-in model."""
    from cluster import EngineConfig
    from cluster.encoding.encoder import ChatEncoder

    return ChatEncoder.load(EngineConfig(model="tiny"))


@pytest.fixture(scope="session")
def tiny_tokenizer():
    from transformers import AutoTokenizer

    from cluster.checkpoint import locate

    return AutoTokenizer.from_pretrained(locate("tiny"))
