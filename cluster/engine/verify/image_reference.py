"""A chat's inputs from the checkpoint's whole Transformers processor, for `verify`.

The engine counts an image's tokens itself, so this shares only the settings with it.
"""

from __future__ import annotations

import io
from collections.abc import Mapping, Sequence
from typing import Any

import torch
from torch import Tensor

from cluster.checkpoint.model_files import find_base_model, read_json_file
from cluster.config import EngineConfig
from cluster.encoding.images.files import draw_test_image
from cluster.encoding.images.processor import ImageProcessor


def build_test_chat() -> list[Any]:
    """Return a chat whose prompt has a drawn image."""
    from PIL import Image

    image = Image.open(io.BytesIO(draw_test_image()))
    parts = [{"type": "image", "image": image}, {"type": "text", "text": "Describe this."}]
    return [{"role": "user", "content": parts}, {"role": "assistant", "content": "Two shapes."}]


def find_image(messages: Sequence[Mapping[str, Any]]) -> Any:
    """Return the image of `build_test_chat`, or None for another chat."""
    content = messages[0]["content"]
    return None if isinstance(content, str) else content[0]["image"]


class ReferenceProcessor:
    """Expands the placeholder of a chat with one image."""

    def __init__(self, config: EngineConfig, tokenizer: Any) -> None:
        import transformers

        images = ImageProcessor(config)
        self._token_id = images.token_id
        self._token = tokenizer.convert_ids_to_tokens(images.token_id)
        kind: Any = transformers.Idefics3Processor
        options: dict[str, Any] = {}
        if images.is_tiled:
            for source in filter(None, (find_base_model(config), config)):
                saved = read_json_file(source, "processor_config.json")
                options |= {key: saved[key] for key in saved.keys() & {"image_seq_len"}}
        else:
            # The processor of videos would need torchvision.
            unchecked = {"check_argument_for_proper_class": lambda *_: object}
            kind = type("Qwen2VLProcessor", (transformers.Qwen2VLProcessor,), unchecked)
            options = {"video_processor": None}
        self._processor = kind(image_processor=images.backend, tokenizer=tokenizer, **options)

    def expand(self, ids: list[int], image: Any) -> list[int]:
        """Return `ids` with the processor's tokens in place of the placeholder, if it is there."""
        if self._token_id not in ids:
            return ids
        place = ids.index(self._token_id)
        tokens = self._process(image)["input_ids"][0].tolist()
        return [*ids[:place], *tokens, *ids[place + 1 :]]

    def build_tensors(self, ids_1T: Tensor, image: Any) -> dict[str, Tensor]:
        """Return the model's other inputs for the expanded ids of a chat with `image`."""
        inputs = self._process(image)
        names = (name for name in inputs if name.startswith(("pixel_", "image_")))
        tensors = {name: inputs[name].to(ids_1T.device) for name in names}
        if "image_grid_thw" in tensors:
            tensors["mm_token_type_ids"] = (ids_1T == self._token_id).to(torch.int32)
        return tensors

    def _process(self, image: Any) -> Any:
        return self._processor(
            text=[self._token], images=[[image]], add_special_tokens=False, return_tensors="pt"
        )
