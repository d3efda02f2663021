"""The device of a model: its selection, memory, drivers and transfers.

This package runs in the process that holds the model. It belongs to the engine's layer `device`,
and may import the layers below that; see `cluster.engine`.
"""
