"""The benchmarks behind `reward-cluster bench`.

This package runs in the command's process. It is in the layer `lab`, and may import the layers
below that; see `cluster`.
"""
