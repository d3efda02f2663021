"""Batches on the host: packing chats as a prefix tree, padding, and the token budget.

This package runs in the process that holds the model. It belongs to the engine's layer `batch`, and
may import the layers below that; see `cluster.engine`.
"""
