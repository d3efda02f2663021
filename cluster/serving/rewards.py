"""Old import paths of the composite reward classes, kept for backward compatibility.

Deployed applications import the `Rewards` deployment from this module.
"""

from cluster.serving.reward_functions import Rewards
from cluster.serving.runs.reporter import RewardStatsReporter as HealthObserver
from cluster.serving.scoring.component_fetcher import ComponentFetcher as OtherRewards
from cluster.serving.scoring.composite import CompositeScorer as ComposedScorer
from cluster.serving.scoring.rewards_client import RewardFunctionsClient as RewardsClient

__all__ = ["ComposedScorer", "HealthObserver", "OtherRewards", "Rewards", "RewardsClient"]
