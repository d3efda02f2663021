"""With `answer_only`, a model gets the ids of the chat without its reasoning."""

import json

import pytest
from click.testing import CliRunner
from trainers import reference

from cluster import ChatWithTools, EngineConfig, rewards_of
from cluster.cli import main
from cluster.data.response import parse_response
from cluster.data.sample import Sample
from cluster.data.turns import encode_samples
from cluster.encoding.encoder import ChatEncoder
from cluster.errors import ConfigError, IncompleteInput
from cluster.offline.manifest import claim

QUESTION = [{"role": "user", "content": "Add."}]
CHATML = "<|im_start|>user\nAdd.<|im_end|>\n<|im_start|>assistant\n"


def reply(content, **more):
    return [*QUESTION, {"role": "assistant", "content": content, **more}]


def template(chat, **options):
    return reference.load()[0].apply_chat_template(chat, return_dict=False, **options)


FORMS = {
    "messages": lambda text: reply(f"<think>{text}"),
    "with options": lambda text: ChatWithTools(reply(f"<think>{text}")),
    "separate": lambda text: reply(text.partition(">")[2], reasoning_content=text.split("<")[0]),
    "pair": lambda text: ("Add.", f"<think>{text}"),
    "pair of messages": lambda text: (QUESTION, f"<think>{text}"),
    "prefilled message": lambda text: (reply("<think>"), text),
    "prefilled prompt": lambda text: ("Add.\n<think>", text),
    "prefilled template": lambda text: (f"{CHATML}<think>\n", text),
    "policy's text": lambda text: f"{CHATML}<think>{text}<|im_end|>",
    "model's text": lambda text: template(reply(f"<think>{text}"), tokenize=False),
}


@pytest.fixture(scope="module")
def encoder():
    return ChatEncoder.load(EngineConfig(model="tiny", answer_only=True, max_tokens=64))


@pytest.mark.parametrize("form", FORMS)
@pytest.mark.parametrize("length", [1, 5000])
def test_every_form_gives_the_answers_ids_or_fails_inside_its_reasoning(encoder, form, length):
    thought = "Let me check. " * length
    finished = Sample.of(FORMS[form](f"{thought}</think>\n\n12"))
    answer, cut = encoder.encode_all([finished, FORMS[form](thought)])
    assert answer.input_ids.tolist() == template(reply("12"))
    assert rewards_of([cut] * 200, failed=-1.0) == [-1] * 200
    assert "ends in its reasoning" in cut.message
    for_rules = parse_response(finished, converter=encoder.converter)
    assert for_rules.reasoning == thought.strip()


def test_a_chat_that_ends_in_reasoning_without_text_has_no_answer(encoder):
    chat = [*reply("12")[:-1], {"type": "reasoning", "summary": []}]
    [cut] = encoder.encode_all([chat])
    assert cut.sample_fault
    assert "ends in its reasoning" in cut.message


def test_each_turn_loses_its_reasoning(encoder):
    chat = reply("<think>Hm.</think>11") + reply("<think>No.</think>12")
    [turns] = encode_samples(encoder, [Sample.of(chat, per_turn=True)])
    expected = [template(reply("11")), template(reply("11") + reply("12"))]
    assert [each.input_ids.tolist() for each in turns.encodings] == expected


def test_other_input_and_the_default_stay_as_they_are(encoder):
    default = ChatEncoder.load(EngineConfig(model="tiny", max_tokens=64))
    chat = reply("<think>Hm.</think>12")
    assert default.encode(chat).input_ids.tolist() == template(chat)
    for each in (("Use <think>x</think>.", "`<think>`"), ("Add.", ""), "plain", template(chat)):
        assert encoder.encode(each).input_ids.tolist() == default.encode(each).input_ids.tolist()
    assert encoder.fingerprint != default.fingerprint
    with pytest.raises(IncompleteInput, match="where its response starts"):
        encoder.encode("Add. Hm.</think>12")


def test_a_file_is_scored_by_its_answers_and_a_run_keeps_its_meaning(tmp_path):
    row = {"prompt": "Add.", "responses": ["12", "<think>Hm.</think>12"]}
    (tmp_path / "in.jsonl").write_text(json.dumps(row))
    words = f"score {tmp_path}/in.jsonl --out {tmp_path}/out.jsonl --answer-only --dtype float32"
    words += " --model tiny"
    assert CliRunner().invoke(main, words).exit_code == 0
    expected = reference.score({"input": "user\nAdd.\nassistant\n", "output": "12"})
    rewards = json.loads((tmp_path / "out.jsonl").read_text())["rewards"]
    assert rewards == pytest.approx([expected] * 2, abs=1e-4)
    claim(tmp_path, {"engine": {"model": "tiny"}})  # as an earlier release wrote it
    with pytest.raises(ConfigError, match="answer_only"):
        claim(tmp_path, {"engine": EngineConfig(model="tiny", answer_only=True)})
