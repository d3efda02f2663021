"""The reference for `verify`: plain Transformers, one conversation at a time.

This module imports none of the engine's tokenization code, so that a bug there cannot affect both
sides. Model cards tokenize chats in different ways. Each way is a `Recipe` here, and `verify`
reports where they disagree.
"""

from __future__ import annotations

from collections.abc import Sequence
from dataclasses import dataclass
from enum import StrEnum
from functools import cached_property, partial
from typing import Any

import numpy as np
import torch

from cluster.checkpoint import load_config, resolve_input_format
from cluster.checkpoint.adapter_embeddings import find_saved_embeddings
from cluster.checkpoint.formats import request_dequantization
from cluster.checkpoint.frameworks import list_unsaved_tokens
from cluster.checkpoint.head_detection import is_token_classifier, resolve_custom_head
from cluster.checkpoint.heads.heads import Head, HeadReader
from cluster.checkpoint.model_files import (
    find_base_model,
    is_encoder,
    resolve_model_folder,
    select_tokenizer_source,
)
from cluster.checkpoint.tensor_names import build_key_mapping, is_internlm2
from cluster.config import EngineConfig
from cluster.encoding.images.template import select_template
from cluster.encoding.swift_template import LAST_ROUND_ONLY, select_swift_template
from cluster.encoding.template_date import with_fixed_date
from cluster.encoding.template_roles import to_template_roles
from cluster.engine.device.selection import resolve_device
from cluster.engine.kernels.recurrence.layers import avoid_fla_in_float32
from cluster.engine.kernels.transformers_attention import disable_cudnn_attention, set_attention
from cluster.engine.startup.self_checks.default_attention import select_transformers_attention
from cluster.engine.verify.image_reference import ReferenceProcessor, find_image
from cluster.engine.weights.adapter_loading import open_peft_folder, silence_loading_logs
from cluster.engine.weights.head_layers import RewardHead
from cluster.engine.weights.loading import load_module
from cluster.errors import InvalidInput
from cluster.types import Chat, ChatWithTools


class Recipe(StrEnum):
    """A published way to turn a conversation into token ids."""

    TEMPLATE = "apply_chat_template(tokenize=True)"
    FSFAIRX = "the FsfairX recipe (delete every BOS from the rendered text, then tokenize)"
    TEXT = "tokenizer(apply_chat_template(tokenize=False))"
    PAIR = "tokenizer(prompt, response)"


@dataclass(frozen=True, slots=True)
class PipelineReward:
    """The reference's result for one chat.

    Attributes:
        input_ids: The token ids, including the BOS, up to the token that the head reads.
    """

    reward: float
    input_ids: tuple[int, ...]


@dataclass(frozen=True, slots=True)
class NotScored:
    """A chat that the model does not accept.

    The template may reject it, for example for its system message or its tools, or it may be longer
    than the model's context.
    """

    reason: str


class TransformersReference:
    """Scores chats as a model card's example does, with Transformers' tokenizer and model.

    Transformers cannot compute a custom reward head, so the engine's layers are applied to
    Transformers' hidden states in that case. Transformers' default attention is used only if it
    agrees with `eager`.

    Args:
        config: The model, its dtype and its device. The model must already be downloaded.
        max_tokens: The maximum length. Longer conversations are not scored.

    Attributes:
        recipe: The way in which `reward` and `encode` turn a chat into token ids.
    """

    def __init__(self, config: EngineConfig, max_tokens: int) -> None:
        from transformers import AutoTokenizer, PreTrainedTokenizerFast

        self._config = config
        self._max_tokens = max_tokens
        self._model_config = load_config(config)
        self._is_encoder = is_encoder(config)
        self._selects_label = config.label is not None or config.activation != "none"
        self._head = None if self._selects_label else resolve_custom_head(config)
        self._labels_tokens = is_token_classifier(config) and self._head in (
            None,
            Head(layers=("score",)),
            Head(layers=("classifier",)),
        )
        if self._labels_tokens:
            self._head = None
        self._format = resolve_input_format(config)
        internlm2 = is_internlm2(find_base_model(config) or config)
        loader: Any = PreTrainedTokenizerFast if internlm2 else AutoTokenizer
        tokenizer = self._tokenizer = loader.from_pretrained(
            resolve_model_folder(select_tokenizer_source(config)),
            trust_remote_code=config.trust_remote_code,
        )
        if tokens := list_unsaved_tokens(config):
            tokenizer.add_tokens(tokens, special_tokens=True)
        self._pad_id = self._format.select_pad_id(tokenizer.pad_token_id, tokenizer.eos_token_id)
        if self._pad_id is None:
            self._pad_id = getattr(self._model_config.get_text_config(), "pad_token_id", None)
        self._images = ReferenceProcessor(config, tokenizer) if config.images else None
        tokenizer.chat_template = config.chat_template or select_template(config, tokenizer)
        tokenizer.chat_template = select_swift_template(tokenizer, self._format)
        if self._head and self._head.template:
            tokenizer_template = (
                tokenizer.get_chat_template().removesuffix("\n") if tokenizer.chat_template else ""
            )
            tokenizer.chat_template = self._head.template.replace(
                "{% include 'own' %}", tokenizer_template
            )
        self.recipe = Recipe.TEMPLATE if tokenizer.chat_template else Recipe.PAIR

    def list_valid_recipes(self, chats: Sequence[Chat | ChatWithTools]) -> list[Recipe]:
        """Return the tokenization methods from model cards that could be correct for this model.

        A method is excluded if it would delete a BOS inside one of `chats` or duplicate the leading
        BOS. If the `engine.bos` setting selects a method, only that method is returned.
        """
        if not self._tokenizer.chat_template:
            return [Recipe.PAIR]
        policy = self._format.bos
        if policy == "strip":
            return [Recipe.FSFAIRX]
        if policy == "both":
            return [Recipe.TEXT]
        if policy == "template" or (self._head and self._head.bos == "template"):
            return [Recipe.TEMPLATE]
        if self._head and self._head.bos == "both":
            return [Recipe.TEXT]
        bos = self._tokenizer.bos_token
        texts = [text for text in map(self._render, chats) if isinstance(text, str)]
        if not bos or not any(text.startswith(bos) for text in texts):
            return [Recipe.TEMPLATE, Recipe.TEXT]
        if any(bos in text.removeprefix(bos) for text in texts):
            return [Recipe.TEMPLATE]
        return [Recipe.TEMPLATE, Recipe.FSFAIRX]

    def encode(self, chat: Chat | ChatWithTools) -> tuple[int, ...] | None:
        """Return the token ids of `chat` without trailing padding, or None if it is rejected."""
        inputs = self._tokenize(chat)
        return None if isinstance(inputs, NotScored) else self._strip_padding(inputs["input_ids"])

    @disable_cudnn_attention()
    @torch.inference_mode()
    def reward(self, chat: Chat | ChatWithTools) -> PipelineReward | NotScored:
        """Score one conversation."""
        inputs = self._tokenize(chat)
        if isinstance(inputs, NotScored):
            return inputs
        ids = self._strip_padding(inputs["input_ids"])
        if not ids:
            return NotScored("only padding tokens")
        if self._head is not None:
            try:
                return PipelineReward(self._apply_head(self._head, ids, chat), ids)
            except InvalidInput as error:
                return NotScored(error.message)
        model = self._model
        config = self._config
        tensors = {name: torch.tensor([row], device=model.device) for name, row in inputs.items()}
        tensors |= self._build_image_tensors(tensors["input_ids"], chat)
        options = {} if self._is_encoder else {"use_cache": False}
        with avoid_fla_in_float32(model):
            logits = model(**tensors, **options).logits[0].float().cpu()
        scores_K = logits[len(ids) - 1] if self._labels_tokens else logits
        indices = {str(name): index for index, name in model.config.id2label.items()}
        label = "0" if config.label is None else str(config.label)
        if config.activation == "softmax":
            scores_K = scores_K.softmax(0)
        score = scores_K[indices[label] if label in indices else int(label)]
        return PipelineReward(
            float(score.sigmoid() if config.activation == "sigmoid" else score), ids
        )

    def score_all(self, chats: Sequence[Chat | ChatWithTools]) -> list[PipelineReward | NotScored]:
        return [self.reward(chat) for chat in chats]

    @cached_property
    @torch.inference_mode(False)
    def _model(self) -> Any:
        model = self._load_model()
        default = model.config._attn_implementation
        attention = select_transformers_attention(model, default, self._max_tokens)
        if attention != default:
            set_attention(model, attention)
        return model

    def _load_model(self) -> Any:
        from transformers import (
            AutoConfig,
            AutoModelForSequenceClassification,
            AutoModelForTokenClassification,
        )

        config = self._config
        base = find_base_model(self._config)
        dtype = getattr(torch, config.dtype)
        device = resolve_device(config.device)
        if self._head is not None:
            return load_module(config, dtype, device).eval()
        model_config = self._model_config
        if config.label is not None:
            model_config = AutoConfig.from_pretrained(resolve_model_folder(config))
        request_dequantization(model_config)
        loader: Any = (
            AutoModelForTokenClassification
            if self._labels_tokens
            else AutoModelForSequenceClassification
        )
        with silence_loading_logs():
            model = loader.from_pretrained(
                resolve_model_folder(base or config),
                config=model_config,
                key_mapping=build_key_mapping(base or config),
                dtype=dtype,
                device_map={"": device},
                use_kernels=False,
                trust_remote_code=config.trust_remote_code,
            )
            if base is not None:
                _load_adapter(model, config)
        # Without a pad token, Transformers pools the last one.
        pad_id = self._pad_id if self._format.skips_padding else None
        model.config.get_text_config().pad_token_id = pad_id
        return model.eval()

    def _tokenize(self, chat: Chat | ChatWithTools) -> dict[str, list[int]] | NotScored:
        tokenizer = self._tokenizer
        if self.recipe is Recipe.PAIR:
            if isinstance(chat, ChatWithTools):
                return NotScored("an encoder model without a chat template does not support tools")
            prompt = "\n\n".join(message["content"] for message in chat[:-1])
            inputs = dict(tokenizer(prompt, chat[-1]["content"], verbose=False))
        else:
            text = self._render(chat)
            if isinstance(text, NotScored):
                return text
            ids = self._tokenize_chat(chat)
            if not ids:
                return NotScored("the chat template rendered no tokens")
            closing = self._tokenize_head_text(self._head.closing) if self._head else []
            if closing and ids[-len(closing) :] != closing:
                ids += closing
            inputs = {"input_ids": ids, "attention_mask": [1] * len(ids)}
        if len(inputs["input_ids"]) > self._max_tokens:
            return NotScored(
                f"{len(inputs['input_ids'])} tokens, over the limit of {self._max_tokens}"
            )
        return inputs

    def _build_image_tensors(self, ids_1T: Any, chat: Chat | ChatWithTools) -> dict[str, Any]:
        image = find_image(_to_chat_with_tools(chat).messages)
        return self._images.build_tensors(ids_1T, image) if self._images and image else {}

    def _tokenize_chat(self, chat: Chat | ChatWithTools, prompt_only: bool = False) -> list[int]:
        ids = self._tokenize_text(chat, prompt_only)
        image = find_image(_to_chat_with_tools(chat).messages)
        return self._images.expand(ids, image) if self._images and image else ids

    def _tokenize_text(self, chat: Chat | ChatWithTools, prompt_only: bool) -> list[int]:
        tokenizer = self._tokenizer
        if self._head and self._head.lines and not prompt_only:
            ids = self._tokenize_text(chat, prompt_only=True)
            for line in _to_chat_with_tools(chat).messages[-1]["content"].split("\n"):
                for text in (line, "\n"):
                    ids += tokenizer.encode(text, add_special_tokens=False)
            return ids
        if LAST_ROUND_ONLY in tokenizer.chat_template and not prompt_only:
            return self._tokenize_separately(chat)
        ending = "template" if prompt_only else self._format.ending
        if self.recipe is Recipe.TEMPLATE and ending == "template":
            return list(self._apply_template(chat, True, prompt_only))
        text = self._apply_template(chat, False, prompt_only)
        if ending != "template":
            text = text.rstrip("\n")
        if ending == "eos" and not text.endswith(tokenizer.eos_token):
            text += f" {tokenizer.eos_token}"
        if self.recipe is Recipe.FSFAIRX and tokenizer.bos_token:
            text = text.replace(tokenizer.bos_token, "")
        adds_tokens = self.recipe is not Recipe.TEMPLATE
        return list(tokenizer(text, add_special_tokens=adds_tokens, verbose=False)["input_ids"])

    def _tokenize_separately(self, chat: Chat | ChatWithTools) -> list[int]:
        """Tokenize the prompt and the response one by one, inside the tokenizer's own tokens."""
        encode = partial(self._tokenizer.encode, add_special_tokens=False, verbose=False)
        text = self._apply_template(chat, False)
        prompt = self._apply_template(chat, False, prompt_only=True)
        ids: list[int] = encode(text, add_special_tokens=self.recipe is not Recipe.TEMPLATE)
        joined = encode(text)
        if not joined or not text.startswith(prompt):
            return ids
        start = ids.index(joined[0])
        ids[start : start + len(joined)] = encode(prompt) + encode(text.removeprefix(prompt))
        return ids

    def _apply_template(
        self, chat: Chat | ChatWithTools, tokenize: bool, prompt_only: bool = False
    ) -> Any:
        chat = _to_chat_with_tools(chat)
        messages = chat.messages[:-1] if prompt_only else chat.messages
        if self._format.system and chat.messages[0]["role"] != "system":
            messages = [{"role": "system", "content": self._format.system}, *messages]
        tools = list(chat.tools) or None
        return self._tokenizer.apply_chat_template(
            to_template_roles(self._tokenizer, messages),
            tools=tools,
            tokenize=tokenize,
            return_dict=False,
            add_generation_prompt=prompt_only,
            **with_fixed_date(self._tokenizer, chat.template_kwargs, tools),
        )

    def _render(self, chat: Chat | ChatWithTools) -> str | NotScored:
        try:
            text: str = self._apply_template(chat, tokenize=False)
        except Exception as error:  # A template may raise anything.
            return NotScored(f"rejected by the model's template: {error}")
        if isinstance(chat, ChatWithTools) and not _has_all_tools(text, chat):
            return NotScored("the model's template leaves out the tools or their calls")
        return text

    def _strip_padding(self, ids: Sequence[int]) -> tuple[int, ...]:
        """Remove trailing padding if the head reads the last non-padding token."""
        if self._is_encoder or not self._format.skips_padding:
            return tuple(ids)
        pad_id = self._pad_id
        return tuple(ids[: max((i + 1 for i, id_ in enumerate(ids) if id_ != pad_id), default=0)])

    def _tokenize_head_text(self, text: str | int) -> list[int]:
        token = text if isinstance(text, int) else self._vocabulary.get(text)
        return self._tokenizer.encode(text, add_special_tokens=False) if token is None else [token]

    @cached_property
    def _vocabulary(self) -> dict[str, int]:
        return dict(self._tokenizer.get_vocab())

    def _apply_head(self, head: Head, ids: Sequence[int], chat: Chat | ChatWithTools) -> float:
        prompt = self._tokenize_chat(chat, prompt_only=True) if head.steps or head.lines else []
        differing = (i for i, (a, b) in enumerate(zip(prompt, ids, strict=False)) if a != b)
        reader = HeadReader(head, self._tokenize_head_text)
        places = reader.find_positions(np.array(ids, np.int32), next(differing, len(prompt)))
        ids_1T = torch.tensor([ids], device=self._model.device)
        images = self._build_image_tensors(ids_1T, chat)
        with avoid_fla_in_float32(self._model):
            output = self._model.base_model(ids_1T, **images, use_cache=False)
        hidden_TD = output.last_hidden_state[0]
        layers: RewardHead = self._model.score
        outputs_RK = layers(hidden_TD)[places.outputs]
        gate_GD = hidden_TD[places.gates]
        gate_GK = layers.gate(gate_GD) if layers.gate else gate_GD
        return layers.compute_result(
            outputs_RK.double().numpy(force=True), gate_GK.double().numpy(force=True)
        ).reward


def _load_adapter(model: Any, config: EngineConfig) -> None:
    """Load an adapter. PEFT loads its head, which older versions of Transformers skip."""
    from peft import load_peft_weights, set_peft_model_state_dict

    if embeddings := find_saved_embeddings(config):
        model.resize_token_embeddings(embeddings.n_tokens, mean_resizing=False)
    with open_peft_folder(config, model) as folder:
        model.load_adapter(str(folder))
        saved = load_peft_weights(str(folder), device="cpu")
    whole = {
        name.removeprefix("base_model.model."): tensor
        for name, tensor in saved.items()
        if ".lora_" not in name
    }
    if whole:
        set_peft_model_state_dict(model, whole)


def _to_chat_with_tools(chat: Chat | ChatWithTools) -> ChatWithTools:
    return chat if isinstance(chat, ChatWithTools) else ChatWithTools(chat)


def _has_all_tools(text: str, chat: ChatWithTools) -> bool:
    """Return whether the rendered `text` contains every tool, tool call and result of `chat`."""
    calls = [call for message in chat.messages for call in message.get("tool_calls", ())]
    names = [entry["function"]["name"] for entry in (*chat.tools, *calls)]
    results = [message["content"] for message in chat.messages if message["role"] == "tool"]
    return all(text.count(word) >= names.count(word) for word in names) and all(
        result in text for result in results
    )
