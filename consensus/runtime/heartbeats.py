"""One heartbeat for a pair of nodes, whatever the number of groups (C5 quiescence).

A node sends every other node one heartbeat for all groups that it leads and that have a replica there. It holds a row
for each group that is awake, and one hash for all that sleep. A row of a sleeping group says: this node leads it, in
that term, up to that commit index. If both nodes have the same rows of sleeping groups, the hashes are equal, and
nothing more needs to be said. If the hashes differ, the next heartbeat lists the rows, and the groups whose rows differ
wake.

Owns the content of these heartbeats and of their answers, and the watch over other nodes on behalf of sleeping groups,
which get no ticks. Invariants:

* each heartbeat is complete: a group that is neither in its rows nor in its hash does not sleep under this leader;
* a sleeping group wakes when the two nodes differ about it, or when the other node is silent;
* a heartbeat between nodes never counts as a sign of life within a group;
* silence is measured in ticks; the time in which this process stood still counts only if nothing came since.

Must not know: cores, what groups are for.
"""

from __future__ import annotations

import hashlib
import struct
from collections.abc import Callable, Iterable, Iterator, Sequence
from dataclasses import field

from paramserver.consensus.core.dataclass import dataclass
from paramserver.consensus.core.interface import GroupId, Heartbeat, HeartbeatResponse, NodeId
from paramserver.consensus.transport.interface import (
    ROWS_MAX,
    AsleepRow,
    Envelope,
    NodeHeartbeat,
    NodeHeartbeatAnswer,
)

_ROW = struct.Struct("<IQQQQ")
PAIR_GROUP: GroupId = 0
"""Stands in the envelopes of heartbeats between nodes, which belong to no group."""


def hash_of(rows: Iterable[AsleepRow]) -> int:
    """The hash of rows in any order; 0 for none."""
    ordered = sorted(rows, key=lambda row: row.group)
    if not ordered:
        return 0
    digest = hashlib.blake2b(digest_size=8)
    for row in ordered:
        digest.update(_ROW.pack(row.group, row.leader, row.replica, row.term, row.commit))
    return int.from_bytes(digest.digest(), "little")


class QuiescentGroups:
    """Rows of sleeping groups that one of two nodes leads, and their hash."""

    __slots__ = ("_hash", "rows")

    def __init__(self) -> None:
        self.rows: dict[GroupId, AsleepRow] = {}
        self._hash: int | None = 0

    def put(self, row: AsleepRow) -> None:
        self.rows[row.group] = row
        self._hash = None

    def drop(self, group: GroupId) -> None:
        if self.rows.pop(group, None) is not None:
            self._hash = None

    def without(self, awake: frozenset[GroupId]) -> tuple[int, int]:
        """(count, hash) of the rows whose group is not in `awake`."""
        if not awake.isdisjoint(self.rows):
            rest = [row for group, row in self.rows.items() if group not in awake]
            return len(rest), hash_of(rest)
        if self._hash is None:
            self._hash = hash_of(self.rows.values())
        return len(self.rows), self._hash


@dataclass(slots=True)
class _Watch:
    """How long the other node has been silent, for groups that sleep."""

    quiet_ms: int = 0
    heard: bool = False
    """Something came since this process noticed a stall of its own."""

    def hear(self) -> None:
        self.quiet_ms = 0
        self.heard = True


@dataclass(slots=True)
class _Answer:
    """The answer that is due to a heartbeat that came in this input."""

    differs: bool = False
    differing: list[GroupId] = field(default_factory=list)


class _Pair:
    """This node and another one."""

    __slots__ = ("answer", "followed", "incarnation", "leader", "led", "list_next", "replicas", "since_ms")

    def __init__(self) -> None:
        self.led = QuiescentGroups()
        """Groups that sleep under a leader here, with a replica there."""
        self.followed = QuiescentGroups()
        """Groups that sleep here under a leader there."""
        self.replicas = _Watch()
        """Watches for answers, on behalf of `led`."""
        self.leader = _Watch()
        """Watches for heartbeats, on behalf of `followed`."""
        self.since_ms = 0
        """Time since the last heartbeat to the other node."""
        self.list_next = False
        self.answer: _Answer | None = None
        self.incarnation = 0


class Heartbeats:
    """`wake` wakes a group, which may fall asleep again (`watch`) before the input ends."""

    def __init__(
        self,
        *,
        incarnation: int,
        beat_ms: int,
        asleep_beat_ms: int,
        silence_ms: int,
        wake: Callable[[GroupId], None],
    ) -> None:
        """Heartbeats go every `beat_ms` to nodes with which a group is awake, every `asleep_beat_ms` where all sleep.
        When a node is silent for `silence_ms`, the groups shared with it wake."""
        self._incarnation = incarnation
        self._beat_ms = beat_ms
        self._asleep_beat_ms = asleep_beat_ms
        self._silence_ms = silence_ms
        self._wake = wake
        self._pairs: dict[NodeId, _Pair] = {}
        self._elapsed_ms = 0
        self._beating = False
        self._owing: set[NodeId] = set()
        self.woken = 0
        """Groups woken because a node was silent, differed about them, or restarted."""

    def _pair(self, node: NodeId) -> _Pair:
        pair = self._pairs.get(node)
        if pair is None:
            pair = self._pairs[node] = _Pair()
        return pair

    # --- who sleeps -------------------------------------------------------------------------------------------------

    def watch(self, node: NodeId, row: AsleepRow, *, led: bool) -> None:
        """The group of that row fell asleep. `led`: its leader is on this node and a replica on the other; otherwise
        the other way round."""
        pair = self._pair(node)
        asleep, watch = (pair.led, pair.replicas) if led else (pair.followed, pair.leader)
        if not asleep.rows:
            watch.hear()
        asleep.put(row)

    def unwatch(self, node: NodeId, group: GroupId) -> None:
        pair = self._pairs.get(node)
        if pair is not None:
            pair.led.drop(group)
            pair.followed.drop(group)

    # --- time -------------------------------------------------------------------------------------------------------

    def note_stall(self) -> None:
        for pair in self._pairs.values():
            pair.leader.heard = pair.replicas.heard = False

    def tick(self, elapsed_ms: int, *, owed_ms: int) -> bool:
        """True when a heartbeat is due: those of all groups leave with it."""
        for pair in self._pairs.values():
            pair.since_ms += elapsed_ms
            self._check_silence(pair, elapsed_ms, owed_ms)
        self._elapsed_ms += elapsed_ms
        self._beating = self._elapsed_ms >= self._beat_ms
        if self._beating:
            self._elapsed_ms %= self._beat_ms
        return self._beating

    def _check_silence(self, pair: _Pair, elapsed_ms: int, owed_ms: int) -> None:
        """Wake the sleeping groups shared with a node that has been silent for too long."""
        for asleep, watch in ((pair.followed, pair.leader), (pair.led, pair.replicas)):
            if not asleep.rows:
                continue
            watch.quiet_ms += elapsed_ms + (0 if watch.heard else owed_ms)
            if watch.quiet_ms >= self._silence_ms:
                self._wake_all(asleep.rows)

    def _wake_all(self, groups: Iterable[GroupId]) -> None:
        for group in list(groups):
            self.woken += 1
            self._wake(group)

    # --- going out --------------------------------------------------------------------------------------------------

    def due(self) -> Iterator[NodeId]:
        """Nodes that must get a heartbeat or an answer now, even if no group has a message for them."""
        if self._beating:
            for node, pair in self._pairs.items():
                if pair.led.rows and pair.since_ms + self._beat_ms > self._asleep_beat_ms:
                    yield node
        yield from self._owing

    def packed(self, node: NodeId, envelopes: Sequence[Envelope]) -> list[Envelope]:
        """The control messages that go to a node at the end of an input. Heartbeats of groups become rows of the node's
        heartbeat if that is due; otherwise (from a new leader, or for a read) they travel as they are."""
        out = list(envelopes)
        if self._beating:
            out = self._beat(node, out)
        if node in self._owing:
            out = self._add_answer(node, out)
        return out

    def sent(self) -> None:
        """All messages that this input caused were sent."""
        self._beating = False
        self._owing.clear()

    def _beat(self, node: NodeId, envelopes: list[Envelope]) -> list[Envelope]:
        pair = self._pair(node)
        rows, rest = _split(envelopes, Heartbeat)
        if not rows and not pair.led.rows:
            return envelopes
        groups = frozenset(row.group for row in rows)
        asleep, asleep_hash = pair.led.without(groups)
        listed: tuple[AsleepRow, ...] = ()
        if pair.list_next:
            if asleep > ROWS_MAX:
                self._wake_all(pair.led.rows)
            else:
                listed = tuple(row for group, row in pair.led.rows.items() if group not in groups)
        beat = NodeHeartbeat(
            incarnation=self._incarnation,
            rows=tuple(rows),
            asleep=asleep,
            asleep_hash=asleep_hash,
            listed=bool(listed),
            asleep_rows=listed,
        )
        pair.list_next = False
        pair.since_ms = 0
        return [Envelope(PAIR_GROUP, beat), *rest]

    def _add_answer(self, node: NodeId, envelopes: list[Envelope]) -> list[Envelope]:
        pair = self._pair(node)
        owed, pair.answer = pair.answer or _Answer(), None
        rows, rest = _split(envelopes, HeartbeatResponse)
        answer = NodeHeartbeatAnswer(
            incarnation=self._incarnation,
            rows=tuple(rows),
            differs=owed.differs,
            differing=tuple(owed.differing[:ROWS_MAX]),
        )
        return [Envelope(PAIR_GROUP, answer), *rest]

    # --- coming in --------------------------------------------------------------------------------------------------

    def handle_heartbeat(self, node: NodeId, beat: NodeHeartbeat) -> None:
        """A heartbeat came, and the groups have handled its rows."""
        pair = self._pair_of_incarnation(node, beat.incarnation)
        pair.leader.hear()
        answer = pair.answer = pair.answer or _Answer()
        self._owing.add(node)
        awake = frozenset(row.group for row in beat.rows)
        if pair.followed.without(awake) == (beat.asleep, beat.asleep_hash):
            return
        if not beat.listed and beat.asleep:
            answer.differs = True
            return
        listed = {row.group: row for row in beat.asleep_rows}
        answer.differing += [group for group, row in listed.items() if pair.followed.rows.get(group) != row]
        self._wake_all(
            [group for group, row in pair.followed.rows.items() if group not in awake and listed.get(group) != row]
        )

    def handle_answer(self, node: NodeId, answer: NodeHeartbeatAnswer) -> None:
        """An answer came, and the groups have handled its rows."""
        pair = self._pair_of_incarnation(node, answer.incarnation)
        pair.replicas.hear()
        if answer.differs:
            pair.list_next = True
        self._wake_all(group for group in answer.differing if group in pair.led.rows)

    def _pair_of_incarnation(self, node: NodeId, incarnation: int) -> _Pair:
        """The other node, as of that incarnation. If it restarted, it has forgotten which groups slept, so they wake
        (C5 quiescence)."""
        pair = self._pair(node)
        if incarnation > pair.incarnation:
            if pair.incarnation:
                self._wake_all([*pair.led.rows, *pair.followed.rows])
            pair.incarnation = incarnation
        return pair


def _split(envelopes: Sequence[Envelope], kind: type) -> tuple[list[Envelope], list[Envelope]]:
    """(messages of the kind, at most one for each group and `ROWS_MAX` in all; the other messages)."""
    rows: dict[GroupId, Envelope] = {}
    rest: list[Envelope] = []
    for envelope in envelopes:
        fits = isinstance(envelope.message, kind) and envelope.group not in rows and len(rows) < ROWS_MAX
        if fits:
            rows[envelope.group] = envelope
        else:
            rest.append(envelope)
    return list(rows.values()), rest
