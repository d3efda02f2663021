"""The forward pass of a packed batch. `model.py` is its entry point.

This package runs in the process that holds the model. It belongs to the engine's layer `forward`,
and may import the layers below that; see `cluster.engine`.
"""
