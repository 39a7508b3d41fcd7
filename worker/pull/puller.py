"""Pulls a version of a model's blocks from any replicas that have it (R1 versioned-pulls).

A pull is split into pieces of several blocks each. The pieces are requested concurrently, which spreads the load over
the replicas. Each piece tries one replica after another, in the order that `replicas.py` chooses, until it is complete.
The code runs on the client's event loop, and keeps these invariants:

- A pull of a specific version returns exactly that version of every block.
- If a replica fails partway, the blocks that it sent are kept, and only the rest are requested again.
- A replica that is behind, slow, down or missing the version only causes a retry at another replica.
- No block is older than it was in an earlier result, unless the pull names its version (`floors.py`).
- A pull raises Gone only after every reachable replica has reported that it no longer keeps the version, or after
  one has and the others could not serve it for `GONE_S`.
"""

from __future__ import annotations

import asyncio
import contextlib
from collections import deque
from collections.abc import Awaitable, Callable, Iterable
from dataclasses import dataclass, field, replace
from functools import partial
from typing import NamedTuple

import numpy as np

from paramserver.common.conditions import Condition
from paramserver.common.errors import Reason, Refusal
from paramserver.errors import ProtocolError
from paramserver.model.layout import Layout
from paramserver.model.spec import STEP_MAX
from paramserver.net.lanes import VERSION as LANE
from paramserver.numerics.codecs import Codec, Values
from paramserver.numerics.types import FLOAT
from paramserver.v1 import paramserver_pb2 as pb
from paramserver.wire.frames import BlockFrame, BlockStatus
from paramserver.worker.cluster.catalogue import Description, ShardLocation
from paramserver.worker.cluster.discovery import Cluster
from paramserver.worker.cluster.routing import Routes
from paramserver.worker.concurrency.tasks import all_of
from paramserver.worker.pull.blocks import ChecksumMismatch, copy_block
from paramserver.worker.pull.checks import check_state
from paramserver.worker.pull.destination import HeldBlocks
from paramserver.worker.pull.floors import Floors
from paramserver.worker.pull.replicas import ReplicaChooser
from paramserver.worker.transport.network import Network
from paramserver.worker.transport.refusals import to_error, transient
from paramserver.worker.transport.retry import BUDGET, TIMEOUT_S_MAX, Backoff, BackoffOptions, note_transfer
from paramserver.worker.types.consistency import ANY, Consistency

ATTEMPT_TIMEOUT_S = 5.0
"""The timeout of one request to one replica, including any wait for a version that is still being computed."""
SILENCE_S = 1.0
"""How long a replica may be silent before the pull tries another. While some replicas are still untried, the pull uses
`ReplicaChooser.silence_s` instead, which is normally shorter.
"""
WAIT_S = 5.0
"""A busy replica may tell a low-priority pull to wait, and then repeats that message every second. This is how long
such a replica may be silent.
"""
PIECE_BYTES = 32 << 20
"""The size of a piece, in bytes of float32 weights. It is large enough to amortize the cost of a request, and small
enough to spread a large model over all replicas. A smaller model is still spread over its Raft groups.
"""
PIECE_BLOCKS_MAX = 1024
"""The maximum number of blocks in a piece. Servers reject pulls that name more than 16,384 blocks."""
LANE_BYTES = 1 << 20
"""A request of at least this many float32 bytes uses a data connection (see `net/lanes.py`) instead of gRPC."""
PIECES_A_REPLICA = 2
"""The number of concurrent pieces per replica in one pull. One piece is sent while the next is requested."""
PIECES_MAX = 64
"""The total number of concurrent pieces in one pull. Each Raft group always gets at least one."""
UNCONFIRMED_S = 0.1
"""After no replica of a group could confirm a read, further reads that allow it skip the attempt for this long."""
ELECTION_S = 3.0
"""How long a handle waits for restarted replicas to elect a leader, before it continues unconfirmed."""
GONE_S = 5.0
"""How long a pull hopes that a lagging or busy replica will serve a version that others have discarded. A server with a
damaged or full disk may stay reachable without ever serving it.
"""
PROBE_S = 60.0
"""The longest time for which a silent server is avoided. Keepalive pings close a dead connection sooner."""
BACKOFF = BackoffOptions(first_ms=5, most_ms=100)


@dataclass(frozen=True, slots=True)
class PullTarget:
    """The version that a pull requests.

    If `version` is set, the pull reads exactly that version. Otherwise, it reads a version that satisfies `min_version`
    and `consistency`. Such a pull may also set `newer_than`, and then gets no weights for blocks whose version is
    `newer_than` or lower. A pinned version is a version that the servers retain until a checkpoint has been saved.
    """

    version: int | None = None
    min_version: int = 0
    consistency: Consistency = ANY
    newer_than: int | None = None
    part: int = 0
    """Which array of a pinned version to read: 0 for the weights, or n for the optimizer's n-th array."""
    pinned: bool = False
    """Whether the version is pinned. If so, a replica that lacks the version will have it soon, so the pull keeps
    retrying instead of raising Gone.
    """
    numbers: int = 0
    """How many optimizer scalars must accompany each block of a pinned version."""
    patient: bool = False
    """Whether this is a large, low-priority pull. Servers serve other requests first, so it may wait a long time."""
    min_clocks: tuple[int, ...] = ()
    """In an asynchronous model, the number of pushes from each rank that every block must contain."""
    pin: int = 0
    """In an asynchronous model, the ID of the pin to read."""
    current: bool = False
    """Whether to read `part` and the optimizer's scalars without a pin. The caller must verify them with a digest."""
    unconfirmed: bool = False
    """Whether the read continues without the confirmation that it wanted, because no replica could give one."""

    def current_s(self, began_s: float, age_ms: int) -> float | None:
        """Return a time at which the result of a read that began at `began_s` was current, if it was confirmed."""
        if self.consistency.linearizable:
            return began_s
        return began_s - age_ms / 1000 if self.consistency.bounded_ms else None

    def fits(self, version: int) -> bool:
        return version == self.version if self.version is not None else version >= self.min_version


class PulledBlock(NamedTuple):
    """The metadata of one received block.

    If the pull set `consistency`, `age_ms` is an upper limit on how stale the block was when the replica read it.
    `fresh` is False if the replica sent no weights because the block is not above `PullTarget.newer_than`.
    """

    version: int
    age_ms: int = 0
    fresh: bool = True
    scalars: tuple[float, ...] = ()
    clocks: tuple[int, ...] = ()
    confirmed: bool = True
    """False if the read wanted a confirmation and continued without one."""
    source: str = ""
    """The address of the server that sent the block."""


@dataclass(frozen=True, slots=True)
class _Order:
    """The state of one pull: its request, its destination, and the blocks received so far."""

    want: PullTarget
    target: Values | HeldBlocks
    got: dict[int, PulledBlock]


@dataclass(slots=True)
class _Round:
    """One round of attempts, in which each replica is asked at most once."""

    gone: dict[str, Refusal]
    """The replicas that no longer keep the version. All rounds share it."""
    hurries: bool
    applied: dict[str, int] = field(default_factory=dict)
    """In a round without confirmation, the log index that each replica is known to have applied."""
    asked: set[str] = field(default_factory=set)
    unconfirmed: dict[str, int] = field(default_factory=dict)
    """The replicas that could not confirm their state, with the log index that each has applied."""
    restarted: set[str] = field(default_factory=set)
    """Those of them that have had no leader since they started."""
    later_ms: list[int] = field(default_factory=list)
    """The retry delays that replicas requested. The next round begins after the shortest delay."""

    def most_advanced(self, candidates: list[str]) -> list[str]:
        """Prefer any replica to one that is still replaying its log, or was cut off earlier."""
        highest = max(self.applied.get(one, -1) for one in candidates)
        return [one for one in candidates if self.applied.get(one, -1) == highest]


class Puller:
    """Pulls the blocks of one model. All pullers of a client share one `ReplicaChooser`."""

    def __init__(
        self,
        *,
        network: Network,
        cluster: Cluster,
        routes: Routes,
        model: Callable[[], Description],
        layout: Layout,
        codec: Codec = Codec.FP32,
        replicas: ReplicaChooser | None = None,
        arrived: Callable[[int], None] = lambda _: None,
        unknown: Callable[[], Awaitable[None]] | None = None,
    ) -> None:
        """Create a puller.

        Args:
            codec: The encoding in which the servers send weights.
            arrived: Called with the float32 size of each received block.
            unknown: Called when a replica does not know the model. It must raise an error if the model does not exist.
        """
        self._unknown = unknown
        self._network = network
        self._cluster = cluster
        self._routes = routes
        self._model = model
        self._layout = layout
        self._codec = codec
        self._arrived = arrived
        self._replicas = replicas or ReplicaChooser(now_s=lambda: asyncio.get_running_loop().time())
        self.floors = Floors(self._replicas.now_s)
        self._restarted_since_s: dict[int, float] = {}
        self._unconfirmed: dict[int, tuple[float, dict[str, int]]] = {}
        """For each group that could not confirm a read: when to try again, and what each replica had applied."""
        self.problems: dict[int, str] = {}
        """The reason for the last failed attempt in each Raft group. An entry is removed on success."""

    async def pull(
        self, want: PullTarget, target: Values | HeldBlocks, blocks: Iterable[int] | None = None
    ) -> dict[int, PulledBlock]:
        """Fill the flat `target` with all blocks, or only `blocks`, and return the metadata of each block.

        This call has no timeout, so the caller must cancel it if necessary.
        """
        wanted = None if blocks is None else set(blocks)
        order = _Order(want, target, {})
        shards = []
        for part, shard in enumerate(self._model().shards):
            # A model with only tables has no dense blocks to pull. Request one empty block per shard instead, in which
            # the servers report the version of that shard's table rows.
            here = shard.numbers if self._layout.blocks else (part,)
            missing = [one for one in here if wanted is None or one in wanted]
            if missing:
                shards.append((shard, missing))
        at_once_max = max(1, PIECES_MAX // max(1, len(shards)))
        await all_of(self._group(shard, missing, order, at_once_max) for shard, missing in shards)
        return order.got

    async def versions(self, blocks: Iterable[int] | None = None, consistency: Consistency = ANY) -> dict[int, int]:
        """Return the current version of all blocks, or only `blocks`, without transferring weights."""
        return {block: one.version for block, one in (await self.states(blocks, consistency)).items()}

    async def states(
        self, blocks: Iterable[int] | None = None, consistency: Consistency = ANY
    ) -> dict[int, PulledBlock]:
        """Like `versions`, but return all the metadata of each block."""
        return await self.pull(PullTarget(consistency=consistency, newer_than=STEP_MAX - 1), np.empty(0, FLOAT), blocks)

    async def part_states(self, want: PullTarget) -> dict[int, PulledBlock]:
        """Return the version and clocks of each shard's table rows. The servers send them in an empty block."""
        order, model = _Order(want, np.empty(0, FLOAT), {}), self._model()
        shards = model.shards[: model.parts]
        await all_of(self._piece(shard, {self._layout.blocks + part}, order) for part, shard in enumerate(shards))
        return order.got

    async def _group(self, shard: ShardLocation, missing: list[int], order: _Order, at_once_max: int) -> None:
        size = max(1, min(PIECE_BLOCKS_MAX, PIECE_BYTES // max(1, self._layout.block_bytes(0))))
        pieces = deque(set(missing[start : start + size]) for start in range(0, len(missing), size))
        at_once = min(len(pieces), at_once_max, PIECES_A_REPLICA * len(self._cluster.addresses(shard.group)))

        async def lane() -> None:
            while pieces:
                await self._piece(shard, pieces.popleft(), order)

        await all_of(lane() for _ in range(max(1, at_once)))
        self.problems.pop(shard.group, None)

    async def _piece(self, shard: ShardLocation, missing: set[int], order: _Order) -> None:
        """Ask replicas until every block in `missing` was received."""
        backoff = Backoff(BACKOFF, budget=self._routes.retries)
        gone: dict[str, Refusal] = {}
        first_round, began_s = True, self._replicas.now_s()
        until_s, applied = self._unconfirmed.get(shard.group, (0.0, {}))
        if order.want.consistency.optional and self._replicas.now_s() < until_s:
            if await self._ask_unconfirmed(shard, missing, order, _Round(gone, hurries=True, applied=applied), backoff):
                return
        while True:
            this = _Round(gone, hurries=first_round)
            if await self._ask_each(shard, missing, order, this, backoff):
                if order.want.consistency.optional:
                    self._unconfirmed.pop(shard.group, None)
                    self._restarted_since_s.pop(shard.group, None)
                return
            # Some replicas could not confirm that their state is current. This pull is allowed to fall back to an
            # unconfirmed state, which may be old. But if other replicas were only slow or busy, it first tries them a
            # second time.
            may_fall_back = this.unconfirmed and (this.asked <= this.unconfirmed.keys() or not first_round)
            if may_fall_back and not self._awaits_election(shard.group, this):
                self._unconfirmed[shard.group] = self._replicas.now_s() + UNCONFIRMED_S, this.unconfirmed
                last = _Round(gone, hurries=True, applied=this.unconfirmed)
                if await self._ask_unconfirmed(shard, missing, order, last, backoff):
                    return
            reachable = [one for one in self._cluster.addresses(shard.group) if self._network.reachable(one)]
            if gone and (all(one in gone for one in reachable) or self._replicas.now_s() - began_s >= GONE_S):
                raise to_error(next(iter(gone.values())))
            await asyncio.sleep(backoff.next_s(min(this.later_ms, default=0)))
            first_round = False

    def _awaits_election(self, group: int, this: _Round) -> bool:
        """Return whether to wait for a leader, because all replicas that responded would serve an early state."""
        if this.unconfirmed.keys() - this.restarted:
            return False
        now_s = self._replicas.now_s()
        return now_s - self._restarted_since_s.setdefault(group, now_s) < ELECTION_S

    async def _ask_unconfirmed(
        self, shard: ShardLocation, missing: set[int], order: _Order, this: _Round, backoff: Backoff
    ) -> bool:
        want = replace(order.want, consistency=ANY, unconfirmed=True)
        return await self._ask_each(shard, missing, replace(order, want=want), this, backoff)

    async def _ask_each(
        self, shard: ShardLocation, missing: set[int], order: _Order, this: _Round, backoff: Backoff
    ) -> bool:
        """Ask each replica once. Return True as soon as no block is missing."""
        while missing:
            waiting = self._candidates(shard.group, this.asked)
            if this.unconfirmed:  # A server that ignores even its probe must not delay the fallback of every read.
                waiting = [one for one in waiting if self._replicas.silent_s(one) < SILENCE_S]
            if not waiting:
                return False
            route = self._routes.get(shard.group)
            leader = route.address if route is not None and not route.suspect else ""
            address = self._replicas.choose(this.most_advanced(waiting), leader=leader)
            if pause_s := self._replicas.pause_s(address):
                # This replica asked for a delay, but no other replica is left to try.
                await asyncio.sleep(backoff.next_s(pause_s * 1000))
            this.asked.add(address)
            hurry = this.hurries and len(waiting) > 1
            silence_s = self._replicas.silence_s if hurry else max(SILENCE_S, self._replicas.silence_s)
            if await self._ask_one(address, shard, missing, order, this, silence_s):
                # Try another replica immediately, unless this client has used up its retry budget.
                if wait_s := self._routes.retries.wait_s():
                    await asyncio.sleep(wait_s)
        return True

    async def _ask_one(
        self, address: str, shard: ShardLocation, missing: set[int], order: _Order, this: _Round, silence_s: float
    ) -> bool:
        """Ask one replica, and record the outcome. Return whether the replica has failed."""
        block = min(missing)
        try:
            await self._attempt(address, shard, missing, order, silence_s)
        except asyncio.CancelledError:
            if (budget := BUDGET.get(None)) is not None and budget.expired:
                self._watch_silent(address, shard, block)
            raise
        except _Silent as silent:
            self._replicas.note_silence(address)
            self._watch_silent(address, shard, block)
            self.problems[shard.group] = str(silent)
        except Refusal as refusal:
            return await self._rejected(address, shard, order.want, this, refusal)
        except ChecksumMismatch as mismatch:
            self._replicas.note_failure(address)
            self.problems[shard.group] = mismatch.cause
        else:
            self._replicas.note_success(address)
            missing.clear()
            return False
        return True

    async def _rejected(
        self, address: str, shard: ShardLocation, want: PullTarget, this: _Round, refusal: Refusal
    ) -> bool:
        """Record a rejection, or raise it if it is final. Return whether the replica has failed."""
        if refusal.reason is Reason.UNCONFIRMED and want.consistency.optional:
            this.unconfirmed[address] = refusal.applied
            if refusal.condition == Condition.RESTARTED:
                this.restarted.add(address)
            return False
        this.later_ms.append(refusal.retry_after_ms)
        if refusal.reason is Reason.GONE:
            if not want.pinned:
                this.gone[address] = refusal
            return False  # The replica is healthy, but it is past that version or has not received the pin yet.
        if not transient(refusal) and refusal.reason not in _ELSEWHERE:
            raise to_error(refusal) from None
        if refusal.reason is Reason.NOT_FOUND and self._unknown is not None:
            await self._unknown()
        self._replicas.note_failure(address, refusal.retry_after_ms / 1000)
        self.problems[shard.group] = refusal.message
        return True

    def _watch_silent(self, address: str, shard: ShardLocation, block: int) -> None:
        """Avoid the server until it responds to a request for the version of `block`."""
        request = self._request(shard, {block}, PullTarget(newer_than=STEP_MAX - 1))
        request.lane = 0
        self._replicas.watch(address, partial(_probe, self._network, address, request))

    def _note(self, block: int, frame: BlockFrame, want: PullTarget, began_s: float) -> int:
        """Raise the block's floor to a frame with data, and return the frame's age."""
        age_ms = self.floors.unconfirmed_age_ms(block, frame.age_ms) if want.unconfirmed else frame.age_ms
        if not want.pin:
            self.floors.note(block, frame.version, current_s=want.current_s(began_s, age_ms))
        return age_ms

    def _candidates(self, group: int, asked: set[str]) -> list[str]:
        """Return the replicas not yet tried in this round.

        Unreachable replicas are included only if the group has no reachable replica.
        """
        members = self._cluster.addresses(group)
        reachable = [one for one in members if self._network.reachable(one)]
        return [one for one in reachable or members if one not in asked]

    async def _attempt(
        self, address: str, shard: ShardLocation, missing: set[int], order: _Order, silence_s: float
    ) -> None:
        want, began_s = order.want, self._replicas.now_s()
        timeout_s = TIMEOUT_S_MAX if want.patient else ATTEMPT_TIMEOUT_S
        frames = self._network.pull(address, self._request(shard, missing, want), timeout_s)
        outstanding = sum(map(self._layout.block_bytes, missing))
        self._replicas.count_requested(address, outstanding)
        try:
            async with contextlib.aclosing(frames):
                while missing:
                    try:
                        async with asyncio.timeout(silence_s):
                            frame = await anext(frames, None)
                    except TimeoutError:
                        raise _Silent(f"{address} sent nothing for {silence_s:.2g} s") from None
                    if frame is None:
                        raise Refusal(Reason.NOT_READY, f"{address} ended the pull early")
                    if frame.status is BlockStatus.WAIT:
                        silence_s = WAIT_S
                        continue
                    fresh = self._take(frame, missing, want, order.target)
                    age_ms = self._note(frame.block, frame, want, began_s) if fresh else frame.age_ms
                    order.got[frame.block] = PulledBlock(
                        frame.version, age_ms, fresh, frame.scalars, frame.clocks, not want.unconfirmed, address
                    )
                    arrived = self._layout.block_bytes(frame.block)
                    outstanding -= arrived
                    self._replicas.count_arrived(address, arrived)
                    self._arrived(arrived)
                    note_transfer((frame.block, want.part))
        finally:
            self._replicas.count_arrived(address, outstanding)

    def _request(self, shard: ShardLocation, missing: set[int], want: PullTarget) -> pb.PullRequest:
        model = self._model()
        request = pb.PullRequest(
            cluster=self._cluster.identity,
            group=shard.group,
            model=model.model,
            generation=model.generation,
            placement_epoch=model.placement_epoch,
            blocks=sorted(missing) if len(missing) != shard.count or max(missing) >= self._layout.blocks else (),
            codec=int(self._codec),  # type: ignore[arg-type]
            if_newer_than=want.newer_than,
            part=want.part,
            patient=want.patient,
            min_clocks=want.min_clocks,
            pin=want.pin,
            current=want.current,
            lane=LANE if sum(map(self._layout.block_bytes, missing)) >= LANE_BYTES else 0,
        )
        if want.version is not None:
            request.version = want.version
        else:
            request.min_version = want.min_version
            if want.newer_than is None and not want.pin:
                # Blocks can have different floors, so `_take` checks each of them.
                floor = min(self.floors.versions.get(block, 0) for block in missing)
                request.min_version = max(want.min_version, floor)
            request.unconfirmed = want.unconfirmed
            request.linearizable = want.consistency.linearizable
            request.bounded_ms = want.consistency.bounded_ms
        return request

    def _take(self, frame: BlockFrame, missing: set[int], want: PullTarget, target: Values | HeldBlocks) -> bool:
        """Verify a block and store its weights in `target`. Return whether the frame contained weights."""
        if frame.block not in missing:
            raise ProtocolError(f"a server sent block {frame.block}, which was not asked for")
        if len(frame.scalars) < want.numbers:
            # The replica has the version but not the pin. A pin reaches followers a moment later than the leader.
            raise Refusal(Reason.GONE, f"block {frame.block} arrived without the optimizer state of the pinned version")
        check_state(f"block {frame.block}", frame.version, frame.age_ms, want)
        fresh = frame.status is not BlockStatus.NOT_NEWER
        floor = self.floors.versions.get(frame.block, 0)
        if fresh and want.version is None and not want.pin and frame.version < floor:
            raise Refusal(
                Reason.NOT_READY, f"a replica has version {frame.version} of block {frame.block}, but {floor} was read"
            )
        if fresh:
            copy_block(frame, self._layout, target, self._codec)
        elif want.newer_than is None or frame.version > want.newer_than:
            raise ProtocolError(
                f"a server sent no weights for block {frame.block} at version {frame.version}", f"expected {want}"
            )
        missing.discard(frame.block)
        return fresh


async def _probe(network: Network, address: str, request: pb.PullRequest) -> None:
    """Return when the server has responded in any way, or its connection has ended."""
    with contextlib.suppress(Refusal, TimeoutError):
        async with asyncio.timeout(PROBE_S), contextlib.aclosing(network.pull(address, request, PROBE_S)) as frames:
            await anext(frames, None)


class _Silent(Exception):
    """A replica was silent for longer than its limit."""


_ELSEWHERE = frozenset({Reason.NOT_FOUND})
"""Errors that mean "try another replica". A replica that does not know the model may just be behind, so the error is
final only if the metadata group confirms it.
"""
