"""Runs what `llamafactory-cli train` runs, and dumps each step's samples."""

from pathlib import Path

from llamafactory.train.ppo.trainer import CustomPPOTrainer
from llamafactory.train.tuner import run_exp
from trainers.dumps import dump

update = CustomPPOTrainer.step


def dump_and_update(self, queries, responses, rewards):
    texts = (
        self.tokenizer.batch_decode(ids, skip_special_tokens=True) for ids in (queries, responses)
    )
    dump(Path("train"), self.state.global_step + 1, *texts, rewards)
    return update(self, queries, responses, rewards)


CustomPPOTrainer.step = dump_and_update
run_exp()
