"""Finds the files of an image data set in a directory, by their names.

It recognizes IDX names such as `train-images-idx3-ubyte` and their common variants:

- dots instead of dashes, capital letters, and an optional .gz suffix
- a prefix, as in `emnist-digits-train-...` or `qmnist-test-labels-idx2-int`
- a subdirectory, such as `MNIST/raw` or `gzip`

This module never opens the files.
"""

from __future__ import annotations

import os
import re
from collections import defaultdict
from collections.abc import Iterable
from dataclasses import dataclass, field
from pathlib import Path

from paramserver.errors import InvalidArgument

PARTS = ("training", "held out")
FILES = {
    "training": ("train-images-idx3-ubyte", "train-labels-idx1-ubyte"),
    "held out": ("t10k-images-idx3-ubyte", "t10k-labels-idx1-ubyte"),
}
DEPTH_MAX = 3
"""How many directory levels are searched, enough for `data/MNIST/raw`."""
ENTRIES_MAX = 10_000
"""The search stops after this many files and directories."""
SHOWN_MAX = 8
FORMATS = (
    "pass digits, a .csv or .npz file, or a directory with train.csv, with IDX files such as MNIST's, or with one "
    "subdirectory of images per class"
)
_SPLIT = re.compile(
    r"(?<![a-z])[xy]?(?:(?P<train>train(?:ing)?)|(?P<test>test(?:ing)?|t10k)|(?P<val>val(?:id(?:ation)?)?))"
    r"(?=(?:[xy]|set|data)?(?![a-z]))"
)
_NAME = re.compile(
    r"(?P<set>.*?)[-_. ]?(?P<part>train|t10k|test)[-_. ](?P<what>images|labels)[-_. ]idx\d[-_. ](?:ubyte|int)"
    r"(?: ?\(\d+\))?(?:\.gz)?(?: ?\(\d+\))?",
    re.IGNORECASE,
)
"""The name of an IDX file. A browser appends a number such as "(1)" to a repeated download."""
_COUNT_OR_GZIP = re.compile(r"[-_. ]*(?<![a-z\d])(?:\(\d+\)|\d+k?)(?![a-z\d])|[-_. ]+(?=\.)|\.gz$")
"""The parts in which the names of a pair may differ: a row count, a browser's "(1)", and the ending of gzip."""
_TRANSPOSED = "emnist"
"""EMNIST stores its images column by column."""


@dataclass(slots=True)
class FileSet:
    """The files of one data set in one directory. `name` is the prefix of their names, which is often empty."""

    folder: Path
    name: str
    files: dict[tuple[str, str], Path] = field(default_factory=dict)
    """The paths, keyed by the split (one of PARTS) and "images" or "labels"."""

    @property
    def whole(self) -> bool:
        return len(self.files) == 4

    @property
    def transposed(self) -> bool:
        return is_transposed(self.name)

    @property
    def choice(self) -> str:
        """The value of `--data` that selects this data set."""
        return str(self.folder / self.name)

    def pair(self, part: str) -> tuple[Path, Path]:
        """Return the image file and the label file of a split."""
        return self.files[part, "images"], self.files[part, "labels"]


def find(place: Path) -> FileSet:
    """Find the IDX files at `place`.

    `place` is a directory, or a directory plus the prefix of the file names, such as `gzip/emnist-digits`.

    Raises InvalidArgument, which lists what was found and what is missing.
    """
    try:
        return _chosen(place)
    except OSError as error:
        raise InvalidArgument(
            f"data {place}: {error.strerror or error}", "check that the path exists and that you may read it"
        ) from None


def split_of(name: str) -> tuple[str | None, str]:
    """Return the split in a name ("train", "test", "val" or None), and the lower-case name without that word."""
    name = re.sub(r"(?<=[a-z])(?=[A-Z])", "_", name).lower()
    match = _SPLIT.search(name)
    if match is None or match.lastgroup is None:
        return None, name
    start, end = match.span(match.lastgroup)
    return match.lastgroup, name[:start] + name[end:]


def pairs(paths: Iterable[Path]) -> list[tuple[Path, Path | None]]:
    """Pair each training path with its test path in the same directory, such as `x_train.npy` with `x_test.npy`.

    If there is no test path, use the validation path. If there is neither, use None. The names may differ in a number,
    as in `mnist_train_100.csv` and `mnist_test_10.csv`, if that leaves only one way to pair them.
    """
    named = {(path.parent, *split_of(path.name)): path for path in paths}
    similar: defaultdict[tuple[Path, str | None, str], list[Path]] = defaultdict(list)
    for (folder, split, rest), path in named.items():
        similar[folder, split, _COUNT_OR_GZIP.sub("", rest)].append(path)

    def counterpart(folder: Path, rest: str) -> Path | None:
        if exact := named.get((folder, "test", rest)) or named.get((folder, "val", rest)):
            return exact
        training, tests, validations = (
            similar[folder, split, _COUNT_OR_GZIP.sub("", rest)] for split in ("train", "test", "val")
        )
        candidates = tests or validations
        return candidates[0] if len(training) == len(candidates) == 1 else None

    return [(path, counterpart(folder, rest)) for (folder, split, rest), path in named.items() if split == "train"]


def is_transposed(name: str) -> bool:
    """Return whether the IDX files with this name or prefix store their images column by column."""
    return name.lower().startswith(_TRANSPOSED)


def is_idx_images(path: Path) -> bool:
    return "idx3" in path.name.lower() and path.is_file()


def labels_of(images: Path) -> Path | None:
    """Return the label file that belongs to an IDX file of images, if there is one."""
    for found in _sets(below(images.parent, 0)):
        for (part, what), path in found.files.items():
            if what == "images" and images.name in (path.name, f"{path.name}.gz"):
                return found.files.get((part, "labels"))
    return None


def ambiguous(place: Path, choices: Iterable[object]) -> InvalidArgument:
    """Return the error for a directory that holds several data sets."""
    names = sorted(map(str, choices))
    more = ", ..." if len(names) > SHOWN_MAX else ""
    return InvalidArgument(
        f"data {place}: found {len(names)} data sets, expected one", f"choose one: {', '.join(names[:SHOWN_MAX])}{more}"
    )


def _chosen(place: Path) -> FileSet:
    if place.is_dir():
        folder, name = place, None
    elif place.exists():
        hint = f"pass its directory: {place.parent}" if _NAME.fullmatch(place.name) else FORMATS
        raise InvalidArgument(f"data {place}: this file is not a data set in a supported format", hint)
    else:
        folder, name = place.parent, place.name.lower()
    entries = list(below(folder, DEPTH_MAX if name is None else 1)) if folder.is_dir() else []
    found = _sets(entries)
    if name is not None:
        found = [one for one in found if one.folder == folder and one.name.lower() == name]
        if not found:
            beside = folder.iterdir() if folder.is_dir() else ()
            like = next((one for one in beside if one.name.lower() == name), None)
            hint = f"did you mean {like}?" if like else FORMATS
            raise InvalidArgument(f"data {place}: no such file or directory", hint)
    whole = [one for one in found if one.whole]
    if not whole:
        raise _incomplete(place, found, entries)
    # Some archives repeat their files in a subdirectory, so only the data sets nearest to the top count.
    nearest = min(len(one.folder.parts) for one in whole)
    near = [one for one in whole if len(one.folder.parts) == nearest]
    plain = next((one for one in near if one.folder == folder and not one.name), None)
    if len(near) > 1 and plain is None:
        raise ambiguous(place, [one.choice for one in near])
    return plain or near[0]


def below(folder: Path, depth: int) -> Iterable[Path]:
    """Yield the files up to `depth` levels below `folder`, starting with those in `folder` itself."""
    os.listdir(folder)  # Raise if the directory is unreadable, which os.walk would ignore.
    seen = 0
    for at, folders, files in os.walk(folder, followlinks=True):
        folders[:] = sorted(one for one in folders if not one.startswith("."))
        if len(Path(at).relative_to(folder).parts) >= depth:
            folders.clear()
        for name in sorted(files):
            if not name.startswith("."):  # Archives from macOS contain a ._NAME file for each NAME.
                yield Path(at, name)
        seen += len(files) + len(folders)
        if seen > ENTRIES_MAX:
            return


def _sets(entries: Iterable[Path]) -> list[FileSet]:
    found: dict[tuple[Path, str], FileSet] = {}
    for path in entries:
        match = _NAME.fullmatch(path.name)
        if match is None:
            continue
        folder = path.parent
        if _NAME.fullmatch(folder.name):
            folder = folder.parent  # Each file was unpacked into a directory with its own name.
        one = found.setdefault((folder, match["set"].lower()), FileSet(folder, match["set"]))
        part = PARTS[0] if match["part"].lower() == "train" else PARTS[1]
        # If a file exists both compressed and uncompressed, prefer the uncompressed one, which has the shorter name.
        known = one.files.get((part, match["what"].lower()))
        if known is None or (len(path.parts), len(path.name)) < (len(known.parts), len(known.name)):
            one.files[part, match["what"].lower()] = path
    return list(found.values())


def _incomplete(place: Path, found: list[FileSet], entries: list[Path]) -> InvalidArgument:
    best = max(found, key=lambda one: len(one.files), default=None)
    have = best.files if best is not None else {}
    missing = [
        name
        for part, names in FILES.items()
        for what, name in zip(("images", "labels"), names, strict=True)
        if (part, what) not in have
    ]
    shown = list(have.values()) or entries
    there = ", ".join(str(path.name) for path in shown[:SHOWN_MAX]) or "nothing"
    more = f" and {len(shown) - SHOWN_MAX} more" if len(shown) > SHOWN_MAX else ""
    hint = "an IDX data set has four files: " + ", ".join(sum(FILES.values(), ())) if have else FORMATS
    if archive := next((one for one in entries if one.suffix.lower() in (".zip", ".tar", ".tgz", ".7z")), None):
        hint = f"unpack {archive} first; {hint}"
    what = f"{missing[0]} or {missing[0]}.gz" if have else "data set"
    return InvalidArgument(f"data {place}: no {what}; found: {there}{more}", hint)
