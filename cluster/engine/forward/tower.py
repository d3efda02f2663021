"""Runs the vision tower for the images of a batch.

The tower sees one image at a time, so an image's features do not depend on the batch. It runs only
for images with tokens to compute: one that the prefix cache covers is not even decoded.

Shape legend: L tokens of a chat, R those of one image, D hidden size, S stages (see `batch`).
"""

from __future__ import annotations

from collections import OrderedDict
from collections.abc import Callable, Iterator, Sequence
from contextlib import ExitStack
from dataclasses import replace
from itertools import count
from typing import Any, TypeVar

import numpy as np
import torch
from torch import Tensor, nn

from cluster.checkpoint.formats import TOWERS
from cluster.data.results import catch_invalid
from cluster.encoding.encoder import ChatEncoder
from cluster.encoding.images.files import decode
from cluster.encoding.images.processor import ImageProcessor
from cluster.engine.batch.packing import Batch, IntArray
from cluster.engine.device.transfers import upload
from cluster.engine.forward.image_batch import ChatImages, PackedImages
from cluster.engine.kernels.transformers_attention import disable_cudnn_attention
from cluster.engine.weights.loaded_model import LoadedModel
from cluster.errors import InvalidInput
from cluster.progress import heartbeat
from cluster.types import Encoding, ImageFile

MAX_KNOWN_IMAGES = 100_000
"""An image that is forgotten gets a new serial number, and so only misses the prefix cache."""

T = TypeVar("T")


class BadImages(Exception):
    """Some images of a batch cannot be read. `errors` has the error of each, by its digest."""

    def __init__(self, errors: dict[bytes, InvalidInput]) -> None:
        super().__init__(*map(str, errors.values()))
        self.errors = errors

    def find_error(self, encoding: Encoding) -> InvalidInput | None:
        """Return the error of the first such image in `encoding`, if it has one."""
        digests = (image.digest for image in encoding.images)
        return next((self.errors[each] for each in digests if each in self.errors), None)


class Tower:
    """The vision tower of one model or adapter, whose backbone is `body`."""

    def __init__(self, body: Any, processor: ImageProcessor) -> None:
        self.processor = processor
        self._body = body
        self._serials: OrderedDict[bytes, int] = OrderedDict()
        self._counter = count(1)

    def number_images(self, encoding: Encoding) -> Encoding:
        """Give each image an id that no other has had, so that equal ids mean equal inputs."""
        if not encoding.images:
            return encoding
        ids = encoding.input_ids.copy()
        for image, places in _locate(encoding):
            serial = self._serials.pop(image.digest, None) or next(self._counter)
            self._serials[image.digest] = serial
            ids[places] = -serial
            if len(self._serials) > MAX_KNOWN_IMAGES:
                self._serials.popitem(last=False)
        return replace(encoding, input_ids=ids)

    def attach_features(self, batch: Batch, encodings: Sequence[Encoding]) -> Batch:
        """Return `batch`, which was packed from `encodings`, with its images. Raises BadImages."""
        runs = list(_list_image_runs(batch, encodings))
        features = _read_each([image for image, _ in runs], self.compute_features)
        pieces = [features[image.digest][:, rows] for image, rows in runs]
        device = self._body.device
        positions_3T = None
        if not self.processor.is_tiled:
            positions_3T = upload(_pack_positions(batch, encodings), device)
        rows_R = upload(np.flatnonzero(batch.input_ids_T < 0), device)
        images = PackedImages(rows_R, torch.cat(pieces, 1) if pieces else None, positions_3T)
        return replace(batch, input_ids_T=batch.input_ids_T.clip(0), images=images)

    def attach_pixels(self, batch: Batch, encodings: Sequence[Encoding]) -> Batch:
        """Like `attach_features`, for Transformers' own forward pass, which runs the tower."""
        images = [image for encoding in encodings for image in encoding.images]
        _read_each(images, lambda file: decode(file).size)
        by_chat = [tuple(image.file for image in encoding.images) for encoding in encodings]
        pixels = {files: self.processor.process(files) if files else {} for files in set(by_chat)}
        chats = ChatImages([pixels[files] for files in by_chat], self.processor.token_id)
        return replace(batch, images=chats)

    @disable_cudnn_attention()  # cuDNN builds a plan for each new size of image.
    @torch.inference_mode()
    def compute_features(self, file: bytes) -> Tensor:
        """Return the features [S, R, D] of one image. Raises InvalidInput."""
        inputs = self.processor.process([file])
        on_device = {name: tensor.to(self._body.device) for name, tensor in inputs.items()}
        with ExitStack() as hooks:
            for block in self._list_blocks():
                hooks.enter_context(block.register_forward_hook(lambda *_: heartbeat.beat()))
            output = self._body.get_image_features(**on_device, return_dict=True)
        stages = output.pooler_output, *(getattr(output, "deepstack_features", None) or ())
        return torch.stack([torch.cat([*stage]).view(-1, stage[0].shape[-1]) for stage in stages])

    def _list_blocks(self) -> Iterator[nn.Module]:
        for name, tower in self._body.named_children():
            if name not in TOWERS:
                continue
            for part in tower.modules():
                if isinstance(part, nn.ModuleList):
                    yield from part


def _read_each(images: Sequence[ImageFile], read: Callable[[bytes], T]) -> dict[bytes, T]:
    """Return the result of `read` for each distinct image, by its digest. Raises BadImages."""
    results: dict[bytes, Any] = {}
    for image in dict.fromkeys(images):
        result = catch_invalid(read, image.file)
        results[image.digest] = result
        if isinstance(result, Tensor) and result.shape[1] != image.n_tokens:
            results[image.digest] = InvalidInput(
                f"the model gives an image {result.shape[1]} tokens instead of the expected "
                f"{image.n_tokens}; resize the image, or change `engine.image_processor`"
            )
    errors = {key: each for key, each in results.items() if isinstance(each, InvalidInput)}
    if errors:
        raise BadImages(errors)
    return results


def _locate(encoding: Encoding) -> Iterator[tuple[ImageFile, IntArray]]:
    """Yield each image of a chat with the indices of its tokens."""
    places = np.flatnonzero(encoding.input_ids < 0)
    for image in encoding.images:
        yield image, places[: image.n_tokens]
        places = places[image.n_tokens :]


def _list_image_runs(
    batch: Batch, encodings: Sequence[Encoding]
) -> Iterator[tuple[ImageFile, slice]]:
    """Yield the images whose tokens `batch` computes, in its order, with the range of those."""
    for segment in batch.computed:
        bounds = [segment.depth, segment.depth + segment.end - segment.start]
        for image, places in _locate(encodings[segment.sequence]):
            start, stop = np.searchsorted(places, bounds)
            if start < stop:
                yield image, slice(start, stop)


def _pack_positions(batch: Batch, encodings: Sequence[Encoding]) -> IntArray:
    positions = [*map(_compute_positions, encodings)]
    pieces = [
        positions[each.sequence][:, each.depth : each.depth + each.end - each.start]
        for each in batch.computed
    ]
    return np.concatenate(pieces, 1)


def _compute_positions(encoding: Encoding) -> IntArray:
    """Return Qwen's positions [3, L]. An image takes as many as its longer side has tokens."""
    positions_3L = np.tile(np.arange(encoding.n_tokens), (3, 1))
    for image, places in _locate(encoding):
        assert image.grid is not None
        first = positions_3L[0, places[0]]
        positions_3L[:, places] = first + np.indices((1, *image.grid)).reshape(3, -1)
        positions_3L[:, places[-1] + 1 :] -= image.n_tokens - max(image.grid)
    return positions_3L


def find_tower(model: LoadedModel, encoder: ChatEncoder) -> Tower | None:
    """Return the vision tower of `model`, if `encoder` takes images."""
    images = encoder.images
    return None if images is None else Tower(model.module.base_model, images.processor)
