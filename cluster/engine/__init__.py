"""The scoring engine for one device. It does not need Ray.

It runs in a replica, or in any process that scores without a service. It may import `encoding` and
the layers below it, but not `rewards`, Ray or an HTTP framework.

These are its layers. Each may import only from the rows below its own:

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
