"""Detecting a stalled disk with a real writer thread (bug: stalled_leader_stays, Fault: a slow disk)."""

import random
import threading
from collections.abc import Callable

from paramserver.consensus.core.checksum import crc32c
from paramserver.consensus.core.interface import Configuration, Status
from paramserver.consensus.runtime import NodeRuntime, RuntimeOptions
from paramserver.consensus.runtime.disk import HUNG_MS
from paramserver.consensus.runtime.threads.log_writer import ThreadLogWriter
from paramserver.consensus.storage.interface import Identity
from paramserver.consensus.storage.memory import MemoryFileSystem
from paramserver.consensus.storage.options import WalOptions
from paramserver.consensus.storage.snapshots import SnapshotFiles
from paramserver.consensus.storage.wal.wal import Wal
from tests.unit.consensus.runtime.cluster import CLUSTER, Clock, Journal, Listener, WorkerThreads
from tests.unit.consensus.runtime.memory_network import MemoryNetwork

TICK_MS = 10


class Posted:
    """Collects posted callbacks until the test calls `run_next`."""

    def __init__(self) -> None:
        self._calls: list[Callable[[], None]] = []
        self._arrived = threading.Condition()

    def post(self, call: Callable[[], None]) -> None:
        with self._arrived:
            self._calls.append(call)
            self._arrived.notify_all()

    def run_next(self) -> None:
        with self._arrived:
            assert self._arrived.wait_for(lambda: self._calls, 30), "the writer's thread reported nothing"
            calls, self._calls = self._calls, []
        for call in calls:
            call()


def test_core_sees_start_and_end_of_blocked_sync() -> None:
    """A sync blocks for longer than `storage_stall_ms`. The node reports a stall until the sync returns."""
    disk, posted, clock, threads = MemoryFileSystem(), Posted(), Clock(), WorkerThreads()
    wal, recovery = Wal.open(
        disk,
        "wal",
        Identity(cluster=CLUSTER, node=1, node_uuid=b"1" * 16),
        WalOptions(segment_bytes=1 << 20, reserve_bytes=1 << 18),
    )
    gate, hangs, sync = threading.Event(), threading.Event(), wal.sync

    def held() -> None:
        hangs.set()
        assert gate.wait(30)
        sync()

    gate.set()
    wal.sync = held  # type: ignore[method-assign]
    writer = ThreadLogWriter(wal, posted.post)
    options = RuntimeOptions(storage_stall_ms=200)
    runtime = NodeRuntime(
        node=1,
        recovery=recovery,
        writer=writer,
        snapshots=SnapshotFiles(disk, "snapshots"),
        threads=threads,
        transport=MemoryNetwork().transport(1),
        clock=clock,
        random=random.Random,
        options=options,
    )
    handle = runtime.add_group(
        group=1,
        replica=1,
        configuration=Configuration((1,)),
        nodes={1: 1},
        machine=Journal(),
        listener=Listener(),
    )
    runtime.start()

    def status() -> Status:
        core = handle.status().core
        assert core is not None
        return core

    def tick(ms: int) -> None:
        for _ in range(ms // TICK_MS):
            clock.now += TICK_MS
            runtime.tick()
            while threads.work():
                pass

    while not handle.ready_to_serve:
        tick(TICK_MS)
        if runtime._writer.busy:
            posted.run_next()
    gate.clear()
    hangs.clear()
    handle.propose(b"x", crc32c(b"x"), lambda _: None)
    tick(TICK_MS)
    assert hangs.wait(30)
    tick(200 - TICK_MS)
    assert not runtime._writer.stalled, "a delay within the limit is not a stall"
    tick(2 * TICK_MS)
    assert runtime._writer.stalled
    assert not status().storage_stalled, "no other disk does better, so the core is told only after a long stall"
    tick(HUNG_MS)
    assert status().storage_stalled
    gate.set()
    posted.run_next()
    tick(TICK_MS)
    assert not status().storage_stalled
    writer.close()
