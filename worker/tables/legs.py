"""Builds the requests to one server of a lookup, and checks its responses (`wire/prepared.py`). It does no I/O."""

from __future__ import annotations

from collections.abc import Sequence
from typing import NamedTuple, TypeAlias

import numpy as np

from paramserver.errors import ProtocolError
from paramserver.numerics.tables.keys import Hashes
from paramserver.numerics.types import FLOAT, Flat
from paramserver.wire import prepared
from paramserver.wire.prepared import EXACT, LINEARIZABLE, QUORUM, RESPONSE_HEAD, PartRead
from paramserver.wire.quorum_read import NO_REPORT, confirms
from paramserver.worker.pull.checks import check_crc, check_state
from paramserver.worker.pull.floors import Floors
from paramserver.worker.pull.puller import PullTarget
from paramserver.worker.tables.connection_pool import ConnectionPool
from paramserver.worker.tables.server_choice import Servers

Keys = Sequence[tuple[int, Hashes]]
"""Pairs of a table's position and hashes."""


class Declined(Exception):
    """The server did not serve the request."""


class States(NamedTuple):
    """What a leg's servers report about its parts."""

    parts: Sequence[tuple[int, PartRead]]
    version: int
    """The lowest version of the parts."""
    confirmed: bool
    """False if the reports of a quorum read prove nothing."""


Response: TypeAlias = tuple[States, int, list[Flat]]
"""The states, the age of the rows in milliseconds, and the rows of each pair of keys."""


class Leg:
    """One server that reads `parts`, and its witness if `quorum` is set. Any thread may use it."""

    def __init__(
        self, servers: Servers, pool: ConnectionPool, dims: Sequence[int], floors: Floors, *, quorum: bool
    ) -> None:
        self.servers = servers
        self.pool = pool
        self._dims = dims
        self._floors = floors
        self._quorum = quorum
        self.head_bytes = prepared.response_bytes(len(servers.parts), quorum=quorum)
        """The size of a response without its rows."""
        self.probe = prepared.encode_probe(servers.parts)
        self.probed_bytes = prepared.probed_bytes(len(servers.parts)) if servers.witness else 0
        """The size of the witness's response."""
        self._last = b"", States((), 0, False)
        """The bytes from which the last `States` were decoded, and those states. They repeat until the next write."""

    def request(self, keys: Keys, want: PullTarget) -> bytes:
        consistency, flags = want.consistency, 0
        wanted = self._floors.of_parts(self.servers.parts)
        if want.version is not None:
            flags, wanted = EXACT, [(part, want.version, edits) for part, _, edits in wanted]
        elif want.min_version:
            wanted = [(part, max(version, want.min_version), edits) for part, version, edits in wanted]
        if consistency.linearizable:
            flags = QUORUM if self._quorum else LINEARIZABLE
        return prepared.encode_request(flags, consistency.bounded_ms, wanted, want.min_clocks, keys)

    def checked(self, response: memoryview, probed: bytes, keys: Keys, rows_bytes: int, want: PullTarget) -> Response:
        """Check and decode a response, without copying its rows. `probed` is the witness's response, if any.

        Raises `Declined`, `ChecksumMismatch` or `ProtocolError`.
        """
        if len(response) != self.head_bytes + rows_bytes:
            if len(response) == len(prepared.DECLINED):
                raise Declined
            raise ProtocolError(f"a server sent {len(response)} bytes", f"expected {self.head_bytes + rows_bytes}")
        _, crc, age_ms = RESPONSE_HEAD.unpack_from(response)
        check_crc(response[self.head_bytes :], crc)
        reported = response[RESPONSE_HEAD.size : self.head_bytes].tobytes() + probed
        last, states = self._last
        if reported != last:
            states = self._states(response, probed)
            self._last = reported, states
        check_state("rows", states.version, age_ms, want)
        rows: list[Flat] = []
        offset = self.head_bytes
        for table, hashes in keys:
            rows.append(own := np.ndarray((len(hashes), self._dims[table]), FLOAT, response, offset))
            offset += own.nbytes
        return states, age_ms, rows

    def _states(self, response: memoryview, probed: bytes) -> States:
        parts = self.servers.parts
        read = prepared.decode_parts(response, len(parts))
        confirmed = True
        if self._quorum:
            own = prepared.decode_reports(response, len(parts), end=self.head_bytes)
            others = prepared.decode_reports(probed, len(parts), end=len(probed)) if probed else [NO_REPORT] * len(own)
            confirmed = all(map(confirms, own, others, [one.applied for one in read], strict=False))
        return States(list(zip(parts, read, strict=True)), min(read).version, confirmed)
