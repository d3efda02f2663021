"""Encodes chats with images, from the headers of their files.

A chat is tokenized as text, with `IMAGE_MARK` for each image. The template gets an image part for
each mark, so only these become placeholders, and a placeholder that a policy writes stays text.
"""

from __future__ import annotations

import base64
import binascii
import hashlib
import secrets
from collections.abc import Callable, Mapping, Sequence
from dataclasses import replace
from typing import Any, NamedTuple

import numpy as np

from cluster.data.image_places import mark_images, mark_images_first
from cluster.data.images import check_image_limits, is_data_uri, unwrap_source
from cluster.data.judge_input import JudgeInput
from cluster.data.media import contains_media, has_media, list_images
from cluster.data.results import catch_invalid, valid_items, with_errors
from cluster.data.sample import Reading, Sample
from cluster.encoding.images.files import draw_test_image, read_size
from cluster.encoding.images.processor import ImageProcessor
from cluster.errors import IncompleteInput, InvalidInput, RewardError, TooLong
from cluster.types import ChatWithTools, Encoding, ImageFile, Message, TokenIds

IMAGE_MARK = f"<image {secrets.token_hex(8)}>"
"""Callers cannot guess it, so their text cannot contain it."""

Results = list[Encoding | RewardError]


class _Image(NamedTuple):
    """An image, and the ids that replace its placeholder."""

    file: ImageFile
    ids: TokenIds


class _Marked(NamedTuple):
    """An input without media, and the images of its marks."""

    text: Any
    images: Sequence[_Image] = ()


def split_at_marks(text: str) -> list[dict[str, str]]:
    """Return a message's text with marks as the parts that a vision model's template takes."""
    parts: list[dict[str, str]] = []
    for piece in text.split(IMAGE_MARK):
        if piece:
            parts.append({"type": "text", "text": piece})
        parts.append({"type": "image"})
    return parts[:-1]


class ImageInputs:
    """Adds images to the encoder of one model. Instances are thread-safe."""

    def __init__(self, processor: ImageProcessor, tokenizer: Any, max_tokens: int) -> None:
        self.processor = processor
        self._tokenizer = tokenizer
        self._max_tokens = max_tokens

    def encode_all(
        self,
        conversations: Sequence[Any],
        read: Callable[[Sample], Reading],
        encode_texts: Callable[[Sequence[Any]], Results],
    ) -> Results:
        """Return the encoding or the error of each conversation, sample or judge's input.

        Args:
            read: Validates a sample.
            encode_texts: Encodes inputs without media.
        """
        known: dict[str, _Image] = {}
        marked = [catch_invalid(self._mark, each, read, known) for each in conversations]
        valid = valid_items(marked)
        encodings = encode_texts([each.text for each in valid])
        pairs = zip(encodings, valid, strict=True)
        inserted = [catch_invalid(self._finish, encoding, each) for encoding, each in pairs]
        results = with_errors(marked, inserted)
        return [r.at(i) if isinstance(r, RewardError) else r for i, r in enumerate(results)]

    def encode_test_chat(
        self, encode_texts: Callable[[Sequence[Any]], Results]
    ) -> Encoding | RewardError:
        """Encode a short chat whose prompt has a drawn image between two words."""
        chat = [
            {"role": "user", "content": f"Describe {IMAGE_MARK} briefly."},
            {"role": "assistant", "content": "A red circle and a blue box."},
        ]
        [encoding] = encode_texts([chat])
        return catch_invalid(self._insert, encoding, [self._describe(draw_test_image())])

    def _mark(
        self, conversation: Any, read: Callable[[Sample], Reading], known: dict[str, _Image]
    ) -> _Marked:
        if isinstance(conversation, JudgeInput):
            messages = conversation.content
            if isinstance(messages, str) or not has_media(messages):
                return _Marked(conversation)
            images = self._read_images(messages, {}, known)
            text = replace(conversation, content=mark_images_first(messages, IMAGE_MARK))
            return _Marked(text, images)
        if not contains_media(conversation):
            return _Marked(conversation)
        sample = Sample.of(conversation)
        if sample.per_turn:
            raise InvalidInput("`per_turn` cannot be combined with images; score each turn's chat")
        reading = read(sample)
        images = self._read_images(reading.messages, sample.media or {}, known)
        chat: Any = mark_images(reading.messages, IMAGE_MARK)
        if isinstance(reading.chat, ChatWithTools):
            chat = replace(reading.chat, messages=chat)
        return _Marked(chat, images)

    def _read_images(
        self, messages: Sequence[Message], uris: Mapping[str, str], known: dict[str, _Image]
    ) -> list[_Image]:
        """Return the images of `messages`, which are data URIs or the keys of `uris`."""
        _reject_other_media(messages)
        sources = [*map(unwrap_source, list_images(messages))]
        check_image_limits(len(sources))
        sent = [uris.get(each, each) if isinstance(each, str) else "" for each in sources]
        check_image_limits(0, sum(map(len, sent)))
        for uri in sent:
            if uri not in known:
                known[uri] = self._describe(_read_data_uri(uri))
        return [known[uri] for uri in sent]

    def _describe(self, file: bytes) -> _Image:
        layout = self.processor.compute_layout(*read_size(file))
        token_id = self.processor.token_id
        if layout.text:
            ids = np.array(self._tokenizer.encode(layout.text, add_special_tokens=False), np.int32)
        else:
            ids = np.full(layout.n_tokens, token_id, np.int32)
        digest = hashlib.sha256(file).digest()
        # Such an id lets the batcher see which chats probably share a prefix.
        ids[ids == token_id] = -1 - int.from_bytes(digest[:4]) // 2
        return _Image(ImageFile(digest, file, token_id, layout.n_tokens, layout.grid), ids)

    def _finish(self, encoding: Encoding | RewardError, marked: _Marked) -> Encoding | RewardError:
        """Insert the images, or check that a caller's ids expect none. Raises InvalidInput."""
        if isinstance(encoding, RewardError) or Sample.of(marked.text).form != "ids":
            return self._insert(encoding, marked.images)
        if self.processor.token_id in encoding.input_ids[: encoding.prompt_len or None]:
            raise IncompleteInput(
                "the token ids have the placeholder of an image, but ids cannot carry its pixels; "
                "send messages with the image as a part"
            )
        return encoding

    def _insert(
        self, encoding: Encoding | RewardError, images: Sequence[_Image]
    ) -> Encoding | RewardError:
        """Replace each placeholder by the ids of its image. Raises InvalidInput."""
        if isinstance(encoding, RewardError) or not images:
            return encoding
        n_added = np.array([len(image.ids) - 1 for image in images])
        if encoding.truncated or encoding.n_tokens + n_added.sum() > self._max_tokens:
            raise TooLong(
                f"the conversation has more than {self._max_tokens} tokens, of which its images "
                f"take {n_added.sum() + len(images)}, and such a chat is never truncated; shorten "
                "it, or give images fewer tokens with `engine.image_processor`"
            )
        places = np.flatnonzero(encoding.input_ids == self.processor.token_id)
        if len(places) != len(images):
            raise InvalidInput(
                f"the model's chat template shows {len(places)} of the chat's {len(images)} "
                "images; put them into user messages, or use a template for images"
            )
        before, *following = np.split(encoding.input_ids, places)
        parts = [before]
        for image, text in zip(images, following, strict=True):
            parts += [image.ids, text[1:]]
        return replace(
            encoding,
            input_ids=np.concatenate(parts),
            prompt_len=encoding.prompt_len + int(n_added[places < encoding.prompt_len].sum()),
            images=tuple(image.file for image in images),
        )


def _reject_other_media(messages: Sequence[Message]) -> None:
    for index, message in enumerate(messages):
        if "videos" in message or "audio" in message:
            what = "video or audio, but the model sees only images"
        elif "images" in message and message["role"] == "assistant":
            what = "an image, but the model sees none in the assistant's turns"
        else:
            continue
        raise InvalidInput(
            f"message {index} has {what}; remove it, or score the text alone with `media: ignore`"
        )


def _read_data_uri(uri: str) -> bytes:
    if not is_data_uri(uri):
        raise IncompleteInput(
            "the model needs the pixels of each image, and the service opens no path or URL; send "
            "base64 data URIs, also in a future, or use a hook or client, which encodes them"
        )
    try:
        return base64.b64decode(uri.partition(",")[2] + "==")
    except binascii.Error:
        raise InvalidInput(
            "the data URI of an image is cut off; send the whole file"
        ).blame_sample() from None
