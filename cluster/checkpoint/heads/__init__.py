"""The descriptions of reward heads, which convert hidden states to a reward.

This package is in the layer `checkpoint`. The heads' layers are in `engine/weights/head_layers.py`.
"""
