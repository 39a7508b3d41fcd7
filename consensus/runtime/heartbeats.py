"""Combine the heartbeats of all groups into one message per pair of nodes (C5 quiescence).

An idle group becomes *quiescent*, or *asleep*. It then gets no ticks and sends no heartbeats of its own, so this module
monitors the other nodes on its behalf.

The combined message is called a node heartbeat. It covers all groups that the sender leads and that have a replica on
the receiver. It lists the leader and term of each awake group, and the response confirms those that the receiver
follows. A confirmed group adds an ordinary heartbeat only if it has news. The sleeping groups share a single hash,
which is computed from one `AsleepRow` per group with the group's leader, term and commit index.

For example, node 1 leads 1,000 sleeping groups that have followers on node 2:

1. Node 2 compares the hash in each heartbeat with its own. While the hashes match, all groups stay asleep.
2. Suppose that the nodes disagree about the term of group 7. Node 2 responds that the hashes differ.
3. The next heartbeat lists all 1,000 rows. Node 2 finds the mismatch, and only group 7 wakes.

Invariants:

* A group is *shared* if both nodes have a replica of it. Each node heartbeat accounts for every shared group that the
  sender leads and that is asleep on the sender. The receiver can therefore wake any group that the heartbeat omits.
* A sleeping group wakes if the two nodes disagree about it, or if the other node is silent for too long.
* A node heartbeat counts as contact only in the groups that it lists, and only if leader and term match (bug:
  live_node_hides_lost_leader).
* Silence is measured in ticks. Suppose that this process was paused. The length of the pause is added to another node's
  silence only if nothing has arrived from that node since the pause.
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
    Leadership,
    NodeHeartbeat,
    NodeHeartbeatAnswer,
)

_ROW = struct.Struct("<IQQQQ")
PAIR_GROUP: GroupId = 0
"""The placeholder group ID in the envelope of a node heartbeat, which belongs to no group."""


def hash_of(rows: Iterable[AsleepRow]) -> int:
    """Return a hash of the rows that does not depend on their order. The hash of no rows is 0."""
    ordered = sorted(rows, key=lambda row: row.group)
    if not ordered:
        return 0
    digest = hashlib.blake2b(digest_size=8)
    for row in ordered:
        digest.update(_ROW.pack(row.group, row.leader, row.replica, row.term, row.commit))
    return int.from_bytes(digest.digest(), "little")


class QuiescentGroups:
    """The rows of the sleeping groups that two nodes share and that one of them leads, with their cached hash."""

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
        """Return the count and hash of the rows, excluding the groups in `awake`."""
        if not awake.isdisjoint(self.rows):
            rest = [row for group, row in self.rows.items() if group not in awake]
            return len(rest), hash_of(rest)
        if self._hash is None:
            self._hash = hash_of(self.rows.values())
        return len(self.rows), self._hash


@dataclass(slots=True)
class _Watch:
    """A timer that measures how long the other node has been silent."""

    quiet_ms: int = 0
    heard: bool = False
    """Whether anything has arrived since this process last detected that it was paused."""

    def hear(self) -> None:
        self.quiet_ms = 0
        self.heard = True


@dataclass(slots=True)
class _Answer:
    """The pending response to a heartbeat that has just arrived."""

    differs: bool = False
    confirmed: Sequence[Leadership] = ()
    differing: list[GroupId] = field(default_factory=list)


class _Pair:
    """The heartbeat state between this node and one other node."""

    __slots__ = ("answer", "followed", "incarnation", "leader", "led", "list_next", "replicas", "since_ms")

    def __init__(self) -> None:
        self.led = QuiescentGroups()
        """The sleeping groups that this node leads and that have a replica on the other node."""
        self.followed = QuiescentGroups()
        """The sleeping groups that the other node leads and that have a replica on this node."""
        self.replicas = _Watch()
        """The time since the other node last responded to a heartbeat. When it grows too long, the groups in `led`
        wake.
        """
        self.leader = _Watch()
        """The time since the other node's last heartbeat. When it grows too long, the groups in `followed` wake."""
        self.since_ms = 0
        """The time since the last heartbeat was sent to the other node."""
        self.list_next = False
        self.answer: _Answer | None = None
        self.incarnation = 0


class Heartbeats:
    """The heartbeats between this node and all other nodes.

    The `wake` callback wakes a group. That group may fall asleep again and be passed to `watch` during the same event.
    """

    def __init__(
        self,
        *,
        incarnation: int,
        beat_ms: int,
        asleep_beat_ms: int,
        silence_ms: int,
        wake: Callable[[GroupId], None],
    ) -> None:
        """Set the intervals.

        Another node gets a heartbeat every `beat_ms` if it shares an awake group with this node. If all shared groups
        are asleep, that node gets a heartbeat every `asleep_beat_ms`. If that node is silent for `silence_ms`, the
        shared groups wake.
        """
        self._incarnation = incarnation
        self._beat_ms = beat_ms
        self._asleep_beat_ms = asleep_beat_ms
        self._silence_ms = silence_ms
        self._wake = wake
        self._pairs: dict[NodeId, _Pair] = {}
        self._elapsed_ms = 0
        self.beating = False
        """Whether heartbeats are due in the current event."""
        self.owing: set[NodeId] = set()
        """The nodes that get a response to their heartbeat in the current event."""
        self._claimed: dict[NodeId, list[Leadership]] = {}
        self.woken = 0
        """The number of times a group was woken because another node was silent, disagreed about it, or restarted."""

    def _pair(self, node: NodeId) -> _Pair:
        pair = self._pairs.get(node)
        if pair is None:
            pair = self._pairs[node] = _Pair()
        return pair

    # --- tracking sleeping groups -----------------------------------------------------------------------------------

    def watch(self, node: NodeId, row: AsleepRow, *, led: bool) -> None:
        """Start monitoring `node` for a group that has fallen asleep.

        `led` is true if this node has the group's leader, and false if `node` has it.
        """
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
        """Record a pause of this process. Its heartbeats are overdue, so the next tick sends them."""
        self._elapsed_ms = self._beat_ms
        for pair in self._pairs.values():
            pair.leader.heard = pair.replicas.heard = False

    def tick(self, elapsed_ms: int, *, owed_ms: int) -> bool:
        """Advance the timers, and return whether all groups should send their heartbeats now.

        `owed_ms` is the length of a recent pause of this process that has not been counted yet.
        """
        for pair in self._pairs.values():
            pair.since_ms += elapsed_ms
            self._check_silence(pair, elapsed_ms, owed_ms)
        self._elapsed_ms += elapsed_ms
        self.beating = self._elapsed_ms >= self._beat_ms
        if self.beating:
            self._elapsed_ms %= self._beat_ms
        return self.beating

    @property
    def due_in_ms(self) -> int:
        return self._beat_ms - self._elapsed_ms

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

    # --- sending ----------------------------------------------------------------------------------------------------

    def claim(self, leaderships: Iterable[tuple[NodeId, Leadership]]) -> None:
        """List these leaderships in the heartbeats that are due now."""
        self._claimed = {}
        self.owing.update(node for node, pair in self._pairs.items() if pair.answer is not None)
        for node, leadership in leaderships:
            if node:
                self._claimed.setdefault(node, []).append(leadership)

    def due(self) -> Iterator[NodeId]:
        """Yield the nodes that need a heartbeat or a response now, even if no group has a message for them."""
        if self.beating:
            yield from self._claimed
            for node, pair in self._pairs.items():
                if pair.led.rows and pair.since_ms + self._beat_ms // 2 >= self._asleep_beat_ms:
                    yield node
        yield from self.owing

    def packed(self, node: NodeId, envelopes: Sequence[Envelope]) -> list[Envelope]:
        """Return the control messages to send to a node, with the groups' heartbeats and responses combined.

        Group heartbeats are combined only when the node heartbeat is due. At other times they are sent individually,
        for example after an election or for a read.
        """
        out = list(envelopes)
        if self.beating:
            out = self._beat(node, out)
        if node in self.owing:
            out = self._add_answer(node, out)
        return out

    def sent(self) -> None:
        """Record that all messages caused by the current event have been sent."""
        self.beating = False
        self.owing.clear()

    def _beat(self, node: NodeId, envelopes: list[Envelope]) -> list[Envelope]:
        pair = self._pair(node)
        rows, rest = _split(envelopes, Heartbeat)
        if not rows and not pair.led.rows and node not in self._claimed:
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
            leaderships=tuple(self._claimed.get(node, ())[:ROWS_MAX]),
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
            confirmed=tuple(owed.confirmed),
            differs=owed.differs,
            differing=tuple(owed.differing[:ROWS_MAX]),
        )
        return [Envelope(PAIR_GROUP, answer), *rest]

    # --- receiving --------------------------------------------------------------------------------------------------

    def handle_heartbeat(self, node: NodeId, beat: NodeHeartbeat, confirmed: Sequence[Leadership] = ()) -> None:
        """Handle a node heartbeat. The caller must first deliver the group heartbeats in `beat.rows`."""
        pair = self._pair_of_incarnation(node, beat.incarnation)
        pair.leader.hear()
        answer = pair.answer = pair.answer or _Answer()
        answer.confirmed = confirmed
        awake = frozenset(row.group for row in beat.rows)
        agreed = pair.followed.without(awake) == (beat.asleep, beat.asleep_hash)
        # A response that only confirms leaderships shares a frame with this node's next heartbeat.
        if awake or not (agreed and confirmed and node in self._claimed):
            self.owing.add(node)
        if agreed:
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
        """Handle the response to a node heartbeat. The caller must first deliver the responses in `answer.rows`."""
        pair = self._pair_of_incarnation(node, answer.incarnation)
        pair.replicas.hear()
        if answer.differs:
            pair.list_next = True
        self._wake_all(group for group in answer.differing if group in pair.led.rows)

    def _pair_of_incarnation(self, node: NodeId, incarnation: int) -> _Pair:
        """Return the state for that node, after checking whether it has restarted.

        A higher incarnation means a restart. The node has then forgotten which groups were asleep, so all shared groups
        wake (C5 quiescence).
        """
        pair = self._pair(node)
        if incarnation > pair.incarnation:
            if pair.incarnation:
                self._wake_all([*pair.led.rows, *pair.followed.rows])
            pair.incarnation = incarnation
        return pair


def _split(envelopes: Sequence[Envelope], kind: type) -> tuple[list[Envelope], list[Envelope]]:
    """Return the envelopes that can be combined into one node-level message (its *rows*), and the remaining envelopes.

    Only messages of type `kind` become rows, with at most one row per group and `ROWS_MAX` rows in total.
    """
    rows: dict[GroupId, Envelope] = {}
    rest: list[Envelope] = []
    for envelope in envelopes:
        fits = isinstance(envelope.message, kind) and envelope.group not in rows and len(rows) < ROWS_MAX
        if fits:
            rows[envelope.group] = envelope
        else:
            rest.append(envelope)
    return list(rows.values()), rest
