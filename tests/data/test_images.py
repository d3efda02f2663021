"""An image that has to be encoded again still shows the same picture."""

import base64
import io

import numpy as np
import pytest
from PIL import ExifTags, Image

from cluster.data import images
from cluster.data.images import ImageEncoder

NOISE = np.random.default_rng(0).integers(90, 150, (192, 256, 3), np.uint8)


@pytest.fixture(autouse=True)
def small_limit(monkeypatch):
    monkeypatch.setattr(images, "MAX_IMAGE_BYTES", 40_000)


def save(image, kind, **options):
    file = io.BytesIO()
    image.save(file, kind, **options)
    return file.getvalue()


def send(source):
    [uri] = ImageEncoder().encode([source])
    return Image.open(io.BytesIO(base64.b64decode(uri.partition(",")[2])))


@pytest.mark.parametrize("mode", ["RGBA", "LA", "PA", "P", "L", "RGB"])
def test_transparent_pixels_become_white(mode):
    image = Image.fromarray(NOISE[..., 0]).convert(mode)
    image.paste(0, (0, 0, 32, 32))
    if "A" not in mode:
        image.info["transparency"] = image.getpixel((0, 0))
    sent = send(image)
    assert sent.format == "JPEG"
    assert sent.getpixel((4, 4)) == (255, 255, 255)
    assert 80 < sent.getpixel((99, 99))[0] < 160


@pytest.mark.parametrize("kind", ["jpeg", "png", "tiff"])
def test_a_photo_stays_upright(kind):
    stored = Image.fromarray(NOISE)
    exif = Image.Exif()
    stored.paste("white", (0, 0, 32, 32))
    exif[ExifTags.Base.Orientation] = 6  # A viewer turns it clockwise.
    sent = send(save(stored, kind, exif=exif, **{"quality": 100} if kind == "jpeg" else {}))
    assert sent.size == (192, 256)
    assert dict(sent.getexif()) == {}
    assert min(sent.getpixel((188, 4))) > 250


def test_decoded_pixels_are_sent_as_the_trainer_has_them():
    exif = Image.Exif()
    exif[ExifTags.Base.Orientation] = 6
    decoded = Image.open(io.BytesIO(save(Image.fromarray(NOISE), "jpeg", exif=exif)))
    assert send(decoded).size == (256, 192)


def test_damaged_metadata_is_ignored():
    assert send(save(Image.fromarray(NOISE), "png", exif=b"damaged")).size == (256, 192)
