"""`reward-cluster gpu-check`: tests the engine on a device and writes one report.

This package runs in the command's process. It is in the layer `lab`, and may import the layers
below that; see `cluster`.
"""
