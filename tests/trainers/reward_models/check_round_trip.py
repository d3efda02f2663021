"""A folder that a trainer saved scores as its model did before saving, or is refused.

`ops/test-trainers` sets `TRAINERS` and `TRAINER_PYTHON`.
"""

import json
import os
import subprocess
from contextlib import chdir
from dataclasses import replace
from pathlib import Path

import pytest
from support.checkpoints import edit_config
from support.trained import as_trained, configure
from trainers.reward_models.cases import CASES
from trainers.reward_models.toys import CHATS, SPARE, read_template, save_base
from trainers.service import VARIABLES

from cluster import OfflineScorer, rewards_of
from cluster.engine.parity import verify
from cluster.errors import ModelRefused

TRAINER = os.environ["TRAINERS"]
SUBFOLDER = "/checkpoint-2" if TRAINER == "swift" else ""
FOLDERS = {case.name + SUBFOLDER: case for case in CASES[TRAINER]}
if TRAINER != "openrlhf":  # Its adapters have no head to merge.
    FOLDERS |= {case.merged: case for case in CASES[TRAINER] if case.tuning == "lora"}


@pytest.fixture(scope="module", autouse=True)
def train(tmp_path_factory):
    with chdir(tmp_path_factory.mktemp(TRAINER)):
        for case in CASES[TRAINER]:
            pad_token = SPARE if case.variant == "pad" else None
            base = save_base(Path(case.base), case.template, pad_token)
            if case.variant == "dated":
                edit_config(base, "tokenizer_config.json", chat_template=read_template("llama3_2"))
        words = [os.environ["TRAINER_PYTHON"], "-m", f"trainers.reward_models.train_{TRAINER}"]
        subprocess.run(words, env=os.environ | VARIABLES, check=True)
        yield


def find_open_settings(folder):
    """Return the settings that the files in `folder` leave open."""
    if FOLDERS[folder].variant == "dated" and TRAINER == "llamafactory":
        return {"chat_template": read_template("llama3")}
    if TRAINER == "trl" and folder == "llama3-eos-lora-merged":
        return {"pad_token": "tokenizer"}
    if folder == "llama3-cloned-lora-merged":
        return {"bos": "template"}
    return {}


@pytest.mark.parametrize("folder", FOLDERS)
def test_a_saved_model_scores_as_in_training(folder):
    case = FOLDERS[folder]
    expected = as_trained(json.loads(Path(f"{case.name}.json").read_text()))
    config = configure(Path(folder).absolute())
    is_adapter = case.tuning == "lora" and folder != case.merged
    if is_adapter and TRAINER == "openrlhf":
        with pytest.raises(ModelRefused, match="train without LoRA"):
            OfflineScorer.load(config)
        return

    settings = find_open_settings(folder)
    for name in settings:
        with pytest.raises(ModelRefused, match=f"engine.{name}"):
            OfflineScorer.load(config)
    config = replace(config, **settings)

    assert rewards_of(OfflineScorer.load(config).score(CHATS)) == expected
    if is_adapter:
        assert verify(config).passed
    if is_adapter and case.variant in ("eos", "pad"):
        shared = OfflineScorer.load(configure(case.base, adapters={"a": config.model}))
        assert rewards_of(shared.score(CHATS, adapter="a")) == expected
