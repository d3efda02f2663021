"""A hosted judge's label is read where its chat template writes an answer, or it is rejected."""

import pytest
import torch
from support.hosted import HostedJudge
from support.public_templates import answer, on_day, sources, user, with_template
from support.scoring import load_engine
from support.vocabularies import SMOLLM2
from transformers import LlamaConfig, LlamaForCausalLM

from cluster import ClusterConfig
from cluster.config.loader import parse_config
from cluster.data.judge_input import JudgeInput
from cluster.encoding.encoder import ChatEncoder
from cluster.errors import ConfigError
from cluster.rewards.validation import find_reward_problems

YES_NO = {"Yes": 1, "No": 0}
ASKED = [user("Is Rome a city?")]


@on_day()
def find_answer(tokenizer, labels):
    """Return the ids before the token at which the template's answers differ, and those tokens."""
    options = {"return_dict": False, "enable_thinking": False}
    one, other = (tokenizer.apply_chat_template([*ASKED, answer(x)], **options) for x in labels)
    at = next(i for i, (a, b) in enumerate(zip(one, other, strict=False)) if a != b)
    return one[:at], [one[at], other[at]]


def place(tokenizer, labels, prefill=""):
    encoder = ChatEncoder(tokenizer, len(tokenizer), 1000, "template")
    prefill, tokens = encoder.place_labels(JudgeInput(ASKED, prefill=prefill), labels)
    ids = encoder.encode(JudgeInput(ASKED, prefill=prefill)).input_ids.tolist()
    return ids, tokenizer.convert_tokens_to_ids(tokens)


@pytest.mark.slow
@pytest.mark.parametrize(
    ("name", "template"),
    [
        *(("smollm2", t) for t in ("gptoss", "muse_glimmer", "glm4moe", "mistral")),
        ("llama3", "qwen3_thinking_2507"),
        ("t5", "mistral"),
        ("t5", "gptoss"),
    ],
)
def test_labels_are_where_the_template_writes_an_answer(vocabularies, name, template):
    tokenizer = with_template(vocabularies[name], sources()[template])
    tokenizer.bos_token = tokenizer.bos_token or tokenizer.eos_token
    for labels in (["Yes", "No"], ["1", "2"]):
        assert place(tokenizer, labels) == find_answer(tokenizer, labels)


@pytest.mark.parametrize("template", ["deepseek_r1_distill", "olmo3_think"])
def test_open_reasoning_is_rejected_until_the_prefill_closes_it(vocabularies, template):
    tokenizer = with_template(vocabularies["smollm2"], sources()[template])
    with pytest.raises(ConfigError, match=r"close the reasoning in judge\.prefill"):
        place(tokenizer, ["Yes", "No"])
    ids, _ = place(tokenizer, ["Yes", "No"], "\n</think>\n")
    assert tokenizer.decode(ids).endswith("\n</think>\n")


@pytest.mark.parametrize(
    ("template", "prefill", "ending"),
    [
        ("qwen3_instruct_2507_v2", "", "assistant\n"),
        ("gptoss", "Verdict:", "assistant<|channel|>final<|message|>Verdict:"),
        ("gptoss", "<|channel|>final<|message|>", "assistant<|channel|>final<|message|>"),
        ("qwen3_thinking_2507", "</think>\n", "<think>\n</think>\n"),
    ],
)
def test_nothing_is_written_twice_or_needlessly(vocabularies, template, prefill, ending):
    tokenizer = with_template(vocabularies["smollm2"], sources()[template])
    assert tokenizer.decode(place(tokenizer, ["Yes", "No"], prefill)[0]).endswith(ending)


async def test_a_sentencepiece_judge_gives_the_verdict_of_transformers(vocabularies, tmp_path):
    tokenizer = with_template(vocabularies["t5"], sources()["mistral"])
    tokenizer.bos_token = "<pad>"
    torch.manual_seed(0)
    sizes = {"hidden_size": 32, "intermediate_size": 32, "num_hidden_layers": 1}
    config = LlamaConfig(
        vocab_size=len(tokenizer), **sizes, num_attention_heads=1, initializer_range=0.2
    )
    model = LlamaForCausalLM(config)
    model.save_pretrained(tmp_path)
    tokenizer.save_pretrained(tmp_path)

    engine = load_engine(tmp_path, head="judge", dtype="float32")
    judge = HostedJudge(engine, prompt="Is {{ response }} a city?", labels=YES_NO)
    [found] = await judge.score([("A city?", "Rome")])

    ids, labels = find_answer(tokenizer, YES_NO)
    assert tokenizer.convert_ids_to_tokens(labels) == ["▁Yes", "▁No"]
    expected = model(torch.tensor([ids])).logits[0, -1, labels].softmax(0)[0].item()
    assert found.value == pytest.approx(expected, abs=1e-5)


@pytest.mark.hub
@pytest.mark.slow
async def test_the_label_mass_is_checked_at_startup(hub_model, caplog):
    engine = load_engine(hub_model(SMOLLM2), head="judge", dtype="float32")
    ask = {"prompt": "Is {{ response }} right? Reply with Yes or No."}
    await HostedJudge(engine, **ask, labels=YES_NO).backend.check()
    judge = HostedJudge(engine, **ask, labels={"1": 1, "0": 0}, prefill="7 + 5 =")
    with pytest.raises(ConfigError, match=r"1, 0 get 0\.00 .* token is ' '.*judge\.prefill"):
        await judge.backend.check()
    assert (await judge.score([("Hi", "a")]))[0].code == "config_error"
    await HostedJudge(engine, **ask, labels={"D": 1, "E": 0}).backend.check()
    assert "D, E get 0.0" in caplog.text


def test_a_judge_s_head_is_no_reward_model():
    config = {"engine": {"head": "judge"}, "rewards": {"quality": {"model": True}}}
    [problem] = find_reward_problems(parse_config(ClusterConfig, config))
    assert problem.startswith("rewards.quality: a model with `head: judge`")
