"""The batcher's images: one copy of each, however many calls have sent it."""

from __future__ import annotations

from weakref import WeakValueDictionary

from cluster.types import EncodedBatch, ImageFile


class ImageStore:
    """Finds the copy of an image that the batcher already has. It keeps no image alive."""

    def __init__(self) -> None:
        self._images: WeakValueDictionary[tuple[object, ...], ImageFile] = WeakValueDictionary()

    def deduplicate(self, batch: EncodedBatch) -> None:
        """Replace the images of `batch` by equal ones that are already in memory.

        This changes `batch` in place, because Serve holds a call's arguments until it returns.
        """
        if batch.images:
            shared = tuple(tuple(map(self._find_copy, images)) for images in batch.images)
            object.__setattr__(batch, "images", shared)

    def _find_copy(self, image: ImageFile) -> ImageFile:
        key = (image.digest, image.token_id, image.n_tokens, image.grid)
        return self._images.setdefault(key, image)
