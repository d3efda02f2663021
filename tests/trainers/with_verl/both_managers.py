"""The reward manager of check_own_function.py, which also reports what verl computes by itself."""

from verl.experimental.reward_loop.reward_manager.naive import NaiveRewardManager

from cluster.integrations.verl import RewardManager


class BothManagers(RewardManager):
    def __init__(self, config, tokenizer, compute_score, **more):
        super().__init__(config, tokenizer, compute_score, **more)
        self.naive = NaiveRewardManager(config, tokenizer, compute_score)

    async def run_single(self, data):
        result = await super().run_single(data)
        by_verl = (await self.naive.run_single(data))["reward_score"]
        # verl logs only the total of a training sample, so a difference has to stop the run.
        assert result["reward_extra_info"]["own"] == by_verl
        result["reward_score"] -= by_verl
        result["reward_extra_info"]["score"] -= by_verl  # A validation dump has this one.
        return result
