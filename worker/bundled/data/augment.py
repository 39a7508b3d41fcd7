"""Applies small random changes to training images (data augmentation).

The change to a sample depends only on the seed, the epoch and the sample's index. It does not depend on the rank or the
batch. Each transformation uses its own random numbers, so enabling one does not affect the others.

Pixels are float32 values from 0 to 1, both in the input and in the output. Areas that a shift or a rotation leaves
uncovered are filled with 0.
"""

from __future__ import annotations

from dataclasses import dataclass, fields

import numpy as np
import numpy.typing as npt

from paramserver.worker.bundled.data.dataset import FloatArray, IntArray
from paramserver.worker.bundled.data.philox import uniform, words

_PLACES, _NOISE = 1, 2
"""The `domain` arguments of `philox.words`. They give the transformations and the noise separate random streams."""
_WORDS = 6
"""Each sample draws six random words: flip, angle, vertical shift, horizontal shift, brightness and contrast."""


@dataclass(frozen=True, slots=True)
class Augmentation:
    """The strength of each transformation, where 0 disables it. They are applied in the order of the fields."""

    flip: float = 0.0
    """The fraction of images that are mirrored horizontally. Do not use this for digits or text."""
    rotate: float = 0.0
    """The maximum rotation around the centre, in degrees in either direction. Pixels are interpolated."""
    crop: int = 0
    """The maximum shift in pixels, which is equivalent to padding and then cropping to the original size."""
    contrast: float = 0.0
    """Each pixel's distance from the image's mean is multiplied by a factor from 1 - contrast to 1 + contrast."""
    brightness: float = 0.0
    """The maximum amount that is added to or subtracted from all pixels of an image."""
    noise: float = 0.0
    """The standard deviation of the approximately normal noise that is added to each pixel."""

    def validate(self) -> list[str]:
        """Return all problems with these settings."""
        limits = {"flip": 1, "rotate": 180, "crop": 64, "contrast": 1, "brightness": 1, "noise": 1}
        return [
            f"{name} {getattr(self, name):g}: expected 0 to {limit}"
            for name, limit in limits.items()
            if not 0 <= getattr(self, name) <= limit
        ]

    def __str__(self) -> str:
        on = [f"{one.name}:{getattr(self, one.name):g}" for one in fields(self) if getattr(self, one.name)]
        return ",".join(on) or "none"

    def apply(self, images: FloatArray, seed: int, epochs: IntArray, samples: IntArray) -> FloatArray:
        """Return an augmented version of `images` [n, height, width]. The input is not modified.

        `epochs` and `samples` hold each image's epoch and its index in the data set.
        """
        if self == Augmentation():
            return images
        drawn = words(seed, _PLACES, epochs, samples, _WORDS)
        chance = uniform(drawn)
        signed = (2.0 * chance - 1.0).astype(np.float32)
        if self.flip:
            images = np.where((chance[:, 0] < self.flip)[:, None, None], images[:, :, ::-1], images)
        if self.rotate:
            images = rotated(images, signed[:, 1] * np.float32(np.deg2rad(self.rotate)))
        if self.crop:
            ways = (drawn[:, 2:4] % np.uint32(2 * self.crop + 1)).astype(np.int64) - self.crop
            images = shifted(images, ways[:, 0], ways[:, 1])
        if self.contrast:
            mean = images.mean(axis=(1, 2), keepdims=True)
            images = mean + (images - mean) * (1 + signed[:, 5] * np.float32(self.contrast))[:, None, None]
        if self.brightness:
            images = images + (signed[:, 4] * np.float32(self.brightness))[:, None, None]
        if self.noise:
            images = images + np.float32(self.noise) * _normal(images.shape, seed, epochs, samples)
        if self.contrast or self.brightness or self.noise:
            images = np.clip(images, 0.0, 1.0)
        return images


USUAL = Augmentation(crop=1)


def parse_augmentation(text: str) -> Augmentation:
    """Parse "none", or a list such as "rotate:10,crop:2,noise:0.05". Raises ValueError."""
    if text == "none":
        return Augmentation()
    known = {one.name: one.type for one in fields(Augmentation)}
    given: dict[str, float] = {}
    for part in text.split(","):
        name, _, amount = part.strip().partition(":")
        if name not in known:
            raise ValueError(f"expected none, or some of {', '.join(known)} with an amount each, such as rotate:10")
        if name in given:
            raise ValueError(f"{name} is given twice")
        try:
            given[name] = int(amount) if name == "crop" else float(amount)
        except ValueError:
            what = "a whole number of pixels, such as crop:1" if name == "crop" else f"a number, such as {name}:0.1"
            raise ValueError(f"{name} needs {what}") from None
    made = Augmentation(**given)  # type: ignore[arg-type]
    if problems := made.validate():
        raise ValueError("; ".join(problems))
    return made


def shifted(images: FloatArray, down: IntArray, across: IntArray) -> FloatArray:
    """Shift image i by down[i] and across[i] pixels."""
    count, height, width = images.shape
    border = int(max(np.abs(down).max(initial=0), np.abs(across).max(initial=0)))
    framed = np.pad(images, ((0, 0), (border, border), (border, border)))
    rows = np.arange(height) + (border - down)[:, None]
    columns = np.arange(width) + (border - across)[:, None]
    return framed[np.arange(count)[:, None, None], rows[:, :, None], columns[:, None, :]]


def rotated(images: FloatArray, angles: npt.NDArray[np.float32]) -> FloatArray:
    """Rotate image i counter-clockwise around its centre by angles[i] radians, with bilinear interpolation."""
    count, height, width = images.shape
    cosine, sine = np.cos(angles)[:, None, None], np.sin(angles)[:, None, None]
    down = (np.arange(height, dtype=np.float32) - np.float32((height - 1) / 2))[None, :, None]
    across = (np.arange(width, dtype=np.float32) - np.float32((width - 1) / 2))[None, None, :]
    # Compute each pixel's source position in the zero-padded image. Positions further out are clipped to the padding.
    rows = np.clip(cosine * down + sine * across + np.float32((height - 1) / 2), -1, height) + 1
    columns = np.clip(cosine * across - sine * down + np.float32((width - 1) / 2), -1, width) + 1
    framed = np.pad(images, ((0, 0), (1, 2), (1, 2)))
    top, left = rows.astype(np.int64), columns.astype(np.int64)
    below, beside = (rows - top).astype(np.float32), (columns - left).astype(np.float32)
    image = np.arange(count)[:, None, None]
    upper = framed[image, top, left] * (1 - beside) + framed[image, top, left + 1] * beside
    lower = framed[image, top + 1, left] * (1 - beside) + framed[image, top + 1, left + 1] * beside
    return upper * (1 - below) + lower * below


def _normal(shape: tuple[int, ...], seed: int, epochs: IntArray, samples: IntArray) -> FloatArray:
    """Return noise with mean 0 and deviation 1. Each value sums four uniform numbers, and stays within ±3.5."""
    pixels = shape[1] * shape[2]
    halves = words(seed, _NOISE, epochs, samples, 2 * pixels).copy().view(np.uint16)
    sums = halves.reshape(len(samples), pixels, 4).sum(axis=2, dtype=np.int64)
    centred = (sums - 2 * 0xFFFF).astype(np.float32)
    return (centred / np.float32(((2.0**32 - 1) / 3) ** 0.5)).reshape(shape)
