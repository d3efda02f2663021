"""One Ray cluster and one service with simulated GPUs, shared by the tests that break neither.

The fixtures import their dependencies lazily, because most tests do not start Ray.
"""

import inspect
import logging
import os
from functools import partial
from pathlib import Path
from tempfile import TemporaryDirectory
from unittest import mock

import pytest
from support.serve_command import own_environment

TEMPLATE = (
    "{{ bos_token }}{% for m in messages %}<|start_header_id|>{{ m['role'] }}<|end_header_id|>\n\n"
    "{{ m['content'] | trim }}<|eot_id|>{% endfor %}"
)


@pytest.fixture(scope="session")
def byte_tokenizer(tmp_path_factory):
    """Return a folder with a byte-level tokenizer and a config. Clients need no weights."""
    from tokenizers import Tokenizer, decoders, models, pre_tokenizers
    from transformers import LlamaConfig, PreTrainedTokenizerFast

    folder = str(tmp_path_factory.mktemp("byte-tokenizer"))
    alphabet = sorted(pre_tokenizers.ByteLevel.alphabet())
    core = Tokenizer(models.BPE(vocab={char: i for i, char in enumerate(alphabet)}, merges=[]))
    core.pre_tokenizer = pre_tokenizers.ByteLevel(add_prefix_space=False)
    core.decoder = decoders.ByteLevel()
    marks = ["<|begin_of_text|>", "<|eot_id|>", "[PAD]", "<|start_header_id|>", "<|end_header_id|>"]
    core.add_special_tokens(marks)
    tokenizer = PreTrainedTokenizerFast(
        tokenizer_object=core, bos_token=marks[0], eos_token=marks[1], pad_token=marks[2]
    )
    tokenizer.chat_template = TEMPLATE
    tokenizer.save_pretrained(folder)
    config = LlamaConfig(vocab_size=len(tokenizer), max_position_embeddings=4096, num_labels=1)
    config.save_pretrained(folder)
    return folder


@pytest.fixture(scope="session")
def http_port():
    """Return a free loopback port for Serve's HTTP proxy."""
    from cluster.launch.serve.local_cluster import free_port

    return free_port()


@pytest.fixture(scope="session")
def ray_cluster(http_port):
    """Start a head node with Serve. Tests may add nodes and kill processes.

    It leaves the machine's file of the current Ray address alone, which may be another user's.
    """
    import ray
    from ray import serve
    from ray.cluster_utils import Cluster

    from cluster.runtime.ray_patches import patch_local_head, reserve_agent_ports
    from cluster.runtime.ray_session import leave
    from cluster.serving.http.proxy_errors import enable_proxy_errors

    enable_proxy_errors()
    os.environ.setdefault("RAY_worker_niceness", "0")  # as in a cluster that `serve` starts
    head = {
        "num_cpus": 8,
        "include_dashboard": False,
        "include_log_monitor": False,  # no test reads its output
        "no_monitor": True,
        "object_store_memory": 200 * 2**20,
    }
    # Since Ray 2.61, this argument overrides RAY_AUTH_MODE.
    auth = dict.fromkeys(
        {"enable_token_auth"} & inspect.signature(Cluster).parameters.keys(), False
    )
    with patch_local_head(loopback=True), pytest.MonkeyPatch.context() as patch:
        # Its processes import functions of `support`.
        patch.setenv("PYTHONPATH", str(Path(__file__).parents[1]), prepend=os.pathsep)
        # Otherwise, `ray.init` waits forever if a prestarted worker times out.
        patch.setenv("RAY_prestart_worker_first_driver", "0")
        with reserve_agent_ports(), mock.patch("ray._private.utils.write_ray_address"):
            cluster = Cluster(initialize_head=True, head_node_args=head, **auth)
    ray.init(address=cluster.address, log_to_driver=False, logging_level=logging.ERROR)
    serve.start(proxy_location="HeadOnly", http_options={"host": "127.0.0.1", "port": http_port})
    with reserve_agent_ports():  # for the nodes that tests add
        yield cluster
    leave()
    with mock.patch("ray._common.utils.reset_ray_address"):
        cluster.shutdown()


@pytest.fixture(scope="session")
def configure(byte_tokenizer):
    """Return a config factory for simulated GPUs: `configure(engine={...}, scheduler={...})`."""
    from cluster import ClusterConfig
    from cluster.config.loader import parse_config

    engine = {"model": byte_tokenizer, "revision": "r1", "device": "cpu", "token_budget": 2048}
    gpu = {"flops_per_token": 5e-5, "flops": 1.0}  # a full batch takes about 0.1 s
    base = {"engine": engine, "replica": {"backend": "sleep", "fake_gpu": gpu}}

    def make(**sections):
        changed = {name: base.get(name, {}) | section for name, section in sections.items()}
        return parse_config(ClusterConfig, base | changed)

    return make


@pytest.fixture(scope="session")
def gate(tmp_path_factory):
    """Return the gate that every forward pass of `plain_app` must pass."""
    from support.serving import Gate

    return Gate(tmp_path_factory.mktemp("gate"))


@pytest.fixture(scope="session")
def plain_logs(tmp_path_factory):
    return tmp_path_factory.mktemp("logs")


@pytest.fixture(scope="session")
def plain_config(configure):
    """Return the config of `plain_app`, with a small queue and few slots for slow uploads."""
    return configure(
        http={"max_body_bytes": 1_000_000, "max_slow_bodies": 4, "body_timeout_s": 60.0},
        scheduler={"max_queued_tokens": 20_000},
    )


@pytest.fixture(scope="session")
def deploy_plain(ray_cluster, gate, plain_logs):
    """Return a function that deploys or redeploys `plain_app` with a given config."""
    from support.serving import GatedBackend, deploy

    logs = {"encoding": "JSON", "enable_access_log": False, "logs_dir": str(plain_logs)}
    options = {"route_prefix": "/", "logging_config": logs}
    backend = partial(GatedBackend, gate)
    return lambda config: deploy(config, "plain", {"num_replicas": 2}, backend, **options)


@pytest.fixture(scope="session")
def plain_app(deploy_plain, plain_config):
    """Yield the name of an app with two instant simulated GPUs, served at `http_port`.

    A test that uses this app must leave it unchanged.
    """
    from ray import serve

    deploy_plain(plain_config)
    yield "plain"
    serve.delete("plain", _blocking=False)  # the cluster shuts down next


@pytest.fixture(scope="module")
def client(plain_app):
    """Yield a client actor of `plain_app` for one module, which may kill it."""
    from support.serving import client_of

    with client_of(plain_app) as actor:
        yield actor


@pytest.fixture(params=["Ray", "HTTP"], scope="module")
def where(request, plain_app, http_port):
    """Return the arguments of `connect` for each of the two ways to `plain_app`."""
    return {"app": plain_app} if request.param == "Ray" else {"url": f"127.0.0.1:{http_port}"}


@pytest.fixture(scope="module")
def either_client(where):
    """Yield a ready client actor of each kind."""
    from support.serving import get

    from cluster import connect, disconnect

    actor = connect(**where, name="either")
    get(actor.ready.remote())
    yield actor
    disconnect(**where, name="either")


@pytest.fixture
def lone_env(tmp_path):
    """Yield a user's environment with a separate Ray folder, isolated from other clusters."""
    with TemporaryDirectory(
        dir="/tmp", ignore_cleanup_errors=True
    ) as short:  # socket paths are short
        yield own_environment(tmp_path) | {"RAY_TMPDIR": short, "RAY_worker_niceness": "0"}
