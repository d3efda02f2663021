"""The `vllm` replica backend. Only `worker.py`, in a process of its own, imports vLLM.

The rest runs in the replica. It belongs to the engine's layer `vllm`, and may import the layers
below that; see `cluster.engine`.
"""
