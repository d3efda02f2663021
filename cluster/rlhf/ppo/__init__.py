"""PPO on Ray: rollout workers generate, the reward service scores, and one learner trains."""
