"""Start-up: chooses a model's plan, checks it, and sizes the prefix cache.

This package runs in the process that holds the model. It belongs to the engine's layer `startup`,
and may import the layers below that; see `cluster.engine`.
"""
