"""Published versions as files: read to be published, and kept up to date for programs that read files.

A mirror is a folder with a folder for each version, of which `latest` is a symbolic link to the newest:

    DIR/latest -> 1-120            epoch and version, and a part of the digest where another version has that place
    DIR/1-120/model.safetensors
    DIR/1-120/version.json         version, epoch, digest
    DIR/1-120/config.json          and whatever else belongs to the model

Invariants: what `latest` names is complete and durable, since it is renamed into place last; what another program laid
into the folder stays. Must not know: clusters.
"""

from __future__ import annotations

import contextlib
import json
import os
import re
import shutil
import tempfile
from collections.abc import Mapping
from pathlib import Path
from typing import TYPE_CHECKING, Any

import numpy as np

from paramserver.worker.errors import CheckpointError, InvalidArgument, ProtocolError
from paramserver.worker.publish.contents import Contents

if TYPE_CHECKING:
    from paramserver.worker.publish.subscriber import Weights

LATEST, WEIGHTS, ABOUT = "latest", "model.safetensors", "version.json"
UNFINISHED = ".unfinished"
OF_WEIGHTS = (".safetensors", ".bin", ".pt", ".pth", ".h5", ".msgpack", ".gguf", ".onnx", ".index.json")
"""Ends of names of files that hold weights, or say where they are: a mirror has those that were published."""
_VERSION = re.compile(r"\d+-\d+(-[0-9a-f]{8})?")


class Mirror:
    """Of one name; one process at a time writes it."""

    def __init__(self, folder: Path, keep: int = 2, beside: Path | None = None) -> None:
        """`keep`: versions, the newest among them. `beside`: a folder whose files are laid beside the weights of each
        version, such as a model's configuration and tokenizer; weights there are left out. Makes the folder. Raises
        InvalidArgument."""
        self._folder = folder
        self._keep = keep
        self._beside: list[Path] = []
        try:
            if beside is not None:
                files = [one for one in sorted(beside.iterdir()) if one.is_file() and one.name != ABOUT]
                self._beside = [one for one in files if not one.name.endswith(OF_WEIGHTS)]
        except OSError as error:
            raise InvalidArgument(f"{str(beside)!r}: {error.strerror or error}", "name a folder") from None
        try:
            folder.mkdir(parents=True, exist_ok=True)
            tempfile.TemporaryFile(dir=folder).close()  # the first version may be hours away
            latest = folder / LATEST
            if latest.exists() and not (latest.is_symlink() and _age(latest.resolve())):
                raise InvalidArgument(f"{str(latest)!r} is there, and no mirror made it", "name another folder")
        except OSError as error:
            cause = "is a file, and a folder is expected" if folder.is_file() else error.strerror or error
            raise InvalidArgument(f"{str(folder)!r}: {cause}", "name another folder") from None

    def put(self, weights: Weights) -> Path:
        """Write a version, and then have `latest` name it. Returns its folder. Raises CheckpointError."""
        place = self._folder / f"{weights.epoch}-{weights.version}"
        if place.exists() and not self._holds(place, weights):  # of a name that was deleted, or of another cluster
            place = self._folder / f"{place.name}-{weights.digest[:8]}"
        try:
            if not self._holds(place, weights):
                self._write(place, weights)
            for file in self._beside:
                self._lay(file, place)
            link = self._folder / f"{UNFINISHED}.{LATEST}"
            link.unlink(missing_ok=True)
            link.symlink_to(place.name)
            link.replace(self._folder / LATEST)
            _sync(self._folder)
            self._drop_older(place)
        except OSError as error:
            raise CheckpointError(
                f"{str(place)!r} could not be written: {error.strerror or error}", "`latest` is as it was"
            ) from None
        return place

    def _holds(self, place: Path, weights: Weights) -> bool:
        with contextlib.suppress(OSError, ValueError, KeyError, TypeError):
            return bool(json.loads((place / ABOUT).read_text())["digest"] == weights.digest)
        return False

    def _write(self, place: Path, weights: Weights) -> None:
        unfinished = self._folder / f"{UNFINISHED}.{place.name}"
        for stale in (unfinished, place):
            if stale.exists():
                shutil.rmtree(stale)
        unfinished.mkdir()
        about = {"version": weights.version, "epoch": weights.epoch, "digest": weights.digest}
        for name, contents in ((WEIGHTS, weights.safetensors), (ABOUT, json.dumps(about).encode())):
            _write_durably(unfinished / name, contents)
        _sync(unfinished)
        unfinished.replace(place)
        _sync(self._folder)

    def _lay(self, file: Path, place: Path) -> None:
        if not (place / file.name).exists():
            unfinished = place / f"{UNFINISHED}.{file.name}"
            _write_durably(unfinished, file.read_bytes())
            unfinished.replace(place / file.name)
            _sync(place)

    def _drop_older(self, newest: Path) -> None:
        """By when they were written: after a cluster was made anew, numbers begin anew, too."""
        ages = {one: age for one in self._folder.iterdir() if one != newest and (age := _age(one)) is not None}
        for one in sorted(ages, key=ages.__getitem__)[: -(self._keep - 1) or None]:
            # Half removed under its own name, it could not be told from somebody else's folder.
            with contextlib.suppress(OSError):
                one.replace(self._folder / f"{UNFINISHED}.{one.name}")
        for one in self._folder.glob(f"{UNFINISHED}.*"):  # also those of a process that was killed
            shutil.rmtree(one, ignore_errors=True)


def _age(folder: Path) -> tuple[int, ...] | None:
    """Less for older versions. None: no mirror wrote it. The name is not enough to tell: a month is called 2024-11."""
    if not _VERSION.fullmatch(folder.name) or folder.is_symlink():
        return None
    with contextlib.suppress(OSError, ValueError, KeyError, TypeError):
        about = json.loads((folder / ABOUT).read_text())
        place = f"{about['epoch']}-{about['version']}"
        if folder.name in (place, f"{place}-{about['digest'][:8]}"):
            return (folder / ABOUT).stat().st_mtime_ns, *map(int, place.split("-"))
    return None


def _write_durably(path: Path, contents: bytes | memoryview) -> None:
    with path.open("wb") as file:
        file.write(contents)
        file.flush()
        os.fsync(file.fileno())


def _sync(folder: Path) -> None:
    number = os.open(folder, os.O_RDONLY)
    try:
        os.fsync(number)
    finally:
        os.close(number)


def read(path: Path) -> Mapping[str, Any]:
    """The tensors of a .safetensors or .npz file, to be published. Raises InvalidArgument, CheckpointError."""
    if path.is_dir():
        raise InvalidArgument(f"{str(path)!r} is a folder", "name a .safetensors or .npz file")
    kind = path.suffix.lower()
    if kind not in (".safetensors", ".npz"):
        raise InvalidArgument(f"{str(path)!r}: a file of an unknown kind", "expected a name in .safetensors or .npz")
    try:
        if kind == ".safetensors":
            return Contents(np.fromfile(path, np.uint8))
        return _arrays(path)
    except FileNotFoundError:
        raise InvalidArgument(f"{str(path)!r} does not exist") from None
    except OSError as error:
        raise CheckpointError(f"{str(path)!r} could not be read: {error.strerror or error}") from None
    except ProtocolError as error:
        raise CheckpointError(f"{str(path)!r}: {error.cause}", error.hint or "the file is damaged") from None
    except Exception as error:  # zipfile, zlib and NumPy each raise their own for a damaged file
        raise CheckpointError(f"{str(path)!r} cannot be read: {error!r}"[:300], "the file is damaged") from None


def _arrays(path: Path) -> dict[str, Any]:
    """Of a .npz file. Raises ProtocolError for what is whole and holds no weights, and what NumPy raises."""
    arrays = {}
    with np.load(path, allow_pickle=False) as found:
        for name in found.files:
            try:
                arrays[name] = found[name]
            except ValueError as error:
                if "allow_pickle" not in str(error):
                    raise
                raise ProtocolError(f"tensor {name!r} holds Python objects", "expected numbers") from None
            if arrays[name].dtype.kind == "V":
                raise ProtocolError(
                    f"tensor {name!r} is of a type that .npz files cannot name, such as bfloat16",
                    "save it as .safetensors",
                )
    return arrays
