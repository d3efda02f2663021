"""RAFT, DPO and PPO score and train on what a reasoning policy wrote."""

import json
from functools import cache
from itertools import cycle
from pathlib import Path
from types import SimpleNamespace
from unittest.mock import Mock, patch

import pytest
import torch
from support.groups import read_lines, write_lines
from support.judge_server import judge_server, said
from support.public_templates import answer, on_day, sources, user, with_template
from transformers import AutoTokenizer, LlamaConfig, LlamaForCausalLM

from cluster import EngineConfig, OfflineScorer, train_dpo, train_raft
from cluster.checkpoint import locate
from cluster.config.loader import parse_config
from cluster.errors import ConfigError
from cluster.integrations.verl import RewardManager
from cluster.rlhf.config import DpoRun, RaftRun, Sampling
from cluster.rlhf.iterative import loop_run
from cluster.rlhf.policy import Policy
from cluster.rlhf.ppo.rollouts import RolloutWorker

PROMPT = [user("How many legs?")]
WIDTH = 8
POLICIES = {  # The text before and after the reasoning, and the end of the turn.
    "qwen3": ("<think>\n", "\n</think>\n\n", "<|im_end|>"),
    "qwen3_5_think": ("", "\n</think>\n\n", "<|im_end|>"),
    "deepseek_r1_distill": ("", "</think>", "<｜end▁of▁sentence｜>"),
    "mistral_medium_3_5": ("[THINK]", "[/THINK]", "</s>"),
    "gemma4": ("<|channel>thought\n", "<channel|>", "<turn|>"),
    "gptoss": (
        "<|channel|>analysis<|message|>",
        "<|end|><|start|>assistant<|channel|>final<|message|>",
        "<|return|>",
    ),
}
each_policy = pytest.mark.parametrize("name", POLICIES)
each_policy_slowly = pytest.mark.parametrize(
    "name", [pytest.param(n, marks=() if n == "gemma4" else pytest.mark.slow) for n in POLICIES]
)


@pytest.fixture(autouse=True)
def _in_an_empty_folder(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)


def save_policy(name):
    tokenizer = with_template(AutoTokenizer.from_pretrained(locate("tiny")), sources()[name])
    tokenizer.add_special_tokens({"eos_token": POLICIES[name][2]})
    sizes = {"hidden_size": WIDTH, "intermediate_size": 8, "num_attention_heads": 1}
    ids = {"vocab_size": len(tokenizer), "eos_token_id": tokenizer.eos_token_id}
    torch.manual_seed(0)
    LlamaForCausalLM(LlamaConfig(num_hidden_layers=1, **sizes, **ids)).save_pretrained("policy")
    tokenizer.save_pretrained("policy")
    return tokenizer


def write(name, final=None):
    """Return a response without its stop token. Its reasoning is closed if it has an answer."""
    opening, closing, _ = POLICIES[name]
    return f"{opening}Eight each." + (closing + final if final else "")


@cache
def load_scorer(answer_only):
    return OfflineScorer.load(EngineConfig(model="tiny", device="cpu", answer_only=answer_only))


def rate(final):
    [score] = load_scorer(False).score([[*PROMPT, answer(final)]])
    return score.reward


def read_as_verl(tokenizer, ids):
    seen = tokenizer.apply_chat_template(PROMPT, add_generation_prompt=True, return_dict=False)
    batch = {"prompts": torch.tensor(seen), "responses": torch.tensor(ids)}
    row = {"raw_prompt": PROMPT, "prompt_len": len(seen), "response_len": len(ids)}
    item = SimpleNamespace(batch=batch, non_tensor_batch=row | {"__num_turns__": 2})
    return RewardManager({"reward": {}}, tokenizer)._read_rollout(item).chat


@each_policy
@pytest.mark.parametrize("kind", ["finished", "cut off", "never closed"])
def test_a_ppo_rollout_is_read_as_under_verl(name, kind):
    def generate(_module, prompts, **_):
        return torch.cat([prompts, torch.tensor([ids])], 1)

    tokenizer = save_policy(name)
    text = write(name, "Many." if kind == "finished" else None)
    ending = "" if kind == "cut off" else tokenizer.eos_token
    ids = tokenizer.encode(text + ending, add_special_tokens=False)
    worker = RolloutWorker("policy", threads=torch.get_num_threads())

    with patch.object(LlamaForCausalLM, "generate", generate):
        [rollout], [chat] = worker.rollouts({}, None, [PROMPT], Sampling(n=1), 0)

    assert rollout.finished == (kind != "cut off")
    assert chat == read_as_verl(tokenizer, ids)
    [result] = load_scorer(True).score([chat])
    if kind == "finished":
        assert result.reward == rate("Many.")
    else:
        assert "ends in its reasoning" in result.message


@pytest.fixture
def server():
    with judge_server() as server:
        yield server


@pytest.fixture
def train(server, monkeypatch):
    """Return a function that runs one stage, and returns it with the sequences trained on."""
    monkeypatch.setattr(loop_run, "draw", Mock())
    write_lines(Path("prompts.jsonl"), [{"prompt": PROMPT}])
    write_lines(Path("held.jsonl"), [{"prompt": "Hi"}])

    def train(command="raft", answer_only=True, say=print, **changes):
        def record(module, arguments):
            if isinstance(module, torch.nn.Embedding) and module.embedding_dim == WIDTH:
                sequences.extend(arguments[0].tolist())

        sequences = []
        files = {"prompts": "prompts.jsonl", "evaluation": "held.jsonl", "out": "out"}
        values = files | {"policy": "policy", "device": "cpu", "control": False}
        values["reward"] = {"model": "tiny", "device": "cpu", "answer_only": answer_only}
        values["generation"] = {"url": server.url, "concurrency": 1}
        values[command] = {"stages": 1, "prompts": 1, "sampling": {"n": 4, "max_new_tokens": 40}}
        run, config = (train_raft, RaftRun) if command == "raft" else (train_dpo, DpoRun)
        with torch.nn.modules.module.register_module_forward_pre_hook(record):
            run(parse_config(config, values | changes), say=say)
        return json.loads(Path("out/curve.json").read_text())[command][1], sequences

    return train


def reply_in_turn(name, held_out=None):
    """Return a server that sends a cut-off, a never-closed and two finished responses."""
    texts = [write(name), write(name), write(name, "Very many."), write(name, "Go away.")]
    replies = cycle(zip(texts, ["length", "stop", "stop", "stop"], strict=True))

    def reply(asked):
        assert asked["skip_special_tokens"] is False
        text, reason = next(replies) if asked["messages"] == PROMPT else (held_out, "stop")
        return said(text or texts[2], finish_reason=reason)

    return reply


@on_day()
def assert_trained_on(sequences, tokenizer, text):
    seen = tokenizer.apply_chat_template(PROMPT, add_generation_prompt=True, return_dict=False)
    ids = seen + tokenizer.encode(text + tokenizer.eos_token, add_special_tokens=False)
    assert ids in [sequence[: len(ids)] for sequence in sequences]


@pytest.mark.thorough
@each_policy_slowly
@pytest.mark.parametrize("trainer", ["built-in", "sft", "dpo"])
def test_answers_are_rated_and_whole_responses_are_trained_on(train, server, name, trainer):
    tokenizer = save_policy(name)
    server.replies = [reply_in_turn(name)]
    command = "dpo" if trainer == "dpo" else "raft"
    changes = {"trainer": {"processes": 1, "dtype": "float32"}} if trainer == "sft" else {}

    stage, sequences = train(command, **changes)

    worst, best = sorted(["Very many.", "Go away."], key=rate)
    assert (stage["n_unfinished"], stage["n_failed"]) == (1, 1)
    assert stage["kept"] == pytest.approx(rate(best))
    for final in (best, worst) if trainer == "dpo" else (best,):
        assert_trained_on(sequences, tokenizer, write(name, final))


@pytest.mark.thorough
@each_policy_slowly
def test_without_answer_only_the_saved_samples_have_the_rewards_of_annotate(train, server, name):
    save_policy(name)
    server.replies = [reply_in_turn(name)]

    train(answer_only=False)

    [row] = read_lines(Path("out/raft/stage-001/samples.jsonl"))
    scores = load_scorer(False).score([(PROMPT, text) for text in row["responses"]])
    assert len(scores) == 3
    assert row["rewards"] == pytest.approx([score.reward for score in scores])
    assert row["responses"][0].startswith(POLICIES[name][0] or "<think>")


@pytest.mark.thorough
def test_an_evaluation_without_any_answer_does_not_end_the_run(train, server):
    save_policy("gemma4")
    server.replies = [reply_in_turn("gemma4", held_out=write("gemma4"))]
    stage, _ = train()
    assert (stage["evaluation"], stage["n_evaluated"], stage["n_kept"]) == (None, 0, 1)


@pytest.mark.thorough
@each_policy_slowly
def test_reasoning_that_a_server_separates_is_put_back(train, server, name):
    tokenizer = save_policy(name)
    message = {"content": "Very many.", "reasoning": "Eight each."}
    server.replies = [{"choices": [{"message": message, "finish_reason": "stop"}]}]
    _, sequences = train()
    assert_trained_on(sequences, tokenizer, write(name, "Very many."))


def test_a_server_that_cannot_return_reasoning_tokens_is_refused(train, server):
    save_policy("gemma4")
    rejection = (422, "unexpected field skip_special_tokens", {})
    stripped = said("thought\nEight each.Very many.", finish_reason="stop")
    server.replies = [lambda asked: rejection if "skip_special_tokens" in asked else stripped]
    with pytest.raises(ConfigError, match=r"set `generation\.command`"):
        train()


@pytest.mark.thorough
@pytest.mark.parametrize(("name", "is_kept"), [("qwen3", True), ("mistral_medium_3_5", False)])
def test_responses_stored_without_special_tokens_are_kept_unless_they_need_them(
    train, server, name, is_kept
):
    def interrupt(line):
        if "training on" in line:
            raise KeyboardInterrupt

    save_policy(name)
    server.replies = [reply_in_turn(name)]
    with pytest.raises(KeyboardInterrupt):
        train(say=interrupt)
    Path("out/raft/unfinished-001/scored.jsonl").unlink()
    write_lines(Path("out/raft/unfinished-001/generated.jsonl"), [{"responses": [["Old.", True]]}])

    train()

    [row] = read_lines(Path("out/raft/stage-001/samples.jsonl"))
    assert (row["responses"] == ["Old."]) == is_kept


def test_a_spelled_stop_token_is_not_trained_as_the_end_of_the_turn():
    tokenizer = save_policy("mistral_medium_3_5")
    text = "[THINK]It ends in </s>.[/THINK]Yes."
    example = Policy.load("policy").encode(PROMPT, text)
    ids = example.input_ids[example.prompt_len :].tolist()
    assert tokenizer.decode(ids) == f"{text}</s>"
    assert ids.count(tokenizer.eos_token_id) == 1
