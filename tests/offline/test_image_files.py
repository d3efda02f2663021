"""Files with images, from `score` and `annotate` to the pairs that TRL trains on."""

import json
import sys
from datetime import UTC, datetime
from pathlib import Path

import pyarrow as pa
import pyarrow.parquet as pq
import pytest
from click.testing import CliRunner
from huggingface_hub import snapshot_download
from support.seeing import PlainModel, draw, load_processor, save_seeing_model, to_file, turn
from support.serve_command import started
from support.serving import config_file

from cluster import HttpClient
from cluster.cli import main
from cluster.launch.serve.local_cluster import free_port

SMOLVLM = "HuggingFaceTB/SmolVLM-256M-Instruct"
NO_SPLITTING = {"do_image_splitting": False}
COLOURS = ["red", "blue"]
CAPTIONS = [f"a {colour} circle" for colour in COLOURS]
ROW = {"prompt": "See <image> Which?", "responses": CAPTIONS}


def run(*arguments):
    return CliRunner().invoke(main, [*map(str, arguments)], catch_exceptions=False)


def write(path, *rows):
    Path(path).write_text("".join(json.dumps(row) + "\n" for row in rows))


def read(path):
    return [*map(json.loads, Path(path).read_text().splitlines())]


@pytest.fixture(scope="module")
def model(tmp_path_factory):
    return save_seeing_model(tmp_path_factory.mktemp("model"), "qwen2_vl")


@pytest.fixture
def folders(tmp_path, monkeypatch):
    """Put a red figure into `data`, and a blue one into the working folder."""
    monkeypatch.chdir(tmp_path)
    Path("data").mkdir()
    Path("out").mkdir()
    draw("red").save("data/red.png")
    draw("blue").save("blue.png")
    return tmp_path


def score_plainly(model, colour):
    prompt = turn("user", "See ", draw(colour), " Which?")
    plain = PlainModel(model)
    rewards = [plain.score([prompt, turn("assistant", caption)]) for caption in CAPTIONS]
    return pytest.approx(rewards, abs=1e-4)


@pytest.mark.parametrize(
    "command",
    [
        "score data/rows.jsonl --out out/scored.jsonl",
        pytest.param(
            "annotate data/rows.jsonl out/scored.jsonl", marks=[pytest.mark.ray, pytest.mark.slow]
        ),
    ],
)
def test_relative_paths_are_scored_and_hold_in_another_folder(command, model, folders, monkeypatch):
    parts = [{"type": "image_url", "image_url": {"url": "red.png"}}]
    parts = [{"type": "text", "text": "See "}, *parts, {"type": "text", "text": " Which?"}]
    in_message = ROW | {"prompt": [{"role": "user", "content": parts}], "figure": None}
    Path("figures").mkdir()
    Path("blue.png").rename("figures/blue.png")
    rows = [ROW | {"figure": name} for name in ("red.png", "figures/blue.png")]
    write("data/rows.jsonl", *rows, in_message)
    options = ["--model", model, "--images", "--dtype", "float32", "--columns", "images=figure"]

    done = run(*command.split(), *options)

    assert done.exit_code == 0, done.output
    assert "with the images in `figure`" in done.output
    expected = [score_plainly(model, colour) for colour in ("red", "blue", "red")]
    assert [row["rewards"] for row in read("out/scored.jsonl")] == expected

    monkeypatch.chdir("out")
    run("pairs", "scored.jsonl", "pairs.jsonl")

    paths = [[str(folders / name)] for name in ("data/red.png", "figures/blue.png", "data/red.png")]
    assert [pair["images"] for pair in read("pairs.jsonl")] == paths


@pytest.mark.parametrize(
    ("own", "path", "found"),
    [
        ("red.png", "blue.png", "data/blue.png"),
        ("images/red.png", "images/blue.png", "data/images/blue.png"),
        ("images/1/a.png", "images/2/a.png", "data/images/2/a.png"),
        ("images/red.png", "blue.png", "blue.png"),
    ],
)
def test_a_namesake_does_not_replace_an_image_that_a_file_lacks(folders, own, path, found):
    Path("data/red.png").unlink()
    for name in (Path("data", own), Path(path)):
        name.parent.mkdir(parents=True, exist_ok=True)
        name.touch()
    write("data/rows.jsonl", ROW | {"image": path, "rewards": [1, 0]})

    run("pairs", "data/rows.jsonl", "pairs.jsonl")

    assert read("pairs.jsonl")[0]["images"] == [str(folders / found)]


@pytest.mark.thorough
def test_evaluate_and_rescore_show_a_model_the_images(model, folders):
    options = ["--model", model, "--images", "--dtype", "float32"]
    pair = {"prompt": ROW["prompt"], "chosen": CAPTIONS[0], "rejected": CAPTIONS[1]}
    write("data/pairs.jsonl", pair | {"images": ["red.png"]})
    write("data/scored.jsonl", ROW | {"images": ["red.png"], "rewards": [1, 0]})

    evaluated = run("evaluate", "pairs", "data/pairs.jsonl", "--out", "report", *options)
    rescored = run("rescore", "data/scored.jsonl", "out/rescored.jsonl", *options)

    assert evaluated.exit_code == 0, evaluated.output
    assert rescored.exit_code == 0, rescored.output
    expected = score_plainly(model, "red")
    [results] = Path("report").rglob("results.jsonl")
    assert read(results)[0]["rewards"] == expected
    assert read("out/rescored.jsonl")[0]["other_rewards"] == expected


@pytest.mark.parametrize("command", ["score rows.jsonl", "annotate rows.jsonl out.jsonl"])
def test_an_unmapped_image_is_refused_before_a_model_loads(command, folders):
    write("rows.jsonl", ROW | {"image_path": "blue.png"})

    done = run(*command.split(), "--model", "out")

    assert done.exit_code == 2
    assert "--columns images=image_path" in done.output


def build_verl_row(index, colour):
    return {
        "data_source": "circles",
        "prompt": [{"role": "user", "content": "<image>Describe the picture."}],
        "images": [{"bytes": to_file(draw(colour, size=(256, 224))), "path": None}],
        "reward_model": {"style": "model", "ground_truth": colour},
        "extra_info": {"split": "train", "index": index},
        "responses": CAPTIONS,
        "generated_at": datetime(2026, 1, 2, 3, 4, index, tzinfo=UTC),
    }


@pytest.mark.hub
@pytest.mark.ray
@pytest.mark.slow
def test_a_file_of_verl_is_judged_by_smolvlm_and_read_by_trl(hub_model, lone_env, folders):
    import datasets
    from trl.trainer.dpo_trainer import DataCollatorForVisionPreference

    smolvlm = snapshot_download(hub_model(SMOLVLM), allow_patterns="*.json")
    table = pa.Table.from_pylist([build_verl_row(*each) for each in enumerate(COLOURS)])
    pq.write_table(table, "data/rows.parquet")
    drawings = [draw(colour, size=(256, 224)) for colour in COLOURS]
    prompts = [[turn("user", drawing, "Describe the picture.")] for drawing in drawings]
    question = 'Does this figure show "{{ response }}"? Answer Yes or No.'
    judge = {"app": "self", "prompt": question, "labels": {"Yes": 1, "No": 0}}
    engine = {"model": smolvlm, "head": "judge", "dtype": "float32", "images": True}
    port = free_port()
    changes = {f"args.engine.{name}": value for name, value in engine.items()}
    changes["args.engine.image_processor"] = NO_SPLITTING
    changes["args.rewards"] = {"true": {"judge": judge, "media": "send"}}
    config = config_file(folders, changes | {"http_options.port": port})
    serve = [sys.executable, "-m", "ray.serve.scripts"]
    url = f"http://127.0.0.1:{port}"

    with started(["run", config], lone_env, folders / "log", says="Submitted", program=serve):
        done = run("score", "data/rows.parquet", "--url", url, "--out", "out/scored.parquet")
        chats = [(prompt, caption) for prompt in prompts for caption in CAPTIONS]
        expected = [score.reward for score in HttpClient(url).score(chats)]

    assert done.exit_code == 0, done.output
    scored = pq.read_table("out/scored.parquet")
    assert scored.select(table.column_names).equals(table)
    rewards = [reward for row in scored["rewards"].to_pylist() for reward in row]
    assert rewards == pytest.approx(expected, abs=1e-5)

    run("pairs", "out/scored.parquet", "out/pairs.parquet")

    pairs = datasets.Dataset.from_parquet("out/pairs.parquet", cache_dir="cache")
    processor = load_processor(smolvlm, "idefics3", **NO_SPLITTING)
    template = json.loads(Path(smolvlm, "chat_template.json").read_text())
    processor.chat_template = template["chat_template"]
    batch = DataCollatorForVisionPreference(processor)(list(pairs))
    pixels = processor.image_processor([[each] for each in drawings * 2], return_tensors="pt")
    assert batch["pixel_values"].equal(pixels["pixel_values"])
    answers = processor.batch_decode(
        [
            ids[mask == 1]
            for ids, mask in zip(batch["input_ids"], batch["completion_mask"], strict=True)
        ],
        skip_special_tokens=True,
    )
    assert [answer.strip() for answer in answers] == CAPTIONS + CAPTIONS[::-1]
