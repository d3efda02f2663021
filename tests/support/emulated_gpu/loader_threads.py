"""Repeatable orders in which Transformers' threads can put a checkpoint's tensors on the GPU."""

import random
from concurrent.futures import Future

N_THREADS = 4


class SeededThreads:
    """Stands in for the thread pool. Of the calls that are running, a random one ends next."""

    def __init__(self, seed):
        self._rng = random.Random(seed)
        self._calls = []

    def submit(self, call):
        future = _DrivenFuture(self._end_one)
        self._calls.append((future, call))
        return future

    def shutdown(self, **_):
        self._calls.clear()

    def _end_one(self):
        n_running = min(N_THREADS, len(self._calls))
        future, call = self._calls.pop(self._rng.randrange(n_running))
        future.set_result(call())


class _DrivenFuture(Future):
    def __init__(self, advance):
        super().__init__()
        self._advance = advance

    def result(self, timeout=None):
        while not self.done():
            self._advance()
        return super().result()
