"""A sample keeps its token ids and its reward through every command and output format."""

import gzip
import json
import random
from pathlib import Path

import pytest
from click.testing import CliRunner
from support.groups import read_lines, write_lines
from support.public_templates import answer, call, result, sources, user, with_template
from support.seeing import PlainModel, draw, save_seeing_model, to_uri, turn
from transformers import (
    AutoConfig,
    AutoModelForCausalLM,
    AutoModelForSequenceClassification,
    AutoTokenizer,
)

from cluster import EngineConfig, OfflineScorer
from cluster.cli import main
from cluster.data.files.formats import ask_of
from cluster.data.files.reader import read_rows
from cluster.encoding.encoder import ChatEncoder
from cluster.rlhf.training.pairs import stream_pairs

pytestmark = pytest.mark.usefixtures("load_once")
FORMATS = ["parquet", "jsonl", "jsonl.gz", "csv", "tsv"]
ARGUMENTS = [{}, {"n": 3}, {"n": 0.5}, {"n": 3, "to": None}, {"to": "3", "n": 3.0}, {"n": [{}, 1]}]
SCHEMAS = [{}, {"n": {"type": "number", "default": 0.7}}, {"to": {"default": None}, "n": {}}]
N_TASKS = 3
CUT_OFF = 1
"""The index of each row's cut-off response."""


@pytest.fixture(autouse=True)
def _in_an_empty_folder(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)


def run(command):
    done = CliRunner().invoke(main, command.split(), catch_exceptions=False)
    assert done.exit_code == 0, done.output


@pytest.fixture(scope="module")
def model(tmp_path_factory):
    """Return a model that sees images, and whose template shows tools and the variable `note`."""
    folder = save_seeing_model(tmp_path_factory.mktemp("model"), "qwen3_vl")
    template = folder / "chat_template.jinja"
    template.write_text("{{ note }}" + template.read_text())
    return folder


def define_tool(name, properties):
    parameters = {"type": "object", "properties": properties}
    return {"type": "function", "function": {"name": name, "parameters": parameters}}


def draw_row(rng, parts):
    """Return a row with these parts, and its prompt in Transformers' format."""
    options = rng.sample(["red", "blue", "green", "grey"], 2)
    question = f"Is it {options[0]} or {options[1]}?"
    first, *others = rng.sample(ARGUMENTS, 3)
    later = [call(first), result("ok"), user("And now?")]
    row = {
        "prompt": [user(question), *later],
        "responses": [[call(others[0])], [answer("It is")], [call(others[1])]],
        "finish_reason": ["tool_calls", "length", "tool_calls"],
        "choices": options,
    }
    if "tools" in parts:
        row["tools"] = [define_tool("get_weather", rng.choice(SCHEMAS))]
    if "variables" in parts:
        row["chat_template_kwargs"] = {"note": rng.choice(["Be brief.", 3, 0.5])}
    if "images" not in parts:
        return row, row["prompt"]
    image = to_uri(draw(options[0], size=(64, 64)))
    return row | {"images": [image]}, [turn("user", image, question), *later]


@pytest.mark.parametrize(
    ("scoring", "seed"),
    [
        ("score in.jsonl --out", 0),
        *(
            pytest.param("score in.jsonl --out", seed, marks=pytest.mark.slow)
            for seed in range(1, len(FORMATS))
        ),
        pytest.param("annotate in.jsonl", 0, marks=[pytest.mark.ray, pytest.mark.slow]),
    ],
)
def test_a_sample_with_every_part_gets_the_same_ids_and_reward_at_the_end(model, scoring, seed):
    rng = random.Random(seed)
    every_part = ["tools", "variables", "images"]
    mixes = [rng.sample(every_part, n) for n in (0, 1, 3, 2)]
    rows, prompts = zip(*(draw_row(rng, parts) for parts in mixes), strict=True)
    write_lines(Path("in.jsonl"), rows)
    options = f"--model {model} --images --dtype float32"
    scorer = OfflineScorer.load(EngineConfig(model=str(model), images=True, dtype="float32"))
    plain = PlainModel(model)
    image_id = plain.model.config.image_token_id
    rewards = [[one.reward for one in scorer.score(ask_of(row).conversations)] for row in rows]

    def check(written, place, index):
        row = rows[place]
        assert index != CUT_OFF
        shown = {"tools": row.get("tools"), **row.get("chat_template_kwargs", {})}
        expected = plain.encode(prompts[place] + row["responses"][index], **shown)
        [encoding] = scorer.encode([written])
        # Negative ids stand for an image's pixels.
        ids = [image_id if each < 0 else each for each in encoding.input_ids.tolist()]
        assert ids == expected["input_ids"][0].tolist()
        assert scorer.score([written])[0].reward == rewards[place][index]

    scored = f"scored.{FORMATS[seed]}"
    run(f"{scoring} {scored} {options}")
    for command in ("select", "select --form completion", "pairs"):
        for suffix in FORMATS:
            run(f"{command} {scored} out.{suffix}")
            written = [row.value for row in read_rows(f"out.{suffix}")]
            assert len(written) == len(rows)
            keys = ["chosen_index", "rejected_index"] if command == "pairs" else ["index"]
            for place, row in enumerate(written):
                for chat, key in zip(ask_of(row).conversations, keys, strict=True):
                    check(chat, place, int(row[key]))


@pytest.mark.parametrize("suffix", FORMATS)
def test_train_reads_the_ids_of_the_rows_that_its_pairs_came_from(model, suffix):
    rng = random.Random(0)
    rows = [draw_row(rng, parts)[0] for parts in ([], ["tools", "variables"], ["tools"])]
    write_lines(Path("in.jsonl"), [row | {"rewards": [1, 9, 0]} for row in rows])
    encoder = ChatEncoder.load(EngineConfig(model=str(model)))

    run(f"pairs in.jsonl pairs.{suffix}")

    for row, pair in zip(rows, stream_pairs(f"pairs.{suffix}", encoder), strict=True):
        best, _, worst = encoder.encode_all(ask_of(row).conversations)
        assert pair.chosen.input_ids.tolist() == best.input_ids.tolist()
        assert pair.rejected.input_ids.tolist() == worst.input_ids.tolist()


def read_episodes(shared_data):
    """Return tau-bench's episodes, with arguments as objects, and tools that fit the calls."""
    with gzip.open(shared_data / "episodes/tau-airline.jsonl.gz", "rt") as file:
        episodes = [one for one in map(json.loads, file) if one["task_id"] < N_TASKS]
    tools = {}
    for message in (message for episode in episodes for message in episode["traj"]):
        for function in (each["function"] for each in message.get("tool_calls") or ()):
            function["arguments"] = json.loads(function["arguments"])
            properties = {name: {"description": name} for name in function["arguments"]}
            tools[function["name"]] = define_tool(function["name"], properties)
    return episodes, list(tools.values())


@pytest.mark.slow
def test_real_episodes_reach_trls_dpo_trainer_as_they_were(shared_data, smallest_checkpoint):
    import datasets
    from trl import DPOConfig, DPOTrainer

    episodes, tools = read_episodes(shared_data)
    rows = [
        {"task": one["task_id"], "prompt": one["traj"][:1], "completion": one["traj"][1:]}
        | {"tools": tools}
        for one in episodes
    ]
    datasets.Dataset.from_list(rows, on_mixed_types="use_json").to_parquet("episodes.parquet")
    tokenizer = AutoTokenizer.from_pretrained(smallest_checkpoint)
    tokenizer = with_template(tokenizer, sources()["qwen2_5"])
    tokenizer.backend_tokenizer.post_processor = None
    tokenizer.save_pretrained("model")
    config = AutoConfig.from_pretrained(
        smallest_checkpoint, vocab_size=len(tokenizer), max_position_embeddings=2**16
    )
    AutoModelForSequenceClassification.from_config(config).save_pretrained("model")
    AutoModelForCausalLM.from_config(config).save_pretrained("policy")

    run("score episodes.parquet --model model --out scored.parquet")
    run("pairs scored.parquet pairs.parquet --groups task")
    run("score pairs.parquet --model model --out again.jsonl")
    pairs = datasets.Dataset.from_parquet("pairs.parquet", cache_dir="cache")
    settings = {"max_steps": 1, "per_device_train_batch_size": 1, "max_length": None}
    arguments = DPOConfig("out", use_cpu=True, bf16=False, report_to=[], **settings)
    trainer = DPOTrainer("policy", args=arguments, train_dataset=pairs, processing_class=tokenizer)

    rewards = [row.value["reward"] for row in read_rows("scored.parquet")]
    assert len(pairs) == len({row["task"] for row in rows})
    for pair, again in zip(trainer.train_dataset, read_lines(Path("again.jsonl")), strict=True):
        for side in ("chosen", "rejected"):
            place = pair[f"{side}_line"] - 1
            ids = tokenizer.apply_chat_template(episodes[place]["traj"], tools, return_dict=False)
            assert pair["prompt_ids"] + pair[f"{side}_ids"] == ids
            assert again[f"{side}_reward"] == rewards[place]
    assert trainer.train().global_step == 1
