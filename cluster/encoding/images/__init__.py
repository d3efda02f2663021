"""Encoding of chats with images, for models that see them (`engine.images`).

This package is in the layer `encoding`. The encoder reads only a file's header, and the compressed
file travels in `Encoding.images`. `engine/forward/tower.py` decodes it, and runs the vision tower,
only if some of its tokens have to be computed.

| module | job |
|---|---|
| `files` | reads the size and the pixels of a file |
| `processor` | the checkpoint's image processor, and the tokens that it gives an image |
| `template` | the chat template that the processor would use |
| `inputs` | encodes chats with images |
"""
