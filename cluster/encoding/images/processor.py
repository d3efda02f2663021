"""A checkpoint's image processor, and the tokens that it gives an image of a certain size.

It is always Transformers' Pillow processor, so that rewards do not depend on torchvision.
"""

from __future__ import annotations

import copy
import json
from collections.abc import Sequence
from importlib.util import find_spec
from typing import Any, NamedTuple

from cluster.checkpoint import load_config
from cluster.checkpoint.formats import IMAGE_TYPES
from cluster.checkpoint.model_files import (
    find_base_model,
    find_file,
    read_json_file,
    resolve_model_folder,
)
from cluster.config import EngineConfig
from cluster.encoding.images.files import decode, draw_test_image
from cluster.encoding.images.trained_size import read_trained_limits
from cluster.errors import InvalidInput, ModelRefused, install_hint

_IMAGE_CONFIG = "preprocessor_config.json"
_PROCESSOR_CONFIG = "processor_config.json"
_FIXED_SETTINGS = {
    *("patch_size", "temporal_patch_size", "merge_size", "max_image_size", "do_resize", "do_pad"),
    *("data_format", "input_data_format", "device", "return_tensors", "return_row_col_info"),
}
"""The model's weights or the engine depend on these, so `engine.image_processor` cannot set one."""
_TILE_BORDER = "<fake_token_around_image>"


class Layout(NamedTuple):
    """The tokens of one image.

    Attributes:
        n_tokens: How many of them stand for pixels.
        grid: Their rows and columns, if the model's positions have these axes.
        text: All tokens, if the pixels come in tiles with other tokens between them.
    """

    n_tokens: int
    grid: tuple[int, int] | None = None
    text: str = ""


class ImageProcessor:
    """The image processor of `config.model`, with the limits of its training and the user's.

    Attributes:
        token_id: The id of the template's placeholder, and of each token that stands for pixels.
        is_tiled: Whether this is SmolVLM's, which cuts an image into tiles. Otherwise it is Qwen's.
        backend: Transformers' processor.

    Raises:
        ModelRefused: The model cannot see images, or the processor cannot be loaded.
    """

    def __init__(self, config: EngineConfig) -> None:
        self._model_config = load_config(config)
        _require_support(config, self._model_config)
        self.token_id: int = self._model_config.image_token_id
        self.is_tiled: bool = self._model_config.model_type == "idefics3"
        self.backend = _load_backend(config, self._model_config, self.is_tiled)

    def describe(self) -> str:
        """Return a text that differs between processors with different settings."""
        names = self.backend.valid_kwargs.__annotations__.keys() - {"min_pixels", "max_pixels"}
        settings = self.backend.to_dict()
        return json.dumps({name: settings.get(name) for name in sorted(names)}, sort_keys=True)

    def compute_layout(self, width: int, height: int) -> Layout:
        """Return the tokens of an image of this size. Raises InvalidInput."""
        if self.is_tiled:
            return self._compute_tiles(width, height)
        from transformers.models.qwen2_vl.image_processing_pil_qwen2_vl import smart_resize

        limits = self.backend.size
        try:
            resized = smart_resize(
                height, width, self.token_side, limits.shortest_edge, limits.longest_edge
            )
        except ValueError as error:
            raise InvalidInput(
                f"the model cannot read an image of {width} x {height} pixels ({error}); crop it"
            ).blame_sample() from None
        rows, columns = (side // self.token_side for side in resized)
        return Layout(rows * columns, (rows, columns))

    def process(self, files: Sequence[bytes]) -> dict[str, Any]:
        """Return the model's inputs for the images of one chat. Raises InvalidInput."""
        return dict(self.backend(images=[[*map(decode, files)]], return_tensors="pt"))

    @property
    def token_side(self) -> int:
        """The side, in pixels, of the square that one token stands for."""
        if self.is_tiled:
            config = self._model_config
            return int(config.vision_config.patch_size * config.scale_factor)
        return int(self.backend.patch_size * self.backend.merge_size)

    def find_largest_size(self, max_tokens: int) -> tuple[int, int]:
        """Return the size of about the largest image with at most `max_tokens`, once resized."""
        if self.is_tiled:  # The number of tiles depends only on the shape.
            sizes = [(512, height) for height in range(512, 0, -32)]
            fitting = (size for size in sizes if self.compute_layout(*size).n_tokens <= max_tokens)
            return next(fitting, sizes[-1])
        n_tokens = min(max_tokens, self.backend.size.longest_edge // self.token_side**2)
        rows = max(1, int(n_tokens**0.5))
        return max(1, n_tokens // rows) * self.token_side, rows * self.token_side

    def _compute_tiles(self, width: int, height: int) -> Layout:
        _, rows, columns = self.backend.get_number_of_image_patches(height, width, {})
        per_tile = (self._model_config.vision_config.image_size // self.token_side) ** 2
        pixels = "<image>" * per_tile
        lines = [
            "".join(f"{_TILE_BORDER}<row_{row}_col_{n}>{pixels}" for n in range(1, columns + 1))
            for row in range(1, rows + 1)
        ]
        tiles = "\n".join([*lines, "", ""]) if lines else ""
        text = f"{tiles}{_TILE_BORDER}<global-img>{pixels}{_TILE_BORDER}"
        return Layout((rows * columns + 1) * per_tile, text=text)


def has_own_processor(config: EngineConfig) -> bool:
    """Return whether the folder of `config.model` has the settings of an image processor."""
    is_nested = "image_processor" in read_json_file(config, _PROCESSOR_CONFIG)
    return is_nested or find_file(config, _IMAGE_CONFIG) is not None


def _require_support(config: EngineConfig, model_config: Any) -> None:
    model_type = model_config.model_type
    if model_type not in IMAGE_TYPES or getattr(model_config, "auto_map", None):
        raise ModelRefused(
            f"{config.model!r} ({model_type}) cannot be served with `images`, which needs "
            "Qwen2-VL, Qwen2.5-VL, a dense Qwen3-VL or Qwen3.5, or SmolVLM, with its vision tower "
            "and without custom code. Remove that setting, or run the model as a judge on a server"
        )
    if find_spec("PIL") is None:
        raise ModelRefused(f"`images` needs Pillow; run: {install_hint('data')}")


def _load_backend(config: EngineConfig, model_config: Any, is_tiled: bool) -> Any:
    import transformers

    source = config if has_own_processor(config) else find_base_model(config)
    if source is None or not has_own_processor(source):
        raise ModelRefused(
            f"{config.model!r} has no {_IMAGE_CONFIG}, which `images` needs; copy that file from "
            "the model that it was trained from"
        )
    kind = getattr(transformers, f"{'Idefics3' if is_tiled else 'Qwen2VL'}ImageProcessorPil")
    try:
        allowed = kind.valid_kwargs.__annotations__.keys() - _FIXED_SETTINGS
    except ImportError:
        raise ModelRefused(
            "this version of Transformers cannot process images with Pillow alone; run: pip "
            "install --upgrade transformers"
        ) from None
    if unknown := sorted(config.image_processor.keys() - allowed):
        raise ModelRefused(
            f"image_processor cannot set {unknown[0]!r} for {config.model!r}; use any of "
            f"{', '.join(sorted(allowed))}"
        )
    try:
        saved, _ = kind.get_image_processor_dict(resolve_model_folder(source))
        if not is_tiled:
            vision = model_config.vision_config
            saved |= read_trained_limits(config, vision.patch_size * vision.spatial_merge_size)
        # A trainer that scales images itself may save `do_resize: false`.
        backend = kind.from_dict(_override(saved, config) | {"do_resize": True})
        backend(images=[[decode(draw_test_image())]])
    except Exception as error:  # Arbitrary settings can raise any exception.
        raise ModelRefused(
            f"the image processor of {config.model!r} does not work ({error!r:.300}); correct "
            f"image_processor or {_IMAGE_CONFIG}"
        ) from error
    return backend


def _override(saved: dict[str, Any], config: EngineConfig) -> dict[str, Any]:
    """Apply `config.image_processor`. Qwen's saved limits in pixels would outrank its `size`."""
    outranking = ("min_pixels", "max_pixels") if "size" in config.image_processor else ()
    kept = {name: value for name, value in saved.items() if name not in outranking}
    return kept | copy.deepcopy(dict(config.image_processor))  # Qwen's processor edits `size`.
