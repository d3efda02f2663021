"""The references of `verify`: plain Transformers, its test chats and published scores.

This package runs in the process that holds the model. It belongs to the engine's layer `verify`,
and may import the layers below that; see `cluster.engine`.
"""
