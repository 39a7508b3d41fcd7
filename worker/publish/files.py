"""Mirrors published versions into a directory, for programs that read weights from files.

The directory has one subdirectory per version, named EPOCH-VERSION. If a different version already has that name, a
part of the digest is appended. `latest` is a symbolic link to the newest version:

    DIR/latest -> 1-120
    DIR/1-120/model.safetensors
    DIR/1-120/version.json         version, epoch and digest
    DIR/1-120/config.json          optional, like the model's other files

`latest` always points to a complete and durable version, because the link is replaced last. Files that other programs
put into the directory are not deleted.
"""

from __future__ import annotations

import contextlib
import json
import re
import shutil
import tempfile
from collections import Counter
from pathlib import Path
from typing import TYPE_CHECKING

from paramserver.common.atomic_files import sync, write_atomically
from paramserver.errors import CheckpointError, InvalidArgument
from paramserver.worker.checkpoint.safetensors_format import build_header
from paramserver.worker.publish.checkpoints import INDEX, TORCH
from paramserver.worker.publish.contents import NamedTensors
from paramserver.worker.publish.names import unwrapped

if TYPE_CHECKING:
    from paramserver.worker.publish.weights import Weights


LATEST, WEIGHTS, ABOUT = "latest", "model.safetensors", "version.json"
UNFINISHED = ".unfinished"
OF_WEIGHTS = (".safetensors", *TORCH, INDEX, ".h5", ".msgpack", ".gguf", ".onnx", ".ot", ".tflite")
"""The suffixes of weights files and their indexes. When a model's other files are copied into a version's directory,
files with these suffixes are skipped, because the published weights replace them.
"""
_VERSION = re.compile(r"\d+-\d+(-[0-9a-f]{8})?")


# Transformers needs metadata in the header of the weights file, and the right dtype in config.json.

CONFIG = "config.json"
DTYPES = {"F64": "float64", "F32": "float32", "F16": "float16", "BF16": "bfloat16"}
DTYPE_KEYS = ("dtype", "torch_dtype")
"""The keys for the dtype in Transformers 5 and Transformers 4."""


def safetensors_file(contents: NamedTensors, *, unwrap: bool) -> list[bytes | memoryview]:
    """Return the header and the tensor bytes of a safetensors file, with the metadata that Transformers 4 requires.

    With `unwrap`, remove the name prefixes that PyTorch's wrappers add. `from_pretrained` would not recognize such
    names, and would initialize the model randomly.
    """
    names = unwrapped(contents) if unwrap else {}
    order = sorted(contents, key=lambda name: (-contents.bits(name)[0].itemsize, name))  # keeps each tensor aligned
    header = build_header(((names.get(name, name), *contents.tensors[name][:2]) for name in order), {"format": "pt"})
    return [header, *(contents.tensors[name][2].data for name in order)]


def with_dtype(config: bytes, contents: NamedTensors) -> bytes:
    """Return `config` with its dtype set to the float type that most of the weights have.

    A file that is not a Transformers configuration is returned unchanged. The configuration of a quantized model is
    also unchanged, because its dtype is the type for computing, not for storage.
    """
    elements: Counter[str] = Counter()
    for name, (kind, _, _) in contents.tensors.items():
        if kind in DTYPES:
            elements[DTYPES[kind]] += contents.bits(name)[0].size
    try:
        found = json.loads(config)
    except ValueError:
        return config
    if not elements or not isinstance(found, dict) or found.get("quantization_config"):
        return config
    if "model_type" not in found and not any(key in found for key in DTYPE_KEYS):
        return config
    ((dtype, _),) = elements.most_common(1)
    for part in (one for key, one in found.items() if key.endswith("_config") and isinstance(one, dict)):
        part.update({key: dtype for key in DTYPE_KEYS if key in part})
    return json.dumps(found | dict.fromkeys(DTYPE_KEYS, dtype), indent=2).encode() + b"\n"


class ExportDirectory:
    """The directory that mirrors one published name. Only one process may write to it at a time."""

    def __init__(self, folder: Path, keep: int = 2, beside: Path | None = None) -> None:
        """Create the directory. Raises InvalidArgument.

        `keep` is the number of versions to keep, including the newest. The files in the directory `beside`, such as a
        configuration and a tokenizer, are copied into each version. Weights files are skipped.
        """
        self._folder = folder
        self._keep = keep
        self._beside: list[Path] = []
        try:
            if beside is not None:
                files = [one for one in sorted(beside.iterdir()) if one.is_file() and one.name != ABOUT]
                self._beside = [one for one in files if not one.name.endswith(OF_WEIGHTS)]
        except OSError as error:
            raise InvalidArgument(
                f"{str(beside)!r}: {error.strerror or error}", "pass a readable directory as --beside"
            ) from None
        try:
            folder.mkdir(parents=True, exist_ok=True)
            tempfile.TemporaryFile(dir=folder).close()  # Check write access now. The first version may be hours away.
            latest = folder / LATEST
            if latest.exists() and not (latest.is_symlink() and _age(latest.resolve())):
                raise InvalidArgument(f"{str(latest)!r} exists and is not from a mirror", "use another directory")
        except OSError as error:
            cause = "is a file, not a directory" if folder.is_file() else error.strerror or error
            raise InvalidArgument(f"{str(folder)!r}: {cause}", "use another directory") from None

    def put(self, weights: Weights) -> Path:
        """Write a version, point `latest` to it, and return its directory. Raises CheckpointError."""
        place = self._folder / f"{weights.epoch}-{weights.version}"
        # A directory with this epoch and version may already hold different weights. They come from another cluster, or
        # from a published name that has since been deleted. The new version then needs a different directory name.
        if place.exists() and not self._holds(place, weights):
            place = self._folder / f"{place.name}-{weights.digest[:8]}"
        try:
            pieces = safetensors_file(weights._contents, unwrap=any(one.name == CONFIG for one in self._beside))
            if not self._holds(place, weights):
                self._write(place, weights, pieces)
            # The weights are the same but the header differs, because an older release or other options wrote the file.
            elif not _begins_with(place / WEIGHTS, pieces[0]):
                write_atomically(place / WEIGHTS, *pieces)
            for file in self._beside:
                if not (place / file.name).exists():
                    text = file.read_bytes()
                    write_atomically(
                        place / file.name, with_dtype(text, weights._contents) if file.name == CONFIG else text
                    )
            link = self._folder / f"{UNFINISHED}.{LATEST}"
            link.unlink(missing_ok=True)
            link.symlink_to(place.name)
            link.replace(self._folder / LATEST)
            sync(self._folder)
            self._drop_older(place)
        except OSError as error:
            raise CheckpointError(
                f"{str(place)!r} could not be written: {error.strerror or error}",
                "`latest` still points to a complete version",
            ) from None
        return place

    def _holds(self, place: Path, weights: Weights) -> bool:
        with contextlib.suppress(OSError, ValueError, KeyError, TypeError):
            return bool(json.loads((place / ABOUT).read_text())["digest"] == weights.digest)
        return False

    def _write(self, place: Path, weights: Weights, pieces: list[bytes | memoryview]) -> None:
        unfinished = self._folder / f"{UNFINISHED}.{place.name}"
        for stale in (unfinished, place):
            if stale.exists():
                shutil.rmtree(stale)
        unfinished.mkdir()
        about = {"version": weights.version, "epoch": weights.epoch, "digest": weights.digest}
        write_atomically(unfinished / WEIGHTS, *pieces)
        write_atomically(unfinished / ABOUT, json.dumps(about).encode())
        unfinished.replace(place)
        sync(self._folder)

    def _drop_older(self, newest: Path) -> None:
        """Delete the oldest versions. Age is judged by write time, because version numbers restart in a new cluster."""
        ages = {one: age for one in self._folder.iterdir() if one != newest and (age := _age(one)) is not None}
        for one in sorted(ages, key=ages.__getitem__)[: -(self._keep - 1) or None]:
            # Rename the directory before deleting it. Otherwise, an interrupted deletion could leave a directory that
            # looks like another program's.
            with contextlib.suppress(OSError):
                one.replace(self._folder / f"{UNFINISHED}.{one.name}")
        for one in self._folder.glob(f"{UNFINISHED}.*"):  # This includes the leftovers of a killed process.
            shutil.rmtree(one, ignore_errors=True)


def _age(folder: Path) -> tuple[int, ...] | None:
    """Return a sort key that is lower for older versions, or None if a mirror did not write this directory.

    The name alone is not enough, because an unrelated directory could be called 2024-11.
    """
    if not _VERSION.fullmatch(folder.name) or folder.is_symlink():
        return None
    with contextlib.suppress(OSError, ValueError, KeyError, TypeError):
        about = json.loads((folder / ABOUT).read_text())
        place = f"{about['epoch']}-{about['version']}"
        if folder.name in (place, f"{place}-{about['digest'][:8]}"):
            return (folder / ABOUT).stat().st_mtime_ns, *map(int, place.split("-"))
    return None


def _begins_with(path: Path, header: bytes | memoryview) -> bool:
    with contextlib.suppress(FileNotFoundError), path.open("rb") as file:
        return file.read(len(header)) == header
    return False
