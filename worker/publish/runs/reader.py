"""Reads blobs from a version of a run. It downloads only the blocks that contain them, and verifies each block."""

from __future__ import annotations

import logging
import re
from abc import ABC, abstractmethod
from bisect import bisect_right
from collections.abc import Iterable, Iterator, Mapping, Sequence
from functools import partial
from itertools import groupby
from typing import Any

import numpy as np

from paramserver.common.checksum import digest
from paramserver.errors import CheckpointError, InvalidArgument, ProtocolError
from paramserver.model.layout import Layout
from paramserver.numerics.codecs import floats
from paramserver.worker import plain_data
from paramserver.worker.checkpoint.safetensors_format import BF16, TYPE_NAMES, TYPES
from paramserver.worker.cluster.catalogue import Description
from paramserver.worker.concurrency.user_threads import run_in_thread
from paramserver.worker.publish.connection import PublishingContext
from paramserver.worker.publish.contents import FLOAT8, Bytes, NamedTensors, written
from paramserver.worker.publish.runs.history import Version
from paramserver.worker.publish.runs.manifest import (
    Manifest,
    StoredTensor,
    check_stages,
    distinct_parts,
    manifest_size,
    overlap,
    unframed,
)
from paramserver.worker.publish.runs.storage import MANIFEST, SHARE, VERSION, Storage
from paramserver.worker.pull.destination import HeldBlocks
from paramserver.worker.pull.puller import Puller, PullTarget

log = logging.getLogger("paramserver")

BATCH_BLOCKS = 32
"""The number of blocks that are downloaded at once, which limits the temporary memory."""
_KINDS = {dtype.name: kind for dtype, kind in TYPE_NAMES.items()} | FLOAT8 | {"bfloat16": BF16}


def batches(blocks: Iterable[int], size: int = BATCH_BLOCKS) -> Iterator[list[int]]:
    ordered = sorted(blocks)
    return (ordered[at : at + size] for at in range(0, len(ordered), size))


class Blobs(dict[str, Bytes]):
    """Memory for some blobs of a version, which is filled block by block."""

    def __init__(self, manifest: Manifest, keys: Iterable[str]) -> None:
        self.missing: dict[int, list[tuple[int, Bytes]]] = {}
        """For each block that is still needed, the offsets in it and the memory that receives the bytes there."""
        for key in set(keys):
            rest = self[key] = np.empty(sum(size for _, size in manifest.blobs[key]), np.uint8)
            for offset, size in manifest.blobs[key]:
                while size:
                    block, within = divmod(offset, manifest.block_bytes)
                    count = min(size, manifest.block_bytes - within)
                    self.missing.setdefault(block, []).append((within, rest[:count]))
                    rest, offset, size = rest[count:], offset + count, size - count

    def fill(self, blocks: Mapping[int, Bytes]) -> None:
        for block, data in blocks.items():
            for within, target in self.missing.pop(block):
                target[:] = data[within : within + target.size]


class RunReader(ABC):
    """Reads one version, on an event loop."""

    manifest: Manifest
    relays = True
    """Whether ranks should share the downloads of the blocks that all of them need."""

    def exchange(self, blobs: Blobs) -> None:  # noqa: B027
        """Fill in the blocks that only other ranks can read. All ranks call this together, off the event loop."""

    @abstractmethod
    async def blocks(self, blocks: Sequence[int]) -> dict[int, Bytes]: ...

    async def fill(self, blobs: Blobs) -> Blobs:
        for batch in batches(blobs.missing):
            blobs.fill(await self.blocks(batch))
        return blobs

    async def verify(self) -> None:
        """Read every block, which raises if one is missing or corrupted."""
        for batch in batches(range(len(self.manifest.digests))):
            await self.blocks(batch)

    async def descriptions(self, keys: Iterable[str]) -> dict[str, Any]:
        blobs = await self.fill(Blobs(self.manifest, keys))
        return {key: plain_data.loads(data.tobytes()) for key, data in blobs.items()}

    def _corrupted(self, blocks: Mapping[int, Bytes]) -> Iterator[int]:
        return (block for block, data in blocks.items() if digest([data.data]).hex() != self.manifest.digests[block])


class ServerReader(RunReader):
    """Its methods raise NotFound or Gone if the servers have deleted the version."""

    def __init__(self, to: PublishingContext, model: Description) -> None:
        self.to, self.model, self._layout = to, model, Layout(model.spec)
        self._puller = Puller(
            network=to.network,
            cluster=to.cluster,
            routes=to.routes,
            model=lambda: model,
            layout=self._layout,
            replicas=to.replicas,
            unknown=lambda: to.catalogue.check_exists(model),
        )

    @classmethod
    async def open(cls, to: PublishingContext, model: int, expected: bytes) -> ServerReader:
        """Read the manifest of the version that the internal model `model` stores, and whose digest is `expected`."""
        reader = cls(to, await to.catalogue.hold(model))
        reader.manifest = Manifest.of(await reader.trailer(expected))
        return reader

    async def trailer(self, expected: bytes) -> dict[str, Any]:
        last = self._layout.blocks - 1
        end = (await self._pull([last]))[last]
        count = (manifest_size(end.data) - end.size) // self.model.spec.block_bytes
        before = await self._pull(range(last - count, last))
        return unframed(np.concatenate([*before.values(), end]).data, expected)

    async def _pull(self, blocks: Sequence[int]) -> dict[int, Bytes]:
        received = HeldBlocks()
        await self._puller.pull(PullTarget(), received, blocks)
        return {block: floats(received.blocks[block]).view(np.uint8) for block in blocks}

    async def blocks(self, blocks: Sequence[int]) -> dict[int, Bytes]:
        found = await self._pull(blocks)
        for block in self._corrupted(found):
            raise ProtocolError(f"block {block} of {self.model.spec.name!r} does not match its digest")
        return found


class FileReader(RunReader):
    """The constructor blocks. All methods raise CheckpointError if a file is missing or corrupted."""

    def __init__(self, files: Storage, version: Version) -> None:
        self._files, self.version = files, version
        names = files.names(version.path) if VERSION.fullmatch(version.path) else []
        self._firsts = sorted(int(one.removeprefix(SHARE)) for one in names if re.fullmatch(rf"{SHARE}\d+", one))
        if MANIFEST not in names or 0 not in self._firsts:
            raise self._lost(f"{SHARE}0" if MANIFEST in names else MANIFEST, "is missing")
        if digest([data := files.read(f"{version.path}/{MANIFEST}")]).hex() != version.digest:
            raise self._lost(MANIFEST, "is corrupted")
        self.manifest = Manifest.of(unframed(memoryview(data), None))

    def _lost(self, name: str, how: str) -> CheckpointError:
        return CheckpointError(
            f"step {self.version.step} cannot be read: {self._files.url}/{self.version.path}/{name} {how}",
            "retry if a running job has replaced it; otherwise restore the file, or use `paramserver model rollback`",
        )

    def _read(self, blocks: Sequence[int]) -> dict[int, Bytes]:
        found, size = dict[int, Bytes](), self.manifest.block_bytes

        def stretch(pair: tuple[int, int]) -> tuple[int, int]:
            return self._firsts[bisect_right(self._firsts, pair[1]) - 1], pair[1] - pair[0]

        for (first, _), pairs in groupby(enumerate(blocks), stretch):  # Read adjacent blocks of a file at once.
            some, name = [block for _, block in pairs], f"{SHARE}{first}"
            data = self._files.read(f"{self.version.path}/{name}", (some[0] - first) * size, len(some) * size)
            if len(data) != len(some) * size:
                raise self._lost(name, "is truncated, or the file after it is missing")
            own = dict(zip(some, np.frombuffer(data, np.uint8).reshape(-1, size), strict=True))
            for _ in self._corrupted(own):
                raise self._lost(name, "is corrupted")
            found |= own
        return found

    async def blocks(self, blocks: Sequence[int]) -> dict[int, Bytes]:
        return await run_in_thread(partial(self._read, blocks))


async def read_weights(reader: RunReader, *, frozen: bool = False) -> NamedTensors:
    """Return the complete tensors of the run's first module, with the buffers of the first rank that has them.

    With `frozen`, include the stored frozen parameters that have never changed, and warn about those not stored.
    """
    if (name := reader.manifest.weights) is None:
        raise InvalidArgument("the run has no weights", "pass a torch.nn.Module to Run")
    keys = [objects[name] for objects in reader.manifest.objects]
    found = await reader.descriptions(keys)
    check_stages(name, ranks := [found[key] for key in keys])
    trained = [(rank, rank["state"].keys() - (() if frozen else rank["facts"].get("unchanged", ()))) for rank in ranks]
    if frozen:
        warn_if_omitted(name, ranks)
    paths = dict.fromkeys(path for rank, names in trained for path in rank["tensors"] if path in names)
    parts = {path: distinct_parts(ranks, path) for path in paths}
    blobs = await reader.fill(Blobs(reader.manifest, (part.blob for some in parts.values() for part in some)))
    return await run_in_thread(partial(_joined, parts, blobs))


def warn_if_omitted(name: str, ranks: Sequence[Mapping[str, Any]]) -> None:
    if omitted := {key for one in ranks for key in one["facts"].get("omitted", ())}:
        message = "the version lacks %d large frozen parameters of %s, such as %r; load it with strict=False"
        log.warning(message + " into a module that has them", len(omitted), name, min(omitted))


def _joined(tensors: Mapping[str, Sequence[StoredTensor]], blobs: Blobs) -> NamedTensors:
    arrays = {}
    for name, parts in tensors.items():
        if (kind := _KINDS.get(parts[0].dtype)) is None:
            cause = f"tensor {name!r} has the type {parts[0].dtype}, which subscribers do not support"
            raise InvalidArgument(cause, "read the run with `paramserver model save`")
        array = np.empty(parts[0].shape, TYPES[kind])
        for part in parts:
            if places := overlap(part, [0] * array.ndim, array.shape):
                array[places[1]] = blobs[part.blob].view(array.dtype).reshape(part.size)
        arrays[name] = kind, array
    blobs.clear()
    contents = NamedTensors(written(arrays).raw)
    contents.fingerprints()  # Hash the tensors before a caller can modify them.
    return contents


async def read_bytes(reader: RunReader) -> Bytes:
    """Return all bytes of a version, for a backup."""
    manifest = reader.manifest
    data, size, count = np.empty(manifest.size, np.uint8), manifest.block_bytes, len(manifest.digests)
    for batch in batches(range(count)):
        for block, contents in (await reader.blocks(batch)).items():
            data[block * size : (block + 1) * size] = contents
    data[count * size :] = np.frombuffer(manifest.to_bytes(), np.uint8)
    return data
