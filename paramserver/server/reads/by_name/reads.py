"""Checks a request against its model, divides it into pieces, and encodes the response.

A packed field of floats has the bytes of a float32 array. The responses therefore get their values appended as bytes,
because protobuf would convert each value separately.
"""

from __future__ import annotations

from collections.abc import Iterator, Sequence
from functools import cached_property

import numpy as np

from paramserver.common.errors import Reason, Refusal, invalid
from paramserver.numerics.tables.keys import HASH, Distinct, Keys, cut, distinct
from paramserver.numerics.types import FLOAT, Flat
from paramserver.server.reads.by_name.models import NamedModel, TablePlace
from paramserver.server.reads.by_name.replicas import Piece
from paramserver.v1 import reader_pb2
from paramserver.wire.frames import PAYLOAD_BYTES_MAX
from paramserver.wire.table_frames import LOOKUP_KEYS_MAX
from paramserver.wire.varint import varint

ENTRIES_MAX = 1024
"""The most tables or tensors that a request may list."""
RESPONSE_BYTES_MAX = 4_000_000
"""The limit on one response. It leaves room for the names of tables below gRPC's default limit of 4 MiB."""
TENSOR_BYTES_MAX = 128 << 20
"""The limit on the blocks of one request in a stream. The server holds all of them, so that they have one version."""
_ENTRY = b"\x0a"
"""The tag of `tables` and `tensors` in the responses."""
_VALUES = b"\x1a"
"""The tag of `values` in `TableRows` and `TensorValues`."""


def too_large(field: str, expected: str, received: str, hint: str) -> Refusal:
    return invalid(field, expected, received, reason=Reason.TOO_LARGE, hint=hint)


class RowsRead:
    """One request for rows. The constructor raises `Refusal` if the request is invalid.

    Attributes:
        keys: For each table of the request, the position of its stored table, and its keys as they are stored.
        size_bytes: The size of the rows.
    """

    def __init__(self, model: NamedModel, request: reader_pb2.GetRowsRequest) -> None:
        self.model = model
        self.keys: list[tuple[int, Keys]] = []
        self.size_bytes = 0
        self._names: list[str] = []
        if not 0 < len(request.tables) <= ENTRIES_MAX:
            raise invalid("tables", f"1 to {ENTRIES_MAX} tables with their keys", len(request.tables))
        count = 0
        for asked in request.tables:
            place, keys = model.table(asked.table), asked.keys
            count += len(keys)
            self.size_bytes += FLOAT.itemsize * place.dim * len(keys)
            if count > LOOKUP_KEYS_MAX or self.size_bytes > RESPONSE_BYTES_MAX:
                expected = f"at most {LOOKUP_KEYS_MAX:,} keys and {RESPONSE_BYTES_MAX:,} bytes of rows"
                received = f"at least {count:,} keys and {self.size_bytes:,} bytes"
                raise too_large("keys", expected, received, "divide the keys among several requests")
            self._names.append(asked.table)
            self.keys.append((place.position, _stored(asked.table, place, np.fromiter(keys, np.int64, len(keys)))))

    def response(self, values: Flat, version: int, age_ms: int, *, confirmed: bool = True) -> bytes:
        """Encode the response, given the rows of all `keys` as one flat array."""
        header = reader_pb2.GetRowsResponse(
            version=version, generation=self.model.generation, age_ms=age_ms, unconfirmed=not confirmed
        )
        parts: list[bytes | memoryview] = [header.SerializeToString()]
        start = 0
        for name, (position, keys) in zip(self._names, self.keys, strict=True):
            dim = self.model.spec.tables[position].dim
            own = values[start : start + dim * len(keys)]
            described = reader_pb2.TableRows(table=name, dim=dim).SerializeToString()
            parts += (_entry_before(described, own.nbytes), own.data)
            start += len(own)
        return b"".join(parts)

    @property
    def pieces(self) -> list[Piece]:
        return list(self._shares)

    def fetched_rows(self) -> Flat:
        """Arrange the payloads of `pieces` like `keys`, in one flat array."""
        tables = self.model.spec.tables
        stored = {at: np.empty((len(keys.hashes), tables[at].dim), FLOAT) for at, keys in self._distinct.items()}
        for piece, shares in self._shares.items():
            values = np.frombuffer(piece.payload, FLOAT)
            for position, share in shares.items():
                target = stored[position][share].reshape(-1)
                target[:], values = values[: len(target)], values[len(target) :]
        remaining = {position: keys.expand(stored[position]) for position, keys in self._distinct.items()}
        rows = []
        for position, keys in self.keys:
            rows.append(remaining[position][: len(keys)])
            remaining[position] = remaining[position][len(keys) :]
        return np.concatenate(rows, axis=None)

    @cached_property
    def _distinct(self) -> dict[int, Distinct]:
        """The distinct keys of each stored table, in the order of the tables."""
        merged: dict[int, list[Keys]] = {}
        for position, keys in self.keys:
            merged.setdefault(position, []).append(keys)
        return {position: distinct(np.concatenate(merged[position])) for position in sorted(merged)}

    @cached_property
    def _shares(self) -> dict[Piece, dict[int, slice]]:
        """For each piece, the slice of each table's distinct keys that it has."""
        found = {}
        for part, group in enumerate(self.model.groups):
            for shares, size_bytes in self._frames_of(part):
                hashes = {position: self._distinct[position].hashes[share] for position, share in shares.items()}
                found[Piece(group, self.model.layout.blocks + part, size_bytes, hashes)] = shares
        return found

    def _frames_of(self, part: int) -> Iterator[tuple[dict[int, slice], int]]:
        """Divide a part's keys, and yield the slices and the size of each frame of rows."""
        shares: dict[int, slice] = {}
        size_bytes = 0
        for position, keys in self._distinct.items():
            table = self.model.spec.tables[position]
            own = cut(table, keys.hashes, table.part(part, len(self.model.groups)))
            start, row_bytes = own.start, FLOAT.itemsize * table.dim
            while start < own.stop:
                stop = min(own.stop, start + (PAYLOAD_BYTES_MAX - size_bytes) // row_bytes)
                shares[position] = slice(start, stop)
                size_bytes += (stop - start) * row_bytes
                start = stop
                if stop < own.stop:
                    yield shares, size_bytes
                    shares, size_bytes = {}, 0
        if size_bytes:
            yield shares, size_bytes


class TensorsRead:
    """One request for tensors. The constructor raises `Refusal` if the request is invalid.

    Attributes:
        pieces: The blocks that hold the tensors.
        size_bytes: The size of those blocks.
    """

    def __init__(self, model: NamedModel, request: reader_pb2.GetTensorsRequest, *, streamed: bool) -> None:
        self.model = model
        layout = model.layout
        if len(request.names) > ENTRIES_MAX:
            raise invalid("names", f"at most {ENTRIES_MAX} names, or none for all tensors", len(request.names))
        self._names = list(request.names) or [tensor.name for tensor in model.spec.tensors]
        places = {model.tensor(name) for name in request.names}
        elements = sum(model.spec.tensors[model.tensor(name)].elements for name in request.names) or layout.elements
        if not streamed and FLOAT.itemsize * elements > RESPONSE_BYTES_MAX:
            raise too_large_for_one_response(FLOAT.itemsize * elements)
        _check_held(FLOAT.itemsize * elements)
        blocks = {block for at in places for block in layout.blocks_of(layout.tensor_slice(at))}
        self._blocks = {
            block: Piece(shard.group, block, layout.block_bytes(block))
            for shard in model.shards
            for block in (sorted(one for one in blocks if one in shard.numbers) if places else shard.numbers)
        }
        self.pieces = list(self._blocks.values())
        self.size_bytes = sum(piece.size_bytes for piece in self.pieces)
        _check_held(self.size_bytes)

    def entries(self) -> Iterator[bytes]:
        """Yield the encoded tensors from the payloads of `pieces`. Only a tensor that exceeds a response is divided."""
        most = RESPONSE_BYTES_MAX // FLOAT.itemsize
        for name in self._names:
            position = self.model.tensor(name)
            place, shape = self.model.layout.tensor_slice(position), self.model.spec.tensors[position].shape
            for start in range(place.start, place.stop, most):
                share = slice(start, min(place.stop, start + most))
                described = reader_pb2.TensorValues(name=name, shape=shape, offset=start - place.start)
                before = _entry_before(described.SerializeToString(), FLOAT.itemsize * (share.stop - start))
                yield b"".join((before, *self._values(share)))

    def response(self, entries: Sequence[bytes], version: int, age_ms: int, *, more: bool, confirmed: bool) -> bytes:
        header = reader_pb2.GetTensorsResponse(
            version=version, generation=self.model.generation, age_ms=age_ms, more=more, unconfirmed=not confirmed
        )
        return b"".join((header.SerializeToString(), *entries))

    def _values(self, share: slice) -> Iterator[memoryview]:
        """Yield the values of a slice of the flat array, block by block."""
        for block in self.model.layout.blocks_of(share):
            first = self.model.layout.block_slice(block).start
            values = np.frombuffer(self._blocks[block].payload, FLOAT)
            yield values[max(0, share.start - first) : share.stop - first].data


def too_large_for_one_response(size_bytes: int) -> Refusal:
    hint = "call StreamTensors, or list fewer tensors in names"
    return too_large("names", f"at most {RESPONSE_BYTES_MAX:,} bytes of tensors", f"{size_bytes:,} bytes", hint)


def _check_held(size_bytes: int) -> None:
    if size_bytes > TENSOR_BYTES_MAX:
        hint = "list fewer tensors in names, or read the model's blocks with Data/Pull"
        raise too_large("names", f"at most {TENSOR_BYTES_MAX:,} bytes of tensors", f"{size_bytes:,} bytes", hint)


def _stored(name: str, place: TablePlace, keys: Keys) -> Keys:
    """Translate the keys of a shared table's member. A key out of range would read another member's row."""
    if place.keys_end is None:
        return keys
    outside = keys.view(HASH) >= place.keys_end
    if outside.any():
        raise invalid("keys", f"keys from 0 to {place.keys_end - 1} for table {name!r}", int(keys[outside][0]))
    return keys + place.offset


def _entry_before(described: bytes, values_bytes: int) -> bytes:
    """Return the bytes of an entry up to its values, given its other fields."""
    described += _VALUES + varint(values_bytes)
    return _ENTRY + varint(len(described) + values_bytes) + described
