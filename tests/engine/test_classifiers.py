"""Encoder models and multi-label heads score as Transformers' text classification pipeline does."""

import numpy as np
import pytest
import torch
import transformers
from safetensors.numpy import load_file
from support.architectures import save_random
from support.bad_gpu import compute_answers
from support.checkpoints import edit_config
from support.encoders import ENCODERS, PAIRS, pipeline_scores, save_encoder
from support.scoring import alone, load_engine, rewards

from cluster import ChatWithTools, EngineConfig, OfflineScorer, verify
from cluster.data.judge_input import JudgeInput
from cluster.doctor import model_checks
from cluster.encoding.encoder import ChatEncoder
from cluster.engine.device.known_answers import CHATS
from cluster.errors import ConfigError, InvalidInput, ModelRefused, TooLong
from cluster.types import Packed

LABELS = {"id2label": {0: "bad", 1: "fine", 2: "good"}, "num_labels": 3}


def scores(folder, inputs, **settings):
    engine = load_engine(folder, **settings)
    return rewards(engine, engine.encoder.encode_all(inputs))


@pytest.mark.slow
@pytest.mark.parametrize(
    ("family", "fields"),
    [*((family, {}) for family in ENCODERS), ("ModernBert", {"classifier_pooling": "mean"})],
)
def test_pairs_and_texts_match_the_pipeline_in_any_batch(tmp_path, family, fields):
    folder = save_encoder(tmp_path, family, **fields)
    inputs = [*PAIRS, "a plain text"]
    expected = pipeline_scores(folder, inputs)

    assert np.std(expected) > 0.01
    assert scores(folder, inputs, numerics="reference", device="cpu") == expected
    assert scores(folder, inputs, numerics="fast") == pytest.approx(expected, abs=1e-4)

    engine = load_engine(folder)
    if engine.info.device == "cpu":
        is_packed = family in ("Bert", "DistilBert", "Roberta", "XLMRoberta")
        assert engine.info.forward == ("packed" if is_packed else "padded")

    encodings = engine.encoder.encode_all(inputs)
    together = rewards(engine, encodings)
    assert together == pytest.approx(expected, abs=1e-4)
    assert together == alone(engine, encodings) == rewards(engine, encodings[::-1])[::-1]

    longest = " a" * (engine.info.max_tokens - 2)
    fits, too_long = OfflineScorer(engine).score([longest, longest + " a"])
    assert fits.n_tokens == engine.info.max_tokens
    assert type(too_long) is TooLong


def test_a_batch_shape_that_is_not_invariant_runs_unbatched(tmp_path):
    engine = load_engine(save_encoder(tmp_path, "Electra"))
    encodings = engine.encoder.encode_all([" a" * 40, " b" * 40])
    engine.model.module.electra.embeddings.register_forward_hook(
        lambda _, __, rows: rows + 1e-3 * torch.arange(len(rows))[:, None, None]
    )
    assert rewards(engine, encodings) == alone(engine, encodings)


@pytest.mark.thorough
@pytest.mark.parametrize("activation", ["none", "sigmoid", "softmax"])
@pytest.mark.parametrize("kind", ["encoder", "decoder"])
def test_a_label_is_chosen_by_name_or_index(tmp_path, kind, activation):
    if kind == "encoder":
        save_encoder(tmp_path, **LABELS)
    else:
        save_random(tmp_path, "LlamaConfig", LABELS)
    texts = ["it is good", "no"]
    settings = {"activation": activation, "dtype": "float32"}
    expected = pytest.approx(pipeline_scores(tmp_path, texts, "good", activation), abs=1e-5)
    assert scores(tmp_path, texts, label="good", **settings) == expected
    assert scores(tmp_path, texts, label=2, **settings) == expected
    assert verify(EngineConfig(model=str(tmp_path), label="good", **settings)).passed


def test_the_model_info_reports_the_label_and_activation(tmp_path):
    folder = str(save_encoder(tmp_path, **LABELS))
    config = EngineConfig(model=folder, label=0, activation="sigmoid")
    assert OfflineScorer.load(config).info.head_settings == "label=0 activation=sigmoid"


def test_token_ids_that_a_caller_padded_score_as_the_masked_batch(tmp_path):
    folder = save_encoder(tmp_path)
    batch = transformers.AutoTokenizer.from_pretrained(folder)(PAIRS[:5], padding=True)
    assert any(0 in mask for mask in batch["attention_mask"])
    expected = pipeline_scores(folder, PAIRS[:5])
    assert scores(folder, batch["input_ids"]) == pytest.approx(expected, abs=1e-4)


def test_a_template_chooses_the_text_that_a_classifier_sees(tmp_path):
    folder = save_encoder(tmp_path)
    template = tmp_path / "response.jinja"
    template.write_bytes("{{ messages[-1].content }}\r\n".encode("utf-8-sig"))
    expected = pipeline_scores(folder, [response for _, response in PAIRS])
    assert scores(folder, PAIRS, chat_template=str(template)) == pytest.approx(expected, abs=1e-4)
    assert verify(EngineConfig(model=folder, chat_template=str(template))).passed
    with pytest.raises(ModelRefused, match="renders the last message"):
        load_engine(folder, chat_template="{{ messages[0].content }}")


def test_text_in_a_classifiers_own_template_gets_the_ids_of_transformers(tmp_path):
    template = "{% for m in messages %}[MASK] {{ m.role }} {{ m.content }} [SEP]{% endfor %}"
    folder = save_encoder(tmp_path)
    tokenizer = transformers.AutoTokenizer.from_pretrained(folder)
    chat = [{"role": "user", "content": "a"}, {"role": "assistant", "content": "b"}]
    text = tokenizer.apply_chat_template(chat, chat_template=template, tokenize=False)
    encodings = load_engine(folder, chat_template=template).encoder.encode_all([chat, text])
    assert [each.input_ids.tolist() for each in encodings] == [tokenizer.encode(text)] * 2


def test_encoder_inputs_with_special_tokens_templates_truncation_and_tools(tmp_path):
    encoder = load_engine(save_encoder(tmp_path), truncate="left", max_tokens=12).encoder

    def tokens(conversation):
        return " ".join(encoder.decode_tokens(encoder.encode(conversation).input_ids.tolist()))

    assert tokens(("a", "[SEP]")) == "[CLS] a [SEP] [ s ##e ##p ] [SEP]"
    chatml = "<|im_start|>user\na<|im_end|>\n<|im_start|>assistant\nb<|im_end|>"
    assert tokens(chatml) == "[CLS] a [SEP] b [SEP]"
    assert tokens(("a b c d e f g h i", "x y z")) == "[CLS] d e f g h i [SEP] x y z [SEP]"
    with pytest.raises(InvalidInput, match="would ignore the tools"):
        tokens(ChatWithTools([{"role": "user", "content": "a"}], [{"name": "f"}]))


@pytest.mark.parametrize(
    ("fields", "settings", "reason"),
    [
        (LABELS, {}, r"3 labels \(bad, fine, good\).*--label"),
        (LABELS, {"label": "great"}, "'great' is not among them"),
        ({}, {"activation": "softmax"}, "always 1"),
        ({}, {"quantization": "fp8"}, "does not support the setting `quantization`"),
        ({"architectures": ["BertForMaskedLM"]}, {}, "without a sequence classification head"),
    ],
)
def test_doctor_and_the_loader_give_the_same_reason(tmp_path, fields, settings, reason):
    folder = save_encoder(tmp_path, **fields)
    edit_config(tmp_path, **fields)
    with pytest.raises(ModelRefused, match=reason) as raised:
        load_engine(folder, **settings)
    *_, last = model_checks(EngineConfig(model=folder, **settings))
    assert last.state == "problem"
    assert last.found == str(raised.value)


def test_weights_from_a_training_job_replace_the_loaded_ones(tmp_path):
    engine = load_engine(save_encoder(tmp_path / "old"))
    new = save_encoder(tmp_path / "new", initializer_range=0.2)
    tensors = load_file(f"{new}/model.safetensors")
    packed = {name: Packed("float32", t.shape, t.view(np.uint8)) for name, t in tensors.items()}
    legacy_names = {".gamma": ".weight", ".beta": ".bias"}
    for legacy, current in legacy_names.items():
        packed = {name.replace(legacy, current): tensor for name, tensor in packed.items()}
    engine.load_weights(packed, "step-1")
    expected = pytest.approx(pipeline_scores(new, PAIRS), abs=1e-4)
    assert rewards(engine, engine.encoder.encode_all(PAIRS)) == expected


def test_an_activation_does_not_bypass_custom_code(tmp_path):
    save_random(tmp_path, "LlamaConfig", {})
    edit_config(tmp_path, auto_map={"AutoModelForSequenceClassification": "custom.MeanPooled"})
    with pytest.raises(ModelRefused, match="would bypass the custom Python code"):
        load_engine(tmp_path, activation="sigmoid", trust_remote_code=True)


def test_a_head_description_for_an_encoder_is_rejected(tmp_path):
    (tmp_path / "reward_head.json").write_text('{"layers": ["classifier"], "weights": [-1]}')
    with pytest.raises(ModelRefused, match="does not support reward_head"):
        load_engine(save_encoder(tmp_path))


MEAN_POOLING = """
from transformers import BertForSequenceClassification
from transformers.modeling_outputs import SequenceClassifierOutput

class Model(BertForSequenceClassification):
    def forward(self, **inputs):
        return SequenceClassifierOutput(logits=self.classifier(self.bert(**inputs)[0].mean(1)))
"""


def test_an_encoder_with_custom_code_runs_that_code_unchanged(tmp_path):
    folder = save_encoder(tmp_path)
    (tmp_path / "custom.py").write_text(MEAN_POOLING)
    edit_config(tmp_path, auto_map={"AutoModelForSequenceClassification": "custom.Model"})
    report = verify(EngineConfig(model=folder, trust_remote_code=True))
    assert report.passed is True
    assert report.info.architecture == "Model"


def test_an_encoder_cannot_be_a_hosted_judge(tmp_path):
    encoder = ChatEncoder.load(EngineConfig(model=save_encoder(tmp_path)))
    with pytest.raises(ConfigError, match="cannot be a hosted judge"):
        encoder.place_labels(JudgeInput("x"), ["A", "B"])


def test_the_known_answers_are_logits_whatever_the_activation(tmp_path):
    folder = save_encoder(tmp_path)
    engine = load_engine(folder, activation="sigmoid", dtype="float32")

    assert compute_answers(engine) == pytest.approx(pipeline_scores(folder, CHATS), abs=1e-4)
