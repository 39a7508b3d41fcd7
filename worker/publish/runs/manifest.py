"""Defines the bytes of a run's version, and divides them among the ranks.

A *blob* is the contents of a tensor, or the description of an object. Its key is a digest of its contents. Equal blobs
are stored once, and each rank that holds one uploads a part of it. This single rule covers the replicas of DDP, the
shards of FSDP2, tied weights, and buffers that differ between ranks.

A version consists of each rank's *share*, padded to complete blocks, followed by the manifest and its length. The
manifest contains the digest of every block, and the manifest's own digest identifies the version.
"""

from __future__ import annotations

import json
import struct
from collections.abc import Container, Iterable, Mapping, Sequence
from dataclasses import dataclass
from typing import Any, NamedTuple, TypedDict

from paramserver.common.checksum import digest
from paramserver.errors import InvalidArgument, ProtocolError
from paramserver.model.run_versions import RUN_LAYOUT
from paramserver.model.spec import BLOCK_BYTES_MULTIPLE
from paramserver.numerics.types import BLOCK_BYTES_MAX
from paramserver.worker.cluster.catalogue import PublishedVersion

FORMAT, HISTORY_FORMAT = 1, 2
"""The servers store either a version itself, or the list of the versions that are in files."""
LAYOUT = RUN_LAYOUT
"""The `layout` of every version of a run, which distinguishes it from published weights."""
LENGTH = struct.Struct("<Q")
PRIVATE = "private"
"""The key in a manifest's `blobs` whose pieces cover all blobs that readers do not need."""
BLOCK_COST_BYTES = 32 << 10
"""One more block is worth its fixed cost on the servers if it saves this much padding."""
MORE_BLOCKS_MAX = 16


def is_run(versions: Iterable[PublishedVersion]) -> bool:
    return any(one.layout == LAYOUT for one in versions)


class StoredTensor(NamedTuple):
    """One rank's part of a tensor of shape `shape`. The part begins at the index `start`, and has the shape `size`."""

    blob: str
    dtype: str
    shape: tuple[int, ...]
    start: tuple[int, ...]
    size: tuple[int, ...]
    strides: tuple[int, ...] | None
    """The strides of the part, or None if it is contiguous. The blob is always in row-major order."""
    sharded_dims: tuple[int | None, ...] | None
    """For a DTensor, the tensor dimension that each mesh dimension shards, or None where the mesh replicates."""
    on_cpu: bool


def overlap(part: StoredTensor, start: Sequence[int], size: Sequence[int]) -> tuple[Any, Any] | None:
    """Return the index of the common elements in `part` and in the given region, or None if there are none."""
    source, target = [], []
    for first, count, wanted_first, wanted_count in zip(part.start, part.size, start, size, strict=True):
        low, high = max(first, wanted_first), min(first + count, wanted_first + wanted_count)
        if low >= high:
            return None
        source.append(slice(low - first, high - first))
        target.append(slice(low - wanted_first, high - wanted_first))
    return tuple(source), tuple(target)


def distinct_parts(descriptions: Iterable[Mapping[str, Any]], path: str) -> list[StoredTensor]:
    """Return the parts that make up a tensor. If several ranks have the same region, the first one's part is used."""
    parts: dict[object, StoredTensor] = {}
    for description in descriptions:
        if path not in description["tensors"]:  # The rank holds another stage of a pipeline.
            continue
        part = StoredTensor(*description["tensors"][path])
        if part.size == part.shape:
            return [part]
        parts.setdefault((part.start, part.size), part)
    return list(parts.values())


def check_stages(name: str, ranks: Sequence[Mapping[str, Any]]) -> None:
    """Raise InvalidArgument if the ranks hold different parts of a module under the same tensor names."""
    seen: dict[object, str] = {}
    for description in ranks:
        for path, fields in description["tensors"].items():
            part = StoredTensor(*fields)
            same = seen.setdefault((path, part.start, part.size), part.blob) == part.blob
            if not same and description["tensors"].keys() != ranks[0]["tensors"].keys():
                raise InvalidArgument(
                    f"the stages of {name} hold different tensors under the name {path!r}, so they cannot be joined",
                    "give each layer the name that it has in the complete model",
                )


class Position(TypedDict, total=False):
    """The state of the training loop. This is a stable format, and each framework writes only some of the keys."""

    epoch: int | None  # The current epoch, or None if the script counts only steps.
    mid_epoch: bool  # Whether a restart continues within that epoch.
    marks: bool  # Whether the script calls `Run.boundary`.
    continues: bool | None  # Whether an epoch continues the previous epoch's pass, or None if that is unknown.
    peeks: int  # The number of passes that the epoch began before its training pass.
    unused: int  # The batches that the script had fetched but not used when it left its loop.
    cut: bool  # Whether the script left the previous epoch early, at a point where it cannot continue.
    sets_rates: bool  # Whether the script sets its learning rates between `Run()` and the loop.
    directories: dict[str, str | None]  # The directory of each of Lightning's checkpoint callbacks.
    stopped: bool  # Whether the Trainer stopped before its last step.
    data: dict[str, int]  # The Trainer's "steps" per epoch, "samples" per step, and "offset" in steps.
    job: str  # The random token of the start of the job that stored this version.
    weights: list[str]  # A fingerprint of each rank's weights.
    costs: list[float]  # The seconds by which each recent upload slowed training.
    pauses: list[float]  # The seconds for which each recent copy interrupted training.
    following: list[dict[str, Any]]  # What each rank saw and produced in the next step, by its name in a warning.


@dataclass(frozen=True, slots=True)
class Manifest:
    step: int
    position: Position
    weights: str | None
    """The name of the module that subscribers receive."""
    objects: list[dict[str, str]]
    """For each rank, the blob that describes each object."""
    blobs: dict[str, list[list[int]]]
    """The offset and the size of each piece of each blob."""
    block_bytes: int
    digests: list[str]

    def to_bytes(self) -> bytes:
        return framed({"format": FORMAT, **{name: getattr(self, name) for name in self.__slots__}})

    @classmethod
    def of(cls, fields: Mapping[str, Any]) -> Manifest:
        return cls(**{name: fields[name] for name in cls.__slots__})

    @property
    def size(self) -> int:
        return len(self.digests) * self.block_bytes + len(self.to_bytes())


def framed(fields: Mapping[str, Any]) -> bytes:
    text = json.dumps(fields, separators=(",", ":")).encode()
    text += b" " * (-len(text) % LENGTH.size)
    return text + LENGTH.pack(len(text))


def unframed(data: memoryview, expected: bytes | None) -> dict[str, Any]:
    """Parse the end of `data`, whose digest is `expected`. Raises ProtocolError, or ValueError without a digest."""
    own = data[-manifest_size(data) :] if len(data) >= LENGTH.size else data
    if expected not in (None, digest([own])):
        raise ProtocolError("the manifest of a run's version does not match its digest")
    fields: dict[str, Any] = json.loads(bytes(own[: -LENGTH.size]))
    if fields["format"] not in (FORMAT, HISTORY_FORMAT):
        raise ProtocolError(f"the run was stored in the unknown format {fields['format']}", "upgrade this client")
    return fields


def manifest_size(end: memoryview) -> int:
    return int(LENGTH.unpack(end[-LENGTH.size :])[0]) + LENGTH.size


class Piece(NamedTuple):
    """The `size` bytes of a blob that begin at `start`, and their `offset` in a share."""

    blob: str
    start: int
    size: int
    offset: int


class Division:
    """Assigns every byte of a version to one rank. All ranks compute the same result."""

    def __init__(self, held: Sequence[Mapping[str, int]]) -> None:
        """`held` has the size of each blob that each rank holds."""
        self.pieces: list[list[Piece]] = [[] for _ in held]
        self.sizes = [0] * len(held)
        holders: dict[str, list[int]] = {}
        for rank, blobs in enumerate(held):
            for blob in blobs:
                holders.setdefault(blob, []).append(rank)
        common: dict[tuple[int, ...], dict[str, int]] = {}
        for blob, ranks in holders.items():
            common.setdefault(tuple(ranks), {})[blob] = held[ranks[0]][blob]
        for owners, sizes in common.items():
            self._split(sizes, owners)
        # Every block has a fixed cost on the servers, so use as few as possible, and size them to need little padding.
        count = _ceiling(max(self.sizes), BLOCK_BYTES_MAX)
        self.block_bytes = _ceiling(max(self.sizes), count * BLOCK_BYTES_MULTIPLE) * BLOCK_BYTES_MULTIPLE
        self.blocks: list[range] = []
        self.blobs: dict[str, list[list[int]]] = {blob: [] for blob in holders}
        for size, pieces in zip(self.sizes, self.pieces, strict=True):
            first = self.blocks[-1].stop if self.blocks else 0
            self.blocks.append(range(first, first + _ceiling(size, self.block_bytes)))
            for piece in pieces:
                self.blobs[piece.blob].append([first * self.block_bytes + piece.offset, piece.size])

    def _split(self, blobs: Mapping[str, int], ranks: Sequence[int]) -> None:
        """Concatenate the blobs, and give each rank an equal part."""
        quota, done = _ceiling(sum(blobs.values()), len(ranks)), 0
        for blob, total in blobs.items():
            start = 0
            while start < total:
                rank, size = ranks[done // quota], min(total - start, quota - done % quota)
                self.pieces[rank].append(Piece(blob, start, size, self.sizes[rank]))
                self.sizes[rank] += size
                start, done = start + size, done + size


class SeparatedDivision(Division):
    """Each share has its `readable` blobs, then padding up to the next block, and then all other blobs.

    The servers cannot look into a block, but they can keep complete blocks from readers (A2 readers-get-weights).
    """

    def __init__(self, held: Sequence[Mapping[str, int]], readable: Container[str]) -> None:
        self.pieces, self.sizes = [[] for _ in held], [0] * len(held)
        self._append([{blob: size for blob, size in one.items() if blob in readable} for one in held])
        ends = list(self.sizes)
        self._append([{blob: size for blob, size in one.items() if blob not in readable} for one in held])
        self.block_bytes = size = _block_bytes(ends, self.sizes)
        self.gaps = [slice(end, _ceiling(end, size) * size) for end in ends]
        """The padding after each share's readable blobs."""
        self.blocks, self.blobs = [], {blob: [] for one in held for blob in one}
        for rank, gap in enumerate(self.gaps):
            first = self.blocks[-1].stop if self.blocks else 0
            if private_bytes := self.sizes[rank] - gap.start:
                self.blobs.setdefault(PRIVATE, []).append([first * size + gap.stop, private_bytes])
                self.sizes[rank] = gap.stop + private_bytes
            self.pieces[rank] = [
                one if one.blob in readable else one._replace(offset=one.offset + gap.stop - gap.start)
                for one in self.pieces[rank]
            ]
            self.blocks.append(range(first, first + _ceiling(self.sizes[rank], size)))
            for piece in self.pieces[rank]:
                self.blobs[piece.blob].append([first * size + piece.offset, piece.size])

    def _append(self, held: Sequence[Mapping[str, int]]) -> None:
        """Add the blobs to the ends of the shares, divided as in a version of their own."""
        if not any(size for one in held for size in one.values()):
            return
        alone = Division(held)
        for rank, pieces in enumerate(alone.pieces):
            self.pieces[rank] += [one._replace(offset=one.offset + self.sizes[rank]) for one in pieces]
            self.sizes[rank] += alone.sizes[rank]


def _block_bytes(readable: Sequence[int], totals: Sequence[int]) -> int:
    """Choose the block size for shares of `totals` bytes, which are padded after their first `readable` bytes."""
    largest, shares = max(totals), set(zip(readable, totals, strict=True))
    fewest = _ceiling(largest, BLOCK_BYTES_MAX)
    counts = range(fewest, fewest + MORE_BLOCKS_MAX + 1)
    sizes = (_ceiling(largest, count * BLOCK_BYTES_MULTIPLE) * BLOCK_BYTES_MULTIPLE for count in counts)

    def cost(size: int) -> int:
        blocks = sum(_ceiling(first, size) + _ceiling(total - first, size) for first, total in shares)
        return blocks * (size + BLOCK_COST_BYTES)

    return min(sizes, key=cost)


def _ceiling(dividend: int, divisor: int) -> int:
    return -(-dividend // divisor)
