"""Composite rewards with a hosted judge on an engine in this process."""

from pathlib import Path

import yaml

from cluster import ClusterConfig
from cluster.config.loader import parse_config
from cluster.rewards.components import Components, Question
from cluster.rewards.plan import RewardPlan
from cluster.rewards.validation import find_reward_problems
from cluster.serving.protocol import ServedModel
from cluster.serving.rewards.hosted_judge import HostedBackend
from cluster.serving.scoring.model_scorer import ConversationScorer

RECIPES = Path(__file__).resolve().parents[2] / "ops" / "examples" / "judges"


def read_recipe(name):
    """Return a recipe's engine settings, without its hardware, and the settings of its judge."""
    args = yaml.safe_load((RECIPES / f"{name}.yaml").read_text())
    [reward] = args["rewards"].values()
    return {k: v for k, v in args["engine"].items() if k in ("head", "bos")}, reward["judge"]


class HostedJudge:
    """One judge. It stands in for the batcher, and records each input's ids in `inputs`."""

    app = "judge"

    def __init__(self, engine, **settings):
        config = parse_config(
            ClusterConfig, {"rewards": {"own": {"judge": {"app": "self", **settings}}}}
        )
        assert not list(find_reward_problems(config))
        self.engine = engine
        self.inputs = []
        self.scorer = ConversationScorer(self)
        judge = config.rewards["own"].judge
        self.backend = HostedBackend(judge, "judge", self, lambda *_: None, self.fetch_mass)
        self.components = Components(RewardPlan.from_config(config), host=lambda *_: self.backend)

    async def score(self, chats, groups=(), **fields):
        """Return the component of each chat."""
        questions = [Question(chat, fields, {"own"}) for chat in chats]
        return [row["own"] for row in await self.components.compute(questions, None, groups)]

    async def fetch_mass(self, app, encoding, tokens):
        return self.engine.measure_label_mass(encoding, tokens)

    async def get(self, app):
        return self.scorer

    async def fetch_served(self, deadline):
        return ServedModel(self.engine.info, self.engine.config)

    def waits_for(self, options):
        return True

    async def iter_results(self, encodings, *options):
        self.inputs += [encoding.input_ids.tolist() for encoding in encodings.values()]
        for indexed in zip(encodings, self.engine.score(list(encodings.values())), strict=True):
            yield indexed
