"""The workloads of a GPU benchmark: random token ids in the shapes of RL steps.

Each step has about 65,000 distinct tokens. Lengths are lognormal, and the same for every seed.
"""

from __future__ import annotations

from collections.abc import Callable

import numpy as np

from cluster.types import Encoding, TokenIds

FIRST_TEXT_ID = 10
"""Lower ids are left out of the chats, because one of them is the pad id."""
MAX_TOKENS = 8192
"""No chat is longer than this."""
ONE_CHAT = "one-chat"
ONE_CHAT_TOKENS = 256
LENGTH_SIGMA = 0.6


class _Drawer:
    """Draws chats. `shrink` divides their lengths and their numbers, for a trial on a CPU."""

    def __init__(self, vocab_size: int, seed: int, shrink: int) -> None:
        self._vocab_size = vocab_size
        self._shrink = shrink
        self._ids = np.random.default_rng(seed)
        self.lengths = np.random.default_rng(0)

    def repeat(self, n: int) -> range:
        return range(max(2, n // self._shrink))

    def draw(self, n_tokens: float) -> TokenIds:
        length = max(2, int(n_tokens) // self._shrink)
        return self._ids.integers(FIRST_TEXT_ID, self._vocab_size - 1, length, dtype=np.int32)

    def draw_many(self, n: int, median: int, most: int) -> list[TokenIds]:
        lengths = self.lengths.lognormal(np.log(median), LENGTH_SIGMA, len(self.repeat(n)))
        return [self.draw(min(length, most)) for length in lengths]

    def draw_group(self, n_prompt: float, n: int, median: int, most: int) -> list[TokenIds]:
        prompt = self.draw(n_prompt)
        return [np.concatenate([prompt, own]) for own in self.draw_many(n, median, most)]


def _draw_groups(drawer: _Drawer) -> list[TokenIds]:
    prompts = [drawer.lengths.uniform(100, 600) for _ in drawer.repeat(32)]
    return [chat for n in prompts for chat in drawer.draw_group(n, 8, 180, 1000)]


def _draw_long_responses(drawer: _Drawer) -> list[TokenIds]:
    return [chat for _ in drawer.repeat(2) for chat in drawer.draw_group(200, 8, 3800, 7900)]


def _draw_long_prompts(drawer: _Drawer) -> list[TokenIds]:
    return [chat for _ in drawer.repeat(6) for chat in drawer.draw_group(6500, 16, 220, 1000)]


def _draw_turns(drawer: _Drawer) -> list[TokenIds]:
    """Return episodes under one system prompt, each as it is after every turn."""
    system = drawer.draw(1500)
    episodes = [drawer.draw_many(8, 280, 700) for _ in drawer.repeat(24)]
    return [
        np.concatenate([system, *turns[: n + 1]]) for turns in episodes for n in range(len(turns))
    ]


STEPS: dict[str, Callable[[_Drawer], list[TokenIds]]] = {
    "unrelated": lambda drawer: drawer.draw_many(128, 430, 2000),
    "short": lambda drawer: drawer.draw_many(640, 85, 400),
    "groups": _draw_groups,
    "long-responses": _draw_long_responses,
    "long-prompts": _draw_long_prompts,
    "turns": _draw_turns,
    ONE_CHAT: lambda drawer: [drawer.draw(ONE_CHAT_TOKENS)],
}


def draw_step(name: str, vocab_size: int, seed: int, shrink: int = 1) -> list[Encoding]:
    """Return the chats of the workload `name`."""
    return [*map(Encoding, STEPS[name](_Drawer(vocab_size, seed, shrink)))]
