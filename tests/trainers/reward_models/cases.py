"""The runs of each trainer. A run saves its model in a folder of its own name."""

import json
from itertools import product
from pathlib import Path
from typing import NamedTuple


class Case(NamedTuple):
    """One training run.

    Attributes:
        variant: With `eos`, the base has no pad token, and with `pad` its tokenizer has one.
            `added` adds a token in training, `cloned` adopts another model's template and tokens,
            `system` sets a system message, and `dated` has the template of Llama 3.2. Under
            ms-swift, `unprompted` has no system message, `renamed` another template's, and `plain`
            no chat template.
    """

    template: str
    variant: str
    tuning: str

    @property
    def name(self):
        return "-".join(self)

    @property
    def base(self):
        return str(Path(f"base-{self.name}").absolute())

    @property
    def merged(self):
        return f"{self.name}-merged"

    def record(self, rewards):
        Path(f"{self.name}.json").write_text(json.dumps(rewards))


def cross(*variants):
    return [Case(*each) for each in product(("llama3", "qwen"), variants, ("full", "lora"))]


CASES = {
    "trl": [*cross("eos", "pad", "added"), Case("llama3", "cloned", "lora")],
    "swift": [
        *cross("eos", "pad", "added"),
        Case("qwen", "system", "lora"),
        Case("qwen", "unprompted", "lora"),
        Case("qwen", "renamed", "full"),
        Case("qwen", "plain", "lora"),
        Case("llama3", "dated", "lora"),
    ],
    "llamafactory": [*cross("eos", "pad", "added"), Case("llama3", "dated", "lora")],
    "openrlhf": cross("eos", "pad"),
}
