"""Reward function of openrlhf_ppo.sh. OpenRLHF cannot train on a sample without a reward."""

from cluster.integrations.openrlhf import reward_func_of

reward_func = reward_func_of(failed=-30.0)
