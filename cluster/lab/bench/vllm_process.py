"""Runs vLLM as a benchmark baseline in a separate Python interpreter (see `vllm_worker.py`)."""

from __future__ import annotations

import json
import os
import subprocess
import tempfile
from collections.abc import Iterator, Mapping, Sequence
from contextlib import contextmanager, suppress
from pathlib import Path
from typing import IO, Any

from cluster.errors import ConfigError
from cluster.types import Encoding

WORKER = Path(__file__).with_name("vllm_worker.py")
STOP_TIMEOUT_S = 30.0


class VllmProcess:
    """The client of a vLLM subprocess that scores token ids with prefix caching enabled.

    Attributes:
        cpu_s: The CPU seconds that the subprocess had used at its last response.
        scoring_s: The seconds that it has spent in vLLM's calls, without reading and writing JSON.
    """

    def __init__(self, process: subprocess.Popen[str], log: IO[str], python: str) -> None:
        self._process = process
        self._log = log
        self._python = python
        self.cpu_s = 0.0
        self.scoring_s = 0.0
        self.version: str = self._receive()["version"]

    def score(self, encodings: Sequence[Encoding]) -> list[float]:
        rewards: list[float] = self._call([e.input_ids.tolist() for e in encodings])["rewards"]
        return rewards

    def clear_cache(self) -> None:
        self._call("reset")

    def _call(self, request: object) -> Any:
        assert self._process.stdin
        with suppress(BrokenPipeError):  # `_receive` reports why the process ended.
            print(json.dumps(request), file=self._process.stdin, flush=True)
        response = self._receive()
        self.cpu_s = response["cpu_s"]
        self.scoring_s += response["seconds"]
        return response

    def _receive(self) -> Any:
        assert self._process.stdout
        if line := self._process.stdout.readline():
            return json.loads(line)
        self._log.seek(0)
        lines = (self._log.read().strip() or "no error output").splitlines()
        # Pydantic ends its errors with a link.
        last_line = [line for line in lines if "errors.pydantic.dev" not in line][-1].strip()
        raise ConfigError(
            f"the vLLM process started by --vllm {self._python} exited: {last_line}; check that "
            "vLLM is installed for that interpreter and can load the model"
        )


@contextmanager
def start_vllm(
    python: str,
    checkpoint: str,
    options: Mapping[str, Any],
    variables: Mapping[str, str] | None = None,
) -> Iterator[VllmProcess]:
    """Run vLLM with the keyword arguments `options` of `vllm.LLM` until the block ends.

    `variables` are added to its environment.

    Raises:
        ConfigError: The interpreter or its vLLM does not start.
    """
    command = [python, str(WORKER), checkpoint, json.dumps(options)]
    pipe = subprocess.PIPE
    env = {**os.environ, **(variables or {})}
    with tempfile.TemporaryFile("w+") as log:
        try:
            process = subprocess.Popen(
                command, stdin=pipe, stdout=pipe, stderr=log, text=True, env=env
            )
        except OSError as error:
            raise ConfigError(
                "--vllm must be the path of a Python interpreter that has vLLM installed; cannot "
                f"run {python}: {error.strerror}"
            ) from error
        try:
            yield VllmProcess(process, log, python)
        finally:
            try:
                process.communicate(timeout=STOP_TIMEOUT_S)
            except subprocess.TimeoutExpired:
                process.kill()
                process.wait()
