"""The scoring engine for one device. It does not need Ray.

It runs in a replica, or in any process that scores without a service. It may import `data` and the
layers below it, but not `rewards`, Ray or an HTTP framework.

A batch of token ids meets these files in order:

1. `Engine.score` (`engine.py`) divides it by adapter.
2. `BatchScorer.start` (`batch_scorer.py`) packs it as a tree in which each shared prefix appears
   once. Earlier prefixes come from the prefix cache.
3. `PackedRewardModel.forward` (`engine/model/model.py`) runs the layers, and the head reads each
   chat's last token.

Importing this package sets OMP_WAIT_POLICY=PASSIVE, unless the user has set that variable. By
default, OpenMP threads spin while they wait for one another, which on a busy machine takes the core
from the thread they are waiting for. OpenMP reads the variable once, when torch is imported.
"""

import os
import sys

if "torch" not in sys.modules:
    os.environ.setdefault("OMP_WAIT_POLICY", "PASSIVE")
