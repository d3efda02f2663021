"""Bradley-Terry training of reward models from preference pairs.

It runs in each process of `reward-cluster train`. It is in the layer `rlhf`, and may import the
layers below that; see `cluster`.
"""
