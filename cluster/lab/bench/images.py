"""Image benchmark (`bench images`): SmolVLM judges eight captions of one drawing.

The baseline is plain Transformers with SDPA, one chat at a time. Both compute in float32, and are
timed from the image's file to the verdicts. Each round has a new drawing, so no cache helps.
"""

from __future__ import annotations

import base64
import io
import time
from collections.abc import Callable
from functools import partial
from statistics import median
from typing import Any

import numpy as np
import torch
import transformers

from cluster.config import EngineConfig
from cluster.data.judge_input import JudgeInput
from cluster.engine.device.selection import resolve_device
from cluster.engine.engine import Engine
from cluster.errors import RewardError
from cluster.lab.bench.machine import describe_machine

ENGINE = "engine"
BASELINE = "Transformers, one chat at a time"
PROCESSOR_SETTINGS = {"do_image_splitting": False}
LABELS = ("ĠYes", "ĠNo")
QUESTIONS = [
    f'Does this figure show "a {colour} {shape}"? Answer Yes or No.'
    for colour in ("red", "blue", "green", "yellow")
    for shape in ("circle", "square")
]


def bench_images(
    model: str, device: str, rounds: int, report: Callable[[str], None]
) -> dict[str, Any]:
    """Time both candidates in alternating order, and return a JSON-serializable dict."""
    resolved = resolve_device(device)
    uses_cpu_time = resolved.type == "cpu" and torch.get_num_threads() == 1
    clock = time.process_time if uses_cpu_time else time.perf_counter
    config = EngineConfig(
        model=model,
        device=device,
        dtype="float32",
        head="judge",
        images=True,
        image_processor=PROCESSOR_SETTINGS,
    )
    engine = Engine.load(config)
    candidates: dict[str, Callable[[bytes], list[float]]] = {
        ENGINE: partial(_judge, engine),
        BASELINE: _load_baseline(model, resolved),
    }
    seconds: dict[str, list[float]] = {name: [] for name in candidates}
    verdicts: dict[str, list[float]] = {name: [] for name in candidates}
    order = list(candidates)
    for number in range(rounds + 1):
        report(f"round {number} of {rounds}" if number else "warm-up")
        file = _draw_circle(number)
        for name in order:
            engine.prefix_cache.clear()
            started = clock()
            verdicts[name] += candidates[name](file)
            if number:
                seconds[name].append(clock() - started)
        order.reverse()
    ratios = np.divide(seconds[ENGINE], seconds[BASELINE]).tolist()
    difference = np.abs(np.subtract(verdicts[ENGINE], verdicts[BASELINE])).max()
    return {
        "bench": "images",
        "model": model,
        "machine": describe_machine(resolved),
        "execution_plan": "; ".join([engine.info.execution_plan, *engine.info.fallbacks]),
        "clock": "CPU seconds" if uses_cpu_time else "seconds",
        "rounds": seconds,
        "seconds": {name: median(each) for name, each in seconds.items()},
        "ratio": median(ratios),
        "ratios": ratios,
        "largest_difference": float(difference),
    }


def _draw_circle(number: int) -> bytes:
    """Return a PNG file that differs for each `number`."""
    from PIL import Image, ImageDraw  # Without Pillow, the engine has already named the remedy.

    image = Image.new("RGB", (256 + number, 256), "white")
    ImageDraw.Draw(image).ellipse((50, 50, 205, 205), "red")
    file = io.BytesIO()
    image.save(file, "PNG")
    return file.getvalue()


def _judge(engine: Engine, file: bytes) -> list[float]:
    """Return the probability of Yes for each question."""
    uri = "data:image/png;base64," + base64.b64encode(file).decode()
    inputs: list[Any] = [
        JudgeInput([{"role": "user", "content": question, "images": [uri]}])
        for question in QUESTIONS
    ]
    logits = []
    for score in engine.score([engine.encoder.encode(each) for each in inputs]):
        if isinstance(score, RewardError):
            raise score
        logits.append([score.objectives[label] for label in LABELS])
    return torch.tensor(logits).softmax(1)[:, 0].tolist()


def _load_baseline(model: str, device: torch.device) -> Callable[[bytes], list[float]]:
    """Return the equivalent of `_judge` in plain Transformers."""
    from PIL import Image

    library: Any = transformers
    module = library.AutoModelForImageTextToText.from_pretrained(
        model, dtype=torch.float32, attn_implementation="sdpa"
    ).to(device)
    processor = library.AutoProcessor.from_pretrained(model)
    pillow_processor = library.Idefics3ImageProcessorPil
    processor.image_processor = pillow_processor.from_pretrained(model, **PROCESSOR_SETTINGS)
    label_ids = processor.tokenizer.convert_tokens_to_ids(list(LABELS))

    @torch.inference_mode()
    def judge_one(file: bytes, question: str) -> float:
        parts = [{"type": "image"}, {"type": "text", "text": question}]
        chat = [{"role": "user", "content": parts}]
        text = processor.apply_chat_template(chat, add_generation_prompt=True)
        inputs = processor(text=[text], images=[Image.open(io.BytesIO(file))], return_tensors="pt")
        logits = module(**inputs.to(device), use_cache=False, logits_to_keep=1).logits[0, -1]
        return float(logits[label_ids].softmax(0)[0])

    return lambda file: [judge_one(file, question) for question in QUESTIONS]
