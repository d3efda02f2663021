"""A replica's tokenizer starts one thread, however many cores the host has."""

import os

import pytest
from support.serve_command import python

COUNT_NEW_THREADS = """
import psutil, tokenizers
from cluster import EngineConfig
from cluster.serving.replica.replica import Replica
Replica(EngineConfig(), None, stuck_after_s=60)
before = psutil.Process().num_threads()
tokenizers.Tokenizer(tokenizers.models.BPE()).encode_batch(["a", "b"])
print(psutil.Process().num_threads() - before)
"""


@pytest.mark.slow
@pytest.mark.parametrize(("variables", "n_threads"), [({}, 1), ({"RAYON_NUM_THREADS": "3"}, 3)])
def test_the_tokenizer_has_one_thread_unless_the_user_asks_for_more(variables, n_threads):
    env = os.environ | {"TOKENIZERS_PARALLELISM": "true"}
    env.pop("RAYON_NUM_THREADS", None)

    assert int(python("-c", COUNT_NEW_THREADS, env=env | variables)) == n_threads
