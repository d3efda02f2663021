"""The client workload of a chaos run: every kind of scoring call, with its results checked."""

from __future__ import annotations

import random
import time
from collections.abc import Callable, Collection, Sequence
from typing import Any

import httpx
import ray

from cluster.client.http.client import HttpClient
from cluster.client.http.response import parse_results
from cluster.client.ray_client import RewardService
from cluster.errors import InvalidInput, RewardError
from cluster.lab.chaos.apps import BYSTANDER_APP, MAX_HTTP_ITEMS, TARGET_APP, ChaosApps
from cluster.lab.chaos.checkpoints import HAS_PEFT
from cluster.lab.chaos.composite import GROUP_REWARD, GROUP_SIZE, compare_lengths, configure_rewards
from cluster.lab.chaos.ledger import CheckedCall, Ledger

CALL_TIMEOUT_S = 300.0
"""Seconds after which a call counts as hung. Loading a model can take minutes on a busy machine."""
OUTAGE_S = 5.0
"""The length of the reward function's outage in `simulate_outage`, in seconds."""
FLOOD_CALLS = 40
"""The number of concurrent calls with which `flood` overloads the queue."""
PAUSE_BEFORE_FLOOD_S = 2.0
"""The pause between the single call and the burst of calls in `flood`, in seconds."""


class ChaosClient:
    """Makes the scoring calls of one thread in a fault-injection test.

    A `Ledger` records each call and checks its results against the expected rewards. Each method
    that `list_kinds` returns makes one call.
    """

    def __init__(self, apps: ChaosApps, ledger: Ledger, seed: int) -> None:
        self._apps = apps
        self._ledger = ledger
        self._rng = random.Random(seed)
        self._services = {app: RewardService(app) for app in (TARGET_APP, BYSTANDER_APP)}
        self._url = f"http://127.0.0.1:{apps.http_port}"
        self._rewards = [name for name in configure_rewards(HAS_PEFT) if name != GROUP_REWARD]

    def list_kinds(self) -> list[tuple[Callable[[], None], int]]:
        """Return each method that makes a scoring call, with its weight for random selection."""
        return [
            (self.score, 8),
            (self.score_model_only, 2),
            (self.simulate_outage, 1),
            (self.score_on_bystander, 3),
            (self.stream, 3),
            (self.abandon_stream, 2),
            (self.send_bad_priority, 1),
            (self.send_bad_reference, 1),
            (self.score_over_http, 4),
            (self.score_groups_over_http, 3),
            (self.score_incomplete_group, 2),
        ]

    def call_at_random(self) -> None:
        """Make one call of a random kind."""
        calls, weights = zip(*self.list_kinds(), strict=True)
        self._rng.choices(calls, weights)[0]()

    def score(self) -> None:
        """Score conversations through the client actor."""
        self._score_and_check(self._new_call("score", TARGET_APP, 16))

    def score_on_bystander(self) -> None:
        """Score conversations on a second Serve application, into which no faults are injected."""
        self._score_and_check(self._new_call("score", BYSTANDER_APP, 8))

    def score_model_only(self) -> None:
        """Request only the reward model's score, instead of the weighted sum of all rewards."""
        self._score_and_check(
            self._new_call("model only", TARGET_APP, 16, only="model"), rewards=[]
        )

    def simulate_outage(self) -> None:
        """Score a few items, and make the reward function raise connection errors for one.

        That item must get its real reward once the outage ends. The substitute (`if_failed`) is
        only for failures that the sample itself causes, and must not hide an outage.
        """
        call = self._new_call("function outage", TARGET_APP, 4)
        end = time.time() + OUTAGE_S
        fields = [{"outage_until": end if i == 1 else 0.0} for i in range(4)]
        options = {"rewards": self._rewards, "fields": fields}
        ref = self._services[TARGET_APP].client.score.remote(self._get_chats(call), **options)
        self._check_future(call, ref)

    def stream(self) -> None:
        """Stream the results, and check that each arrives exactly once."""
        call = self._new_call("stream", TARGET_APP, 24, streamed=True)
        received: dict[int, Any] = {}
        try:
            for i, item in self._services[TARGET_APP].stream(
                self._get_chats(call), 0, CALL_TIMEOUT_S, rewards=self._rewards
            ):
                if i in received:
                    self._ledger.record_violation(f"a streaming call returned item {i} twice")
                received[i] = item
        except Exception as error:
            self._ledger.record_exception(call, error)
        else:
            results = [received[i] for i in sorted(received)]
            self._ledger.check_results(call, results, self._apps.get_served_revision(call.app))

    def abandon_stream(self) -> None:
        """Read a few results of a stream, and then abandon it."""
        call = self._new_call("abandoned stream", TARGET_APP, 48)
        received: dict[int, Any] = {}
        arrivals = self._services[TARGET_APP].stream(
            self._get_chats(call), 0, CALL_TIMEOUT_S, rewards=self._rewards
        )
        try:
            for i, item in arrivals:
                received[i] = item
                if len(received) == 4:
                    break
        except Exception as error:
            self._ledger.record_exception(call, error)
        else:
            self._ledger.check_abandoned(call, received)
        finally:
            arrivals.close()  # type: ignore[attr-defined]

    def send_bad_priority(self) -> None:
        """Send an invalid priority, which must be rejected without affecting other calls."""
        call = self._new_call("bad priority", TARGET_APP, 1, must_fail=(0,))
        try:
            priority: Any = self._rng.choice([10**400, "high", float("nan"), 10**9])
            self._services[TARGET_APP].score(self._get_chats(call), priority, CALL_TIMEOUT_S)
        except InvalidInput as error:
            self._ledger.check_results(call, [error], self._apps.get_served_revision(call.app))
        except Exception as error:
            self._ledger.record_exception(call, error)
        else:
            self._ledger.record_violation("the service accepted a call with an invalid priority")

    def send_bad_reference(self) -> None:
        """Send the ObjectRef of a failed Ray task as one item. The other items must be scored."""
        call = self._new_call("failed reference", TARGET_APP, 6, must_fail=(3,))
        items: list[Any] = self._get_chats(call)
        items[3] = _fail.remote()
        self._score_and_check(call, items)

    def score_over_http(self) -> None:
        """Score over HTTP, retrying on 429, 503, 504 and connection errors as a client should."""
        call = self._new_call("HTTP", TARGET_APP, MAX_HTTP_ITEMS)
        chats = [{"messages": chat} for chat in self._get_chats(call)]
        end = time.monotonic() + CALL_TIMEOUT_S
        while time.monotonic() < end:
            try:
                body = {"conversations": chats, "rewards": self._rewards}
                response = httpx.post(
                    f"{self._url}/v1/score", json=body, timeout=30, trust_env=False
                )
            except httpx.TransportError:
                time.sleep(0.2)
                continue
            if response.status_code == 200:
                results = parse_results(response.json()["results"])
                if not any(isinstance(each, RewardError) and each.retryable for each in results):
                    self._ledger.check_results(
                        call, results, self._apps.get_served_revision(call.app)
                    )
                    return
            elif response.status_code not in (429, 503, 504):
                self._ledger.record_exception(
                    call, RuntimeError(f"HTTP status {response.status_code}: {response.text[:200]}")
                )
                return
            time.sleep(0.2)
        self._ledger.record_exception(
            call, TimeoutError(f"the HTTP request did not succeed within {CALL_TIMEOUT_S:g} s")
        )

    def score_groups_over_http(self) -> None:
        """Score groups with `HttpClient`, in a call that needs several requests."""
        call, options = self._new_group_call("groups in several HTTP requests", 6)
        connection = httpx.Client(base_url=self._url, timeout=30, trust_env=False)
        try:
            with HttpClient(client=connection, patience_s=CALL_TIMEOUT_S) as client:
                results = client.score(self._get_chats(call), **options)
        except Exception as error:
            self._ledger.record_exception(call, error)
        else:
            self._ledger.check_results(call, results, self._apps.get_served_revision(call.app))

    def score_incomplete_group(self) -> None:
        """Lose one member of the first group, which must fail whole. The others must be scored."""
        call, options = self._new_group_call("groups, one incomplete", 3, range(GROUP_SIZE))
        items: list[Any] = self._get_chats(call)
        items[1] = _fail.remote()
        self._score_and_check(call, items, **options)

    def flood(self) -> None:
        """Overload the service with far more concurrent scoring calls than its queue holds.

        A single ordinary call and a pause come first.
        """
        self.score()
        time.sleep(PAUSE_BEFORE_FLOOD_S)
        calls = [self._new_call("flood", TARGET_APP, 64) for _ in range(FLOOD_CALLS)]
        client = self._services[TARGET_APP].client
        refs = [
            client.score.remote(self._get_chats(call), 0, CALL_TIMEOUT_S, rewards=self._rewards)
            for call in calls
        ]
        for call, ref in zip(calls, refs, strict=True):
            self._check_future(call, ref)

    def _check_future(self, call: CheckedCall, ref: Any) -> None:
        try:
            results = ray.get(ref, timeout=CALL_TIMEOUT_S + 30)
        except Exception as error:
            self._ledger.record_exception(call, error)
        else:
            self._ledger.check_results(call, results, self._apps.get_served_revision(call.app))

    def _score_and_check(
        self, call: CheckedCall, items: Sequence[Any] | None = None, **options: Any
    ) -> None:
        if call.app == TARGET_APP:
            options.setdefault("rewards", self._rewards)
        try:
            results = self._services[call.app].score(
                items or self._get_chats(call), 0, CALL_TIMEOUT_S, **options
            )
        except Exception as error:
            self._ledger.record_exception(call, error)
        else:
            self._ledger.check_results(call, results, self._apps.get_served_revision(call.app))

    def _new_call(self, kind: str, app: str, n: int, **expectations: Any) -> CheckedCall:
        indices = self._rng.choices(range(len(self._apps.conversations)), k=n)
        call = CheckedCall(kind, app, indices, self._apps.get_served_revision(app), **expectations)
        self._ledger.record_call(call)
        return call

    def _new_group_call(
        self, kind: str, n_groups: int, must_fail: Collection[int] = ()
    ) -> tuple[CheckedCall, dict[str, Any]]:
        """Return a call for the model's reward plus the group reward, and its options."""
        expected: list[float] = []
        n = n_groups * GROUP_SIZE
        group_rewards = {GROUP_REWARD: expected}
        call = self._new_call(kind, TARGET_APP, n, must_fail=must_fail, group_rewards=group_rewards)
        expected += compare_lengths([chat[-1]["content"] for chat in self._get_chats(call)])
        groups = [i // GROUP_SIZE for i in range(n)]
        return call, {"groups": groups, "rewards": ["model", GROUP_REWARD]}

    def _get_chats(self, call: CheckedCall) -> list[Any]:
        return [self._apps.conversations[i] for i in call.items]


@ray.remote(num_cpus=0)
def _fail() -> None:
    raise ValueError("deliberate task failure, to test a failed ObjectRef as an input item")
