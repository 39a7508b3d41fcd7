"""Reads rows on the caller's thread, over data connections (lanes) that stay open.

A lookup sends one frame to each server, with the requests for all the parts that it reads there. It makes no gRPC
call and does not involve the client's event loop. Sending and receiving are separate calls, so a worker can request the
rows of the next version while its step is in flight.

These lookups read only exact versions, which are identical on all replicas (T3 lookups-change-nothing). They never
retry. After any failure they return None, and the caller uses `RowReader`, which retries and reports errors.
"""

from __future__ import annotations

import contextlib
import time
from collections.abc import Callable, Iterator, Sequence
from dataclasses import dataclass, field
from functools import partial
from typing import Any

import numpy as np

from paramserver.common.errors import Refusal
from paramserver.net.lanes import Lane, LaneBroken
from paramserver.numerics.tables.keys import HASH, Hashes
from paramserver.v1 import paramserver_pb2 as pb
from paramserver.wire.frames import PAYLOAD_BYTES_MAX, join_block
from paramserver.worker.concurrency.event_loop import LoopThread
from paramserver.worker.errors import ParameterServerError
from paramserver.worker.pull.puller import PullTarget
from paramserver.worker.pull.replicas import PullPolicy
from paramserver.worker.tables.lookup import LANE_BYTES, LookupResult, RowReader, _check, _copy, _Request
from paramserver.worker.transport.network import LookupLanes

REOPEN_S = 1.0
"""The minimum time between two attempts to open the lanes."""
SILENCE_S = 0.5
"""How long a lane may make no progress before the lookup abandons it."""


@dataclass(slots=True)
class _Lanes:
    """One lane per chosen server, and the address of the chosen server for each part."""

    leaders: list[str]
    """The leader of each part when the lanes were opened. After a change, the servers are chosen again."""
    by_address: dict[str, Lane] = field(default_factory=dict)
    addresses: list[str] = field(default_factory=list)
    closing: contextlib.ExitStack = field(default_factory=contextlib.ExitStack)


class LaneRowReader(RowReader):
    """A `RowReader` that also has `exchange`. Only one thread at a time gets the lanes."""

    _reopen_at_s = 0.0
    _owned = _closed = False
    """`_owned` is true while the lanes are open or being opened."""

    def __init__(self, **reading: Any) -> None:
        super().__init__(**reading)
        self._idle: list[_Lanes] = []

    @contextlib.contextmanager
    def exchange(
        self, thread: LoopThread, hashes: Sequence[Hashes], version: int
    ) -> Iterator[Callable[[], LookupResult | None]]:
        """Request rows, and yield a function that waits for them. `thread` runs the client's event loop."""
        try:
            lanes = self._idle.pop()
        except IndexError:
            lanes = None
        if lanes is None:
            if not self._owned and time.monotonic() >= self._reopen_at_s:
                self._owned = True
                small = all(one.size < LANE_BYTES for one in self._requests(hashes, self._empty_rows(hashes)))
                thread.submit(self._open(thread, small=small))
            yield lambda: None
            return
        want, reusable = PullTarget(version), False

        def receive() -> LookupResult | None:
            nonlocal reusable
            reusable = all(self._on(thread, lanes, lanes.addresses[one.part], _receive, one, want) for one in requests)
            return LookupResult(rows, version, 0) if reusable else None

        try:
            rows, frames = self._empty_rows(hashes), dict[str, pb.LookupRequests]()
            requests = list(self._requests(hashes, rows))
            for request in requests:
                message = self._message(self._model().shards[request.part], request, want)
                frames.setdefault(lanes.addresses[request.part], pb.LookupRequests()).requests.append(message)
            payloads = {address: frame.SerializeToString() for address, frame in frames.items()}
            reusable = too_large = any(len(payload) > PAYLOAD_BYTES_MAX for payload in payloads.values())
            sent = not too_large and all(self._on(thread, lanes, to, Lane.send, b"", payloads[to]) for to in payloads)
            yield receive if sent else lambda: None
        finally:
            self._release(lanes, reusable and lanes.leaders == self._leaders())

    def _leaders(self) -> list[str]:
        return [route.address if (route := self._routes.get(one.group)) else "" for one in self._model().shards]

    def _on(self, thread: LoopThread, lanes: _Lanes, address: str, use: Callable[..., None], *arguments: Any) -> bool:
        """Call `use` with a server's lane, and return whether it succeeded."""
        try:
            use(lanes.by_address[address], *arguments)
        except (OSError, Refusal, ParameterServerError):
            thread.call_soon(partial(self._replicas.note_failure, address))
            return False
        return True

    async def _open(self, thread: LoopThread, *, small: bool) -> None:
        """Open a lane to the leader of each part, or to a nearer replica. `small` announces small lookups."""
        lanes, network, model = _Lanes(self._leaders()), self._network, self._model()
        try:
            if self._replicas.policy is PullPolicy.ROUND_ROBIN:  # It chooses a replica for each request.
                return
            for part, shard in enumerate(model.shards):
                candidates = self._candidates(shard.group, set())
                address = self._replicas.choose(candidates, leader=lanes.leaders[part], eager=True)
                if address not in lanes.by_address:
                    nothing = _Request(part, [np.empty(0, HASH)] * len(model.spec.tables))
                    request = self._message(shard, nothing, PullTarget())
                    request.small_lookups = small
                    opened = await network.lookup_lane(address, request) if isinstance(network, LookupLanes) else None
                    if opened is None:
                        return
                    lane, cancel = opened
                    lanes.closing.callback(thread.call_soon, cancel)
                    lanes.closing.callback(lane.close)
                    lane.connection.settimeout(SILENCE_S)
                    lanes.by_address[address] = lane
                lanes.addresses.append(address)
        finally:
            self._reopen_at_s = time.monotonic() + REOPEN_S
            self._release(lanes, len(lanes.addresses) == len(model.shards))

    def _release(self, lanes: _Lanes, reusable: bool) -> None:
        if reusable and not self._closed:
            self._idle.append(lanes)
        else:
            lanes.closing.close()
            self._owned = self._closed

    def close(self) -> None:
        """Close the lanes now, or when the lookup that is using them ends."""
        self._closed = True
        with contextlib.suppress(IndexError):
            self._release(self._idle.pop(), False)


def _receive(lane: Lane, request: _Request, want: PullTarget) -> None:
    targets, left = [one for one in reversed(request.targets) if len(one)], request.size
    while left:
        if (received := lane.receive()) is None:
            raise LaneBroken("the server rejected the lookup")
        frame = join_block(*received)
        _check(frame, want, left)
        _copy(memoryview(frame.payload), targets)
        left -= len(frame.payload)
