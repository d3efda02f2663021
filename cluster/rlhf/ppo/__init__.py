"""PPO on Ray: rollout workers generate, the reward service scores, and one learner trains.

It runs in the command's process and in Ray actors. It is in the layer `rlhf`, and may import the
layers below that; see `cluster`.
"""
