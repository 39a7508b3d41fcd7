"""Reads what `file` has written, or a run's file in a backup, as a version. It never executes code from a file."""

from __future__ import annotations

import pickle
import sys
import warnings
from collections.abc import Mapping, Sequence
from dataclasses import is_dataclass, replace
from enum import EnumType
from pathlib import Path
from typing import Any

import numpy as np
import torch

from paramserver.common.checksum import digest
from paramserver.errors import CheckpointError, InvalidArgument, ParameterServerError
from paramserver.worker import plain_data
from paramserver.worker.adapters.pytorch.run.store.file import EXTRA, FORMAT, SUFFIXES, flat, outline
from paramserver.worker.device.arrays import bytes_of
from paramserver.worker.publish.contents import Bytes
from paramserver.worker.publish.runs.manifest import PRIVATE, Manifest, SeparatedDivision, StoredTensor, unframed
from paramserver.worker.publish.runs.reader import Blobs, RunReader

_FOREIGN = "load its state dicts into your objects before you create the Run"


class SavedReader(RunReader):
    """A version whose blobs are in memory, or are mapped from a file."""

    relays = False

    def __init__(self, manifest: Manifest, blobs: Mapping[str, Bytes]) -> None:
        sizes = {key: one.size for key, one in blobs.items()}
        self._blobs, self._division = blobs, SeparatedDivision([sizes], _readable(manifest, blobs))
        self.manifest = replace(manifest, blobs=self._division.blobs, block_bytes=self._division.block_bytes)

    async def blocks(self, blocks: Sequence[int]) -> dict[int, Bytes]:
        raise AssertionError("a saved version is read by blob")

    async def fill(self, blobs: Blobs) -> Blobs:
        for key, target in blobs.items():
            target[:] = self._blobs[key]
        blobs.missing.clear()
        return blobs

    def to_bytes(self) -> Bytes:
        count, size = len(self._division.blocks[0]), self.manifest.block_bytes
        trailer = len(replace(self.manifest, digests=[digest([]).hex()] * count).to_bytes())
        data = np.zeros(count * size + trailer, np.uint8)
        for blob, start, length, offset in self._division.pieces[0]:
            data[offset : offset + length] = self._blobs[blob][start : start + length]
        digests = [digest([block.data]).hex() for block in data[:-trailer].reshape(count, size)]
        data[-trailer:] = np.frombuffer(replace(self.manifest, digests=digests).to_bytes(), np.uint8)
        return data


def _readable(manifest: Manifest, blobs: Mapping[str, Bytes]) -> set[str]:
    """Return the blobs of the module that subscribers receive."""
    keys = {objects[manifest.weights] for objects in manifest.objects if manifest.weights is not None}
    descriptions = (plain_data.loads(blobs[key].tobytes()) for key in keys)
    return keys | {StoredTensor(*fields).blob for one in descriptions for fields in one["tensors"].values()}


def read_saved(path: Path) -> SavedReader:
    """Raises InvalidArgument or CheckpointError."""
    if not path.exists():
        raise InvalidArgument(f"{str(path)!r} does not exist", "name a file or directory that `model save` wrote")
    try:
        if path.is_dir():
            return _from_tensors(path, _distributed(path), None)
        if path.suffix.lower() not in SUFFIXES:
            return _from_backup(np.memmap(path, np.uint8, "r"))
        arrays: list[Any] = [np.ndarray, np.dtype, np.empty(0).__reduce__()[0], np.float32().__reduce__()[0]]
        with torch.serialization.safe_globals([*arrays, *{type(np.dtype(one)) for one in "?bhilBHILefd"}]):
            state = torch.load(path, map_location="cpu", weights_only=True, mmap=True)
        return _from_tensors(path, dict(flat(state)), state)
    except ParameterServerError:
        raise
    except Exception as error:  # Unpickling can raise anything.
        reason = "it has objects that only running its code could create" if "weights_only" in str(error) else error
        raise CheckpointError(f"{str(path)!r} cannot be read as a run: {reason}", "is the file intact?") from None


def _from_backup(data: Bytes) -> SavedReader:
    manifest = Manifest.of(unframed(data.data, None))
    for at, expected in enumerate(manifest.digests):
        if digest([data[at * manifest.block_bytes : (at + 1) * manifest.block_bytes].data]).hex() != expected:
            raise ValueError(f"block {at} is corrupted")
    pieces = {key: [data[at : at + size] for at, size in some] for key, some in manifest.blobs.items()}
    pieces.pop(PRIVATE, None)
    return SavedReader(manifest, {key: np.concatenate([data[:0], *some]) for key, some in pieces.items()})


def _from_tensors(path: Path, tensors: Mapping[str, torch.Tensor], state: Mapping[str, Any] | None) -> SavedReader:
    if f"{EXTRA}.index" not in tensors:
        cause = f"{str(path)!r} is not a complete run that `model save` of release 0.6.0 or later wrote"
        raise CheckpointError(cause, _FOREIGN)
    index = plain_data.loads(tensors[f"{EXTRA}.index"].numpy().tobytes())
    if index["format"] != FORMAT:
        raise CheckpointError(f"{str(path)!r} has the unknown format {index['format']}", "upgrade this client")
    if state is not None and outline(state) != index["outline"]:
        raise CheckpointError(f"more than the values of tensors was edited in {str(path)!r}", _FOREIGN)
    blobs: dict[str, Bytes] = {}
    objects: list[dict[str, str]] = []
    for rank in index["ranks"]:
        objects.append({})
        for name, description in rank.items():
            for part in (StoredTensor(*fields) for fields in description["tensors"].values()):
                blobs[part.blob] = bytes_of(tensors[part.blob].to(getattr(torch, part.dtype))).numpy()
            data = plain_data.dumps(description, name, sys.maxsize)
            objects[-1][name] = key = digest([data]).hex()
            blobs[key] = np.frombuffer(data, np.uint8)
    return SavedReader(Manifest(index["step"], index["position"], index["weights"], objects, {}, 0, []), blobs)


def _member(owner: object, name: str) -> object:
    """Replace `getattr`, with which Python 3.11.2 pickles the members of an enum."""
    if isinstance(owner, EnumType) and name in owner.__members__:
        return getattr(owner, name)
    raise pickle.UnpicklingError("its metadata would run builtins.getattr")


class _MetadataUnpickler(pickle.Unpickler):
    """Creates only the passive objects of which the metadata of a distributed checkpoint consists."""

    def find_class(self, module: str, name: str) -> Any:
        if (module, name) == ("builtins", "getattr"):
            return _member
        found = vars(sys.modules[module]).get(name) if module in sys.modules else None
        record = module.endswith(("checkpoint.metadata", "checkpoint.filesystem")) and module.startswith("torch.")
        plain = (torch.Size, torch.serialization._get_layout, type(Path()))
        if (
            (record and (is_dataclass(found) or isinstance(found, EnumType)))
            or isinstance(found, torch.dtype)
            or found in plain
        ):
            return found
        raise pickle.UnpicklingError(f"its metadata would run {module}.{name}")


def _distributed(path: Path) -> dict[str, torch.Tensor]:
    """Read only the tensors of a distributed checkpoint, because PyTorch would unpickle its other values."""
    from torch.distributed.checkpoint.api import CheckpointException
    from torch.distributed.checkpoint.filesystem import FileSystemReader
    from torch.distributed.checkpoint.state_dict_loader import load

    with (path / ".metadata").open("rb") as file:
        metadata = _MetadataUnpickler(file).load()

    class Reader(FileSystemReader):
        def read_metadata(self, *_: Any, **__: Any) -> Any:
            return metadata

    stored = {key: one for key, one in metadata.state_dict_metadata.items() if hasattr(one, "properties")}
    tensors = {key: torch.empty(one.size, dtype=one.properties.dtype, device="cpu") for key, one in stored.items()}
    try:
        with warnings.catch_warnings(action="ignore"):  # PyTorch warns that there is only one process.
            load(tensors, storage_reader=Reader(path), no_dist=True)
    except CheckpointException as error:
        raise ValueError(error.failures[0][0]) from None
    return tensors
