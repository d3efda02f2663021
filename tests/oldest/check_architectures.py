"""Every architecture against Transformers' `eager` attention in float32. Run `ops/test-oldest`."""

import runpy
from pathlib import Path

import pytest
import transformers
from support.architectures import chats, exact_rewards, save_random
from support.scoring import load_engine, rewards

from cluster.errors import ModelRefused

SCRIPT = runpy.run_path(Path(__file__).parents[2] / "ops" / "pages" / "architectures.py")
DOCUMENTED = {name: result[0] for name, result in SCRIPT["read_results"]().items()}
"""How each variant is scored in float32 on the newest Transformers."""
VARIANTS = {name: v for name, v in SCRIPT["VARIANTS"].items() if hasattr(transformers, v[0])}
# This Transformers cannot build their classifiers.
del VARIANTS["qwen3_5_with_vision"], VARIANTS["gemma4_with_towers"]
NOT_PACKED = ("diffllama", "gptj") if transformers.__version__.startswith("5.5.") else ()
"""These do not use `AttentionInterface` yet. The `release` stage runs this file on the newest."""


@pytest.mark.parametrize("name", VARIANTS)
def test_an_architecture_has_the_rewards_of_eager_attention(name, tmp_path):
    save_random(tmp_path, *VARIANTS[name])
    settings = {"dtype": "float32", "max_tokens": 120}
    if DOCUMENTED[name] == "rejected":
        with pytest.raises(ModelRefused):
            load_engine(tmp_path, **settings)
        return

    engine, reference = (
        load_engine(tmp_path, numerics=n, **settings) for n in ("fast", "reference")
    )
    is_own = DOCUMENTED[name] == "own" or name in NOT_PACKED
    assert (engine.info.forward == "own") == is_own, engine.info.not_packed

    encodings = chats(engine.info.max_tokens)
    expected = pytest.approx(exact_rewards(tmp_path, encodings), abs=3e-5)
    assert rewards(engine, encodings) == expected
    assert rewards(engine, encodings) == expected, "from the prefix cache"
    assert rewards(reference, encodings) == expected
