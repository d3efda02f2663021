"""Reward functions that take batches. A response's text can ask for a failure."""

import gc
import math
import os
import time
from pathlib import Path
from weakref import WeakSet

from support.held_functions import record, wait


class OutOfMemoryError(RuntimeError):
    """It has the name of torch's exception."""


class Lengths:
    """Rewards a response with its length. A batch above `fits` runs out of GPU memory."""

    def __init__(self, folder, fits=math.inf):
        self.folder = folder
        self.fits = fits
        if Path(folder, "full").exists():
            raise OutOfMemoryError
        with Path(folder, "pids").open("a") as file:
            print(os.getpid(), file=file)

    def __call__(self, response):
        record(self.folder, response)
        wait(self.folder)
        if len(response) > self.fits or "huge" in response or Path(self.folder, "full").exists():
            raise OutOfMemoryError
        if "raise" in response:
            raise KeyError
        if "value" in response:
            raise ValueError
        if "hang" in response:
            time.sleep(600)
        if "exit" in response:
            os._exit(3)
        if "poison" in response:
            return [math.nan] * len(response)
        return [math.nan if each == "nan" else len(each) for each in response if each != "drop"]


class Sleeper(Lengths):
    """It fails if it is called during sleep, and cannot wake while `folder` has a file `full`."""

    is_asleep = False

    def __call__(self, response):
        assert not self.is_asleep
        return super().__call__(response)

    def sleep(self):
        record(self.folder, "sleep")
        self.is_asleep = True

    def wake(self):
        if Path(self.folder, "full").exists():
            raise OutOfMemoryError
        record(self.folder, "wake")
        self.is_asleep = False


class NeverWakes(Lengths):
    def sleep(self):
        pass


class Tensor:
    """Takes memory for as long as it exists."""


class Allocates:
    """Makes a tensor for each response, on a GPU that has room for `fits` of them."""

    def __init__(self, fits):
        gc.disable()  # It would run at times that depend on other allocations.
        self.fits = fits
        self.tensors = WeakSet()

    async def __call__(self, response):
        activations = [Tensor() for _ in response]
        self.tensors.update(activations)
        if len(self.tensors) > self.fits:
            raise OutOfMemoryError
        return list(map(len, response))


class OnDevice:
    """Holds `mib` of GPU memory, and needs as much again for each response of a batch."""

    def __init__(self, mib):
        import torch

        self.weights = torch.empty(mib * 2**20, dtype=torch.uint8, device="cuda")

    def __call__(self, response):
        import torch

        torch.empty(len(response), len(self.weights), dtype=torch.uint8, device="cuda")
        return [{"score": len(each), **self.measure(response)} for each in response]

    def measure(self, response):
        return {"n_samples": len(response), "mib_in_sleep": getattr(self, "mib_in_sleep", -1)}

    def sleep(self):
        self.n_bytes = len(self.weights)
        del self.weights

    def wake(self):
        import torch

        self.mib_in_sleep = torch.cuda.memory_reserved() / 2**20
        self.weights = torch.empty(self.n_bytes, dtype=torch.uint8, device="cuda")


def visible_gpu(response):
    return int(os.environ["CUDA_VISIBLE_DEVICES"])


def list_pids(folder):
    return [int(line) for line in Path(folder, "pids").read_text().split()]


def arguments(response, messages, step, folder, answer=None):
    record(folder, {"response": response, "messages": messages, "step": step, "answer": answer})
    wait(folder)
    return [{"score": len(each), "step": step} for each in response]


async def awaited(response, answer):
    return [len(each) + number for each, number in zip(response, answer, strict=True)]


def for_trl(completions, answer, **kwargs):
    return [len(each) + number for each, number in zip(completions, answer, strict=True)]


def for_verl(solution_str, answer):
    return [len(each) + number for each, number in zip(solution_str, answer, strict=True)]


def unbatched(response):
    return len(response)
