"""Well-behaved ranks under random schedules of faults.

Leaders change, their entries are committed or lost, streams break, ranks restart in a new view, and sums are delayed.
Each rank cuts its runs at random, also when it resends them.
"""

from __future__ import annotations

import random
from collections.abc import Callable
from typing import Any

import pytest

from paramserver.common.errors import Reason, Refusal
from paramserver.consensus.core.interface import Entry, EntryKind
from paramserver.consensus.runtime.interface import Applied, Outcome, Unknown
from paramserver.model.spec import ModelSpec
from paramserver.numerics.optimizers import adam
from paramserver.numerics.types import Flat
from paramserver.server.shard.machine.commands import SetView
from paramserver.server.shard.options import LeaderOptions
from paramserver.wire.frames import BlockFrame, BlockStatus
from paramserver.wire.protos import RankView
from paramserver.wire.runs import Reply
from tests.push_frames import PushFrame, as_frames, as_run
from tests.unit.server.shard.kit import (
    MODEL,
    Log,
    Node,
    Rank,
    as_entry,
    expected_weights,
    hello,
    model_spec,
    opening_commands,
    same_bits,
)

STEPS, BLOCKS, NODES = 6, 5, 3


class Group:
    """A log with one leader at a time. A random prefix of a deposed leader's entries is committed."""

    def __init__(self, rng: random.Random, spec: ModelSpec) -> None:
        self.rng, self.spec, self.term = rng, spec, 0
        self.log = Log()
        self.log.add(*opening_commands(spec))
        self.view = RankView(1, 0, (1,) * spec.ranks)
        self.pending: list[tuple[Any, int, Callable[[Outcome], None]]] = []
        self.unreported: dict[int, list[Applied]] = {}
        options, loop_bytes = LeaderOptions(window_blocks=2), rng.choice([1, 4096, 8192, 1 << 20])
        self.nodes = [Node(self.log, number, options=options, loop_bytes=loop_bytes) for number in range(1, NODES + 1)]
        for node in self.nodes:
            node.thread.at_once = False
            node.propose = self._hold_back  # type: ignore[method-assign]
            self.unreported[node.replica] = []
        self.leader: Node | None = None
        self.behind = False
        self._expected: dict[tuple[int, int], Flat] = {}

    def _hold_back(self, payload: Any, crc: int, done: Callable[[Outcome], None]) -> None:
        self.pending.append((payload, crc, done))

    def expected(self, block: int, version: int) -> Flat:
        if (block, version) not in self._expected:
            self._expected[block, version] = expected_weights(self.spec, block, version)
        return self._expected[block, version]

    def commit(self, count: int) -> None:
        for payload, crc, _ in self.pending[:count]:
            self.log.committed.append(Entry(1, len(self.log.committed) + 1, EntryKind.NORMAL, payload, crc))
        del self.pending[:count]

    def set_view(self, view: RankView) -> None:
        """Append a view change to the leader's log, after the pending entries."""
        entry = as_entry(SetView(model=MODEL, generation=1, view=view))
        self.pending.append((entry.payload, entry.crc, lambda outcome: None))
        self.view = view

    def apply(self, node: Node, count: int) -> None:
        """Apply up to `count` entries. The node's listener is not notified until `notify_listener` is called."""
        for entry in self.log.committed[node.applied : node.applied + count]:
            self.unreported[node.replica].append(Applied(1, entry.index, node.machine.apply(entry)))
            node.applied += 1

    def notify_listener(self, node: Node) -> None:
        batch, self.unreported[node.replica] = self.unreported[node.replica], []
        node.leader.applied(batch)

    def elect(self, node: Node) -> None:
        if self.leader is not None:
            views = [item for item in self.pending if bytes(item[0][:1]) == b"\x10"]
            self.commit(self.rng.randint(0, len(self.pending)))
            dropped, self.pending = self.pending, [item for item in self.pending if item in views]
            for _, _, done in dropped:
                done(Unknown(self.term, 0))
            self.leader.leader.deposed(self.term + 1)
        self.term += 1
        for other in self.nodes:
            other.leader.leader_changed(node.replica, self.term)
        self.leader = node
        self.behind = True

    def ready(self) -> None:
        """Apply all committed entries on a new leader, and let it start serving."""
        if self.leader is not None and self.behind:
            self.behind = False
            self.apply(self.leader, len(self.log.committed))
            self.notify_listener(self.leader)
            self.leader.leader.leading(self.term)


class Worker:
    """A rank that follows the protocol of invariants S5 one-block-order to S9 view-changes."""

    def __init__(self, group: Group, rank: int) -> None:
        self.group, self.rank, self.step, self.epoch = group, rank, 0, 1
        self.acknowledged: set[int] = set()
        self.stream: Any = None
        self.next_block = 0
        self.admitted = True
        self.acknowledgements = 0

    def open(self) -> None:
        node = self.group.leader
        if node is None or self.stream is not None or self.step >= STEPS:
            return
        fields = {"view": self.group.view.number, "lease_epoch": self.epoch, "want_weights": False}
        sink = _Sink(self)
        self.next_block, self.admitted = 0, True
        try:
            self.stream = node.leader.open_stream(hello(self.rank, **fields), sink)
            sink.stream = self.stream
        except Refusal as refusal:
            if not refusal.retryable:
                raise

    def send(self) -> None:
        while self.next_block in self.acknowledged:
            self.next_block += 1
        if self.stream is None or not self.admitted or self.step >= STEPS or self.next_block >= BLOCKS:
            return
        frames: list[PushFrame] = []
        stop = min(BLOCKS, self.next_block + self.group.rng.randint(1, BLOCKS))
        while self.next_block < stop and self.next_block not in self.acknowledged:
            frames.append(Rank.frame(self, self.step, self.next_block))  # type: ignore[arg-type]
            self.next_block += 1
        self.admitted = False
        stream = self.stream

        def admit() -> None:
            if self.stream is stream:
                self.admitted = True

        stream.offer(as_run(*frames), admit)

    @property
    def spec(self) -> ModelSpec:
        return self.group.spec

    def handle_reply(self, frame: BlockFrame) -> None:
        if frame.status is BlockStatus.STREAM_OPEN:
            return
        assert frame.version <= frame.step + 1 or frame.step < self.step
        if frame.step == self.step and frame.version > self.step:
            self.acknowledged.add(frame.block)
            self.acknowledgements += 1
        if len(self.acknowledged) == BLOCKS:
            self.step, self.acknowledged, self.next_block = self.step + 1, set(), 0

    def disconnect(self) -> None:
        if self.stream is not None:
            stream, self.stream = self.stream, None
            stream.close()

    def crash(self) -> None:
        """Restart with a higher lease epoch, and resume at the lowest version that any block has in the new view."""
        self.disconnect()
        group = self.group
        self.epoch += 1
        epochs = tuple(self.epoch if rank == self.rank else old for rank, old in enumerate(group.view.lease_epochs))
        group.set_view(RankView(group.view.number + 1, 0, epochs))
        group.commit(len(group.pending))
        reader = group.nodes[0]
        group.apply(reader, len(group.log.committed))
        self.step, self.acknowledged = min(reader.versions()), set()
        for block in range(BLOCKS):
            kept = reader.machine.shards[MODEL].block_versions[block].at(self.step)
            assert kept is not None, "a rank could not compute its step again"
            assert same_bits(kept[0], group.expected(block, self.step))


class _Sink:
    def __init__(self, worker: Worker) -> None:
        self.worker = worker
        self.stream: Any = None

    def current(self) -> bool:
        return self.stream is None or self.worker.stream is self.stream

    def reply(self, reply: Reply) -> None:
        for frame in as_frames(reply, range(BLOCKS)) if self.current() else ():
            self.worker.handle_reply(frame)

    def end(self, refusal: Refusal) -> None:
        assert refusal.reason in (Reason.NOT_LEADER, Reason.VIEW_CHANGED, Reason.SUPERSEDED), refusal
        if self.current():
            self.worker.stream = None


def random_event(rng: random.Random, group: Group, workers: list[Worker], *, faults: bool) -> None:
    node, worker = rng.choice(group.nodes), rng.choice(workers)
    if faults and rng.random() < 0.03:
        rng.choice([lambda: group.elect(node), worker.disconnect, worker.crash])()
        return
    kind = rng.randrange(7)
    if kind == 0:
        worker.open()
    elif kind in (1, 2):
        worker.send()
    elif kind == 3 and node.thread.waiting:
        node.thread.run_one()
    elif kind == 4:
        group.commit(rng.randint(0, 3))
    elif kind == 5:
        group.apply(node, rng.randint(0, 3))
    elif kind == 6:
        group.notify_listener(node)
        if rng.random() < 0.3:
            group.ready()


@pytest.mark.parametrize("seed", range(25))
def test_any_fault_schedule_gives_bit_identical_weights(seed: int) -> None:
    """After 1,500 random events, the faults stop. Every rank finishes, and all replicas have the weights of a
    fault-free run (P4 bounded-versions).
    """
    rng = random.Random(seed)
    spec = model_spec(ranks=rng.choice([1, 2, 3]), blocks=BLOCKS, optimizer=adam(0.01))
    group = Group(rng, spec)
    workers = [Worker(group, rank) for rank in range(spec.ranks)]
    group.elect(group.nodes[0])
    for _ in range(1500):
        random_event(rng, group, workers, faults=True)
    group.ready()
    for _ in range(20_000):
        random_event(rng, group, workers, faults=False)
        if all(worker.step == STEPS for worker in workers):
            break
    assert [worker.step for worker in workers] == [STEPS] * spec.ranks, "a worker is stuck"
    for node in group.nodes:
        group.apply(node, len(group.log.committed))
        assert node.versions() == [STEPS] * BLOCKS
        assert node.alarms == []
        for block in range(BLOCKS):
            assert same_bits(node.weights(block), group.expected(block, STEPS))
