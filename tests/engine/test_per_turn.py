"""Per-turn rewards equal what plain Transformers computes for each prefix."""

import json
import shutil
from unittest.mock import patch

import pytest
import torch
from click.testing import CliRunner
from transformers import AutoModelForSequenceClassification, AutoTokenizer

from cluster import ChatWithTools, EngineConfig, OfflineScorer
from cluster.cli import main
from cluster.encoding.encoder import ChatEncoder
from cluster.engine.engine import Engine
from cluster.errors import InvalidInput, TooLong

ROLES = ["system", "user", "assistant", "user", "assistant", "assistant", "user", "assistant"]
EPISODE = [{"role": role, "content": f"Hm {i}. | It is {i * 7}."} for i, role in enumerate(ROLES)]
ENDS = [3, 5, 6, 8]
REWRITING = (
    "{{ bos_token }}{{ preamble }}{% for m in messages %}"
    "<|start_header_id|>{{ m['role'] }}<|end_header_id|>\n\n"
    "{{ m['content'] if loop.last else m['content'].split('| ')[-1] }}<|eot_id|>{% endfor %}"
)
"""Like a reasoning model's template, it keeps the reasoning of the last turn only."""


def load(folder, **options):
    return OfflineScorer.load(EngineConfig(model=str(folder), dtype="float32", **options))


def reference(folder, chats, **variables):
    tokenizer = AutoTokenizer.from_pretrained(folder)
    model = AutoModelForSequenceClassification.from_pretrained(folder, dtype=torch.float32)
    texts = [tokenizer.apply_chat_template(chat, tokenize=False, **variables) for chat in chats]
    inputs = [tokenizer(t.removeprefix(tokenizer.bos_token), return_tensors="pt") for t in texts]
    with torch.no_grad():
        return pytest.approx([model(**each).logits.item() for each in inputs], abs=1e-4)


@pytest.fixture(scope="module")
def scorer(random_checkpoint):
    return load(random_checkpoint)


def test_all_turns_are_scored_in_one_engine_call(scorer, random_checkpoint):
    prefixes = [EPISODE[:end] for end in ENDS]
    with patch.object(Engine, "score", autospec=True, side_effect=Engine.score) as engine_score:
        whole, unanswered = scorer.score([EPISODE, EPISODE[:7]], per_turn=True)
    assert engine_score.call_count == 1
    assert list(whole.turn_rewards) == reference(random_checkpoint, prefixes)
    assert list(whole.turn_rewards) == [scorer.score([chat])[0].reward for chat in prefixes]
    assert unanswered.turn_rewards == whole.turn_rewards[:3]
    assert [whole.reward, unanswered.reward] == reference(random_checkpoint, [EPISODE, EPISODE[:7]])


def test_a_template_may_rewrite_earlier_turns(random_checkpoint, tmp_path):
    folder = shutil.copytree(random_checkpoint, tmp_path / "model")
    tokenizer = AutoTokenizer.from_pretrained(folder)
    tokenizer.chat_template = REWRITING
    tokenizer.save_pretrained(folder)
    variables = {"preamble": "Be brief."}
    [score] = load(folder).score([ChatWithTools(EPISODE, (), variables)], per_turn=True)
    prefixes = [EPISODE[:end] for end in ENDS]
    assert list(score.turn_rewards) == reference(folder, prefixes, **variables)


def test_items_without_known_turns_are_errors(scorer):
    templated = "<|im_start|>user\nHi<|im_end|>\n<|im_start|>assistant\n"
    items = ["text", [7, 8], EPISODE[:2], EPISODE * 100, (templated, "Yes")]
    *errors, score = scorer.score(items, per_turn=True)
    assert [(type(error), error.item) for error in errors] == [
        *((InvalidInput, i) for i in range(3)),
        (TooLong, 3),
    ]
    assert all("send messages" in error.message for error in errors[:2])
    assert "no assistant turn" in errors[2].message
    assert score.turn_rewards == (score.reward,)


def test_text_has_the_turns_of_its_messages(scorer, random_checkpoint):
    chat = [{"role": ("user", "assistant")[i % 2], "content": f"Turn {i}."} for i in range(6)]
    own = AutoTokenizer.from_pretrained(random_checkpoint).apply_chat_template(chat, tokenize=False)
    chatml = "".join(f"<|im_start|>{m['role']}\n{m['content']}<|im_end|>\n" for m in chat)
    pair = chatml[: chatml.index("Turn 5")], "Turn 5.<|im_end|>"
    expected = reference(random_checkpoint, [chat[:n] for n in (2, 4, 6)])
    scores = scorer.score([own, chatml, pair], per_turn=True)
    assert [score.turn_rewards for score in scores] == [expected] * 3


def test_a_huge_expansion_is_rejected_before_its_prefixes_are_encoded(random_checkpoint):
    scorer = load(random_checkpoint, truncate="left")
    with patch.object(ChatEncoder, "encode_prefixes") as encode:
        [error] = scorer.score([EPISODE[1:3] * 1000], per_turn=True)
    assert type(error) is TooLong
    assert encode.call_count == 0
    assert "1000 assistant turns" in error.message


def test_the_score_command_writes_the_rewards_of_the_turns(random_checkpoint):
    rows = [{"messages": EPISODE}, {"prompt": EPISODE[:4], "responses": ["a", "b"]}]
    command = f"score - --model {random_checkpoint} --dtype float32 --per-turn"
    done = CliRunner().invoke(main, command, input="\n".join(map(json.dumps, rows)))
    episode, group = map(json.loads, done.stdout.splitlines())
    assert episode["reward_turns"] == reference(random_checkpoint, [EPISODE[:n] for n in ENDS])
    assert group["reward_turns"] == [[episode["reward_turns"][0], r] for r in group["rewards"]]
