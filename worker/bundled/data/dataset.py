"""Holds a data set of labelled training and held-out images in memory, and normalises them.

Pixels are stored as integers. The mean and standard deviation come from exact integer sums over the training images, so
they are the same on every machine.
"""

from __future__ import annotations

from dataclasses import dataclass

import numpy as np
import numpy.typing as npt

from paramserver.common.checksum import digest

FloatArray = npt.NDArray[np.float32]
IntArray = npt.NDArray[np.int64]
_PIXELS_AT_ONCE = 1 << 16
"""Pixels are counted in chunks, because `np.bincount` widens its input to eight bytes per pixel."""


@dataclass(frozen=True, slots=True)
class Images:
    """Images as uint8 pixels [n, height, width] with int64 labels [n]."""

    pixels: npt.NDArray[np.uint8]
    labels: IntArray

    def __len__(self) -> int:
        return len(self.labels)

    def transposed(self) -> Images:
        """Return the images with rows and columns swapped."""
        return Images(np.ascontiguousarray(self.pixels.transpose(0, 2, 1)), self.labels)


@dataclass(frozen=True, slots=True)
class BadRows:
    """A report of invalid rows in `file`.

    `first` identifies the first few of these rows, each by its index from 0, its line number or its file name.
    """

    file: str
    count: int
    first: tuple[int | str, ...]
    why: str

    def __str__(self) -> str:
        many = ", ..." if self.count > len(self.first) else ""
        return (
            f"{self.file}: {self.count} row{'s' * (self.count > 1)} {self.why}: {', '.join(map(str, self.first))}{many}"
        )


@dataclass(frozen=True, slots=True)
class Dataset:
    """A data set with pixels from 0 to `pixel_max` and labels from 0 to `classes` - 1.

    `mean` and `deviation` describe the training images after scaling their pixels to the range 0 to 1.
    """

    name: str
    training: Images
    held_out: Images
    classes: int
    pixel_max: int
    mean: np.float32
    deviation: np.float32
    bad_rows: tuple[BadRows, ...] = ()
    source_range: tuple[float, float] | None = None
    """If the pixels were rescaled, the original values that became 0 and `pixel_max`."""
    class_names: tuple[str, ...] = ()
    """The name of each class. It is empty if the labels are numbers."""
    ignored: tuple[str, ...] = ()
    """The files and directories at the data set's path that were not read."""

    @property
    def image(self) -> tuple[int, int]:
        """The (height, width) of the images."""
        height, width = self.training.pixels.shape[1:]
        return height, width

    def scaled(self, pixels: npt.NDArray[np.uint8]) -> FloatArray:
        """Convert pixels to float32 values from 0 to 1."""
        return pixels.astype(np.float32) / np.float32(self.pixel_max)

    def normalised(self, scaled: FloatArray) -> FloatArray:
        """Normalise scaled pixels, so that the training images have mean 0 and deviation 1."""
        return (scaled - self.mean) / self.deviation

    def held_out_images(self) -> FloatArray:
        """Return all held-out images, normalised. This takes four bytes per pixel, so use `prepared` for large sets."""
        return self.prepared(self.held_out.pixels)

    def prepared(self, pixels: npt.NDArray[np.uint8]) -> FloatArray:
        """Convert stored pixels to the network's input."""
        return self.normalised(self.scaled(pixels))

    def digest(self) -> str:
        """Return the xxh3-128 digest of the images, labels and shapes, which shows if ranks have the same data."""
        shapes = (self.training.pixels.shape, self.held_out.pixels.shape, self.classes, self.pixel_max)
        parts: list[bytes | memoryview] = [str(shapes).encode()]
        for images in (self.training, self.held_out):
            parts += [np.ascontiguousarray(images.pixels).data.cast("B"), images.labels.astype("<i8").data.cast("B")]
        return digest(parts).hex()


def dataset(
    name: str,
    training: Images,
    held_out: Images,
    *,
    classes: int,
    pixel_max: int,
    bad_rows: tuple[BadRows, ...] = (),
) -> Dataset:
    """Build a data set with the mean and deviation of `training`. If all pixels are equal, the deviation is 1."""
    counts = np.zeros(256, np.int64)
    flat = training.pixels.reshape(-1)
    for start in range(0, len(flat), _PIXELS_AT_ONCE):
        counts += np.bincount(flat[start : start + _PIXELS_AT_ONCE], minlength=256)
    number = int(counts.sum())
    first = sum(value * int(count) for value, count in enumerate(counts))
    second = sum(value * value * int(count) for value, count in enumerate(counts))
    mean = first / number
    deviation = ((number * second - first * first) / (number * number)) ** 0.5
    return Dataset(
        name,
        training,
        held_out,
        classes,
        pixel_max,
        np.float32(mean / pixel_max),
        np.float32(deviation / pixel_max if deviation else 1.0),
        bad_rows,
    )
