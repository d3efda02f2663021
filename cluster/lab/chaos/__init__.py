"""The fault injection soak test behind `reward-cluster chaos`.

This package runs in the command's process. It is in the layer `lab`, and may import the layers
below that; see `cluster`.
"""
