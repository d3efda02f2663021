"""Tiny random models that see images, drawings, and their rewards in plain Transformers."""

import base64
import io
import json
from functools import cache
from pathlib import Path

import torch
import transformers
from PIL import Image, ImageDraw, ImageOps
from safetensors.torch import load_file, save_file
from support.checkpoints import edit_weights
from support.public_templates import sources
from tokenizers import AddedToken

from cluster.checkpoint import locate

TEMPLATES = {
    "qwen2_vl": "qwen2_5_vl",
    "qwen2_5_vl": "qwen2_5_vl",
    "qwen3_vl": "qwen3_vl",
    "qwen3_5": "qwen3_5_nothink",
    "idefics3": "smolvlm",
}
"""The published template of each family, by its `model_type`."""
WIDTH = 64
VALUE_HEAD = "value_head.safetensors"
_QWEN_IDS = {
    "image_token_id": "<|image_pad|>",
    "video_token_id": "<|video_pad|>",
    "vision_start_token_id": "<|vision_start|>",
    "vision_end_token_id": "<|vision_end|>",
}
_TURNS = ["<|im_start|>", "<|im_end|>", "<|endoftext|>"]
_TILES = [f"<row_{row}_col_{column}>" for row in range(1, 7) for column in range(1, 7)]
_SMOLVLM_TOKENS = ["<image>", "<fake_token_around_image>", "<global-img>", "<end_of_utterance>"]


def draw(colour, size=(96, 64)):
    """Return an ellipse of this colour in the upper left of a white image."""
    image = Image.new("RGB", size, "white")
    ImageDraw.Draw(image).ellipse((2, 2, 0.7 * size[0], 0.8 * size[1]), colour)
    return image


def to_file(image, kind="PNG", **options):
    file = io.BytesIO()
    image.save(file, kind, **options)
    return file.getvalue()


def to_uri(image):
    """Return the data URI of a PIL image or of a file's bytes."""
    file = image if isinstance(image, bytes) else to_file(image)
    return f"data:image/png;base64,{base64.b64encode(file).decode()}"


def turn(role, *parts):
    """Return a message of texts and images, in Transformers' format."""
    return {"role": role, "content": [*map(_to_part, parts)]}


def _to_part(value):
    is_text = isinstance(value, str) and not value.startswith("data:")
    return {"type": "text", "text": value} if is_text else {"type": "image", "image": value}


def save_seeing_model(folder, family, template=None, is_classifier=False):
    """Save a language model with a value head, or a classifier."""
    tokenizer = transformers.AutoTokenizer.from_pretrained(locate("tiny"))
    is_smolvlm = family == "idefics3"
    names = [*_SMOLVLM_TOKENS, *_TILES] if is_smolvlm else [*_QWEN_IDS.values()]
    added = [AddedToken(name, special=True, normalized=False) for name in [*names, *_TURNS]]
    tokenizer.add_tokens(added, special_tokens=True)
    tokenizer.backend_tokenizer.post_processor = None
    tokenizer.chat_template = sources()[template or TEMPLATES[family]]
    tokenizer.save_pretrained(folder)
    build = _build_smolvlm if is_smolvlm else _build_qwen
    config = build(Path(folder), family, tokenizer)

    tensors = {}
    with torch.random.fork_rng():
        torch.manual_seed(0)
        if is_classifier:
            config.num_labels = 1
            config.get_text_config().num_labels = 1
            model = transformers.AutoModelForSequenceClassification.from_config(config)
        else:
            model = transformers.AutoModelForImageTextToText.from_config(config)
            head = {"weight": torch.randn(1, WIDTH) / 8, "bias": torch.randn(1)}
            tensors = {f"v_head.summary.{name}": each.bfloat16() for name, each in head.items()}
    model.bfloat16().save_pretrained(folder)
    edit_weights(Path(folder), lambda weights: weights.update(tensors))
    return folder


def separate_value_head(folder):
    """Move the value head to a file of its own, as LLaMA-Factory saves it."""
    head = _read_value_head(folder)
    save_file(head, folder / VALUE_HEAD)
    edit_weights(folder, lambda weights: [weights.pop(name) for name in head])
    return folder


def _read_value_head(folder):
    files = map(load_file, Path(folder).glob("*.safetensors"))
    return {name: each for file in files for name, each in file.items() if "v_head" in name}


def _describe_text(tokenizer):
    return {
        "vocab_size": len(tokenizer),
        "hidden_size": WIDTH,
        "intermediate_size": 128,
        "num_hidden_layers": 3,
        "num_attention_heads": 2,
        "num_key_value_heads": 1,
        "max_position_embeddings": 1024,
        "initializer_range": 0.1,
        "bos_token_id": None,
        "eos_token_id": None,
        "pad_token_id": None,
    }


def _build_qwen(folder, family, tokenizer):
    rope = {"rope_type": "default", "rope_theta": 1e4, "mrope_section": [4, 6, 6]}
    text = _describe_text(tokenizer) | {"rope_parameters": rope}
    patch_size = 14 if family.startswith("qwen2") else 16
    vision = {"depth": 2, "num_heads": 2, "patch_size": patch_size, "initializer_range": 0.1}
    if family == "qwen2_vl":
        vision |= {"embed_dim": 32, "hidden_size": WIDTH, "mlp_ratio": 2}
    else:
        vision |= {"hidden_size": 32, "intermediate_size": 64, "out_hidden_size": WIDTH}
    if family == "qwen2_5_vl":
        vision["fullatt_block_indexes"] = [1]
    elif family == "qwen3_vl":
        text["head_dim"] = 32
        vision["deepstack_visual_indexes"] = [0, 1]
    elif family == "qwen3_5":
        rope["partial_rotary_factor"] = 0.25
        text |= {"head_dim": 128, "linear_num_key_heads": 2, "linear_num_value_heads": 16}
        text |= {"linear_key_head_dim": 16, "linear_value_head_dim": 16}
        text["layer_types"] = ["linear_attention", "full_attention", "linear_attention"]
    transformers.Qwen2VLImageProcessorPil(patch_size=patch_size).save_pretrained(folder)
    ids = {key: tokenizer.convert_tokens_to_ids(token) for key, token in _QWEN_IDS.items()}
    return transformers.AutoConfig.for_model(family, text_config=text, vision_config=vision, **ids)


def _build_smolvlm(folder, family, tokenizer):
    vision = {"hidden_size": 32, "intermediate_size": 64, "num_hidden_layers": 2}
    vision |= {"num_attention_heads": 2, "image_size": 64, "patch_size": 8}
    processor = transformers.Idefics3ImageProcessorPil(
        size={"longest_edge": 128}, max_image_size={"longest_edge": 64}
    )
    processor.save_pretrained(folder)
    (folder / "processor_config.json").write_text(json.dumps({"image_seq_len": 16}))
    return transformers.AutoConfig.for_model(
        family,
        text_config=_describe_text(tokenizer) | {"model_type": "llama"},
        vision_config=vision | {"initializer_range": 0.1},
        scale_factor=2,
        image_token_id=tokenizer.convert_tokens_to_ids("<image>"),
        pad_token_id=None,
    )


class PlainModel:
    """Scores chats of `turn` in float32, with Transformers' processor and eager attention."""

    def __init__(self, folder, adapter=None, **settings):
        config = transformers.AutoConfig.from_pretrained(folder)
        self.head = _read_value_head(folder)
        auto = "ImageTextToText" if self.head else "SequenceClassification"
        self.model = getattr(transformers, f"AutoModelFor{auto}").from_pretrained(
            folder, dtype=torch.float32, attn_implementation="eager"
        )
        if adapter:
            self.model.load_adapter(str(adapter))
        self.processor = load_processor(folder, config.model_type, **settings)

    def encode(self, chat, **options):
        parts = [part for m in chat if isinstance(m["content"], list) for part in m["content"]]
        images = [_open(part["image"]) for part in parts if part["type"] == "image"]
        text = self.processor.tokenizer.apply_chat_template(chat, tokenize=False, **options)
        return self.processor(text=[text], images=images or None, return_tensors="pt")

    @torch.inference_mode()
    def score(self, chat):
        body = self.model.model
        body.rope_deltas = None
        hidden = body(**self.encode(chat), use_cache=False).last_hidden_state[0, -1]
        if not self.head:
            return self.model.score(hidden).item()
        weight, bias = (self.head[f"v_head.summary.{name}"].float() for name in ("weight", "bias"))
        return (weight[0] @ hidden + bias).item()


def _open(image):
    return ImageOps.exif_transpose(Image.open(io.BytesIO(image))) if type(image) is bytes else image


@cache
def _without_videos(name):
    """Return a processor class that does not insist on torchvision."""
    methods = {"check_argument_for_proper_class": lambda *_: object}
    return type(name, (getattr(transformers, name),), methods)


def load_processor(folder, family, **settings):
    tokenizer = transformers.AutoTokenizer.from_pretrained(folder)
    if family == "idefics3":
        images = transformers.Idefics3ImageProcessorPil.from_pretrained(folder, **settings)
        saved = json.loads(Path(folder, "processor_config.json").read_text())
        return transformers.Idefics3Processor(images, tokenizer, saved["image_seq_len"])
    images = transformers.Qwen2VLImageProcessorPil.from_pretrained(folder, **settings)
    name = "Qwen2_5_VLProcessor" if family.startswith("qwen2") else "Qwen3VLProcessor"
    return _without_videos(name)(images, tokenizer, None)
