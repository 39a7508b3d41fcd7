"""Reads blobs from a version of a run. It downloads only the blocks that contain them, and verifies each block."""

from __future__ import annotations

from collections.abc import Iterable, Iterator, Mapping, Sequence
from functools import partial
from typing import Any

import numpy as np

from paramserver.common.checksum import digest
from paramserver.model.layout import Layout
from paramserver.numerics.codecs import floats
from paramserver.worker.api import plain_data
from paramserver.worker.checkpoint.safetensors_format import BF16, TYPE_NAMES, TYPES
from paramserver.worker.cluster.catalogue import Description, PublishedVersion
from paramserver.worker.concurrency.tasks import with_background
from paramserver.worker.errors import InvalidArgument, ProtocolError
from paramserver.worker.publish.connection import PublishingContext, hold
from paramserver.worker.publish.contents import FLOAT8, Bytes, NamedTensors, written
from paramserver.worker.publish.runs.manifest import Manifest, StoredTensor, distinct_parts, manifest_size, overlap
from paramserver.worker.pull.destination import HeldBlocks
from paramserver.worker.pull.puller import Puller, PullTarget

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


class RunReader:
    """Reads one version, on an event loop. Its methods raise NotFound or Gone if the version has been deleted."""

    manifest: Manifest

    def __init__(self, to: PublishingContext, model: Description) -> None:
        self._to, self._model, self._layout = to, model, Layout(model.spec)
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
    async def open(cls, to: PublishingContext, model: int, expected: bytes) -> RunReader:
        """Read the manifest of the version that the internal model `model` stores, and whose digest is `expected`."""
        reader = cls(to, await to.catalogue.hold(model))
        last = reader._layout.blocks - 1
        end = (await reader._pull([last]))[last]
        count = (manifest_size(end.data) - end.size) // reader._model.spec.block_bytes
        before = await reader._pull(range(last - count, last))
        reader.manifest = Manifest.at_end_of(np.concatenate([*before.values(), end]).data, expected)
        return reader

    async def _pull(self, blocks: Sequence[int]) -> dict[int, Bytes]:
        received = HeldBlocks()
        await self._puller.pull(PullTarget(), received, blocks)
        return {block: floats(received.blocks[block]).view(np.uint8) for block in blocks}

    async def blocks(self, blocks: Sequence[int]) -> dict[int, Bytes]:
        found = await self._pull(blocks)
        for block, data in found.items():
            if digest([data.data]).hex() != self.manifest.digests[block]:
                raise ProtocolError(f"block {block} of {self._model.spec.name!r} does not match its digest")
        return found

    async def fill(self, blobs: Blobs) -> Blobs:
        for batch in batches(blobs.missing):
            blobs.fill(await self.blocks(batch))
        return blobs

    async def descriptions(self, keys: Iterable[str]) -> dict[str, Any]:
        blobs = await self.fill(Blobs(self.manifest, keys))
        return {key: plain_data.loads(data.tobytes()) for key, data in blobs.items()}


async def read_weights(to: PublishingContext, version: PublishedVersion) -> NamedTensors:
    """Return the complete tensors of the run's first module, with the buffers of rank 0."""

    async def read() -> NamedTensors:
        reader = await RunReader.open(to, version.weights, version.digest)
        if (name := reader.manifest.weights) is None:
            raise InvalidArgument("the run has no weights", "pass a torch.nn.Module to Run")
        keys = [objects[name] for objects in reader.manifest.objects]
        found = await reader.descriptions(keys)
        ranks = [found[key] for key in keys]
        names = ranks[0]["state"].keys() - ranks[0]["facts"].get("unchanged", ())
        parts = {path: distinct_parts(ranks, path) for path in ranks[0]["tensors"] if path in names}
        blobs = await reader.fill(Blobs(reader.manifest, (part.blob for some in parts.values() for part in some)))
        return await to.aside(partial(_joined, parts, blobs))

    return await with_background(read(), hold(to, version.weights))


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


async def read_bytes(to: PublishingContext, version: PublishedVersion) -> Bytes:
    """Return all bytes of a version, for a backup."""

    async def read() -> Bytes:
        reader = await RunReader.open(to, version.weights, version.digest)
        data, size, count = np.empty(version.size, np.uint8), reader.manifest.block_bytes, len(reader.manifest.digests)
        for batch in batches(range(count)):
            for block, contents in (await reader.blocks(batch)).items():
                data[block * size : (block + 1) * size] = contents
        data[count * size :] = np.frombuffer(reader.manifest.to_bytes(), np.uint8)
        return data

    return await with_background(read(), hold(to, version.weights))
