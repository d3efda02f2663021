"""Runs a workflow in AReaL's own engine client and executor. Fixed responses replace its server."""

import asyncio
import logging
from collections.abc import Sequence
from typing import Any, NamedTuple

from areal import WorkflowExecutor, workflow_context
from areal.api import ModelResponse
from areal.api.cli_args import GenerationHyperparameters, InferenceEngineConfig
from areal.infra.remote_inf_engine import RemoteInfEngine
from support.serving import TEST_TIMEOUT_S

LOGGER = logging.getLogger(__name__)
"""The executor logs a workflow's exception here."""


class Episode(NamedTuple):
    """A row of the dataset, and what the policy answers."""

    row: dict[str, Any]
    response: str


class ScriptedEngine(RemoteInfEngine):
    """Answers only when all episodes have asked, so that they are scored concurrently."""

    def __init__(self, episodes: Sequence[Episode]) -> None:
        super().__init__(InferenceEngineConfig(consumer_batch_size=len(episodes)), backend=None)
        self._episodes = episodes
        self._all_asked = asyncio.Barrier(len(episodes))
        self.logger = LOGGER
        self.workflow_executor = WorkflowExecutor(self.config, self)
        self.workflow_executor.initialize(LOGGER)

    async def agenerate(self, req: Any) -> ModelResponse:
        await self._all_asked.wait()
        response = self._episodes[workflow_context.get().task_id].response
        ids = req.tokenizer.encode(response + req.tokenizer.eos_token, add_special_tokens=False)
        return ModelResponse(req.input_ids, ids, [0.0] * len(ids), [0] * len(ids))


def run_episodes(
    workflow: str, episodes: Sequence[Episode], policy: Any, **arguments: Any
) -> list[float | None]:
    """Return each episode's reward, or None if AReaL has rejected it."""
    arguments |= {"gconfig": GenerationHyperparameters(), "tokenizer": policy}
    engine = ScriptedEngine(episodes)
    try:
        for i, episode in enumerate(episodes):
            engine.submit(episode.row, workflow, workflow_kwargs=arguments, task_id=i)
        results = [engine.wait_for_task(i, TEST_TIMEOUT_S) for i in range(len(episodes))]
    finally:
        engine.workflow_executor.destroy()
    return [result and result["rewards"].item() for result in results]
