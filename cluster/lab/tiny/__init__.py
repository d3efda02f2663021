"""The built-in test model `tiny`: its training data, architecture and recipe.

This package runs in the command's process. It is in the layer `lab`, and may import the layers
below that; see `cluster`.

`reward-cluster train --preset tiny --texts hh.jsonl.gz` prints the accuracy of `tiny` on held-out
preference pairs: synthetic chats by the skill that they test, and real replies by the corrupted
reply that they are compared with. The file is HH-RLHF's `harmless-base/test.jsonl.gz`.
"""
