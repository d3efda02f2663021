"""Loads reward functions, and calls each in the convention that it was written for.

The functions run in worker processes (`rewards/workers`). This package is in the layer `rewards`,
and may import the layers below that; see `cluster`.
"""
