"""One Ray and one service of fake GPUs for all tests that break neither, whichever folder they are
in. What the fixtures need is imported in them, since most tests start no Ray.
"""

from __future__ import annotations

import logging
import os
from collections.abc import Callable, Iterator
from pathlib import Path
from typing import TYPE_CHECKING, Any

import pytest

if TYPE_CHECKING:
    from ray.cluster_utils import Cluster
    from support.gate import Gate

    from cluster.config import ClusterConfig

TEMPLATE = (
    "{{ bos_token }}{% for m in messages %}<|start_header_id|>{{ m['role'] }}<|end_header_id|>\n\n"
    "{{ m['content'] | trim }}<|eot_id|>{% endfor %}"
)


@pytest.fixture(scope="session")
def byte_tokenizer(tmp_path_factory: pytest.TempPathFactory) -> str:
    """A folder with a byte-level tokenizer and a config, no weights: all that a client needs."""
    from tokenizers import Tokenizer, decoders, models, pre_tokenizers
    from transformers import LlamaConfig, PreTrainedTokenizerFast

    folder = str(tmp_path_factory.mktemp("byte-tokenizer"))
    alphabet = sorted(pre_tokenizers.ByteLevel.alphabet())
    core = Tokenizer(models.BPE(vocab={char: i for i, char in enumerate(alphabet)}, merges=[]))
    core.pre_tokenizer = pre_tokenizers.ByteLevel(add_prefix_space=False)
    core.decoder = decoders.ByteLevel()
    marks = ["<|begin_of_text|>", "<|eot_id|>", "[PAD]", "<|start_header_id|>", "<|end_header_id|>"]
    core.add_special_tokens(marks)
    make: Any = PreTrainedTokenizerFast
    tokenizer = make(
        tokenizer_object=core, bos_token=marks[0], eos_token=marks[1], pad_token=marks[2]
    )
    tokenizer.chat_template = TEMPLATE
    tokenizer.save_pretrained(folder)
    config: Any = LlamaConfig(vocab_size=len(tokenizer), max_position_embeddings=4096)
    config.num_labels = 1
    config.save_pretrained(folder)
    return folder


@pytest.fixture(scope="session")
def http_port() -> int:
    """Of Serve's proxy, on loopback."""
    from cluster.serving.deployment.local_cluster import free_port

    return free_port()


@pytest.fixture(scope="session")
def ray_cluster(http_port: int) -> Iterator[Cluster]:
    """A head node of its own with Serve; tests may add nodes and kill processes."""
    import ray
    from ray import serve
    from ray.cluster_utils import Cluster

    from cluster.serving.http.proxy_errors import set_proxy_errors

    set_proxy_errors()
    os.environ.setdefault("RAY_worker_niceness", "0")  # as in a service's own Ray
    head = {
        "num_cpus": 8,
        "include_dashboard": False,
        "include_log_monitor": False,  # it would read every worker's log, for nobody
        "no_monitor": True,
        "object_store_memory": 200 * 2**20,
    }
    with pytest.MonkeyPatch.context() as patch:  # its processes import functions of `support`
        patch.setenv("PYTHONPATH", str(Path(__file__).parents[1]), prepend=os.pathsep)
        try:
            cluster: Any = Cluster(initialize_head=True, head_node_args=head)
        except Exception:  # Ray's own patience is 30 s, which a starved machine may need
            cluster = Cluster(initialize_head=True, head_node_args=head)
    ray.init(address=cluster.address, log_to_driver=False, logging_level=logging.ERROR)
    http = {"host": "127.0.0.1", "port": http_port}
    serve.start(proxy_location="HeadOnly", http_options=http)
    yield cluster
    ray.shutdown()
    cluster.shutdown()


Configure = Callable[..., "ClusterConfig"]


@pytest.fixture(scope="session")
def configure(byte_tokenizer: str) -> Configure:
    """A config of fake GPUs: `configure(engine={...}, scheduler={...})` changes sections."""
    from cluster.config import ClusterConfig
    from cluster.settings import parse_config

    def make(**sections: dict[str, Any]) -> ClusterConfig:
        base: dict[str, dict[str, Any]] = {
            "engine": {
                "model": byte_tokenizer,
                "revision": "r1",
                "device": "cpu",
                "token_budget": 2048,
            },
            # 50 us a token: a full batch takes about 0.1 s.
            "replica": {"backend": "sleep", "fake_gpu": {"flops_per_token": 5e-5, "flops": 1.0}},
        }
        return parse_config(
            ClusterConfig,
            {name: base.get(name, {}) | sections.get(name, {}) for name in {*base, *sections}},
        )

    return make


@pytest.fixture(scope="session")
def gate(tmp_path_factory: pytest.TempPathFactory) -> Gate:
    """Before every forward of `plain_app`."""
    from support.gate import Gate

    return Gate(tmp_path_factory.mktemp("gate"))


@pytest.fixture(scope="session")
def plain_logs(tmp_path_factory: pytest.TempPathFactory) -> Path:
    """The folder in which `plain_app` writes its logs."""
    return tmp_path_factory.mktemp("logs")


@pytest.fixture(scope="session")
def plain_config(configure: Configure) -> ClusterConfig:
    """Of `plain_app`: a small queue, and few places for bodies that come slowly."""
    return configure(
        http={"max_body_bytes": 1_000_000, "max_slow_bodies": 4, "body_timeout_s": 60.0},
        scheduler={"max_queued_tokens": 20_000},
    )


@pytest.fixture(scope="session")
def deploy_plain(
    ray_cluster: Cluster, gate: Gate, plain_logs: Path
) -> Callable[[ClusterConfig], None]:
    """Deploys `plain_app` with this config, or deploys it anew."""
    from support.gate import gated
    from support.serving import deploy

    logs = {"encoding": "JSON", "enable_access_log": False, "logs_dir": str(plain_logs)}
    options: dict[str, Any] = {"route_prefix": "/", "logging_config": logs}
    return lambda config: deploy(config, "plain", {"num_replicas": 2}, gated(gate), **options)


@pytest.fixture(scope="session")
def plain_app(
    deploy_plain: Callable[[ClusterConfig], None], plain_config: ClusterConfig
) -> Iterator[str]:
    """The name of an app of two fake GPUs that take no time, at the root of `http_port`, for all
    tests after which it serves as before."""
    from ray import serve

    deploy_plain(plain_config)
    yield "plain"
    serve.delete("plain", _blocking=False)  # its Ray ends next


@pytest.fixture(scope="module")
def client(plain_app: str) -> Iterator[Any]:
    """A client actor of `plain_app` for one module, which may kill it."""
    from support.serving import client_of

    with client_of(plain_app) as actor:
        yield actor
