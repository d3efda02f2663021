"""Replicas that share a Hugging Face cache, as pods do with a shared volume."""

import os
import shutil
import sys
from contextlib import ExitStack

import psutil
import pytest
import torch
from support.http_server import listening
from support.hub_server import hub_app
from support.serve_command import TEST_TIMEOUT_S, started
from support.serving import until
from transformers import AutoModelForSequenceClassification, AutoTokenizer

from cluster.launch.serve.local_cluster import free_port

COMMIT = "a" * 40
WEIGHTS = "model.safetensors"
CHAT = [{"role": "user", "content": "Hello"}, {"role": "assistant", "content": "Hi, how are you?"}]
REPLICA = f"""
import asyncio, sys
from cluster import EngineConfig
from cluster.encoding.encoder import ChatEncoder
from cluster.serving.replica.backends import EngineFactory
from cluster.serving.replica.replica import Replica
from cluster.types import EncodedBatch

async def main():
    config = EngineConfig(model="org/shared", revision="{COMMIT}", device="cpu", dtype="float32")
    replica = Replica(config, EngineFactory(), 300)
    await replica.reconfigure({{}})
    batch = EncodedBatch.from_encodings([ChatEncoder.load(config).encode({CHAT})])
    print("reward:", (await replica.score(batch)).rewards_N[0])

asyncio.run(main())
"""


class StallingHub:
    """A Hub whose first download of the weights lasts until its client is gone."""

    def __init__(self, checkpoint):
        self.downloads = []
        self.failing = []
        self.has_stalled = False
        self._app = hub_app({COMMIT: checkpoint}, self.downloads, self.failing)

    async def __call__(self, scope, receive, send):
        is_whole = scope["method"] == "GET" and b"range" not in dict(scope["headers"])
        if self.has_stalled or not (is_whole and scope["path"].endswith(WEIGHTS)):
            await self._app(scope, receive, send)
            return
        self.has_stalled = True
        await send({"type": "http.response.start", "status": 200, "headers": []})
        while (await receive())["type"] != "http.disconnect":
            pass


def is_downloading(process):
    return any(
        each.path.endswith(".incomplete") for each in psutil.Process(process.pid).open_files()
    )


def read_reward(replica):
    assert replica.wait(TEST_TIMEOUT_S) == 0, replica.log
    return float(replica.log.partition("reward:")[2].split()[0])


def transformers_reward(checkpoint):
    tokenizer = AutoTokenizer.from_pretrained(checkpoint)
    model = AutoModelForSequenceClassification.from_pretrained(checkpoint, dtype=torch.float32)
    inputs = tokenizer.apply_chat_template(CHAT, return_dict=True, return_tensors="pt")
    with torch.no_grad():
        return model(**inputs).logits.item()


@pytest.mark.slow
def test_the_model_is_downloaded_once_and_replicas_start_while_the_hub_is_down(
    tmp_path, random_checkpoint
):
    hub = StallingHub(shutil.copytree(random_checkpoint, tmp_path / "published"))
    expected = pytest.approx(transformers_reward(random_checkpoint), abs=1e-4)
    cache = tmp_path / "cache"
    env = os.environ | {"HF_HUB_CACHE": str(cache), "HF_HUB_OFFLINE": "0"}
    env["HF_HUB_DOWNLOAD_TIMEOUT"] = str(int(TEST_TIMEOUT_S))

    with listening(hub) as (host, port), ExitStack() as stack:

        def start(name, hub_port):
            variables = env | {"HF_ENDPOINT": f"http://{host}:{hub_port}"}
            log = tmp_path / f"{name}.log"
            python = [sys.executable]
            return stack.enter_context(
                started(["-c", REPLICA], variables, log, says="", program=python)
            )

        replicas = [start(i, port) for i in range(3)]
        until(lambda: hub.has_stalled)
        [killed] = filter(is_downloading, replicas)
        killed.kill()
        assert [read_reward(each) for each in replicas if each is not killed] == [expected] * 2
        assert hub.downloads.count(WEIGHTS) == 1
        [abandoned] = cache.rglob("*.incomplete")
        os.utime(abandoned, (0, 0))

        hub.failing[:] = ["/"]
        added = start("errors", port), start("unreachable", free_port())
        assert [read_reward(each) for each in added] == [expected] * 2
    assert not abandoned.exists()
