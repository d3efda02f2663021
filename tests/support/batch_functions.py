"""Reward functions that take batches. A response's text can ask for a failure."""

import math
import os
import time
from pathlib import Path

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
