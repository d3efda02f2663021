"""Generation of a policy's responses, in this process or with an OpenAI-compatible server.

Responses always come from the current policy, never from an earlier stage's. They are sampled from
its full distribution, which is the one being trained, so a server must be configured to ignore the
checkpoint's sampling defaults. `free` releases the policy's memory so that training can use the
GPU.
"""

from __future__ import annotations

import gc
import hashlib
import json
import shlex
import shutil
import time
from abc import abstractmethod
from collections.abc import Iterator, Sequence
from contextlib import AbstractContextManager, nullcontext, suppress
from dataclasses import asdict
from pathlib import Path
from random import Random

import httpx
import torch

from cluster.checkpoint import compute_revision
from cluster.config import EngineConfig, split_revision
from cluster.errors import ConfigError, InvalidInput, NotReady
from cluster.offline.manifest import is_commit
from cluster.offline.runs import Progress, Say
from cluster.offline.upgrades import PROBE_PROMPT
from cluster.proxies import is_this_machine
from cluster.rlhf.config import GenerationConfig, Sampling
from cluster.rlhf.iterative.chat_format import KEEP_TOKENS, ChatFormat
from cluster.rlhf.iterative.child_process import ChildProcess
from cluster.rlhf.iterative.completions import Body, Completion, CompletionClient
from cluster.rlhf.iterative.response_log import ResponseLog, has_responses, open_response_log
from cluster.rlhf.iterative.skipped_requests import SkippedRequests, select_controls
from cluster.rlhf.policy import Policy, Sample, fetch_policy
from cluster.types import Chat

FIRST_RETRY_DELAY_S = 0.5
"""Seconds before the first retry of a request. It doubles with each attempt."""
MIN_EVIDENCE = 16
"""Fewer aborted responses than this say nothing about the server."""
MAX_ABORTED_SHARE = 0.01
"""The share of a stage's requests that a server may abort before it is tested with a control."""
START_REPORT_EVERY_S = 60.0
MODEL, PORT = "{model}", "{port}"
"""Placeholders in `generation.command` for the policy and the server's port."""


def generator(
    config: GenerationConfig,
    device: str,
    dtype: torch.dtype,
    log: Path,
    say: Say = lambda text: None,
) -> Generator:
    """Create the response generator that `config` selects: in-process, or a server's client.

    Args:
        config: The generation settings.
        device: The device of an in-process policy.
        dtype: The dtype of an in-process policy.
        log: The file for a server's output.
        say: Receives progress messages.

    Raises:
        ConfigError: If the settings are invalid.
    """
    if config.url and config.command:
        raise ConfigError(
            "generation.url and generation.command are mutually exclusive; remove one"
        )
    if config.command:
        _check_command(config.command)
        return ManagedServerGenerator(config, say, log)
    return (
        ServerGenerator(config, say, config.url)
        if config.url
        else InProcessGenerator(device, dtype, say)
    )


def _check_command(command: str) -> None:
    """Raise ConfigError if the command cannot be parsed or lacks a placeholder."""
    try:
        shlex.split(command)
    except ValueError as error:
        raise ConfigError(f"generation.command has an unclosed quote or escape: {error}") from None
    for placeholder, meaning in ((MODEL, "each stage's policy"), (PORT, "a free port")):
        if placeholder not in command:
            raise ConfigError(
                f"generation.command must contain the placeholder `{placeholder}`, which is "
                f"replaced with {meaning}; got {command!r}"
            )


class Generator(AbstractContextManager["Generator"]):
    """Base class for generating responses with a policy, which is loaded on first use.

    `model` is the policy's folder or Hub id. Call `use` to switch to another policy. If only the
    folder was renamed, assign the new name to `model` instead, which avoids a reload.
    """

    model = ""
    chat_format = ChatFormat()
    """Tells a server where responses end, and reads them. A policy in this process needs none."""

    def check(self) -> None:
        """Raise a RewardError if it is already known that `sample` would fail."""

    def use(self, model: str) -> None:
        """Unload the current policy, and generate with `model` from now on."""
        self.free()
        self.model = model

    @abstractmethod
    def free(self) -> None:
        """Release the policy's memory."""

    @abstractmethod
    def sample(
        self, prompts: Sequence[Chat], sampling: Sampling, seed: int, log: Path | None = None
    ) -> list[list[Sample]]:
        """Sample `sampling.n` responses per prompt, in order.

        A prompt gets fewer responses if a generation server rejects some of its requests, for
        example because the prompt is too long.

        A server's responses are appended to the file `log`, and a later call with the same policy
        and arguments requests only the others. Sampling in this process uses one random stream for
        all responses, so it cannot resume, and keeps no log.
        """

    def estimate_kl(
        self, reference: str, responses: Sequence[tuple[Chat, Sample]], temperature: float
    ) -> float | None:
        """Estimate the policy's KL divergence from `reference`, in nats per response.

        `responses` are prompts with samples from the policy. Return None if a server generates,
        because it returns text, whose tokenization may differ from the sampled tokens.
        """
        return None

    def __exit__(self, *_: object) -> None:
        self.free()


class InProcessGenerator(Generator):
    """Generates responses with Transformers in this process."""

    def __init__(self, device: str, dtype: torch.dtype, say: Say) -> None:
        self._device = device
        self._dtype = dtype
        self._say = say
        self._policy: Policy | None = None

    def free(self) -> None:
        self._policy = None
        if torch.cuda.is_available():
            gc.collect()
            torch.cuda.empty_cache()

    def sample(
        self, prompts: Sequence[Chat], sampling: Sampling, seed: int, log: Path | None = None
    ) -> list[list[Sample]]:
        progress = Progress(self._say, "generating: prompt", len(prompts))
        return self._load().sample(prompts, sampling, seed, progress.reach)

    def estimate_kl(
        self, reference: str, responses: Sequence[tuple[Chat, Sample]], temperature: float
    ) -> float:
        """Return the mean log-probability ratio of the responses, which is PPO's `k1` estimator."""

        def total(policy: Policy) -> float:
            return sum(policy.log_prob(prompt, one.ids, temperature) for prompt, one in responses)

        own = total(self._load())
        self.free()  # Only one model is in memory at a time.
        other = total(Policy.load(reference, self._device, self._dtype))
        return (own - other) / len(responses)

    def _load(self) -> Policy:
        if self._policy is None:
            self._policy = Policy.load(self.model, self._device, self._dtype)
        return self._policy


class ServerGenerator(Generator):
    """Generates responses with a running OpenAI-compatible server at `url`.

    Each response is a separate request, because not all servers support the parameter `n`. The
    server's prefix cache makes the repeated prompts cheap.
    """

    def __init__(self, config: GenerationConfig, say: Say, url: str) -> None:
        self._config = config
        self._say = say
        self._url = url.rstrip("/")
        # Proxy settings from the environment do not apply to a local server.
        local = is_this_machine(httpx.URL(url).host)
        self._http = httpx.Client(timeout=config.timeout_s, trust_env=not local)
        self._client: CompletionClient | None = None
        self._has_checked_turn_end = False
        self._warned_unverified = False

    @property
    def _served(self) -> str:
        """The policy's name in requests. A path is absolute, as the server's cwd may differ."""
        if Path(self.model).is_dir():
            return str(Path(self.model).absolute())
        return str(split_revision(self.model)["model"])

    def free(self) -> None:
        """Do nothing, because an external server manages its own memory."""

    def check(self) -> None:
        """Raise NotReady if the server accepts no connection. Any response will do."""
        why = ""
        for attempt in range(self._config.retries + 1):
            time.sleep(FIRST_RETRY_DELAY_S * 2 ** (attempt - 1) if attempt else 0.0)
            try:
                self._http.get(f"{self._url}/models", timeout=10)
                return
            except (httpx.ConnectError, httpx.ConnectTimeout, httpx.UnsupportedProtocol) as error:
                why = f"{type(error).__name__}: {error}"
            except httpx.HTTPError:  # The server may be busy, or lack this route.
                return
        raise NotReady(
            f"cannot connect to the generation server at {self._url}: {why}; start the server, or "
            "correct generation.url"
        )

    def sample(
        self, prompts: Sequence[Chat], sampling: Sampling, seed: int, log: Path | None = None
    ) -> list[list[Sample]]:
        n = sampling.n
        total = len(prompts) * sampling.n
        had_responses = log is not None and has_responses(log)
        with self._open_log(log, prompts, sampling, seed) as responses:
            samples = responses.samples
            if samples:
                self._say(f"generation resumes with {len(samples)} of {total} responses")
            elif had_responses:
                self._say(
                    "generation starts over, because the stored responses come from another "
                    "policy, other requests, or another `generation.command` or `generation.url`"
                )
            rejected = self._generate(prompts, sampling, seed, responses)
        if rejected and not samples:
            raise ConfigError(rejected[0].message)
        if rejected:
            self._say(
                f"skipped {len(rejected)} of {total} requests for a policy response; first "
                f"error: {rejected[0]}"
            )
        return [
            [samples[index] for index in range(first, first + n) if index in samples]
            for first in range(0, total, n)
        ]

    def _open_log(
        self, path: Path | None, prompts: Sequence[Chat], sampling: Sampling, seed: int
    ) -> AbstractContextManager[ResponseLog]:
        if path is None:
            return nullcontext(ResponseLog({}))
        revision = compute_revision(EngineConfig(**split_revision(self.model)))
        inputs = [
            revision,
            self.chat_format.describe(),
            asdict(sampling),
            seed,
            [*map(list, prompts)],
        ]
        inputs += [self._config.command, self._config.url]  # A server's flags affect sampling.
        digest = hashlib.sha256(json.dumps(inputs, default=str).encode()).hexdigest()
        return open_response_log(path, digest)

    def _generate(
        self, prompts: Sequence[Chat], sampling: Sampling, seed: int, responses: ResponseLog
    ) -> list[InvalidInput]:
        """Add the missing responses to `responses`, and return the rejections in order.

        Rejections are not stored, because the server may have other limits when a run resumes.
        """
        total = len(prompts) * sampling.n
        n_done = len(responses.samples)
        if n_done == total:
            return []
        self._prepare()
        served = self._served
        verified = False
        max_aborted = max(MIN_EVIDENCE, sampling.n, int(MAX_ABORTED_SHARE * total))
        skipped = SkippedRequests(max_aborted)
        progress = Progress(self._say, "generating: response", total, n_done)

        def list_requests() -> Iterator[tuple[int, Body]]:
            seeds = Random(seed)
            for index in range(total):
                body = {
                    "model": served,
                    "messages": list(prompts[index // sampling.n]),
                    "temperature": sampling.temperature,
                    "top_p": 1.0,
                    "max_tokens": sampling.max_new_tokens,
                    "seed": seeds.getrandbits(31),
                }
                yield index, body

        def list_missing() -> Iterator[tuple[int, Body]]:
            for index, body in list_requests():
                if skipped.ends_round:
                    return
                if index not in responses.samples and index not in skipped.errors:
                    yield index, body

        def store(index: int, result: Completion | InvalidInput) -> None:
            nonlocal verified
            if isinstance(result, InvalidInput):
                skipped.errors[index] = result
                return
            if result.is_aborted:
                skipped.add_aborted(index, self._describe_abort(result))
                return
            self._check_model_name(result.model or served, served)
            self._check_special_tokens()
            # Verify only now, because some servers load a model on its first request. `transformers
            # serve` never echoes a name, and its /models route may list only its Hub cache.
            if not verified and result.model != f"{served}@main":
                self._verify_policy()
            verified = True
            responses.add(index, self.chat_format.to_sample(result))

        def report() -> None:
            nonlocal n_done
            if (now := len(responses.samples) + len(skipped.errors)) > n_done:
                n_done = now
                progress.reach(n_done)

        client = self._get_client()
        try:
            self._check_turn_end()
            client.complete_all(list_missing(), store, report)
            while skipped.ends_round:
                controls = select_controls(responses.samples, total)
                requests = (each for each in list_requests() if each[0] in controls)
                self._check_controls(requests, len(skipped.aborted))
                skipped.begin_round()
                client.complete_all(list_missing(), store, report)
        except BaseException:
            self.free()
            raise
        return [skipped.errors[index] for index in sorted(skipped.errors)]

    def _describe_abort(self, result: Completion) -> InvalidInput:
        server = f"the generation server at {self._url}"
        reason = f"finish_reason {result.finish_reason!r}"
        return InvalidInput(f"{server} aborted a request, with {reason}")

    def _check_controls(self, controls: Iterator[tuple[int, Body]], n_aborted: int) -> None:
        """Raise NotReady unless the server completes one of the requests in `controls`."""
        results: dict[int, Completion | InvalidInput] = {}
        self._get_client().complete_all(controls, results.__setitem__, lambda: None)
        if not any(isinstance(one, Completion) and not one.is_aborted for one in results.values()):
            raise NotReady(
                f"the generation server at {self._url} aborted {n_aborted} requests in every "
                "attempt, and completes no other; check the server, then rerun the command to "
                "resume"
            )

    def _prepare(self) -> None:
        """Make the server ready for requests."""

    def _get_client(self) -> CompletionClient:
        if self._client is None:
            fields = self.chat_format.to_request_fields()
            self._client = CompletionClient(
                self._url, self._config, FIRST_RETRY_DELAY_S, fields, self._say
            )
        return self._client

    def _check_special_tokens(self) -> None:
        """Raise ConfigError if the server refuses to return the tokens that mark reasoning."""
        is_rejected = KEEP_TOKENS not in self._get_client().extra_fields
        if is_rejected and self.chat_format.markup.has_special_reasoning:
            raise ConfigError(
                f"the generation server at {self._url} rejects `{KEEP_TOKENS}`, so its responses "
                "lack the special tokens that mark the policy's reasoning; set "
                "`generation.command` to start vLLM or SGLang"
            )

    def _check_turn_end(self) -> None:
        """Raise ConfigError if a response that is forced to end its turn at once goes on."""
        chat_format = self.chat_format
        if self._has_checked_turn_end or not chat_format.missing:
            return
        forced, *_ = chat_format.requested_ids
        body = {
            "model": self._served,
            "messages": PROBE_PROMPT,
            "max_tokens": 2,
            "logit_bias": {str(forced): 100},
        }
        results: dict[int, Completion | InvalidInput] = {}
        self._get_client().complete_all(iter([(0, body)]), results.__setitem__, lambda: None)
        result = results[0]
        ended = Sample("", True, ())
        if not isinstance(result, Completion) or chat_format.to_sample(result) != ended:
            raise ConfigError(
                f"the generation server at {self._url} did not stop at "
                f"{' or '.join(chat_format.missing)}, which ends a turn but is not an EOS of the "
                f"policy (it answered a test request with {result!r:.300}); set `eos_token_id` to "
                f"{list(chat_format.stop_ids)} in the policy's generation_config.json"
            )
        self._has_checked_turn_end = True

    def _check_model_name(self, name: str, served: str) -> None:
        if name not in (served, f"{served}@main"):  # `transformers serve` appends the revision.
            raise ConfigError(
                f"the generation server at {self._url} used model {name!r} instead of this "
                f"stage's policy {served!r}; use `generation.command`, which starts a server "
                "for each policy"
            )

    def _verify_policy(self) -> None:
        """Raise ConfigError unless the server's /models route lists the current policy.

        The model name in a response is not enough, because SGLang echoes any requested name.
        """
        # vLLM's `id` may be an alias, while `root` is the folder that it loaded.
        key = "root" if Path(self._served).is_dir() else "id"
        try:
            listing = self._http.get(f"{self._url}/models").raise_for_status().json()
            names = [str(model.get(key) or model["id"]) for model in listing["data"]]
        except (httpx.HTTPError, ValueError, LookupError, TypeError, AttributeError):
            if not self._warned_unverified:
                self._warned_unverified = True
                self._say(f"WARNING: Cannot read {self._url}/models to verify the served policy.")
            return
        if Path(self._served).resolve() not in {Path(name).resolve() for name in names}:
            raise ConfigError(
                f"the generation server at {self._url} lists {names!r:.300}, not this stage's "
                f"policy {self._served!r}; use `generation.command`, which starts a server for "
                "each policy"
            )


class ManagedServerGenerator(ServerGenerator):
    """Starts a server for each policy on a free local port, and writes its output to `log`."""

    def __init__(self, config: GenerationConfig, say: Say, log: Path) -> None:
        from cluster.launch.serve.local_cluster import free_port  # loads Ray

        self._port = free_port()
        self._log = log
        super().__init__(config, say, f"http://127.0.0.1:{self._port}/v1")
        self._process: ChildProcess | None = None
        self._last_process: ChildProcess | None = None  # Its log outlives it.
        self._name = ""

    @property
    def _served(self) -> str:
        return self._name  # The policy's folder may have been renamed since the server started.

    def check(self) -> None:
        """Raise ConfigError if the command's program does not exist."""
        program, *_ = shlex.split(self._config.command or "")
        if MODEL not in program and shutil.which(program) is None:
            raise ConfigError(
                f"generation.command: the program {program!r} was not found or is not executable; "
                "install it, or give its full path"
            )

    def sample(
        self, prompts: Sequence[Chat], sampling: Sampling, seed: int, log: Path | None = None
    ) -> list[list[Sample]]:
        try:
            return super().sample(prompts, sampling, seed, log)
        except NotReady as error:
            assert self._last_process is not None
            raise NotReady(f"{error.message}; {self._last_process.log_tail()}") from None

    def _prepare(self) -> None:
        if self._process is None:
            self._start()

    def free(self) -> None:
        if self._process is not None:
            self._process.terminate()
            self._process = None

    def _start(self) -> None:
        """Start the server. Raises ConfigError if it exits or is not ready in time."""
        self._say(f"starting a generation server for {self.model}; it logs to {self._log}")
        # Servers have no common syntax for a revision, so a pinned Hub policy is given as a folder.
        is_pinned = is_commit(self.model.rpartition("@")[2])
        self._name = fetch_policy(self.model) if is_pinned else self.model
        command = [  # `str.format` would fail on JSON braces in the command.
            word.replace(MODEL, self._name).replace(PORT, str(self._port))
            for word in shlex.split(self._config.command or "")
        ]
        self._process = self._last_process = process = ChildProcess(command, self._log)
        began = time.monotonic()
        reported_s = 0.0
        while not self._is_ready():
            waited_s = time.monotonic() - began
            if waited_s >= reported_s + START_REPORT_EVERY_S:
                reported_s = waited_s
                self._say(f"waiting for the generation server: {waited_s:.0f} s so far")
            if process.status is not None or waited_s > self._config.timeout_s:
                self.free()
                raise ConfigError(
                    "the server that generation.command started exited, or was not ready within "
                    f"generation.timeout_s ({self._config.timeout_s:g} s); {process.log_tail()}"
                )
            time.sleep(0.2)

    def _is_ready(self) -> bool:
        with suppress(httpx.HTTPError):
            return self._http.get(f"{self._url}/models", timeout=5).is_success
        return False
