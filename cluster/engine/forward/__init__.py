"""The forward pass: runs a plan on a batch, and turns its outputs into scores.

This package runs in the process that holds the model. It belongs to the engine's layer `forward`,
and may import the layers below that; see `cluster.engine`.

`BatchScorer` runs one of three kinds of `Forward`, which start-up has selected:

| class | runs |
|---|---|
| `PackedForward` (`packed.py`) | a decoder on a whole batch, as its `Plan` says |
| `TransformersForward` (`transformers_forward.py`) | a decoder's own code, on one chat at a time |
| `EncoderForward` (`classifier.py`) | a bidirectional encoder, such as BERT |
"""
