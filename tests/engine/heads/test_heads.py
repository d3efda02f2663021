"""Custom reward heads: each model family gets its published input and reward formula."""

import json
import pickle
import re
from functools import cache, partial
from pathlib import Path

import pytest
import torch
from safetensors.torch import load_file, save_file
from support import heads
from support.bad_gpu import compute_answers
from support.checkpoints import edit_config, edit_weights, save_adapter
from support.heads import CHATS, FAMILIES, PLAIN, QUESTION, STEP_ID, SUMMARY, published, save_family
from support.public_templates import answer, system, user
from support.scoring import alone, load_engine, rewards
from transformers import AutoModelForCausalLM, PreTrainedTokenizerFast

from cluster import EngineConfig, OfflineScorer, verify
from cluster.doctor import model_checks
from cluster.errors import InvalidInput, ModelRefused
from cluster.rlhf.config import TrainConfig
from cluster.rlhf.training.model import load_starting_model
from cluster.serving.protocol import BatchResult
from cluster.types import EncodedBatch

PRMS = QWEN, RLHFLOW, SKYWORK = "Qwen2.5-Math-PRM", "RLHFlow's PRM", "Skywork-o1-Open-PRM"
TRL = "LLaMA-Factory, TRL"
OPENRLHF = "OpenRLHF, normalised"
INTERNLM2 = "InternLM2-Reward"
CHAT = [QUESTION, answer("It is 36.")]


@pytest.fixture(scope="module")
def save(tmp_path_factory, random_checkpoint):
    def save(family):
        return save_family(tmp_path_factory.mktemp("head") / "a model", random_checkpoint, family)

    return save


@pytest.fixture(scope="module")
def saved(save):
    return cache(lambda name: save(FAMILIES[name]))


@pytest.fixture(scope="module")
def model(saved):
    """Return a cached loader of a family's scorer and its Transformers tokenizer."""

    @cache
    def load(name, **settings):
        engine = load_engine(saved(name), head=FAMILIES[name].named, **settings)
        return OfflineScorer(engine), PreTrainedTokenizerFast.from_pretrained(saved(name))

    return load


def assert_scores_as(family, folder, original=None, body=None, **settings):
    engine = load_engine(folder, dtype="float32", head=family.named, **settings)
    encodings = engine.encoder.encode_all(CHATS)
    expected = published(original or folder, family, encodings, body)
    assert rewards(engine, encodings) == pytest.approx(expected, abs=2e-4)
    assert len(set(compute_answers(engine))) > 1


def encode_ids(scorer, *conversations):
    return [encoding.input_ids.tolist() for encoding in scorer.encode(list(conversations))]


@pytest.mark.thorough
@pytest.mark.parametrize("numerics", ["reference", "invariant", "fast"])
@pytest.mark.parametrize("name", FAMILIES)
def test_a_family_scores_by_its_published_formula(saved, name, numerics):
    assert_scores_as(FAMILIES[name], saved(name), numerics=numerics)


@pytest.mark.parametrize("named", [None, "armorm"])
def test_armorm_uses_the_gating_temperature_of_its_config(save, named):
    formula = partial(FAMILIES["ArmoRM"].formula, temperature=1)
    family = FAMILIES["ArmoRM"]._replace(
        formula=formula, named=named, fields={"gating_temperature": 1}
    )
    assert_scores_as(family, save(family))


@pytest.mark.slow
@pytest.mark.parametrize("name", [*PRMS, TRL, "ArmoRM", "Athene"])
def test_a_family_passes_verify(saved, name):
    config = EngineConfig(model=str(saved(name)), numerics="reference", head=FAMILIES[name].named)
    assert verify(config).passed


@pytest.mark.thorough
@pytest.mark.parametrize("name", [*PRMS, INTERNLM2, "INF-ORM", "Qwen3-Reranker", "ArmoRM"])
def test_rewards_are_batch_invariant_with_and_without_the_prefix_cache(saved, name):
    engine = load_engine(saved(name), head=FAMILIES[name].named, min_shared_tokens=1)
    encodings = engine.encoder.encode_all(CHATS)
    together = rewards(engine, encodings)
    hits = engine.prompt_stats.hits
    assert alone(engine, encodings) == together
    assert engine.prompt_stats.hits > hits
    engine.prefix_cache.clear()
    assert alone(engine, encodings[::-1]) == together[::-1]


def test_a_score_names_its_objectives(saved, model):
    scorer, _ = model("ArmoRM", dtype="float32")
    ungated = FAMILIES["ArmoRM"]._replace(formula=heads.row("regression_layer"))
    [expected] = published(saved("ArmoRM"), ungated, scorer.encode([CHAT]))
    names, values = zip(*scorer.score([CHAT])[0].objectives.items(), strict=True)
    assert names[0] == "helpsteer-helpfulness"
    assert names[-1] == "code-readability"
    assert values == pytest.approx(expected, abs=1e-4)


def test_each_step_of_the_last_response_has_its_text_position_and_reward(saved, model):
    scorer, _ = model(QWEN, dtype="float32")
    chat = [system("End each step with <extra_0>."), *CHATS[0], *CHATS[1]]
    [encoding] = scorer.encode([chat])
    [score] = scorer.score([chat])
    [expected] = published(saved(QWEN), FAMILIES[QWEN]._replace(formula=heads.steps), [encoding])
    assert [step.text for step in score.steps] == ["12 is a dozen.", "It is 36."]
    assert {encoding.input_ids[step.position] for step in score.steps} == {STEP_ID}
    assert [step.reward for step in score.steps] == pytest.approx(expected[-2:], abs=1e-4)
    assert score.reward == min(step.reward for step in score.steps)


def test_the_position_of_a_step_counts_the_callers_left_padding(saved, model):
    scorer, _ = model(QWEN, dtype="float32")
    pad_id = PreTrainedTokenizerFast.from_pretrained(saved(QWEN)).pad_token_id
    ids = scorer.encode([CHATS[1]])[0].input_ids.tolist()
    padded = [pad_id] * 5 + ids
    encodings = scorer.encode([ids, padded])
    on_replica = scorer.score_encoded(EncodedBatch.from_encodings(encodings).encodings())
    served = BatchResult.from_scores(on_replica).to_scores(encodings)

    for plain, shifted in (scorer.score([ids, padded]), served):
        assert {padded[step.position] for step in shifted.steps} == {STEP_ID}
        assert [step.text for step in shifted.steps] == [step.text for step in plain.steps]


def test_the_recipe_for_paragraphs_gives_the_reward_of_marked_steps(saved, model):
    recipe = Path(__file__).parents[3] / "ops/examples/paragraph_steps.yaml"
    by_paragraphs = OfflineScorer(load_engine(saved(QWEN), head=str(recipe), dtype="float32"))
    [found] = by_paragraphs.score([[QUESTION, answer("12 is a dozen.\n\nIt is 36.")]])
    marked = answer("12 is a dozen.<extra_0>It is 36.<extra_0>")
    [expected] = model(QWEN, dtype="float32")[0].score([[QUESTION, marked]])
    assert (found.reward, found.steps) == (expected.reward, expected.steps)


def test_rlhflow_gets_a_turn_for_each_step(model):
    scorer, tokenizer = model(RLHFLOW, numerics="reference")  # Avoids prefix sharing.
    chat = [system("Add up.\n\n+"), user("Is it 3?\n\n+"), answer("1 and 2.\n\n + \n\nSo:\nyes.")]
    stepped = chat[:1]
    for step in ("Is it 3?\n\n+ 1 and 2.", "+", "So:\nyes."):
        stepped += [user(step), answer("+")]
    ids = tokenizer.apply_chat_template(stepped).input_ids
    assert (
        encode_ids(scorer, chat, tokenizer.apply_chat_template(chat, tokenize=False)) == [ids] * 2
    )
    score, score_from_ids = scorer.score([chat, ids])
    assert [step.text for step in score.steps] == ["1 and 2.", "+", "So:\nyes."]
    assert tokenizer.decode([ids[step.position + 1] for step in score.steps]) == "+++"
    assert score.reward == score_from_ids.reward


def test_skywork_gets_each_line_tokenized_by_itself(model):
    scorer, tokenizer = model(SKYWORK)
    question = "Is it 3?\n\nSay. "
    response = "1 and 2.\n\n So:\nyes <|eot_id|>."
    pair = (question, response)

    as_text = {"add_special_tokens": False, "split_special_tokens": True}
    ids = tokenizer.encode(f"{question}\n")
    ends = []
    for line in response.split("\n"):
        ids += tokenizer.encode(line, **as_text) + tokenizer.encode("\n", **as_text)
        ends.append(len(ids) - 1)

    chatml = (
        f"<|im_start|>user\n{question}<|im_end|>\n<|im_start|>assistant\n{response}<|im_end|>\n"
    )
    assert encode_ids(scorer, pair, chatml) == [ids] * 2

    sent = pickle.dumps(EncodedBatch.from_encodings(scorer.encode([pair])))
    [score] = scorer.score_encoded(pickle.loads(sent).encodings())
    assert [step.position for step in score.steps] == ends
    assert [step.text for step in score.steps] == ["1 and 2.", "", "So:", "yes <|eot_id|>."]
    assert score.reward == min(step.reward for step in score.steps)


def test_internlm2_gets_its_reward_token_appended_once(model):
    scorer, tokenizer = model(INTERNLM2)
    ids = [*tokenizer.apply_chat_template(CHAT).input_ids, STEP_ID]
    text = tokenizer.apply_chat_template(CHAT, tokenize=False)
    assert encode_ids(scorer, CHAT, text, f"{text}<extra_0>", ids) == [ids] * 4


@pytest.mark.parametrize("task", [None, "Find sums."])
def test_a_reranker_gets_the_query_and_document_in_its_prompt_format(model, task):
    scorer, tokenizer = model("Qwen3-Reranker")
    default = "Given a web search query, retrieve relevant passages that answer the query"
    chat = [*([system(task)] if task else []), user("12*3?"), answer("  36, as\nknown.\n")]
    parts = [
        "<|im_start|>system\nJudge whether the Document meets the requirements based on the Query "
        'and the Instruct provided. Note that the answer can only be "yes" or "no".<|im_end|>\n'
        "<|im_start|>user\n",
        f"<Instruct>: {task or default}\n<Query>: 12*3?\n<Document>:   36, as\nknown.\n",
        "<|im_end|>\n<|im_start|>assistant\n<think>\n\n</think>\n\n",
    ]
    ids = sum(tokenizer(parts, add_special_tokens=False).input_ids, [tokenizer.bos_token_id])
    assert encode_ids(scorer, chat, "".join(parts)) == [ids] * 2
    assert tokenizer.decode(ids[: scorer.encode([chat])[0].prompt_len]).endswith("<Document>:")


def test_worldpm_always_gets_a_system_message_and_skywork_v2_never(model):
    terse = [system("Be terse."), *CHAT]
    empty = [system(""), *CHAT]
    for name, seen in {"WorldPM": [empty, terse], "Skywork-Reward-V2": [CHAT, CHAT]}.items():
        scorer, tokenizer = model(name)
        assert encode_ids(scorer, CHAT, terse) == tokenizer.apply_chat_template(seen).input_ids


@pytest.mark.thorough
@pytest.mark.parametrize(
    ("name", "conversation", "reason"),
    [
        (QWEN, CHATS[0] + CHAT, "end each step with '<extra_0>'"),
        (RLHFLOW, [QUESTION], "no assistant turn"),
        (RLHFLOW, CHAT * 2, "one answer to one question"),
        (RLHFLOW, [QUESTION, answer("+")], "send the answer itself"),
        (RLHFLOW, "It is 36.", "send messages, not token ids"),
        (SKYWORK, "What is 12*3?\n36.\n", "send messages"),
        (SKYWORK, [system("Hi"), *CHAT], "no system messages"),
        (SKYWORK, CHAT * 2, "one answer to one question"),
        (INTERNLM2, [1, 2, 3], f"reads the token {STEP_ID}, which is not in the conversation"),
        ("ArmoRM", ("Hi", "36 " * 100), "conversation was truncated; increase max_tokens"),
    ],
)
def test_a_chat_without_the_tokens_that_the_head_reads_gets_an_error(
    model, name, conversation, reason
):
    scorer, _ = model(name, max_tokens=100, truncate="left")
    good, bad = scorer.score([CHATS[0], conversation])
    assert type(good.reward) is float
    assert type(bad) is InvalidInput
    assert bad.item == 1
    assert reason in bad.message


def test_doctor_describes_the_head(saved):
    checks = {each.name: each for each in model_checks(EngineConfig(model=str(saved("URM"))))}
    gate = "weights.fc.0, weights.fc.2, weights.fc.4"
    description = f"a custom head (layers score, weighted by {gate}, read at the last token)"
    assert description in checks["config"].found
    assert checks["weights"].state == "ok"


@pytest.mark.parametrize(
    ("fields", "reason"),
    [
        ({}, "without a reward head.*`nemotron`"),
        ({"id2label": ..., "label2id": ...}, "only lm_head.weight. If .* --head"),
    ],
)
def test_a_language_model_is_rejected_unless_a_head_selects_its_logits(save, fields, reason):
    folder = save(PLAIN._replace(fields=fields))
    with pytest.raises(ModelRefused, match=reason):
        load_engine(folder)
    assert_scores_as(FAMILIES["Nemotron-Reward"], folder)


def test_a_known_head_in_a_checkpoint_with_custom_code_is_rejected(save):
    with pytest.raises(ModelRefused, match="Python code from the checkpoint"):
        load_engine(save(FAMILIES[TRL]._replace(fields={"auto_map": {"AutoModel": "own.Model"}})))


def test_internlm2_without_tokenizer_json_is_rejected_with_a_remedy(save):
    folder = save(FAMILIES[INTERNLM2])
    (folder / "tokenizer.json").unlink()
    with pytest.raises(ModelRefused, match=r"no tokenizer\.json.*with transformers 4"):
        load_engine(folder, trust_remote_code=True)


def test_openrlhf_normalises_only_if_its_config_enables_it(save):
    folder = save(FAMILIES[OPENRLHF])
    edit_weights(folder, lambda weights: weights.pop("lm_head.weight"))
    edit_config(folder, normalize_reward=False)  # as its trainer saves it, with mean and std
    assert_scores_as(FAMILIES[OPENRLHF]._replace(formula=heads.row("value_head")), folder)


def score_chats(folder):
    return [score.reward for score in OfflineScorer(load_engine(folder)).score(CHATS)]


@pytest.mark.thorough
@pytest.mark.parametrize(
    ("wrapper", "body"),
    [("", "rwtransformer."), ("", "transformer."), ("", ""), ("_orig_mod.module.", "model.")],
)
def test_a_backbone_saved_under_a_trainers_prefix_loads(save, saved, wrapper, body):
    plain = saved("DeepSpeed-Chat")
    folder = save(FAMILIES["DeepSpeed-Chat"])
    weights = load_file(plain / "model.safetensors")
    del weights["lm_head.weight"]
    renamed = {wrapper + name.replace("model.", body): each for name, each in weights.items()}
    save_file(renamed, folder / "model.safetensors", {"format": "pt"})
    assert score_chats(folder) == score_chats(plain)


@pytest.mark.parametrize("file", ["pytorch_model.bin", "value_head.bin"])
def test_a_pickled_head_scores_as_in_safetensors(save, saved, file):
    folder = save(PLAIN)
    weights = SUMMARY
    if file == "pytorch_model.bin":
        weights = load_file(saved(TRL) / "model.safetensors")
        (folder / "model.safetensors").unlink()
    torch.save(weights, folder / file)
    assert score_chats(folder) == score_chats(saved(TRL))


def test_a_llama_factory_adapter_uses_its_value_head_file(tmp_path, save):
    peft = pytest.importorskip("peft")
    base = save(PLAIN)
    save_adapter(tmp_path, base, auto=AutoModelForCausalLM, task_type="CAUSAL_LM")
    save_file(SUMMARY, tmp_path / "value_head.safetensors")
    adapted = peft.AutoPeftModelForCausalLM.from_pretrained(tmp_path, dtype=torch.float32)
    assert_scores_as(FAMILIES[TRL], tmp_path, base, adapted.get_base_model().model)


@pytest.mark.thorough
@pytest.mark.parametrize(("name", "task"), [(TRL, "SEQ_CLS"), (TRL, None), ("ArmoRM", None)])
def test_an_adapter_uses_its_own_head_or_else_the_base_head(tmp_path, saved, name, task):
    pytest.importorskip("peft")
    save_adapter(tmp_path, saved(name), task_type=task, lora_alpha=0)  # LoRA has no effect.
    family = FAMILIES[name]
    if task:
        own = load_file(tmp_path / "adapter_model.safetensors")["base_model.model.score.weight"]
        family = family._replace(formula=lambda h, *_: own.float() @ h[-1])
    assert_scores_as(family, tmp_path, saved(name))


JUDGE = heads.Family("LlamaForOurTask", heads.two_layers("judge", 2), None)
HEAD_DESCRIPTION = {
    "layers": ["judge.0", "judge.2"],
    "objectives": ["tone", "truth"],
    "weights": [1, 3],
}


def test_an_unknown_head_is_rejected_until_the_checkpoint_describes_it(save):
    folder = save(JUDGE)
    with pytest.raises(ModelRefused, match=r"judge\.0\.bias, judge\.0\.weight.*reward_head\.json"):
        load_engine(folder)
    (folder / "reward_head.json").write_text(json.dumps(HEAD_DESCRIPTION))
    [score] = OfflineScorer(load_engine(folder)).score([CHAT])
    assert score.reward == pytest.approx(score.objectives["tone"] + 3 * score.objectives["truth"])


@pytest.mark.parametrize(
    ("wrong", "reason"),
    [
        ({"wieghts": [1, 3]}, "(?s)wieghts.*known keys: layers"),
        ({"weights": []}, "2 outputs, but its gate or `weights` specifies 1"),
        ({"objectives": ["tone"]}, "2 outputs, but `objectives` has 1 names"),
        ({"layers": []}, "exactly one of `layers` and `tokens`"),
        ({"layers": ["judge.0", "judge.2", "judge.4"]}, "no tensor 'judge.4.weight"),
        ({"transform": "judge.2.weight"}, "must be a 2 x 2 matrix"),
        ({"gate": {"layers": []}}, "has no layers"),
        ({"steps": "\n\n"}, "a token that is always tokenized separately"),
    ],
)
def test_an_invalid_head_description_is_rejected(save, wrong, reason):
    folder = save(JUDGE)
    (folder / "reward_head.json").write_text(json.dumps(HEAD_DESCRIPTION | wrong))
    with pytest.raises(ModelRefused, match=reason):
        load_engine(folder)


def test_training_replaces_a_head_that_it_cannot_train(saved, caplog):
    def start(name):
        config = TrainConfig(model=str(saved(name)), head=FAMILIES[name].named)
        return load_starting_model(config).model.module

    assert not start(OPENRLHF).config.normalize_reward
    for name, reason in {QWEN: "every <extra_0>", "ArmoRM": "gating.layers.0"}.items():
        assert start(name).score.weight.shape == (1, 64)
        assert re.search(f"new .*head.* a custom head .*{reason}", caplog.text)
    with pytest.raises(ModelRefused, match="leave `head` out to train a new linear head"):
        start(RLHFLOW)
