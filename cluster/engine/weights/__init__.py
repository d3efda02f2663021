"""Weights: builds a torch module from the files of a checkpoint, and changes their layout.

This package runs in the process that holds the model. It belongs to the engine's layer `weights`,
and may import the layers below that; see `cluster.engine`.
"""
