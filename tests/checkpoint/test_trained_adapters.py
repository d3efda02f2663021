"""Adapters that TRL's `RewardTrainer` saved get the rewards that it computed before saving."""

import shutil
from dataclasses import replace
from functools import cache
from types import SimpleNamespace

import pytest
import torch
from peft import AutoPeftModelForSequenceClassification, LoraConfig, get_peft_model
from support.checkpoints import edit_config, save_adapter
from support.trained import as_trained, configure, make_card_of_trl
from trainers.reward_models.toys import CHATS, SPARE, read_template, save_base
from transformers import (
    AutoModelForSequenceClassification,
    AutoTokenizer,
    DataCollatorWithPadding,
    Trainer,
    TrainingArguments,
)

from cluster import OfflineScorer, rewards_of
from cluster.doctor import model_checks
from cluster.engine.parity import verify
from cluster.errors import ConfigError, InvalidInput, ModelRefused
from cluster.offline.manifest import claim
from cluster.types import SCORING_VERSION, EncodedBatch

pytestmark = [pytest.mark.slow, pytest.mark.core]
EOS_ID = 4
SPARE_ID = 5
SIGNS = ("training_args.bin", "README.md")


@pytest.fixture(scope="module")
def trl():
    from trainers.reward_models import train_trl  # Importing it takes seconds.

    return train_trl


@pytest.fixture(scope="module")
def train_once(tmp_path_factory, trl):
    @cache
    def train_once(pad_token, template):
        folder = tmp_path_factory.mktemp("trl")
        base = save_base(folder / "base", template)
        return folder, trl.train(folder / "adapter", base, pad_token=pad_token)

    return train_once


@pytest.fixture
def train(train_once, tmp_path):
    """Return a function that gives a test its own copy of a run."""

    def train(pad_token=None, template="llama3"):
        folder, rewards = train_once(pad_token, template)
        base = shutil.copytree(folder / "base", tmp_path / "base")
        adapter = shutil.copytree(folder / "adapter", tmp_path / "adapter")
        edit_config(adapter, "adapter_config.json", base_model_name_or_path=str(base))
        return SimpleNamespace(base=base, adapter=adapter, rewards=as_trained(rewards))

    return train


@pytest.fixture(params=["as the model", "under adapters"])
def load(request):
    """Return a function that loads a run's adapter, and returns a function that scores with it."""

    def load(run, **settings):
        if request.param == "as the model":
            return OfflineScorer.load(configure(run.adapter, **settings)).score
        config = configure(run.base, adapters={"a": str(run.adapter)}, **settings)
        scorer = OfflineScorer.load(config)
        return lambda chats, **options: scorer.score(chats, adapter="a", **options)

    return load


def train_with_plain_trainer(folder, passes_tokenizer):
    """Pad with EOS. `Trainer` sets the model's pad token only if it is given the tokenizer."""
    base = save_base(folder / "base", "llama3")
    tokenizer = AutoTokenizer.from_pretrained(base)
    tokenizer.pad_token = tokenizer.eos_token
    rows = tokenizer.apply_chat_template(CHATS)["input_ids"]
    torch.manual_seed(0)
    model = AutoModelForSequenceClassification.from_pretrained(
        str(base), num_labels=1, dtype=torch.float32
    )
    model = get_peft_model(model, LoraConfig(task_type="SEQ_CLS"))
    adapter = folder / "adapter"
    settings = {"max_steps": 2, "per_device_train_batch_size": 1, "use_cpu": True, "report_to": []}
    trainer = Trainer(
        model,
        TrainingArguments(str(adapter), **settings),
        data_collator=DataCollatorWithPadding(tokenizer),
        train_dataset=[{"input_ids": ids, "labels": 1.0} for ids in rows],
        processing_class=tokenizer if passes_tokenizer else None,
    )

    trainer.train()
    model.eval()
    rewards = [model(torch.tensor([ids])).logits.item() for ids in rows]
    trainer.save_model()
    return SimpleNamespace(base=base, adapter=adapter, rewards=as_trained(rewards))


def score_folder(folder, **settings):
    return rewards_of(OfflineScorer.load(configure(folder, **settings)).score(CHATS))


def tokenize(run):
    return AutoTokenizer.from_pretrained(run.adapter).apply_chat_template(CHATS)["input_ids"]


def score_last_tokens(run, rows):
    """Return the rewards of plain PEFT at the last id of each row."""
    model = AutoPeftModelForSequenceClassification.from_pretrained(run.adapter, num_labels=1)
    model.config.pad_token_id = None
    return as_trained([model(torch.tensor([ids])).logits.item() for ids in rows])


@pytest.mark.parametrize(
    ("pad_token", "base_pad_id", "is_moved"),
    [
        pytest.param(None, None, True, id="one token fewer"),
        pytest.param(None, SPARE_ID, True, id="one token fewer than a base with a pad token"),
        pytest.param(SPARE, EOS_ID, True, id="one token more"),
        pytest.param(None, EOS_ID, False, id="pad_token_id in the base"),
        pytest.param(SPARE, None, False, id="read at EOS"),
    ],
)
def test_every_input_is_read_as_in_training(train, load, pad_token, base_pad_id, is_moved):
    run = train(pad_token)
    edit_config(run.base, pad_token_id=base_pad_id)
    tokenizer = AutoTokenizer.from_pretrained(run.adapter)
    texts = tokenizer.apply_chat_template(CHATS, tokenize=False)
    padded = tokenizer.apply_chat_template(CHATS, padding=True, return_tensors="pt")["input_ids"]
    padded_for_base = [ids + [base_pad_id or tokenizer.pad_token_id] * 2 for ids in tokenize(run)]
    trimmed = [ids[:-1] for ids in tokenize(run)]

    score = load(run)

    for inputs in (CHATS, texts, padded, padded_for_base):
        assert rewards_of(score(inputs)) == run.rewards
    assert rewards_of(score(trimmed)) == score_last_tokens(run, trimmed)
    [turns] = score([CHATS[0] * 3], per_turn=True)
    assert list(turns.turn_rewards) == rewards_of(score([CHATS[0] * n for n in (1, 2, 3)]))
    assert (".own-pad" in turns.revision) == is_moved
    assert isinstance(score([[tokenizer.pad_token_id]])[0], InvalidInput)


def test_an_unreadable_tensor_fails_only_its_sample(train):
    run = train()
    without_data = torch.empty(3, dtype=torch.long, device="meta")

    error, *scores = OfflineScorer.load(configure(run.adapter)).score([without_data, *CHATS])

    assert isinstance(error, InvalidInput)
    assert rewards_of(scores) == run.rewards


def test_eos_is_padding_only_after_the_end_of_the_turn(train, load):
    run = train(SPARE, template="qwen")
    eos_id = AutoTokenizer.from_pretrained(run.adapter).eos_token_id
    edit_config(run.base, pad_token_id=eos_id)
    padded = [[*ids, eos_id, eos_id] for ids in tokenize(run)]
    without_newline = [ids[:-1] for ids in tokenize(run)]

    score = load(run)

    assert rewards_of(score(padded)) == run.rewards
    assert rewards_of(score(without_newline)) == score_last_tokens(run, without_newline)


def test_plain_text_keeps_its_eos_although_chats_end_without_one(train, load):
    run = train(SPARE)
    edit_config(run.base, pad_token_id=EOS_ID)
    without_eos = read_template("llama3").replace("'<|eot_id|>'", "'<|eot_id|>' * (not loop.last)")
    text = "The sky is blue.<|eot_id|>"
    ids = AutoTokenizer.from_pretrained(run.adapter)(text)["input_ids"]

    scores = load(run, chat_template=without_eos, retemplate="never")([text])

    assert rewards_of(scores) == score_last_tokens(run, [ids])


def test_an_adapter_is_read_at_another_token_only_with_a_new_scoring_version(tmp_path):
    def resume(version):
        folder = tmp_path / str(version)
        claim(folder, {"made_by": {"revision": "a+b"}, "scoring_version": version})
        claim(folder, {"made_by": {"revision": "a.own-pad+b"}, "scoring_version": version})

    resume(SCORING_VERSION - 1)
    with pytest.raises(ConfigError, match=r"holds a run with another made_by\.revision"):
        resume(SCORING_VERSION)


def test_a_missing_token_is_restored_from_a_batch(train):
    run = train(SPARE)
    edit_config(run.base, pad_token_id=EOS_ID)
    scorer = OfflineScorer.load(configure(run.base, adapters={"a": str(run.adapter)}))

    sent = EncodedBatch.from_encodings([replace(e, adapter="a") for e in scorer.encode(CHATS)])

    assert rewards_of(scorer.score_encoded(sent.encodings())) == run.rewards


@pytest.mark.parametrize("template", ["qwen", "llama3"])
def test_chats_that_do_not_end_with_eos_keep_their_revision(train, load, template):
    run = train(template=template)
    without_eos = read_template("llama3").replace("'<|eot_id|>'", "'<|eot_id|>' * (not loop.last)")

    scores = load(run, chat_template=without_eos if template == "llama3" else None)(CHATS)

    assert rewards_of(scores) == run.rewards
    assert ".own-pad" not in scores[0].revision


def test_the_ending_eos_overrides_the_trainers_files(train, load):
    run = train()
    edit_config(run.base, reward_cluster_ending="eos")

    assert rewards_of(load(run)(CHATS)) == score_last_tokens(run, tokenize(run))


@pytest.mark.parametrize("removed", SIGNS)
def test_one_sign_of_the_trainer_is_enough(train, removed):
    run = train()
    (run.adapter / removed).unlink()

    assert score_folder(run.adapter) == run.rewards


@pytest.mark.parametrize("removed", [SIGNS, ["tokenizer_config.json"]])
def test_an_adapter_without_evidence_needs_its_pad_token(train, load, removed):
    run = train()
    at_eos = score_last_tokens(run, tokenize(run))
    for name in removed:
        (run.adapter / name).unlink()

    with pytest.raises(ModelRefused, match=r"--pad-token .* `tokenizer` .* before .* `config`"):
        load(run)

    assert rewards_of(load(run, pad_token="tokenizer")(CHATS)) == run.rewards
    assert rewards_of(load(run, pad_token="config")(CHATS)) == at_eos


def test_config_json_can_record_the_pad_token(train, load):
    run = train()
    for name in SIGNS:
        (run.adapter / name).unlink()

    edit_config(run.base, reward_cluster_ending="template")
    assert rewards_of(load(run)(CHATS)) == score_last_tokens(run, tokenize(run))

    edit_config(run.base, reward_cluster_ending=..., pad_token_id=EOS_ID)
    assert rewards_of(load(run)(CHATS)) == run.rewards


def test_the_card_of_the_first_trl_that_sets_the_pad_token_is_enough(train):
    run = train()
    (run.adapter / "README.md").write_text(make_card_of_trl("reward-trainer", "0.24.0"))
    (run.adapter / "training_args.bin").unlink()

    assert score_folder(run.adapter) == run.rewards


@pytest.mark.parametrize(
    ("tag", "version"),
    [
        ("reward-trainer", "0.23.1"),
        ("reward-trainer", "0.9.6"),
        ("reward-trainer", ""),
        ("sft", "1.21.0"),
    ],
)
def test_the_card_of_an_earlier_trl_or_another_trainer_is_no_evidence(train, tag, version):
    run = train()
    (run.adapter / "README.md").write_text(make_card_of_trl(tag, version))
    (run.adapter / "training_args.bin").unlink()

    with pytest.raises(ModelRefused, match="--pad-token"):
        score_folder(run.adapter)


@pytest.mark.parametrize("field", ["center_rewards_coefficient", "chat_template_path", "seed"])
def test_a_card_that_an_earlier_run_has_left_in_the_folder_is_no_evidence(train, field):
    run = train()
    torch.save({field: None}, run.adapter / "training_args.bin")

    with pytest.raises(ModelRefused, match="--pad-token"):
        score_folder(run.adapter)


@pytest.mark.parametrize(("passes_tokenizer", "setting"), [(False, "config"), (True, "tokenizer")])
def test_a_plain_trainers_adapter_needs_its_pad_token(tmp_path, load, passes_tokenizer, setting):
    run = train_with_plain_trainer(tmp_path, passes_tokenizer)

    with pytest.raises(ModelRefused, match="--pad-token"):
        load(run)

    assert rewards_of(load(run, pad_token=setting)(CHATS)) == run.rewards


def test_a_merged_adapter_needs_its_pad_token(train, trl, tmp_path):
    run = train()
    merged = tmp_path / "merged"
    trl.merge(run.adapter, merged)

    for start in (OfflineScorer.load, verify):
        with pytest.raises(ModelRefused, match="--pad-token"):
            start(configure(merged))
    [problem] = [check for check in model_checks(configure(merged)) if check.state == "problem"]

    assert "--pad-token" in problem.found
    for numerics in ("invariant", "reference"):
        assert score_folder(merged, pad_token="tokenizer", numerics=numerics) == run.rewards
    assert verify(configure(merged, pad_token="tokenizer")).passed


@pytest.mark.parametrize("pad_token", [None, SPARE])
def test_adapters_keep_their_token_on_a_base_whose_pad_token_is_set(
    train, trl, tmp_path, pad_token
):
    run = train(pad_token)
    merged = tmp_path / "merged"
    trl.merge(run.adapter, merged)
    edit_config(merged, "tokenizer_config.json", pad_token="<|eot_id|>")
    edit_config(run.adapter, "adapter_config.json", base_model_name_or_path=str(merged))
    adapters = {"own": run.adapter, "headless": save_adapter(tmp_path / "headless", merged)}
    locations = {name: str(folder) for name, folder in adapters.items()}

    shared = OfflineScorer.load(configure(merged, adapters=locations, pad_token="tokenizer"))

    for name, folder in adapters.items():
        alone = score_folder(folder, pad_token="tokenizer")
        assert rewards_of(shared.score(CHATS, adapter=name)) == as_trained(alone)


def test_verify_and_doctor_show_what_the_model_sees(train):
    run = train()

    report = verify(configure(run.adapter, numerics="reference"))
    checks = model_checks(configure(run.base, adapters={"a": str(run.adapter)}))

    assert report.passed
    for text in ("\n".join(report.findings), "\n".join(f"{c.name}: {c.found}" for c in checks)):
        assert "trained with: TRL" in text
        assert "assistant<|end_header_id|>\\n\\nHello!'" in text
        assert "reward read at: '!'" in text


def test_an_adapter_with_an_added_token_loads_only_as_the_model(train):
    run = train("[PAD]")

    assert score_folder(run.adapter) == run.rewards
    assert verify(configure(run.adapter)).passed
    with pytest.raises(ModelRefused, match=r"resized .* as its engine\.model"):
        score_folder(run.base, adapters={"a": str(run.adapter)})


def test_both_remedies_for_missing_embeddings_work(train, trl, tmp_path):
    run = train("[PAD]")
    model = AutoPeftModelForSequenceClassification.from_pretrained(run.adapter, num_labels=1)
    model.save_pretrained(run.adapter, save_embedding_layers=False)
    with pytest.raises(ModelRefused, match=r"save_embedding_layers=True.*merge_and_unload"):
        score_folder(run.adapter)

    trl.merge(run.adapter, tmp_path / "merged")
    model.save_pretrained(run.adapter, save_embedding_layers=True)

    assert score_folder(tmp_path / "merged") == run.rewards
    assert score_folder(run.adapter) == run.rewards


def test_an_adapter_of_trl_keeps_the_bos_of_its_template(train):
    run = train("[PAD]")
    edit_config(run.adapter, "tokenizer.json", post_processor=None)  # as in the first Llama 3

    assert score_folder(run.adapter) == run.rewards


def train_without_bos(trl, folder, lora):
    """Train on a base whose tokenizer adds a BOS and whose template writes none, like Zephyr."""
    base = save_base(folder / "base", "llama3", SPARE)
    template = read_template("llama3").replace("bos_token", "''")
    edit_config(base, "tokenizer_config.json", chat_template=template)
    return base, as_trained(trl.train(folder / "model", base, lora=lora))


@pytest.mark.parametrize("lora", [False, True])
def test_trl_gets_no_bos_that_its_template_lacks(trl, tmp_path, lora):
    _, rewards = train_without_bos(trl, tmp_path, lora)

    assert score_folder(tmp_path / "model") == rewards


def test_an_adapter_of_trl_shares_a_base_only_with_its_own_bos(trl, tmp_path):
    base, rewards = train_without_bos(trl, tmp_path, lora=True)
    config = configure(base, adapters={"a": str(tmp_path / "model")})

    with pytest.raises(ModelRefused, match="--bos template"):
        OfflineScorer.load(config)
    scorer = OfflineScorer.load(replace(config, bos="template"))

    assert rewards_of(scorer.score(CHATS, adapter="a")) == rewards


def test_a_merged_adapter_needs_its_bos(trl, tmp_path):
    _, rewards = train_without_bos(trl, tmp_path, lora=True)
    merged = tmp_path / "merged"
    trl.merge(tmp_path / "model", merged)

    with pytest.raises(ModelRefused, match=r"--bos .* `template` .* `strip`"):
        score_folder(merged)

    assert score_folder(merged, bos="template") == rewards


def test_a_merged_adapter_with_its_own_pad_token_is_not_taken_for_fsfairx(trl, train, tmp_path):
    run = train("[PAD]")
    merged = tmp_path / "merged"
    trl.merge(run.adapter, merged)
    edit_config(merged, "tokenizer.json", post_processor=None)  # as in the first Llama 3

    with pytest.raises(ModelRefused, match="--bos"):
        score_folder(merged)

    assert score_folder(merged, bos="template") == run.rewards


def test_another_trainers_model_needs_its_bos(trl, tmp_path):
    _, rewards = train_without_bos(trl, tmp_path, lora=False)
    folder = tmp_path / "model"
    torch.save({"seed": 0}, folder / "training_args.bin")
    tokenizer = AutoTokenizer.from_pretrained(folder)
    model = AutoModelForSequenceClassification.from_pretrained(folder)
    texts = tokenizer.apply_chat_template(CHATS, tokenize=False)
    with_bos = [model(**tokenizer(text, return_tensors="pt")).logits.item() for text in texts]

    with pytest.raises(ModelRefused, match=r"--bos .* `template` .* `strip`"):
        score_folder(folder)

    assert score_folder(folder, bos="template") == rewards
    assert score_folder(folder, bos="strip") == as_trained(with_bos)
    assert verify(configure(folder, bos="one", numerics="reference")).passed


def test_the_refusal_of_a_quantized_base_names_it(train):
    run = train()
    edit_config(run.base, quantization_config={"quant_method": "bitsandbytes"})

    with pytest.raises(ModelRefused, match=f"{run.base}.*bitsandbytes.*base_model_name_or_path"):
        score_folder(run.adapter)


def test_a_runs_folder_names_its_checkpoints(train):
    run = train()
    (run.adapter / "adapter_config.json").unlink()  # The run has not called `save_model`.
    checkpoint = run.adapter / "checkpoint-2"

    with pytest.raises(ModelRefused, match=f"contains checkpoints.*{checkpoint}"):
        score_folder(run.adapter)
    assert score_folder(checkpoint) == run.rewards
