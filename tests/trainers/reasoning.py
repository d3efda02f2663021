"""A policy whose template opens `<think>`, and a run of it with the guide's `rewards.yaml`."""

import math
import re
import string

import torch
import yaml
from support.serve_command import Program
from support.serving import until
from trainers import reference, toy
from trainers.runs import Run
from trainers.service import REPOSITORY, Service, kill_with_children
from transformers import AutoModelForCausalLM, AutoTokenizer

GUIDE = (REPOSITORY / "ops/docs/clusters.md").read_text()
TEMPLATE = toy.TEMPLATE.replace("assistant\n", "assistant\n<think>\n")
ENDLESS = "Hm, "
WORDS = (ENDLESS, "Easy.", "</think>", "It is ")
DIGITS = dict.fromkeys(string.digits, 1)
SUCCESSORS = {
    "\n": {ENDLESS: 1, "Easy.": 2},
    ENDLESS: {ENDLESS: 1},
    "Easy.": {"</think>": 1},
    "</think>": {"It is ": 1},
    "It is ": DIGITS,
    **dict.fromkeys(DIGITS, DIGITS | {"<|im_end|>": 20}),
}
"""The odds of each next token. A third of the responses reason until they are cut off."""


@torch.no_grad()
def write_successors(folder, successors=SUCCESSORS):
    """Set a policy's weights so that each token depends only on the one before it."""
    vocabulary = AutoTokenizer.from_pretrained(folder).vocab
    policy = AutoModelForCausalLM.from_pretrained(folder)
    [layer] = policy.model.layers
    embeddings = policy.model.embed_tokens.weight
    for weight in (
        layer.self_attn.o_proj.weight,
        layer.mlp.down_proj.weight,
        policy.lm_head.weight,
    ):
        weight.zero_()
    width = policy.config.hidden_size
    for axis, (token, odds) in enumerate(successors.items()):
        embeddings[vocabulary[token]] = torch.eye(width)[axis]
        for successor, n in odds.items():
            policy.lm_head.weight[vocabulary[successor], axis] = (20 + math.log(n)) / width**0.5
    policy.save_pretrained(folder)


def compute_share(row):
    """Return what the guide's config adds, from plain Transformers on the answer alone."""
    _, closed, answer = row["output"].partition("</think>")
    if not closed:
        return -0.2
    value = reference.score({"input": row["input"].removesuffix("<think>\n"), "output": answer})
    return 0.02 * min(max(value, -10), 10)


class ReasoningRun(Run):
    """Trains that policy under `reward-cluster run`."""

    def __init__(self, folder, stack, env):
        super().__init__(Service(folder, stack), "reasoning", words=WORDS, template=TEMPLATE)
        write_successors(self.folder / "policy")
        self.env = env
        config = yaml.safe_load(re.search(r"(?s)```yaml\n(.*?)```", GUIDE)[1])
        config["engine"] |= {"model": "tiny", "device": "cpu", "dtype": "float32"}
        config["engine"]["token_budget"] = 2048
        (self.folder / "rewards.yaml").write_text(yaml.safe_dump(config))

    def start(self, *words, steps):
        return self._start(words, steps, {})

    def _start(self, words, steps, variables):
        command = [f"{REPOSITORY}/.venv/bin/python", "-m", "cluster", "run", "rewards.yaml"]
        command += ["--recording.folder", "samples", "--", *words]
        self.steps = steps
        self.program = Program(command, self.env | variables, self.folder / "trainer.log")
        self.service.stack.callback(kill_with_children, self.program)
        return self

    def check_substitutes(self):
        # After a short run, the warning comes while the service stops.
        until(lambda: "teaches brevity" in self.program.log)
        rows = self.check(compute_share)
        worst = max(abs(row["score"] - compute_share(row)) for row in rows) / 0.02
        n_cut = sum(row["output"] == ENDLESS * 16 for row in rows)
        print(f"{n_cut} of {len(rows)} were cut off; the model's values agree within {worst:.1e}")
        assert worst <= 1e-4
        assert 0.2 < n_cut / len(rows) < 0.5
        [warning] = re.findall(r"WARNING: .*teaches brevity.*", self.program.log)
        print(warning)
        assert "rewards.quality.if_failed" in warning
