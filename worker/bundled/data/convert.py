"""Converts the output of the CSV, .npz and image readers into a `Dataset` of 8-bit grayscale images.

The files do not always specify the pixel range, the class numbers or the held-out images. This module then derives them
from the contents alone, so all ranks agree on them. Each choice is noted in the data set's name, which the worker
prints.
"""

from __future__ import annotations

import math
from collections.abc import Iterator, Sequence
from dataclasses import dataclass, field, replace
from pathlib import Path
from typing import Any
from unicodedata import normalize

import numpy as np
import numpy.typing as npt

from paramserver.common.listing import listed
from paramserver.errors import InvalidArgument
from paramserver.worker.bundled.data.checks import CLASSES_MAX, PIXEL_MAX, OnBadRows, bad_rows_at, checked
from paramserver.worker.bundled.data.dataset import BadRows, Dataset, Images
from paramserver.worker.bundled.data.digits import split_order

HELD_OUT_EVERY = 5
"""Without labelled test data, one image in this many is held out."""
_VALUES_AT_ONCE = 1 << 15
USUAL_RANGES = ((0.0, 1.0), (0.0, 255.0))
_USUAL_SHARE = 0.9
"""A range from USUAL_RANGES is chosen if this fraction of the images fits into it.

Images that do not fit are reported as bad rows.
"""
_LUMA = (0.299, 0.587, 0.114)
"""The RGB weights for grayscale from ITU-R BT.601, which Pillow's mode L also uses."""
_MISSING = frozenset({"", "NA", "N/A", "n/a", "#N/A", "<NA>", "NaN", "nan", "NULL", "null", "\\N"})
"""The ways in which R, pandas, spreadsheets and databases write a missing value."""

Array = npt.NDArray[Any]
Range = tuple[float, float]


@dataclass(slots=True)
class Rows:
    """Images and their labels, as a file stores them."""

    file: str
    blocks: list[Array]
    """Consecutive images of any numeric dtype: [n, height, width], or [n, height, width, 3] for RGB."""
    labels: Array
    """Numbers or text, one per image. An image without a label has an empty text."""
    places: Sequence[int | str]
    """The location of each image in the file, for error messages."""
    eight_bit: bool = False
    """Whether the format defines the pixel range as 0 to 255."""
    named: bool = False
    """Whether the labels are class names, even if they look like numbers."""
    bad: list[BadRows] = field(default_factory=list)
    notes: list[str] = field(default_factory=list)
    paths: Sequence[Path] = ()
    """The files that were read."""
    rendered: bool = False
    """Whether the images come from image files, in which 0 is black and 255 is white."""

    @property
    def has_label(self) -> npt.NDArray[np.bool_]:
        """Whether each image has a label that is not a missing value."""
        if self.labels.dtype.kind != "U":
            return ~np.isnan(self.labels.astype(np.float64))
        return ~np.isin(self.labels, [""] if self.named else list(_MISSING))


def number(text: str) -> float:
    """Return the value of `text`, with a decimal point or comma, or NaN if it is not a number."""
    try:
        return math.nan if "_" in text else float(text.replace(",", "."))
    except ValueError:
        return math.nan


def assemble(name: str, parts: list[Rows], *, classes: int, bad_rows: OnBadRows) -> Dataset:
    """Build a data set from training rows and, if `parts` has a second item, held-out rows.

    If the labels are class names, their count overrides `classes`. Raises InvalidArgument.
    """
    notes = [note for part in parts for note in part.notes]
    bad = [one for part in parts for one in part.bad]
    for part in parts:
        check_not_empty(name, part)
    if any(part.blocks[0].ndim == 4 for part in parts):
        notes.append("color converted to grayscale")
    names = _class_names(name, parts[0])
    if names:
        classes = len(names)
        notes.append("classes " + ", ".join(f"{label}={one}" for label, one in enumerate(names)))
    extremes = [extremes_of(part) for part in parts]
    low, high = _pixel_range(name, parts, extremes)
    if (low, high) != (0, PIXEL_MAX):
        notes.append(f"pixel range {low:g} to {high:g}")
    found = []
    for part, (least, most) in zip(parts, extremes, strict=True):
        labels = class_numbers(part, names, classes)
        in_range = (least >= low) & (most <= high)
        bad += label_problems(part, labels < 0, names, classes) + range_problems(part, ~in_range, (low, high))
        keep = (labels >= 0) & in_range
        found.append(Images(_as_bytes(part, keep, low, high), labels[keep]))
        part.blocks.clear()  # Free the source before the next copy.
    if len(found) == 1:
        found = _split(found.pop())
        notes.append(f"no labelled test data, so 1 in {HELD_OUT_EVERY} images is held out")
    data = checked(name, found[0], found[1], bad, classes=classes, bad_rows=bad_rows)
    noted = f"{name} ({'; '.join(dict.fromkeys(notes))})" if notes else name
    return replace(data, name=noted, source_range=(low, high), class_names=tuple(names))


def check_not_empty(name: str, part: Rows) -> None:
    if not part.blocks:
        why = "".join(f"; {one}" for one in part.bad)
        raise InvalidArgument(f"data {name}: {part.file} has no valid image{why}", "check the file's contents")


def class_numbers(part: Rows, names: Sequence[str], classes: int) -> npt.NDArray[np.int64]:
    """Return the class of each image, or -1 if its label is not a class."""
    labels = _numbered(part.labels, names)
    known = (labels >= 0) & (labels < classes) & (labels == np.floor(labels))
    return np.where(known, labels, -1).astype(np.int64)


def label_problems(part: Rows, wrong: Array, names: Sequence[str], classes: int) -> list[BadRows]:
    """Report the rows that `wrong` selects, whose labels are not classes."""
    if not names:
        return _report(part, wrong, f"with a label outside 0 to {classes - 1}")
    return _report(part, wrong, f"whose label is not a training class ({_unknown_labels(part.labels[wrong], names)})")


def range_problems(part: Rows, wrong: Array, allowed: Range) -> list[BadRows]:
    """Report the rows that `wrong` selects, whose pixels are out of range."""
    return _report(part, wrong, f"with a pixel outside {allowed[0]:g} to {allowed[1]:g}")


def _report(part: Rows, wrong: Array, why: str) -> list[BadRows]:
    return bad_rows_at(part.file, [part.places[row] for row in np.flatnonzero(wrong).tolist()], why)


def _split(images: Images) -> list[Images]:
    order = split_order(len(images))
    count = -(-len(images) // HELD_OUT_EVERY)
    return [Images(images.pixels[some], images.labels[some]) for some in (order[count:], order[:count])]


def _class_names(name: str, part: Rows) -> list[str]:
    """Return the sorted class names if most labels are words, and otherwise an empty list.

    Of several spellings of a name, only the most frequent is a class. The names of directories are deliberate, so they
    may differ only in case, or look like a missing value.
    """
    labels = part.labels
    if labels.dtype.kind != "U":
        return []
    values, counts = np.unique(labels, return_counts=True)
    words = sum(int(count) for one, count in zip(values.tolist(), counts, strict=True) if math.isnan(number(one)))
    if 2 * words < len(labels) and not part.named:
        return []
    spellings: dict[str, str] = {}
    for one in values[np.argsort(-counts, kind="stable")].tolist():
        if part.named or one not in _MISSING:
            spellings.setdefault(normalize("NFC", one) if part.named else _folded(one), one)
    names = sorted(spellings.values())
    if not 2 <= len(names) <= CLASSES_MAX:
        raise InvalidArgument(
            f"data {name}: found {len(names)} class names, expected 2 to {CLASSES_MAX}", "check the labels"
        )
    return names


def _folded(label: str) -> str:
    """Return what all spellings of a label share. Single letters keep their case, as in data sets of handwriting."""
    label = normalize("NFC", label)
    return normalize("NFKC", label).casefold() if len(label) > 1 else label


def _unknown_labels(labels: Array, names: Sequence[str]) -> str:
    similar = {_folded(one): f" is another spelling of {one!r}" for one in names}
    found = map(str, np.unique(labels).tolist())
    return listed(
        f"{one!r:.40}{' means a missing value' if one in _MISSING else similar.get(_folded(one), '')}" for one in found
    )


def _numbered(labels: Array, names: Sequence[str]) -> Array:
    """Return the labels as float64, with NaN for an unrecognized label."""
    if names:
        numbers = {normalize("NFC", one): label for label, one in enumerate(names)}
        return np.array([numbers.get(normalize("NFC", str(one)), math.nan) for one in labels.tolist()], np.float64)
    if labels.dtype.kind == "U":
        return np.array([number(one) for one in labels.tolist()], np.float64)
    return labels.astype(np.float64)


def extremes_of(part: Rows) -> tuple[Array, Array]:
    """Return the lowest and the highest pixel of each image, or NaN for an image with a non-finite value."""
    axes = tuple(range(1, part.blocks[0].ndim))
    least = np.concatenate([block.min(axis=axes) for block in part.blocks], dtype=np.float64)
    most = np.concatenate([block.max(axis=axes) for block in part.blocks], dtype=np.float64)
    finite = np.isfinite(least) & np.isfinite(most)
    return np.where(finite, least, np.nan), np.where(finite, most, np.nan)


def _pixel_range(name: str, parts: list[Rows], extremes: list[tuple[Array, Array]]) -> Range:
    """Return the values for black and white: 0 and 1, 0 and 255, or else the lowest and the highest value."""
    if all(part.eight_bit for part in parts):
        return 0, PIXEL_MAX
    usual = [usual_range(least, most) for least, most in extremes]
    spans = [(float(np.fmin.reduce(least)), float(np.fmax.reduce(most))) for least, most in extremes]
    if len(set(usual)) > 1:
        found = " and ".join(
            f"{low:g} to {high:g} in {part.file}" for part, (low, high) in zip(parts, spans, strict=True)
        )
        raise InvalidArgument(f"data {name}: pixel ranges differ: {found}", "scale both parts the same way")
    return usual[0] or (min(low for low, _ in spans), max(high for _, high in spans))


def usual_range(least: Array, most: Array) -> Range | None:
    """Return the first of the usual ranges that fits most images, given the lowest and highest pixel of each."""
    telling = most > least  # Ignore blank images, which fit any range.
    for low, high in USUAL_RANGES:
        fits = (least >= low) & (most <= high)
        if np.count_nonzero(fits & telling) >= _USUAL_SHARE * np.count_nonzero(telling):
            return low, high
    return None


def _as_bytes(part: Rows, keep: Array, low: float, high: float) -> npt.NDArray[np.uint8]:
    """Convert the images that `keep` selects to bytes, a few at a time to limit memory."""
    first = part.blocks[0]
    if len(part.blocks) == 1 and (first.dtype, first.ndim, low, high) == (np.uint8, 3, 0, PIXEL_MAX) and keep.all():
        return np.ascontiguousarray(first)
    pixels = np.empty((np.count_nonzero(keep), *first.shape[1:3]), np.uint8)
    written = 0
    for values in gray_chunks(part, keep):
        pixels[written : written + len(values)] = np.rint((values - low) * (PIXEL_MAX / (high - low)))
        written += len(values)
    return pixels


def gray_chunks(part: Rows, keep: Array) -> Iterator[Array]:
    """Yield the images that `keep` selects as float64 grayscale, a few at a time. A chunk may be empty."""
    read = 0
    for chunk in _chunks(part.blocks):
        values = chunk[keep[read : read + len(chunk)]].astype(np.float64)
        if values.ndim == 4:
            values = _LUMA[0] * values[..., 0] + _LUMA[1] * values[..., 1] + _LUMA[2] * values[..., 2]
        read += len(chunk)
        yield values


def _chunks(blocks: list[Array]) -> Iterator[Array]:
    for block in blocks:
        rows = max(1, _VALUES_AT_ONCE // block[0].size)
        for start in range(0, len(block), rows):
            yield block[start : start + rows]
