"""A folder that a trainer saved scores as its model did before saving, with the guide's settings.

`ops/test-trainers` sets `TRAINERS` and `TRAINER_PYTHON`.
"""

import json
import os
import re
import subprocess
from contextlib import chdir
from pathlib import Path

import pytest
from support.checkpoints import edit_config
from support.trained import as_trained, configure, follow_advice, list_warnings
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


@pytest.mark.parametrize("folder", FOLDERS)
def test_a_saved_model_scores_as_in_training(folder, caplog):
    case = FOLDERS[folder]
    expected = as_trained(json.loads(Path(f"{case.name}.json").read_text()))
    settings = {"cloned": {"bos": "template"}, "dated": {"chat_template": read_template("llama3")}}
    config = configure(Path(folder).absolute(), **settings.get(case.variant, {}))
    is_adapter = case.tuning == "lora" and folder != case.merged
    if is_adapter and TRAINER == "openrlhf":
        with pytest.raises(ModelRefused, match="train without LoRA"):
            OfflineScorer.load(config)
        return

    scorer = OfflineScorer.load(config)
    warnings = list_warnings(caplog)
    chats = CHATS
    if case.variant == "system":
        system = json.loads(re.search(r"\{.*\}", warnings.pop())[0])
        chats = [[system, *chat] for chat in CHATS]
    elif TRAINER == "trl" and folder == "llama3-eos-lora-merged":
        follow_advice(warnings.pop(), "pad_token_id", Path(folder))
        scorer = OfflineScorer.load(config)
    elif TRAINER == "swift" and is_adapter and case.variant == "added":
        assert "new_special_tokens" in warnings.pop()

    assert not warnings
    assert rewards_of(scorer.score(chats)) == expected
    if is_adapter:
        assert verify(config).passed
    if is_adapter and case.variant in ("eos", "pad"):
        shared = OfflineScorer.load(configure(case.base, adapters={"a": config.model}))
        assert rewards_of(shared.score(chats, adapter="a")) == expected
