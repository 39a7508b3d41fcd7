"""Reads and writes checkpoint files in the safetensors and .npz formats. Writes are atomic.

Pickles are never written or read. A truncated or corrupt file, or a file from another program, raises CheckpointError.
"""

from __future__ import annotations

import json
import os
import zipfile
import zlib
from importlib import import_module
from pathlib import Path
from typing import Any, BinaryIO, cast

import numpy as np

from paramserver.common.atomic_files import replacing
from paramserver.errors import CheckpointError, InvalidArgument
from paramserver.numerics.types import FLOAT
from paramserver.worker.checkpoint.contents import TEXT_BYTES_MAX, Arrays, Checkpoint, weights_of
from paramserver.worker.checkpoint.file_arrays import (
    FileArray,
    OpenFile,
    PacedFile,
    npz_member,
    open_safetensors,
    write_npy,
    write_safetensors,
)
from paramserver.worker.checkpoint.file_flat import is_large
from paramserver.worker.checkpoint.fragments import packed_all, unpacked_all
from paramserver.worker.checkpoint.tables import DIGESTS, SPECS, TABLES

SAFETENSORS, NPZ = ".safetensors", ".npz"
TEXT = "paramserver"
"""The metadata key of the checkpoint's JSON text in a safetensors file. A .npz file stores the text in the member
`/paramserver`, which cannot be a tensor's name.
"""
_TEXT_MEMBER = f"/{TEXT}"
_NO_CHECKPOINT = "use a file that `model.save` wrote without --weights-only"


def check_path(path: str | os.PathLike[str], *, reading: bool, library: bool = True) -> Path:
    """Check a path before a save or load starts. Raises InvalidArgument.

    If `library` is True and the path is a safetensors file, also check that the safetensors package is installed.
    """
    try:
        return _checked(Path(os.path.expanduser(path)), reading=reading, library=library)
    except OSError as error:
        raise InvalidArgument(f"{str(path)!r}: {error.strerror or error}", "choose another path") from None


def _checked(found: Path, *, reading: bool, library: bool) -> Path:
    if found.is_dir():
        raise InvalidArgument(f"{str(found)!r} is a directory, not a file", "add a file name")
    if _kind(found) not in (SAFETENSORS, NPZ):
        raise InvalidArgument(f"{str(found)!r} has an unknown file extension", f"use {SAFETENSORS} or {NPZ}")
    if library and _kind(found) == SAFETENSORS:
        _safetensors()
    if reading:
        if not found.is_file():
            raise InvalidArgument(
                f"{str(found)!r} is not a file" if found.exists() else f"{str(found)!r} does not exist"
            )
        return found
    if found.parent.is_file():
        raise InvalidArgument(f"{str(found.parent)!r} is a file, not a directory")
    if not found.parent.is_dir():
        raise InvalidArgument(f"directory {str(found.parent)!r} does not exist", "create it first")
    if not os.access(found.parent, os.W_OK):
        raise InvalidArgument(f"directory {str(found.parent)!r} is not writable", "choose another directory")
    return found


def _kind(path: Path) -> str:
    return path.suffix.lower()


def write(path: Path, *fragments: Checkpoint, weights_only: bool = False) -> int:
    """Write the file atomically, replacing any existing file, and return its size in bytes. Raises CheckpointError."""
    weights = {name: values for one in fragments for name, values in weights_of(one).items()}
    digests: dict[str, str] = {}
    for table in (one for stored in fragments[0].tables for one in stored.with_members):
        weights |= table.named(table.columns)
        digests |= table.named(table.digests)
    arrays, text = (weights, None) if weights_only else packed_all(fragments)
    if _kind(path) == SAFETENSORS and "__metadata__" in arrays:
        raise CheckpointError("safetensors reserves the name of the tensor '__metadata__'", f"save the model as {NPZ}")
    try:
        with replacing(path) as temporary:
            if _kind(path) == SAFETENSORS and (digests or any(isinstance(one, FileArray) for one in arrays.values())):
                exported = {"format": "pt", **({DIGESTS: json.dumps(digests)} if digests else {})}
                if specs := [one.to_json() for table in fragments[0].spec.tables for one in table.separate]:
                    exported[SPECS] = json.dumps(specs)
                metadata = exported if text is None else {TEXT: text}
                with PacedFile(temporary) as file:
                    write_safetensors(file, arrays, metadata)
            elif _kind(path) == SAFETENSORS:
                _write_safetensors(temporary, arrays, text)
            else:
                _write_npz(temporary, arrays, text)
            size = temporary.stat().st_size
    except OSError as error:
        raise CheckpointError(
            f"{str(path)!r} could not be written: {error.strerror or error}", "nothing was changed"
        ) from None
    return size


def read(path: Path) -> Checkpoint:
    """Read and validate a file that holds exactly one model. Raises CheckpointError."""
    first, *more = read_all(path)
    if more:
        raise CheckpointError(f"{str(path)!r} holds a run with fragments", "expected the checkpoint of one model")
    return first


def read_all(path: Path) -> list[Checkpoint]:
    """Read and validate a file, and return one checkpoint per model in it. Raises CheckpointError, which names the
    file.
    """
    try:
        arrays, text = _read_safetensors(path) if _kind(path) == SAFETENSORS else _read_npz(path)
        return unpacked_all(arrays, text)
    except CheckpointError as error:
        raise CheckpointError(f"{str(path)!r}: {error.cause}", error.hint) from None
    except OSError as error:
        raise CheckpointError(f"{str(path)!r} could not be read: {error.strerror or error}") from None


def _stays_in_file(array: FileArray | None) -> bool:
    """Return whether an array of a large checkpoint stays on disk. This is true for weights and optimizer state."""
    return array is not None and array.dtype == FLOAT and bool(array.shape)


# --- safetensors ----------------------------------------------------------------------------------------------------


def _safetensors() -> Any:
    try:
        return import_module("safetensors.numpy")
    except ImportError:
        raise InvalidArgument(
            "safetensors is not installed",
            "pip install 'paramserver[checkpoint]', or use .npz, which needs no extra package",
        ) from None


def _write_safetensors(path: Path, arrays: Arrays, text: str | None) -> None:
    """Write a file with the safetensors library. Disk errors are raised as OSError, as in the other writers."""
    try:
        _safetensors().save_file(arrays, path, metadata={"format": "pt"} if text is None else {TEXT: text})
    except import_module("safetensors").SafetensorError as error:
        raise OSError(str(error)) from None


def _read_safetensors(path: Path) -> tuple[Arrays, str]:
    _safetensors()
    library = import_module("safetensors")
    try:
        with library.safe_open(path, framework="numpy") as file:
            text = (file.metadata() or {}).get(TEXT)
            if text is None:
                raise CheckpointError("not a paramserver checkpoint", _NO_CHECKPOINT)
            names = set(file.keys())
            large = open_safetensors(path)[0] if is_large(path.stat().st_size) else {}
            read = (name for name in names if not name.startswith(TABLES) and not _stays_in_file(large.get(name)))
            arrays: Arrays = {name: file.get_tensor(name) for name in read}
            return (arrays if len(arrays) == len(names) else open_safetensors(path)[0] | arrays), text
    except library.SafetensorError as error:
        raise CheckpointError(f"invalid safetensors file: {str(error)[:200]}", "the file is corrupt") from None
    except (TypeError, ValueError, KeyError) as error:
        raise CheckpointError(
            f"unreadable contents: {str(error)[:200]}", "the file is corrupt, or was written by another program"
        ) from None


# --- .npz -----------------------------------------------------------------------------------------------------------


def _write_npz(path: Path, arrays: Arrays, text: str | None) -> None:
    """Write a file in the format of `np.savez`.

    `np.savez` itself takes the names as keyword arguments, so it would fail for a tensor named `file`.
    """
    with PacedFile(path) as file, zipfile.ZipFile(file, "w", zipfile.ZIP_STORED, allowZip64=True) as archive:
        described = {} if text is None else {_TEXT_MEMBER: np.frombuffer(text.encode(), np.uint8)}
        for name, values in (arrays | described).items():
            with archive.open(f"{name}.npy", "w", force_zip64=True) as member:
                if isinstance(values, FileArray):
                    write_npy(member, values)
                else:
                    np.lib.format.write_array(member, values, allow_pickle=False)


def _read_npz(path: Path) -> tuple[Arrays, str]:
    try:
        with zipfile.ZipFile(path) as archive:
            if f"{_TEXT_MEMBER}.npy" not in archive.namelist():
                raise CheckpointError("not a paramserver checkpoint", _NO_CHECKPOINT)
            names = [name.removesuffix(".npy") for name in archive.namelist() if name.endswith(".npy")]
            if any(archive.getinfo(name).compress_type != zipfile.ZIP_STORED for name in archive.namelist()):
                raise CheckpointError("the file is compressed, and checkpoints never are", _NO_CHECKPOINT)
            with archive.open(f"{_TEXT_MEMBER}.npy") as member:
                raw = _array(member)
            if raw.dtype != np.uint8 or raw.nbytes > TEXT_BYTES_MAX:
                raise CheckpointError("the metadata is not text")
            arrays: Arrays = {}
            large, file = is_large(path.stat().st_size), OpenFile(cast(BinaryIO, archive.fp))
            for name in names:
                stored = npz_member(archive, f"{name}.npy", file) if large or name.startswith(TABLES) else None
                if name.startswith(TABLES) or _stays_in_file(stored):
                    arrays[name] = stored
                elif name != _TEXT_MEMBER:
                    with archive.open(f"{name}.npy") as member:
                        arrays[name] = _array(member)
            return arrays, raw.tobytes().decode()
    except (zipfile.BadZipFile, zlib.error, EOFError, ValueError, KeyError, NotImplementedError) as error:
        raise CheckpointError(f"invalid .npz file: {str(error)[:200]}", "the file is corrupt") from None


def _array(member: Any) -> Any:
    file: BinaryIO = member
    return np.lib.format.read_array(file, allow_pickle=False)
