"""Builds the requests of one lookup on prepared connections, and checks and combines the responses. It does no I/O."""

from __future__ import annotations

from collections.abc import Sequence
from typing import NamedTuple

import numpy as np

from paramserver.numerics.tables.keys import HASH, Hashes, is_ascending
from paramserver.numerics.tables.spec import TableSpec
from paramserver.numerics.types import FLOAT, Flat
from paramserver.wire import prepared
from paramserver.wire.prepared import EXACT, LINEARIZABLE, QUORUM, Request, Response
from paramserver.wire.quorum_read import NO_REPORT, ReplicaReport, confirms
from paramserver.worker.errors import ProtocolError
from paramserver.worker.pull.checks import check_crc, check_state
from paramserver.worker.pull.puller import PullTarget
from paramserver.worker.tables.plans import Leg, Plan


class Declined(Exception):
    """The server at `address` did not serve the request."""

    def __init__(self, address: str) -> None:
        super().__init__(address)
        self.address = address


class Shape:
    """The widths of a model's tables, and how their hashes are divided among the parts."""

    def __init__(self, tables: Sequence[TableSpec], parts: int) -> None:
        self.dims = [table.dim for table in tables]
        self.no_rows = [np.empty((0, dim), FLOAT) for dim in self.dims]
        self.owners: list[list[int]] = []
        """For each table, the parts that have any of its keys, in the order of their hashes."""
        self.starts: list[Hashes] = []
        """For each table, the first hash of each of those parts."""
        for table in tables:
            ranges = sorted((own.start, part) for part in range(parts) if (own := table.part(part, parts)))
            self.owners.append([part for _, part in ranges])
            self.starts.append(np.array([table.first_hash(bucket) for bucket, _ in ranges], HASH))


class _Share(NamedTuple):
    """Some keys of one table. `places` selects their rows in the result."""

    table: int
    hashes: Hashes
    places: slice | np.ndarray


class Call(NamedTuple):
    """The request to one server."""

    leg: Leg
    message: bytes
    rows_bytes: int
    response_bytes: int
    shares: Sequence[_Share] | Sequence[tuple[int, Hashes]]


class Exchange:
    """One lookup with one plan. `floors` has each part's number, lowest version and lowest number of edits."""

    def __init__(
        self, shape: Shape, plan: Plan, hashes: Sequence[Hashes], want: PullTarget, floors: Sequence[Sequence[int]]
    ) -> None:
        self._shape, self._plan, self._hashes, self._want, self._floors = shape, plan, hashes, want, floors
        self._flags = 0
        if want.version is not None:
            self._flags = EXACT
        elif want.consistency.linearizable:
            self._flags = QUORUM if plan.quorum else LINEARIZABLE
        keys = [(table, own) for table, own in enumerate(hashes) if len(own)]
        if plan.split:
            self.calls = self._split_calls(keys)
        else:
            self.calls = [self._call(leg, keys if leg.parts else (), ()) for leg in plan.legs]
        self.responses: list[Response] = []

    def _call(self, leg: Leg, keys: Sequence[tuple[int, Hashes]], shares: Sequence[_Share]) -> Call:
        want, dims, rows_bytes = self._want, self._shape.dims, 0
        for table, hashes in keys:
            rows_bytes += 4 * dims[table] * len(hashes)
        wanted, clocks = [self._floors[part] for part in leg.parts], want.min_clocks if leg.parts else ()
        request = Request(self._flags, want.consistency.bounded_ms, wanted, leg.reported, clocks, keys)
        size = prepared.response_bytes(len(leg.parts), len(leg.reported), rows_bytes)
        return Call(leg, prepared.encode_request(request), rows_bytes, size, shares or keys)

    def _split_calls(self, keys: Sequence[tuple[int, Hashes]]) -> list[Call]:
        """Return the calls to the servers that hold any of the keys, and to their witnesses."""
        shares: dict[int, list[_Share]] = {}
        for table, hashes in keys:
            order = None if is_ascending(hashes) else hashes.argsort()
            ordered = hashes if order is None else hashes[order]
            edges = [*ordered.searchsorted(self._shape.starts[table]).tolist(), len(ordered)]
            for part, start, stop in zip(self._shape.owners[table], edges, edges[1:], strict=False):
                if start < stop:
                    places = slice(start, stop) if order is None else order[start:stop]
                    shares.setdefault(part, []).append(_Share(table, ordered[start:stop], places))
        calls = []
        for leg in self._plan.legs:
            # A lookup without keys reads the state of all parts.
            parts = tuple(part for part in leg.parts if part in shares or not keys)
            reported = tuple(part for part in leg.reported if part in shares or not keys)
            own = [share for part in parts for share in shares.get(part, ())]
            if parts or reported:
                calls.append(self._call(Leg(leg.address, parts, reported), [one[:2] for one in own], own))
        return calls

    def add_response(self, data: memoryview) -> None:
        """Check the response to the next call. Raises `Declined`, `ChecksumMismatch` or `ProtocolError`."""
        leg, _, _, response_bytes, _ = self.calls[len(self.responses)]
        if len(data) == len(prepared.DECLINED):
            raise Declined(leg.address)
        if len(data) != response_bytes:
            raise ProtocolError(f"a server sent a response of {len(data)} bytes", f"expected {response_bytes}")
        response = prepared.decode_response(data, len(leg.parts), len(leg.reported))
        for state in response.parts:
            check_state("rows", state[0], response.age_ms, self._want)
        if response.rows:
            check_crc(response.rows, response.crc)
        self.responses.append(response)

    def is_confirmed(self) -> bool:
        """Return whether the responses have the consistency that the lookup wants."""
        if self._flags != QUORUM:
            return True
        readers: list[tuple[int, Sequence[int], Sequence[int]]] = []
        witnesses: dict[int, Sequence[int]] = {}
        for call, response in zip(self.calls, self.responses, strict=True):
            # A leg reports the parts that it reads first.
            count = len(call.leg.parts)
            readers += zip(call.leg.parts, response.reports, response.parts, strict=False)
            witnesses.update(zip(call.leg.reported[count:], response.reports[count:], strict=True))
        for part, report, (_, _, _, applied) in readers:
            witness = ReplicaReport(*witnesses[part]) if part in witnesses else NO_REPORT
            if not confirms(ReplicaReport(*report), witness, applied):
                return False
        return True

    def states(self) -> list[tuple[int, Sequence[int]]]:
        """Return the number of each part that was read, with the fields of its `PartRead`."""
        states: list[tuple[int, Sequence[int]]] = []
        for call, response in zip(self.calls, self.responses, strict=True):
            states += zip(call.leg.parts, response.parts, strict=True)
        return states

    def rows(self) -> list[Flat]:
        """Return each table's rows, in the order of its hashes. The rows from a single server are not copied."""
        rows, dims = self._shape.no_rows.copy(), self._shape.dims
        if self._plan.split:
            for table, hashes in enumerate(self._hashes):
                if len(hashes):
                    rows[table] = np.empty((len(hashes), dims[table]), FLOAT)
        for call, response in zip(self.calls, self.responses, strict=True):
            offset = 0
            for share in call.shares:
                table = share[0]
                arrived: Flat = np.ndarray((len(share[1]), dims[table]), FLOAT, response.rows, offset)
                offset += arrived.nbytes
                if isinstance(share, _Share):
                    rows[table][share.places] = arrived
                else:
                    rows[table] = arrived
        return rows
