"""Encoding: converts conversations to token ids, without torch.

It runs wherever a sample is tokenized: in a client actor, the Ingress or an offline scorer.
`ChatEncoder` (`encoder.py`) is its entry point. It may import `checkpoint` and the layers below it.
"""

import cluster.openmp  # noqa: F401
