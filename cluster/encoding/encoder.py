"""Encoding of conversations to token ids: chat template, BOS tokens and truncation.

With the default BOS handling (`engine.bos`), a conversation gets the same ids as in the example on
the model card, regardless of the other conversations in the call. Special tokens inside a message
are tokenized as plain text, so a message cannot end its turn or start another. An invalid
conversation gets its own error and does not affect the others.

This module needs only a model's tokenizer and config, and does not import torch.
"""

from __future__ import annotations

import hashlib
from collections.abc import Sequence
from dataclasses import replace
from functools import partial
from typing import Any

import numpy as np

from cluster.checkpoint import load_config, resolve_bos_policy, resolve_max_tokens
from cluster.checkpoint.adapter_embeddings import find_saved_embeddings
from cluster.checkpoint.head_detection import resolve_custom_head
from cluster.checkpoint.heads.heads import HEAD_DESCRIPTION_FILE, Head, find_occurrences
from cluster.checkpoint.input_format import Ending, InputFormat, resolve_input_format
from cluster.checkpoint.model_files import find_base_model, is_encoder
from cluster.config import EngineConfig
from cluster.data.common_prefix import count_common_prefix
from cluster.data.conversation import Reader, slice_chat
from cluster.data.converter import Converter
from cluster.data.judge_input import JudgeInput
from cluster.data.pad_runs import shorten_text
from cluster.data.results import catch_invalid
from cluster.data.sample import Checked, Sample
from cluster.encoding.bos import BosPlan, plan_bos, render_sample
from cluster.encoding.ending import EndedTemplate, TextEnding
from cluster.encoding.fingerprint import FINGERPRINT_PROBES, hash_encoder, serialize_result
from cluster.encoding.id_padding import IdPadding
from cluster.encoding.images.inputs import ImageInputs
from cluster.encoding.images.processor import ImageProcessor
from cluster.encoding.inputs import Inputs
from cluster.encoding.judge_inputs import LengthLimit, mark_shared_prefixes, place_labels
from cluster.encoding.line_template import LineTemplate
from cluster.encoding.rendering import TemplatedIds
from cluster.encoding.templates import ChatTemplate
from cluster.encoding.text_pairs import (
    TextPairs,
    find_segment_separator,
    resolve_encoder_max_tokens,
)
from cluster.encoding.tokenizer import (
    decode_tokens,
    find_last_non_padding,
    is_standalone_token,
    load_tokenizer,
    read_tokenizer,
    require_matching_vocabulary,
    tokenize_text,
)
from cluster.encoding.too_long import (
    MAX_CHARS_PER_TOKEN,
    build_too_long_error,
    reject_oversized_text,
)
from cluster.encoding.trained_padding import (
    ChatEnd,
    TrainedPadding,
    make_only_padding_error,
    resolve_trained_padding,
)
from cluster.errors import (
    ConfigError,
    IncompleteInput,
    InvalidInput,
    ModelRefused,
    RewardError,
    TooLong,
    error_of,
)
from cluster.types import (
    BosPolicy,
    Chat,
    ChatWithTools,
    Conversation,
    Encoding,
    Message,
    Retemplate,
    TokenIds,
    Truncation,
)


class ChatEncoder:
    """Converts conversations to token ids for one model. Instances are thread-safe.

    Attributes:
        closing_ids: The ids that follow a response's content in every chat, such as the end-of-turn
            token. If the template writes nothing there, this holds the last id of a sample chat.
        chat_end: Those ids, with the tokenizer's pad and EOS tokens.
        fingerprint: A hash of everything that determines the ids. Each Encoding carries it, so that
            a replica can detect ids from a different tokenizer, template or settings.
        images: Encodes chats with images. It is None without `engine.images`.
    """

    images: ImageInputs | None = None

    def __init__(
        self,
        tokenizer: Any,
        vocab_size: int,
        max_tokens: int,
        bos: BosPolicy = "tokenizer",
        truncate: Truncation = "error",
        pad_id: int | None = None,
        retemplate: Retemplate = "auto",
        head: Head | None = None,
        ending: Ending = "template",
        skips_padding: bool = True,
        policy: str | None = None,
        has_chosen_template: bool = False,
        answer_only: bool = False,
        padding: TrainedPadding | None = None,
        system: str = "",
        has_adapters: bool = False,
    ) -> None:
        """Inspect the tokenizer and its chat template.

        Args:
            tokenizer: The tokenizer, with the chat template to use.
            vocab_size: The number of embeddings in the model.
            max_tokens: The maximum length of a conversation.
            bos: Which BOS tokens a chat gets, as in the `engine.bos` setting.
            truncate: How to handle a longer conversation.
            pad_id: The model's pad token, which is removed from both ends of token ids.
            retemplate: How to handle text in another model's chat template.
            head: The model's custom reward head, which may require a token after each reasoning
                step or at the end of the chat.
            ending: How a rendered chat ended when the model was trained.
            skips_padding: Whether a pad token is removed even if the template ends the chat with
                it, because the model pools the last non-padding token.
            policy: The policy whose text is to be read, as in the `engine.policy` setting.
            has_chosen_template: Whether `engine.chat_template` has replaced the tokenizer's.
            answer_only: Whether to remove the reasoning, as in the `engine.answer_only` setting.
            padding: The pad token of an adapter's training, which takes precedence over `pad_id`.
            system: The system message that training gave to chats without one.
            has_adapters: Whether adapters share the model, each with a pad token of its own.

        Raises:
            ModelRefused: Chats cannot be encoded with this tokenizer.
        """
        if head and head.steps and not is_standalone_token(tokenizer, head.steps):
            raise ModelRefused(
                f"the token {head.steps!r}, which ends each reasoning step for this process reward "
                "model, is unknown to the tokenizer or merges with adjacent text; in "
                f"{HEAD_DESCRIPTION_FILE} or the --head file, set `steps` to a token that is "
                "always tokenized separately"
            )
        self.vocab_size = vocab_size
        self.max_tokens = max_tokens
        self._tokenizer = tokenizer
        self._truncate = truncate
        self._padding = padding
        self._pad_id = padding.pad_id if padding else pad_id
        self._skips_padding = skips_padding
        bos_policy = head.bos if head and bos == "tokenizer" else bos
        self._bos_plan = plan_bos(tokenizer, bos_policy)
        text_ending = TextEnding.build(tokenizer, ending, self._pad_id)
        self._caller_text_ending = text_ending if retemplate != "never" else None
        self._template: ChatTemplate
        if head and head.lines:
            self._template = LineTemplate(tokenizer)
            if self._bos_plan.missing_bos:
                # Lines are tokenized as plain text, so the BOS must be added as an id.
                self._bos_plan = BosPlan("leading", [tokenizer.bos_token_id], [])
        elif text_ending:
            self._template = EndedTemplate(tokenizer, [], self._bos_plan.removal, text_ending)
        else:
            step_endings = [head.step_ending] if head else []
            self._template = ChatTemplate(tokenizer, step_endings, self._bos_plan.removal)
        is_chosen = has_chosen_template or bool(head and head.template)
        completeness = self._template.build_completeness(is_chosen)
        # A head that compares label tokens is a judge, whose question may be a user's turn.
        is_judge = head is not None and len(head.tokens) > 1 and not head.steps
        self._inputs = Inputs(
            tokenizer,
            completeness,
            retemplate,
            policy,
            answer_only,
            system,
            needs_response=not is_judge,
        )
        self._bos_id: int | None = tokenizer.bos_token_id
        self._prefix = np.array(self._bos_plan.prefix, np.int32)
        self._suffix = np.array(self._bos_plan.suffix, np.int32)
        self._head_closing_ids = np.array(
            self.tokenize_text(head.closing) if head else [], np.int32
        )
        self._reference_end = self.tokenize_text(head.reference_end) if head else []
        self._step_offset_and_len = (
            (head.step_offset, len(self.tokenize_text(head.steps)) or 1) if head else (0, 1)
        )
        self._special_ids = [i for i, t in tokenizer.added_tokens_decoder.items() if t.special]
        test_ids = self._encode_test_chats()
        self.closing_ids = _find_closing_ids(*test_ids)
        self._id_padding = IdPadding(tokenizer, self._pad_id, int(test_ids[0][0]), has_adapters)
        self.chat_end = ChatEnd(
            tuple(self.closing_ids), tokenizer.pad_token_id, tokenizer.eos_token_id
        )
        self._n_closing_pads = self.chat_end.count_skipped(self._pad_id)
        self._length_limit = LengthLimit(max_tokens)
        self.fingerprint = ""
        self.fingerprint = self._compute_fingerprint()

    @classmethod
    def load(cls, config: EngineConfig) -> ChatEncoder:
        """Load the tokenizer and config of `config.model`, and build its encoder.

        Raises:
            ModelRefused: The model cannot be found, or has no usable tokenizer or chat template.
        """
        text_config = load_config(config).get_text_config()
        if is_encoder(config) and not config.images:
            return PairEncoder(read_tokenizer(config), text_config, config)
        return cls.from_tokenizer(load_tokenizer(config), text_config, config)

    def accelerate(self) -> bool:
        """Tokenize chats with `fastokens` if it gives the same ids, and return whether it does.

        Loading it takes seconds, which pays off in a process that feeds several replicas.
        """
        return self._template.accelerate()

    @classmethod
    def from_tokenizer(
        cls,
        tokenizer: Any,
        text_config: Any,
        config: EngineConfig,
        input_format: InputFormat | None = None,
    ) -> ChatEncoder:
        """Build an encoder from a tokenizer and the text part of the model's config."""
        saved = find_saved_embeddings(config)
        vocab_size = saved.n_tokens if saved else text_config.vocab_size
        require_matching_vocabulary(tokenizer, vocab_size, bool(find_base_model(config)))
        input_format = input_format or resolve_input_format(config)
        processor = ImageProcessor(config) if config.images else None
        encoder = cls(
            tokenizer,
            vocab_size,
            resolve_max_tokens(text_config, config.max_tokens),
            input_format.bos,
            config.truncate,
            getattr(text_config, "pad_token_id", None),
            config.retemplate,
            resolve_custom_head(config),
            input_format.ending,
            input_format.skips_padding,
            config.policy,
            bool(config.chat_template),
            config.answer_only,
            resolve_trained_padding(config),
            input_format.system,
            bool(config.adapters),
        )
        if processor is not None:
            encoder._add_images(processor)
        return encoder

    def _add_images(self, processor: ImageProcessor) -> None:
        """Accept images. The new fingerprint rejects ids from a process that would drop them."""
        self.images = ImageInputs(processor, self._tokenizer, self.max_tokens)
        self.encode_test_image()
        described = f"{self.fingerprint} {processor.describe()}".encode()
        self.fingerprint = hashlib.blake2b(described, digest_size=16).hexdigest()

    def encode_test_image(self) -> Encoding:
        """Encode a chat with a drawn image. Raises ModelRefused."""
        assert self.images is not None
        encoding = self.images.encode_test_chat(self._encode_texts)
        if isinstance(encoding, RewardError):
            raise ModelRefused(f"cannot encode a short chat with an image: {encoding.message}")
        return encoding

    @property
    def tokenizer(self) -> Any:
        """The tokenizer, with the chat template in use."""
        return self._tokenizer

    @property
    def trailing_pad_ids(self) -> TokenIds:
        """The pad tokens that the chat template writes at the end of a chat, usually none.

        Encodings omit them, because the head reads the last non-padding token.
        """
        return np.array([self._pad_id] * self._n_closing_pads * self._skips_padding, np.int32)

    @property
    def n_added_bos(self) -> int:
        """1 if chats get a BOS and the template writes none, -1 if they lose theirs, or else 0."""
        bos = self._tokenizer.bos_token
        is_added = self._bos_id in self._bos_plan.prefix
        if bos and bos in self.render_sample():
            return -int(self._bos_plan.removal != "none" and not is_added)
        return int(is_added)

    @property
    def converter(self) -> Converter | None:
        """The converter that reads this model's samples, or None with `retemplate: never`."""
        return self._inputs.converter

    def read_chat(self, sample: Sample) -> Checked:
        """Return the chat whose turns `encode_prefixes` takes. Raises InvalidInput."""
        return self._inputs.read_chat(sample)

    def encode(self, conversation: Conversation) -> Encoding:
        """Encode one conversation.

        Raises:
            InvalidInput: The conversation is malformed, or the chat template rejects it.
            TooLong: The conversation exceeds `max_tokens` and is not truncated.
        """
        result = self.encode_all([conversation])[0]
        if isinstance(result, RewardError):
            raise error_of(result.code, result.message, result.sample_fault, result.kind)
        return result

    def encode_all(
        self, conversations: Sequence[Conversation | Sample] | Sequence[JudgeInput]
    ) -> list[Encoding | RewardError]:
        """Return the Encoding or the error of each conversation, in order.

        A prompt that several chats share is tokenized once.
        """
        if self.images is None:
            return self._encode_texts(conversations)
        read = partial(self._inputs.read_with_media, reader=Reader(self.vocab_size))
        results = self.images.encode_all(conversations, read, self._encode_texts)
        is_for_judge = any(isinstance(each, JudgeInput) for each in conversations)
        return mark_shared_prefixes(results) if is_for_judge else results

    def _encode_texts(self, conversations: Sequence[Any]) -> list[Encoding | RewardError]:
        judge_inputs = [each for each in conversations if isinstance(each, JudgeInput)]
        if judge_inputs:
            assert len(judge_inputs) == len(conversations)
            encoded_inputs = [catch_invalid(self._encode_judge_input, x) for x in judge_inputs]
            return mark_shared_prefixes(encoded_inputs)
        results: dict[int, Encoding | RewardError] = {}
        chats: dict[int, Chat | ChatWithTools] = {}
        retemplated: dict[int, str] = {}
        read_conversation = Reader(self.vocab_size)
        for index, conversation in enumerate(conversations):
            try:
                content, retemplated[index] = self._prepare(conversation, read_conversation)
                if isinstance(content, list | ChatWithTools):
                    chats[index] = content
                    continue
                if isinstance(content, str):
                    results[index] = self._build_encoding((self._encode_templated(content),))
                else:
                    results[index] = self._encode_callers_ids(content)
            except InvalidInput as error:
                results[index] = error
        encoded = self._template.encode_all(list(chats.values()))
        for index, templated in zip(chats, encoded, strict=True):
            if isinstance(templated, InvalidInput):
                results[index] = templated
                continue
            encoding = self._build_templated_encoding(templated)
            if isinstance(encoding, Encoding) and retemplated[index]:
                encoding = replace(encoding, retemplated=retemplated[index])
            results[index] = encoding
        ordered = (results[i] for i in range(len(conversations)))
        return [r.at(i) if isinstance(r, RewardError) else r for i, r in enumerate(ordered)]

    def encode_prefixes(
        self, chat: Chat | ChatWithTools, whole: Encoding | None, ends: Sequence[int]
    ) -> list[Encoding | RewardError]:
        """Encode the first `end` messages of a validated chat for each of `ends`.

        The results equal those of `encode_all`. If the template keeps earlier turns, they are cut
        from `whole`, the chat's encoding, instead of being rendered and tokenized again.
        """
        first = self.encode_all([slice_chat(chat, ends[0])])
        cut = self._cut_prefixes(chat, whole, ends) if whole and len(ends) > 1 else None
        if cut and serialize_result(cut[0]) == serialize_result(first[0]):
            return [*first, *cut[1:]]
        return [*first, *self.encode_all([slice_chat(chat, end) for end in ends[1:]])]

    def place_labels(self, judge_input: JudgeInput, labels: Sequence[str]) -> tuple[str, list[str]]:
        """Return the prefill after which a hosted judge writes its label, and the labels' tokens.

        Raises:
            ConfigError: The input cannot be encoded, or a label is not one token of its own.
        """
        try:
            self._tokenize_judge_input(judge_input)
            return place_labels(self._tokenizer, self._tokenize_judge_input, judge_input, labels)
        except InvalidInput as error:
            raise ConfigError(f"the judge's model cannot read judge.messages: {error}") from None

    def tokenize_with_special_tokens(self, text: str) -> list[int]:
        """Return the ids of `text` as the tokenizer gives them by default, often with a BOS."""
        return list(self._tokenizer(text)["input_ids"])

    def render_sample(self) -> str:
        """Return the template's text for a chat without a system message."""
        return render_sample(self._tokenizer)

    def decode_text(self, ids: Sequence[int], keep_special: bool = False) -> str:
        """Return the text of `ids`, by default without special tokens."""
        return str(self._tokenizer.decode(ids, skip_special_tokens=not keep_special))

    def decode_tokens(self, ids: Sequence[int]) -> list[str]:
        """Return the text of each id, including special tokens."""
        return decode_tokens(self._tokenizer, ids)

    def tokenize_text(self, text: str | int) -> list[int]:
        """Return the token ids of `text`, without adding special tokens.

        A string that is a vocabulary entry gives that one id. An int is taken as a token id.
        """
        return tokenize_text(self._tokenizer, text)

    def decode_steps(self, encoding: Encoding, ends: Sequence[int]) -> list[str]:
        """Return the text of each step of a response, for a process reward model.

        Args:
            encoding: The encoded chat.
            ends: The token position at which the head scores each step.
        """
        offset, n_ids = self._step_offset_and_len
        texts = []
        begin = encoding.prompt_len
        for end in ends:
            span = encoding.input_ids[begin : end - offset]
            begin = end - offset + n_ids
            # If each step is a separate turn, skip the turn's header.
            markers = np.flatnonzero(np.isin(span, self._special_ids))
            span = span[markers[-1] + 1 :] if len(markers) else span
            texts.append(self._tokenizer.decode(span, skip_special_tokens=True).strip())
        return texts

    def _encode_judge_input(self, judge_input: JudgeInput) -> Encoding | RewardError:
        """Encode a hosted judge's input. Truncation would cut its instructions."""
        if len(judge_input) <= MAX_CHARS_PER_TOKEN * self.max_tokens:
            text = self._render_judge_input(judge_input)
            ids = self._length_limit.tokenize(text, self._template.tokenize_judge_text)
            parts = [] if ids is None else self._add_special_tokens([ids])
            if parts and sum(map(len, parts)) <= self.max_tokens:
                return self._build_encoding(parts, 0, False)
        return TooLong(
            f"the judge's input has more than {self.max_tokens} tokens; shorten the sample, or "
            "raise engine.max_tokens of the judge's application"
        )

    def _tokenize_judge_input(self, judge_input: JudgeInput) -> TokenIds:
        return self._template.tokenize_judge_text(self._render_judge_input(judge_input))

    def _render_judge_input(self, judge_input: JudgeInput) -> str:
        if isinstance(judge_input.content, str):
            return self._bos_plan.missing_bos + self._template.render_judge_input(judge_input)
        messages: Any = self._inputs.prepare_for_judge(judge_input.content)
        return self._template.render_judge_input(replace(judge_input, content=messages))

    def _cut_prefixes(
        self, chat: Chat | ChatWithTools, whole: Encoding, ends: Sequence[int]
    ) -> list[Encoding | RewardError] | None:
        if not self._inputs.is_complete(chat):
            return None
        ids = whole.input_ids[len(self._prefix) :]
        if whole.truncated or len(self._suffix) or len(self._head_closing_ids):
            [templated] = self._template.encode_all([chat])
            if isinstance(templated, InvalidInput):
                return None
            ids = np.concatenate(templated.parts)
        elif len(self.trailing_pad_ids):
            ids = np.concatenate([ids, self.trailing_pad_ids])
        prefixes = self._template.encode_prefixes(chat, ids, ends)
        return [*map(self._build_templated_encoding, prefixes)] if prefixes else None

    def _prepare(self, conversation: Any, reader: Reader) -> tuple[Checked, str]:
        """Return what to encode, and the template that it was read from. Raises InvalidInput."""
        sample = Sample.of(conversation)
        if self._truncate != "error":
            return self._inputs.prepare(sample, reader)
        check = partial(reject_oversized_text, max_tokens=self.max_tokens)
        text = sample.body if sample.form == "text" else sample.text_prompt
        if text and not self._inputs.answer_only:  # Reasoning does not count.
            check(shorten_text(text))  # before it is parsed
        return self._inputs.prepare(sample, reader, check)

    def _encode_templated(self, text: str) -> TokenIds:
        """Tokenize text that the caller has already rendered with a chat template.

        Its leading BOS is kept, added or removed according to the `engine.bos` setting.
        """
        bos = self._tokenizer.bos_token
        keeps_bos = bos and self._bos_plan.removal == "none" and text.startswith(bos)
        opening = bos if keeps_bos else self._bos_plan.missing_bos
        while bos and text.startswith(bos):
            text = text.removeprefix(bos)
        if not text:
            raise InvalidInput("the text is empty; send a conversation or its templated text")
        if self._caller_text_ending:
            text = self._caller_text_ending.apply_to_padded(text)
        ids = self._tokenizer(opening + text, add_special_tokens=False)["input_ids"]
        return np.concatenate(self._add_special_tokens([np.array(ids, np.int32)]))

    def _add_special_tokens(self, parts: Sequence[TokenIds]) -> tuple[TokenIds, ...]:
        """Surround the id arrays `parts` with the special tokens, such as BOS, that a chat needs.

        If a custom reward head requires certain tokens at the end of a chat (`Head.closing`), they
        are appended unless the chat already ends with them.
        """
        enclosed = (self._prefix, *parts, self._suffix)
        n_closing = len(self._head_closing_ids)
        if not n_closing or np.array_equal(
            np.concatenate(enclosed)[-n_closing:], self._head_closing_ids
        ):
            return enclosed
        return (*enclosed, self._head_closing_ids)

    def _encode_callers_ids(self, ids: TokenIds) -> Encoding | RewardError:
        """Encode token ids. Their padding is not scored, and does not count as length."""
        n_leading = self._id_padding.count_leading(ids)
        ids = ids[n_leading:]
        n_tokens = find_last_non_padding(ids, self._pad_id) + 1 + self._n_closing_pads
        encoding = self._build_encoding((ids[: max(n_tokens, self.max_tokens)],), is_text=False)
        if isinstance(encoding, RewardError):
            return encoding
        if error := self._id_padding.check(encoding.input_ids):
            return error
        if encoding.truncated:
            return encoding
        return replace(encoding, fingerprint="", n_leading_pads=n_leading)

    def _build_templated_encoding(self, templated: TemplatedIds) -> Encoding | RewardError:
        prompt_len = templated.prompt_len
        if prompt_len:
            prompt_len += len(self._prefix)
        return self._build_encoding(self._add_special_tokens(templated.parts), prompt_len, False)

    def _build_encoding(
        self,
        parts: Sequence[TokenIds],
        prompt_len: int | None = None,
        padded: bool = True,
        is_text: bool = True,
    ) -> Encoding | RewardError:
        """Join the id arrays `parts` into an Encoding, and truncate or reject it if it is too long.

        `prompt_len` is the number of ids before the response. If it is None, it is found by
        searching the ids for the last turn's role header. `padded` says whether the caller may have
        appended padding, and `is_text` whether it sent text or messages rather than ids.
        """
        n_tokens = sum(map(len, parts))
        if n_tokens > self.max_tokens and self._truncate == "error":
            return build_too_long_error(n_tokens, self.max_tokens)
        ids = np.concatenate(parts)
        n_bos = self._count_bos(ids)
        n_dropped = max(0, n_tokens - self.max_tokens)
        if n_dropped:
            if n_bos >= self.max_tokens:
                return TooLong(
                    f"cannot truncate the conversation: its {n_bos} leading BOS tokens already "
                    f"fill max_tokens ({self.max_tokens}); increase max_tokens"
                ).blame_sample(False)
            ids = np.concatenate([ids[:n_bos], ids[n_bos + n_dropped :]])
        n_padded = len(ids)
        if self._padding:
            ids = self._padding.trim(ids, is_text)
        elif padded or self._skips_padding:
            end = find_last_non_padding(ids, self._pad_id) + 1
            if end and not self._skips_padding:
                end += self._n_closing_pads
            ids = ids[:end]
        error = self._check_ids(ids)
        if error is not None:
            return error
        if prompt_len is None:
            split = self._template.prompt_len(ids)
        else:
            split = prompt_len - n_dropped if n_bos < prompt_len - n_dropped < len(ids) else 0
        n_padding = n_padded - len(ids)
        return Encoding(ids, split, n_bos, bool(n_dropped), self.fingerprint, n_padding=n_padding)

    def _check_ids(self, ids: TokenIds) -> InvalidInput | None:
        if not len(ids):
            return make_only_padding_error(self._pad_id)
        if self._reference_end and not len(find_occurrences(ids[:-1], self._reference_end)):
            return IncompleteInput(
                "this model compares the response with a reference, and the input has none; use it "
                "as a hosted judge, as in ops/examples/judges/polar.yaml, or send its own format"
            )
        largest = int(ids.max())
        if largest >= self.vocab_size:
            token = self._tokenizer.decode([largest])
            return InvalidInput(
                f"the conversation contains token id {largest}, which is outside the model's "
                f"vocabulary of {self.vocab_size} tokens; remove {token!r} from the text, or from "
                "the chat template"
            ).blame_sample(token not in str(self._tokenizer.chat_template))
        return None

    def _compute_fingerprint(self) -> str:
        settings = {
            "prefix": self._prefix.tolist(),
            "suffix": [*self._suffix.tolist(), *self._head_closing_ids.tolist()],
            "max_tokens": self.max_tokens,
            "truncate": self._truncate,
            "vocab_size": self.vocab_size,
            **self._inputs.settings,
        }
        return hash_encoder(self._tokenizer, settings, self.encode_all(FINGERPRINT_PROBES))

    def _count_bos(self, ids: TokenIds) -> int:
        count = 0
        while count < len(ids) and ids[count] == self._bos_id:
            count += 1
        return count

    def _encode_test_chats(self) -> list[TokenIds]:
        """Return the ids of two chats that differ only in their responses.

        Raises:
            ModelRefused: The template rejects a simple chat, or omits the response.
        """
        chats: list[list[Message]] = [
            [{"role": "user", "content": "x"}, {"role": "assistant", "content": response}]
            for response in ("Yes", "12")
        ]
        ids: list[TokenIds] = []
        for templated in self._template.encode_all(chats):
            if isinstance(templated, InvalidInput):
                raise ModelRefused(
                    f"the chat template cannot render a user message and a response: {templated}. "
                    "Pass the template that the model was trained with as --chat-template "
                    "(engine.chat_template in a service)"
                )
            ids.append(np.concatenate(self._add_special_tokens(templated.parts)))
        if np.array_equal(ids[0], ids[1]):
            raise ModelRefused(
                "the chat template drops plain-text responses, as the templates of many vision "
                "models do, so all responses would score the same. Pass a template that renders "
                "them as --chat-template (engine.chat_template in a service)"
            )
        return ids


def _find_closing_ids(first: TokenIds, second: TokenIds) -> list[int]:
    """Return the common suffix of two chats, such as the end-of-turn token, or else a last id."""
    n_common = count_common_prefix(first[::-1], second[::-1])
    closing: list[int] = first[-max(n_common, 1) :].tolist()
    return closing


class PairEncoder(ChatEncoder):
    """Converts conversations to token ids for a bidirectional encoder model, such as BERT.

    Every token attends to the response, so encodings have no prompt prefix to share.

    Attributes:
        separator_id: The token, such as `[SEP]`, after which the token type id changes from 0 to 1.
            It is None if token type ids are not used.
    """

    def __init__(self, tokenizer: Any, model_config: Any, config: EngineConfig) -> None:
        require_matching_vocabulary(tokenizer, model_config.vocab_size)
        self.vocab_size = model_config.vocab_size
        self.max_tokens = resolve_encoder_max_tokens(model_config, config.max_tokens)
        self.separator_id = find_segment_separator(tokenizer)
        self._tokenizer = tokenizer
        self._truncate = config.truncate
        self._pad_id = tokenizer.pad_token_id
        self._pairs = TextPairs(
            tokenizer, enclose_template=resolve_bos_policy(config) != "template"
        )
        template = self._pairs.template
        completeness = template.build_completeness(bool(config.chat_template)) if template else None
        self._inputs = Inputs(
            tokenizer, completeness, config.retemplate, config.policy, config.answer_only
        )
        self.fingerprint = ""
        first, second = self.encode_all([("x", "Yes"), ("x", "12")])
        if isinstance(first, RewardError):
            raise ModelRefused(
                f"the tokenizer of {config.model!r} cannot encode a one-word test conversation: "
                f"{first.message}. Check the model's tokenizer files, its chat template and "
                "max_tokens"
            )
        if serialize_result(first) == serialize_result(second):
            raise ModelRefused(
                f"the tokenizer of {config.model!r} produces the same token ids for different "
                "responses; check the tokenizer's files, and that the chat template renders the "
                "last message"
            )
        self._id_padding = IdPadding(tokenizer, self._pad_id, int(first.input_ids[0]))
        settings = {
            "max_tokens": self.max_tokens,
            "truncate": self._truncate,
            **self._inputs.settings,
        }
        self.fingerprint = hash_encoder(tokenizer, settings, self.encode_all(FINGERPRINT_PROBES))

    def accelerate(self) -> bool:
        return False

    def encode_all(
        self, conversations: Sequence[Conversation | Sample] | Sequence[JudgeInput]
    ) -> list[Encoding | RewardError]:
        results: list[Encoding | RewardError] = []
        read_conversation = Reader(self.vocab_size)
        for index, conversation in enumerate(conversations):
            try:
                results.append(self._encode_one(*self._prepare(conversation, read_conversation)))
            except InvalidInput as error:
                results.append(error.at(index))
        return results

    def _cut_prefixes(
        self, chat: Chat | ChatWithTools, whole: Encoding, ends: Sequence[int]
    ) -> None:
        """Return None, because each prefix is a different pair of texts."""

    def place_labels(self, judge_input: JudgeInput, labels: Sequence[str]) -> tuple[str, list[str]]:
        raise ConfigError("a bidirectional model cannot be a hosted judge; serve a chat model")

    def _encode_one(self, content: Checked, retemplated: str) -> Encoding:
        if isinstance(content, np.ndarray):  # Drop the padding, which Transformers masks.
            start = self._id_padding.count_leading(content)
            ids = content = content[start : find_last_non_padding(content, self._pad_id) + 1]
            if len(ids) and (error := self._id_padding.check(ids)):
                raise error
        else:
            ids = self._pairs.encode(content)
        too_long = len(ids) > self.max_tokens
        if too_long and self._truncate == "left":
            ids = self._pairs.truncate(ids, self.max_tokens)
        if len(ids) > self.max_tokens:
            raise build_too_long_error(len(ids), self.max_tokens)
        if not len(ids):
            raise InvalidInput("the conversation has no tokens; send non-empty text").blame_sample()
        fingerprint = "" if ids is content else self.fingerprint
        return Encoding(ids, truncated=too_long, fingerprint=fingerprint, retemplated=retemplated)
