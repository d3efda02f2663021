"""The scoring engine for one device. It does not need Ray.

It runs in a replica, or in any process that scores without a service. It may import `encoding` and
the layers below it, but not `rewards`, Ray or an HTTP framework.

A batch of token ids meets these files in order:

1. `engine.py`: `Engine.score` divides it by adapter.
2. `forward/batch_scorer.py` splits it by the token budget, and looks it up in the prefix cache.
3. `batch/packing.py` packs each part as a tree in which a shared prefix appears once.
4. `forward/packed.py` pads that, prepares attention, and calls the layers, as its `Plan` says.
5. `forward/llama_layers.py`, or `transformers_layers.py` for other families, runs the decoder.
6. `forward/head.py` turns each chat's last hidden state into its reward.

These are the engine's layers. Each may import only from the rows below its own:

| place               | job                                                                |
|---------------------|--------------------------------------------------------------------|
| `parity`, `verify`  | compare the engine with plain Transformers                         |
| `offline`           | scores chats in the caller's process                               |
| `engine`, `vllm`    | the entry points: load a model, and score token ids                |
| `startup`           | builds a plan with self-checks, and sizes the memory               |
| `forward`           | runs a plan on a batch                                             |
| `invariance`        | finds the row counts at which matmuls give the same bits           |
| `weights`           | loads, merges, shards and quantizes weights                        |
| `kernels`           | attention, scans and the row-wise steps                            |
| `batch`             | packs chats as a prefix tree, and pads it                          |
| `device`            | the device, its memory and its drivers                             |
"""

import cluster.openmp  # noqa: F401
