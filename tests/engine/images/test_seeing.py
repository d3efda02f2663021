"""A model with `engine.images` gives the rewards of plain Transformers, and never mixes images."""

import json
import pickle
import socket
from contextlib import contextmanager
from dataclasses import replace
from functools import cache
from itertools import product

import numpy as np
import pytest
import torch
from PIL import Image, ImageDraw
from safetensors.torch import load_file, save_file
from support.checkpoints import edit_config, save_adapter
from support.scoring import alone, load_engine, rewards
from support.seeing import (
    TEMPLATES,
    PlainModel,
    draw,
    save_seeing_model,
    separate_value_head,
    to_file,
    to_uri,
    turn,
)
from transformers import AutoModelForImageTextToText

from cluster import EngineConfig, OfflineScorer, Score
from cluster.encoding.encoder import ChatEncoder
from cluster.engine.forward import tower
from cluster.engine.forward.llama_layers import LlamaLayers
from cluster.engine.parity import verify
from cluster.engine.startup.footprint import estimate_footprint_gib
from cluster.errors import ConfigError, IncompleteInput, InvalidInput, ModelRefused, TooLong
from cluster.types import EncodedBatch

FUSED = "qwen2_5_vl"
FAMILIES = [FUSED, *(pytest.param(f, marks=pytest.mark.thorough) for f in TEMPLATES if f != FUSED)]
RED = draw("red")
BLUE = draw("blue")
WIDE = draw("green", (300, 90))
TALL = draw("yellow", (70, 200))
SAID = turn("assistant", "A shape.")
QUESTION = "Say what the picture shows, and where on the page it is. " * 8
CHATS = [
    [turn("user", RED, "What is it?"), SAID],
    [turn("user", BLUE, "What is it?"), SAID],
    [turn("user", WIDE, TALL, "Compare them."), SAID],
    [turn("user", TALL, WIDE, "Compare them."), SAID],
    [turn("user", WIDE, WIDE, "Compare them."), SAID],
    [turn("user", "Is", RED, "like", TALL), SAID],
    [turn("user", RED, "What is it?"), SAID, turn("user", TALL, "And this?"), SAID],
    [turn("user", "What is it?"), SAID],
]


@pytest.fixture(scope="module")
def find_folder(tmp_path_factory):
    return cache(lambda family: save_seeing_model(tmp_path_factory.mktemp(family), family))


@pytest.fixture(scope="module")
def load(find_folder):
    @cache
    def load(family=FUSED, **options):
        return load_engine(find_folder(family), **{"images": True, "dtype": "float32"} | options)

    return load


def encode(engine, chats):
    return OfflineScorer(engine).encode(chats)


def score(engine, chats, **options):
    return OfflineScorer(engine).score(chats, **options)


def ask(image):
    return [turn("user", image, "What is it?"), SAID]


@contextmanager
def counting_passes(engine):
    """Yield a list that gets an entry for each pass of the vision tower."""
    body = engine.model.module.base_model
    vision = getattr(body, "visual", None) or body.vision_model
    passes = []
    with vision.register_forward_hook(lambda *_: passes.append(None)):
        yield passes


@pytest.mark.parametrize("numerics", ["invariant", "reference"])
@pytest.mark.parametrize("family", FAMILIES)
def test_ids_and_rewards_are_those_of_transformers(family, numerics, load, find_folder):
    engine = load(family, numerics=numerics)
    plain = PlainModel(find_folder(family))
    encodings = encode(engine, CHATS)
    assert engine.info.forward == {"invariant": "packed", "reference": "own"}[numerics]
    for chat, encoding in zip(CHATS, encodings, strict=True):
        assert encoding.vocabulary_ids.tolist() == plain.encode(chat)["input_ids"][0].tolist()
    found = rewards(engine, encodings)
    assert found == pytest.approx([*map(plain.score, CHATS)], abs=2e-5)
    assert len(set(found)) == len(CHATS)


def test_the_fused_layers_give_the_rotary_embedding_all_three_axes(load):
    """Transformers 5.17 does not broadcast them."""
    engine = load()
    assert engine.forward.plan.fused_kernels
    shapes = []
    rotary = engine.model.module.base_model.language_model.rotary_emb
    with rotary.register_forward_pre_hook(
        lambda _, __, named: shapes.append(named["position_ids"].shape[:-1]), with_kwargs=True
    ):
        score(engine, [[turn("user", "How many axes?"), SAID]])
    assert set(shapes) == {(3, 1)}


def test_a_rotary_embedding_that_keeps_its_axes_apart_gets_no_fused_layers(load):
    """Transformers 5.5 merges them in each layer."""
    module = load().model.module
    ids = torch.arange(4)
    hook = module.base_model.language_model.rotary_emb.register_forward_hook(
        lambda _, __, waves: [wave.expand(3, *wave.shape) for wave in waves]
    )
    with hook, pytest.raises(RuntimeError, match="keeps the rotary axes apart"):
        LlamaLayers(module, "torch").compute_pooled(ids, ids, None, ids)


@pytest.mark.parametrize("family", FAMILIES)
def test_a_reward_has_the_same_bits_alone_in_a_batch_and_from_the_cache(family, load):
    engine = load(family, dtype="bfloat16")
    encodings = encode(engine, CHATS)
    expected = []
    for encoding in encodings:
        engine.prefix_cache.clear()
        expected += rewards(engine, [encoding])
    engine.prefix_cache.clear()
    assert rewards(engine, encodings[::-1])[::-1] == expected
    assert rewards(engine, encodings) == expected
    assert alone(engine, encodings) == expected


@pytest.mark.slow
@pytest.mark.parametrize("family", TEMPLATES)
@pytest.mark.parametrize(("compute", "bound"), [("model", 0.15), ("float32", 1e-4)])
def test_weights_in_16_bits(family, compute, bound, find_folder, monkeypatch):
    """With little memory, float32 arithmetic converts each weight as it is used."""
    monkeypatch.setattr("cluster.engine.weights.memory.MAX_UPCAST_SHARE", 0)
    options = {"compute": compute, "head_dtype": "float32", "numerics": "fast"}
    engine = load_engine(find_folder(family), images=True, **options)
    expected = [*map(PlainModel(find_folder(family)).score, CHATS)]
    assert engine.info.fallbacks == ()
    assert rewards(engine, encode(engine, CHATS)) == pytest.approx(expected, abs=bound)


@pytest.mark.parametrize("family", FAMILIES)
def test_a_group_sends_and_computes_its_image_once(family, load):
    engine = load(family, numerics="invariant")
    file = to_file(Image.effect_noise((96, 64), 64))
    group = [[turn("user", file, QUESTION), turn("assistant", f"It is {n}.")] for n in range(8)]
    encodings = [encoding for chat in group for encoding in encode(engine, [chat])]
    sent = pickle.dumps(EncodedBatch.from_encodings(encodings))
    received = pickle.loads(sent).encodings()
    assert sent.count(file) == 1

    with counting_passes(engine) as passes:
        first = rewards(engine, received)
        assert len(passes) == 1
        assert rewards(engine, received) == first
        assert len(passes) == 1


def test_two_images_with_equal_ids_are_told_apart(load):
    engine = load()
    red, blue = encode(engine, [[turn("user", each, QUESTION), SAID] for each in (RED, BLUE)])
    twin = replace(blue, input_ids=red.input_ids)
    expected = rewards(engine, [red, blue])
    engine.prefix_cache.clear()
    assert rewards(engine, [red, twin]) == expected
    assert alone(engine, [red, twin]) == expected


@pytest.mark.parametrize(("family", "token"), [(FUSED, "<|image_pad|>"), ("idefics3", "<image>")])
def test_a_placeholder_that_the_policy_writes_stays_text(family, token, load):
    engine = load(family, numerics="invariant")
    [encoding] = encode(engine, [[turn("user", RED, "Hi"), turn("assistant", f"See {token}")]])
    [image] = encoding.images
    assert (encoding.vocabulary_ids == image.token_id).sum() == image.n_tokens
    assert token in engine.encoder.decode_text(
        encoding.vocabulary_ids[encoding.prompt_len :].tolist(), True
    )


def test_a_quoted_placeholder_is_no_lost_image(load):
    chat = [turn("user", "Is `<|image_pad|>` like the <image> tag?"), SAID]
    [result] = score(load(), [chat])
    assert result.n_tokens


def test_a_later_mention_of_the_tag_moves_no_image(load, find_folder):
    chat = [turn("user", RED, "As SVG?"), SAID, turn("user", "Use no <image> tag."), SAID]
    [result] = score(load(), [chat])
    assert result.reward == pytest.approx(PlainModel(find_folder(FUSED)).score(chat), abs=2e-5)


@pytest.mark.parametrize("per_turn", [False, True])
def test_a_placeholder_without_pixels_is_refused(per_turn, load):
    scorer = OfflineScorer(load())
    lost = [
        [{"role": "user", "content": "<|image_pad|>What is it?"}, SAID],
        [turn("user", "<image>What is it?"), SAID],
        [{"from": "human", "value": "<image>What is it?"}, {"from": "gpt", "value": "A shape."}],
    ]
    *errors, healthy = scorer.score([*lost, CHATS[-1]], per_turn=per_turn)
    assert [type(error) for error in errors] == [IncompleteInput] * len(lost)
    assert isinstance(healthy, Score)


def test_token_ids_of_a_chat_with_an_image_are_refused(load):
    scorer = OfflineScorer(load())
    encodings = scorer.encode([CHATS[0], CHATS[-1]])
    error, healthy = scorer.score([each.vocabulary_ids.tolist() for each in encodings])
    assert isinstance(error, IncompleteInput)
    assert isinstance(healthy, Score)


@pytest.mark.parametrize(("kind", "orientation"), [*product(["JPEG"], range(1, 9)), ("PNG", 6)])
def test_a_photo_is_turned_upright(kind, orientation, load, find_folder):
    exif = Image.Exif()
    exif[0x0112] = orientation
    chat = ask(to_file(WIDE, kind, exif=exif))
    [result] = score(load(), [chat])
    assert result.reward == pytest.approx(PlainModel(find_folder(FUSED)).score(chat), abs=2e-5)


@pytest.mark.parametrize("mode", ["L", "P", "RGBA", "LA", "I;16"])
def test_other_colour_modes(mode, load, find_folder):
    chat = ask(to_file(RED.convert("L" if mode == "I;16" else "RGB").convert(mode)))
    [result] = score(load(), [chat])
    assert result.reward == pytest.approx(PlainModel(find_folder(FUSED)).score(chat), abs=2e-5)


@pytest.mark.parametrize("mode", ["RGBA", "LA", "P"])
def test_transparent_parts_are_white_whatever_the_processor_does(mode, tmp_path):
    folder = save_seeing_model(tmp_path, FUSED)
    edit_config(folder, "preprocessor_config.json", do_convert_rgb=False)
    clear = Image.new("RGBA", (96, 64), (0, 0, 0, 0))
    on_white = Image.new("RGB", (96, 64), "white")
    for image in (clear, on_white):
        ImageDraw.Draw(image).ellipse((9, 9, 70, 50), outline="black", width=4)
    engine = load_engine(folder, images=True, dtype="float32")

    [result] = score(engine, [ask(to_file(clear.convert(mode)))])

    assert result.reward == pytest.approx(PlainModel(folder).score(ask(on_white)), abs=2e-5)


def test_the_tower_runs_without_the_attention_of_cudnn(load):
    engine = load()
    seen = []
    record = lambda *_: seen.append(torch.backends.cuda.cudnn_sdp_enabled())  # noqa: E731

    with engine.model.module.base_model.visual.register_forward_hook(record):
        score(engine, [ask(draw("orange"))])

    assert seen == [False]


@pytest.mark.parametrize("family", [FUSED, "idefics3"])
def test_a_processor_that_was_saved_without_resizing_resizes(family, find_folder, tmp_path):
    folder = save_seeing_model(tmp_path, family)
    edit_config(folder, "preprocessor_config.json", do_resize=False)

    [result] = score(load_engine(folder, images=True, dtype="float32"), [ask(WIDE)])

    expected = PlainModel(find_folder(family)).score(ask(WIDE))
    assert result.reward == pytest.approx(expected, abs=2e-5)


def add_swift_arguments(folder, **arguments):
    saved = {"rlhf_type": "rm", "template_backend": "swift", "swift_version": "4.6.0"}
    (folder / "args.json").write_text(json.dumps(saved | arguments))
    return folder


def test_the_template_of_ms_swift_shows_images(tmp_path):
    folder = save_seeing_model(tmp_path, "qwen3_vl")
    expected = encode(load_engine(folder, images=True), CHATS)
    add_swift_arguments(folder, template="qwen3_vl", max_pixels=2**24)
    (folder / "chat_template.jinja").write_text("Another text.")

    found = encode(load_engine(folder, images=True), CHATS)

    assert [each.input_ids.tolist() for each in found] == [
        each.input_ids.tolist() for each in expected
    ]


@pytest.mark.parametrize(
    ("arguments", "settings"),
    [
        ({"max_pixels": 8192}, {}),
        ({"model_kwargs": {"max_pixels": "8192"}}, {}),
        ({"max_pixels": 2**20, "model_kwargs": {"IMAGE_MAX_TOKEN_NUM": 8, "MAX_PIXELS": 9}}, {}),
        ({"max_pixels": None, "model_kwargs": {}}, {"max_pixels": 8192}),
        ({"max_pixels": 2**20}, {"max_pixels": 8192}),
    ],
)
def test_images_have_the_size_with_which_ms_swift_trained(arguments, settings, tmp_path):
    folder = add_swift_arguments(save_seeing_model(tmp_path, "qwen3_vl"), **arguments)
    published = {"shortest_edge": 2**16, "longest_edge": 2**24}
    edit_config(folder, "preprocessor_config.json", size=published)
    chats = [ask(WIDE), ask(RED), ask(draw("red", (20, 20)))]
    engine = load_engine(folder, images=True, dtype="float32", image_processor=settings)

    plain = PlainModel(folder, min_pixels=4 * 32**2, max_pixels=8192)
    expected = [*map(plain.score, chats)]
    assert [each.reward for each in score(engine, chats)] == pytest.approx(expected, abs=2e-5)


@pytest.mark.parametrize(
    ("add_files", "likely"), [(separate_value_head, 589824), (add_swift_arguments, 12845056)]
)
def test_a_trainers_unrecorded_size_must_be_set(add_files, likely, tmp_path):
    folder = add_files(save_seeing_model(tmp_path, FUSED))
    with pytest.raises(ModelRefused, match=rf"image_processor: {{max_pixels: N}}.* {likely}"):
        load_engine(folder, images=True)

    settings = {"max_pixels": 8192}
    engine = load_engine(folder, images=True, dtype="float32", image_processor=settings)
    [result] = score(engine, [ask(WIDE)])
    [text] = score(load_engine(folder), CHATS[-1:])

    assert result.reward == pytest.approx(PlainModel(folder, **settings).score(ask(WIDE)), abs=2e-5)
    assert isinstance(text, Score)


@pytest.mark.slow
def test_an_adapter_shares_a_base_only_at_its_own_size(tmp_path):
    base = save_seeing_model(tmp_path / "base", "qwen3_5", is_classifier=True)
    adapter = save_adapter(tmp_path / "a", base, task_type="SEQ_CLS", target_modules=["q_proj"])
    add_swift_arguments(adapter, max_pixels=8192)
    options = {"images": True, "dtype": "float32"}
    with pytest.raises(ModelRefused, match=r"{min_pixels: 4096, max_pixels: 8192}"):
        load_engine(base, adapters={"a": str(adapter)}, **options)

    size = {"min_pixels": 4096, "max_pixels": 8192}
    shared = load_engine(base, adapters={"a": str(adapter)}, image_processor=size, **options)

    [expected] = score(load_engine(adapter, **options), [ask(WIDE)])
    assert score(shared, [ask(WIDE)], adapter="a")[0].reward == pytest.approx(expected.reward)


@pytest.mark.parametrize(
    ("family", "settings"),
    [(FUSED, {"max_pixels": 56 * 56}), ("idefics3", {"do_image_splitting": False})],
)
def test_the_processors_settings_can_be_replaced(family, settings, load, find_folder):
    folder = find_folder(family)
    engine = load_engine(folder, images=True, dtype="float32", image_processor=settings)
    default = load(family, numerics="invariant")
    [result], [usual] = (score(each, [ask(WIDE)]) for each in (engine, default))
    assert result.n_tokens < usual.n_tokens
    assert result.encoder != usual.encoder
    assert result.reward == pytest.approx(PlainModel(folder, **settings).score(ask(WIDE)), abs=2e-5)


@pytest.mark.parametrize("family", [FUSED, "idefics3"])
def test_the_count_from_the_header_is_the_processors(family, find_folder):
    encoder = ChatEncoder.load(EngineConfig(model=str(find_folder(family)), images=True))
    plain = PlainModel(find_folder(family))
    for size in np.random.default_rng(0).integers(8, 500, (20, 2)).tolist():
        image = Image.new("RGB", size)
        expected = plain.encode(ask(image))["input_ids"][0].tolist()
        assert encoder.encode(ask(to_uri(image))).vocabulary_ids.tolist() == expected, size


@pytest.mark.parametrize("numerics", ["invariant", "reference"])
@pytest.mark.parametrize(
    "file",
    [to_file(BLUE)[:-60], to_file(BLUE, "JPEG")[:-60], to_file(BLUE, "GIF"), b"\x89PNG"],
    ids=["truncated PNG", "truncated JPEG", "GIF", "no header"],
)
def test_a_bad_file_costs_only_its_sample(file, numerics, load):
    engine = load(FUSED, numerics=numerics)
    [expected] = score(engine, [ask(RED)])
    good, bad = score(engine, [ask(RED), ask(to_uri(file))])
    assert good.reward == expected.reward
    assert type(bad) is InvalidInput
    assert bad.sample_fault
    assert bad.item == 1


@pytest.mark.parametrize("truncate", ["error", "left"])
def test_what_is_too_large_is_rejected_before_a_pixel_is_decoded(
    truncate, find_folder, monkeypatch
):
    config = EngineConfig(model=str(find_folder(FUSED)), images=True, max_tokens=100)
    encoder = ChatEncoder.load(replace(config, truncate=truncate))
    chats = [
        ask(to_uri(Image.new("1", (8000, 8000)))),
        ask(to_uri(Image.new("1", (600, 600)))),
        [turn("user", *[to_uri(RED)] * 33), SAID],
        [turn("user", to_uri(RED), QUESTION * 3), SAID],
    ]
    monkeypatch.setattr("PIL.ImageFile.ImageFile.load", pytest.fail)
    results = encoder.encode_all(chats)
    assert [type(each) for each in results] == [TooLong] * len(chats)
    assert all(each.sample_fault for each in results)


def test_the_encoder_opens_no_path_or_url(load, tmp_path):
    RED.save(path := tmp_path / "red.png")
    with socket.socket() as unserved:
        unserved.bind(("127.0.0.1", 0))
        sources = str(path), f"http://127.0.0.1:{unserved.getsockname()[1]}/red.png"
        chats = [[{"role": "user", "content": "Hi", "images": [each]}, SAID] for each in sources]
        results = load().encoder.encode_all(chats)
    assert [type(each) for each in results] == [IncompleteInput] * 2
    assert all("opens no path or URL" in each.message for each in results)
    assert isinstance(score(load(), chats[:1])[0], Score)  # This is the caller's process.


def test_what_the_model_cannot_see_is_refused(load):
    video = {"role": "user", "content": "What is it?", "videos": ["a.mp4"]}
    chats = [[video, SAID], [turn("user", "Draw."), turn("assistant", RED, "Here.")]]
    results = score(load(), chats) + score(load(), [ask(RED)], per_turn=True)
    for result, cause in zip(results, ("video", "assistant's turns", "per_turn"), strict=True):
        assert type(result) is InvalidInput
        assert cause in result.message


@pytest.mark.parametrize("family", FAMILIES)
def test_without_the_setting_the_model_serves_the_same_text(family, load):
    engine = load(family, images=False)
    seeing = load(family, numerics="invariant")
    text, refused = score(engine, [CHATS[-1], CHATS[0]])
    assert text.reward == score(seeing, CHATS[-1:])[0].reward
    assert "cannot see" in refused.message
    assert engine.info.encoder != seeing.info.encoder
    assert isinstance(engine.score(encode(seeing, CHATS[:1]))[0], InvalidInput)


@pytest.mark.parametrize(
    ("options", "error", "cause"),
    [
        ({"model": "tiny"}, ModelRefused, "cannot be served with `images`"),
        ({"layers": "compiled"}, ConfigError, "layers: compiled"),
        ({"tensor_parallel": 2}, ConfigError, "tensor_parallel"),
        ({"image_processor": {"max_pixel": 9}}, ModelRefused, "cannot set 'max_pixel'"),
        ({"image_processor": {"max_pixels": "many"}}, ModelRefused, "does not work"),
        (
            {"chat_template": "{% for m in messages %}{{ m.content }}{% endfor %}"},
            ModelRefused,
            "0 of",
        ),
    ],
)
def test_unsupported_settings_are_refused_at_load(options, error, cause, find_folder):
    with pytest.raises(error, match=cause):
        load_engine(**{"model": find_folder(FUSED), "images": True} | options)


def flatten_positions(monkeypatch):
    flat = lambda encoding: np.tile(np.arange(encoding.n_tokens), (3, 1))  # noqa: E731
    monkeypatch.setattr(tower, "_compute_positions", flat)


def scale_features(monkeypatch):
    compute = tower.Tower.compute_features
    monkeypatch.setattr(tower.Tower, "compute_features", lambda *args: 1.01 * compute(*args))


@pytest.mark.parametrize("add_fault", [flatten_positions, scale_features])
def test_a_failed_self_check_selects_the_forward_pass_of_transformers(
    add_fault, load, find_folder, monkeypatch
):
    expected = load(FUSED, dtype="bfloat16")
    add_fault(monkeypatch)
    engine = load_engine(find_folder(FUSED), images=True)
    monkeypatch.undo()
    assert engine.info.forward == "own"
    assert "with an image" in engine.info.not_packed
    found, right = (rewards(each, encode(each, CHATS)) for each in (engine, expected))
    assert found == pytest.approx(right, abs=0.15)


@pytest.mark.slow
@pytest.mark.parametrize("family", [FUSED, "qwen3_5", "idefics3"])
def test_lora_on_the_language_model(family, find_folder, tmp_path):
    base = find_folder(family)
    targets = r".*(language|text)_model.*\.(q_proj|down_proj)"
    adapter = save_adapter(tmp_path, base, auto=AutoModelForImageTextToText, target_modules=targets)
    options = {"images": True, "dtype": "float32"}
    shared = load_engine(base, adapters={"tuned": str(adapter)}, **options)
    expected = pytest.approx([*map(PlainModel(base, adapter).score, CHATS)], abs=5e-5)
    unchanged = pytest.approx([*map(PlainModel(base).score, CHATS)], abs=2e-5)
    assert [each.reward for each in score(shared, CHATS)] == unchanged
    assert [each.reward for each in score(shared, CHATS, adapter="tuned")] == expected
    assert [each.reward for each in score(load_engine(adapter, **options), CHATS)] == expected


@pytest.mark.thorough
def test_an_adapter_with_the_tensor_names_of_an_older_transformers(find_folder, tmp_path):
    base = find_folder(FUSED)
    adapter = save_adapter(
        tmp_path, base, auto=AutoModelForImageTextToText, target_modules=["q_proj"]
    )
    expected = pytest.approx([*map(PlainModel(base, adapter).score, CHATS)], abs=5e-5)
    path = adapter / "adapter_model.safetensors"
    tensors = load_file(path)
    save_file({k.replace("language_model.", ""): v.clone() for k, v in tensors.items()}, path)
    engine = load_engine(adapter, images=True, dtype="float32")
    assert [each.reward for each in score(engine, CHATS)] == expected


@pytest.mark.thorough
def test_a_classifier(tmp_path):
    folder = save_seeing_model(tmp_path, "qwen3_5", is_classifier=True)
    results = score(load_engine(folder, images=True, dtype="float32"), CHATS)
    expected = [*map(PlainModel(folder).score, CHATS)]
    assert [each.reward for each in results] == pytest.approx(expected, abs=2e-5)


@pytest.mark.parametrize(
    "family", [FUSED, *(pytest.param(f, marks=pytest.mark.slow) for f in TEMPLATES if f != FUSED)]
)
@pytest.mark.thorough
def test_verify_scores_a_drawn_image(family, find_folder):
    report = verify(EngineConfig(model=str(find_folder(family)), images=True))
    [row] = [row for row in report.rows if row.name == "image"]
    assert row.same_ids
    assert report.passed, report


@pytest.mark.thorough
def test_fp8_leaves_the_tower_as_it_is(load):
    quantized = load(FUSED, dtype="bfloat16", quantization="fp8")
    file = to_file(RED)
    features = (
        each.tower.compute_features(file) for each in (quantized, load(FUSED, dtype="bfloat16"))
    )
    assert torch.equal(*features)
    assert quantized.info.forward != "own"


def test_the_estimate_of_memory_grows_with_the_largest_image(tmp_path):
    folder = save_seeing_model(tmp_path, FUSED)
    saved = json.loads((folder / "config.json").read_text())
    wide = saved["vision_config"] | {"hidden_size": 1280, "intermediate_size": 3420}
    edit_config(folder, vision_config=wide)
    config = EngineConfig(model=str(folder), prompt_cache_mib=0)
    limits = [{"max_pixels": n} for n in (2**12, 2**20)]
    seeing = [replace(config, images=True, image_processor=each) for each in limits]
    text, small, large = map(estimate_footprint_gib, (config, *seeing))
    assert text <= small < large
