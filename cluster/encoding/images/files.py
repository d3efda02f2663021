"""Reads image files: the size from the header alone, and the pixels, both turned upright."""

from __future__ import annotations

import io
from contextlib import suppress
from typing import Any

from cluster.data.images import MAX_PIXELS, to_rgb
from cluster.errors import InvalidInput, TooLong

FORMATS = ("PNG", "JPEG", "WEBP")
_ORIENTATION_TAG = 0x0112
_TURNS = {
    2: "FLIP_LEFT_RIGHT",
    3: "ROTATE_180",
    4: "FLIP_TOP_BOTTOM",
    5: "TRANSPOSE",
    6: "ROTATE_270",
    7: "TRANSVERSE",
    8: "ROTATE_90",
}
"""What makes an image upright, by its EXIF orientation. From 5 on, its sides change places."""


def read_size(file: bytes) -> tuple[int, int]:
    """Return the width and the height of the upright image, without decoding a pixel.

    Raises:
        InvalidInput: The header cannot be read.
        TooLong: The image has too many pixels.
    """
    image = _open(file)
    width, height = image.size
    return (height, width) if _read_orientation(image) >= 5 else (width, height)


def decode(file: bytes) -> Any:
    """Return the upright image in RGB, with its transparent parts on white. Raises InvalidInput."""
    from PIL import Image

    image = _open(file)
    turn = _TURNS.get(_read_orientation(image))
    try:
        image.load()
    except MemoryError:
        raise
    except Exception as error:  # Pillow raises many types for a damaged file.
        raise _make_damage_error(error) from None
    image = to_rgb(image)
    return image.transpose(Image.Transpose[turn]) if turn else image


def draw_test_image(width: int = 283, height: int = 57) -> bytes:
    """Return a PNG file that has no symmetry.

    The default is flat, so it has few tiles and is quick to read. Every processor has to resize it.
    """
    from PIL import Image, ImageDraw

    image = Image.linear_gradient("L").resize((width, height)).convert("RGB")
    pen = ImageDraw.Draw(image)
    pen.ellipse((0, 0, width // 3, height * 3 // 4), "red")
    pen.rectangle((width // 2, height // 2, width * 7 // 8, height), "blue")
    file = io.BytesIO()
    image.save(file, "PNG")
    return file.getvalue()


def _open(file: bytes) -> Any:
    from PIL import Image, UnidentifiedImageError

    remedy = f"over the limit of {MAX_PIXELS}; scale it down"
    try:
        image = Image.open(io.BytesIO(file), formats=FORMATS)
    except (Image.DecompressionBombError, Image.DecompressionBombWarning):
        raise TooLong(f"an image has too many pixels, {remedy}") from None
    except UnidentifiedImageError:
        raise InvalidInput(
            "an image of the sample is not a PNG, JPEG or WebP file; convert it, or remove it"
        ).blame_sample() from None
    except MemoryError:
        raise
    except Exception as error:
        raise _make_damage_error(error) from None
    if image.width * image.height > MAX_PIXELS:
        raise TooLong(f"an image has {image.width} x {image.height} pixels, {remedy}")
    return image


def _read_orientation(image: Any) -> int:
    from PIL import Image

    with suppress(Exception):  # Damaged metadata leaves the pixels usable.
        exif = Image.Image.getexif(image)  # The method of a PNG would decode its pixels.
        if (orientation := exif.get(_ORIENTATION_TAG)) in _TURNS:
            return int(orientation)
    return 1


def _make_damage_error(error: Exception) -> InvalidInput:
    return InvalidInput(
        f"an image of the sample cannot be decoded ({error!r:.200}); replace the file, or remove it"
    ).blame_sample()
