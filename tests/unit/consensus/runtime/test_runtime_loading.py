"""Loading entry payloads from the log on disk, for lagging followers and after a restart."""

from collections import Counter
from collections.abc import Callable, Sequence
from contextlib import AbstractContextManager, nullcontext
from types import SimpleNamespace
from typing import Any

from paramserver.consensus.core.checksum import crc32c
from paramserver.consensus.core.interface import AppendRequest, Configuration, Entry, EntryKind, SnapshotMeta
from paramserver.consensus.core.raft import RaftConfig
from paramserver.consensus.core.replica.log import size_of
from paramserver.consensus.runtime import RuntimeOptions
from paramserver.consensus.runtime.group.entry_loader import WAITING_MAX, EntryLoader
from paramserver.consensus.runtime.machine import MachineHost
from paramserver.consensus.runtime.services import LOADS_THREAD
from paramserver.consensus.storage.memory import MemoryFileSystem
from paramserver.consensus.storage.snapshots import SnapshotFiles
from tests.unit.consensus.runtime.cluster import Cluster, Journal, Node, WorkerThreads

NOTHING_KEPT = RaftConfig(
    unloaded_after_bytes=0, inflight_stored_bytes_max=400, append_bytes_max=200, probe_bytes_max=0
)
OPTIONS = RuntimeOptions(raft=NOTHING_KEPT)


def numbered(count: int, start: int = 0) -> list[bytes]:
    return [b"%d" % number + b"." * 50 for number in range(start, start + count)]


def loaded_bytes(node: Node) -> int:
    core = node.handle.core
    assert core is not None
    status = core.status()
    entries = [core.entry(index) for index in range(status.first_index, status.applied_index + 1)]  # type: ignore[attr-defined]
    return sum(len(entry.payload) for entry in entries if entry is not None)


def cluster_with_lagging_node(options: RuntimeOptions, count: int = 60) -> tuple[Cluster, int, list[bytes]]:
    """Kill a follower after ten of `count` commands. Return the cluster, that node's ID and the commands."""
    cluster = Cluster(options=options)
    commands = numbered(count)
    cluster.commit(*commands[:10])
    third = cluster.followers()[-1].runtime.node
    cluster.kill(third)
    for start in range(10, count, 10):
        cluster.commit(*commands[start : start + 10])
    return cluster, third, commands


def record_appends(node: Node) -> list[AppendRequest]:
    """Return a list that collects the append requests that the node receives."""
    requests: list[AppendRequest] = []
    received = node.runtime.received

    def watched(sender: int, envelopes: Sequence[Any]) -> None:
        requests.extend(each.message for each in envelopes if isinstance(each.message, AppendRequest))
        received(sender, envelopes)

    node.runtime.received = watched  # type: ignore[method-assign]
    return requests


def test_follower_catches_up_from_disk_during_new_proposals() -> None:
    """The leader reads 50 missed entries from disk and sends no snapshot. No applied payloads remain in memory."""
    cluster, third, commands = cluster_with_lagging_node(OPTIONS)
    leader = cluster.leader()
    assert [loaded_bytes(node) for node in cluster.nodes.values()] == [0, 0]
    jobs = leader.threads.jobs
    started = cluster.restart(third)
    requests = record_appends(started)
    cluster.network.join(third, started.runtime)
    more = numbered(20, 60)
    for command in more:
        cluster.propose(command)
        cluster.tick()
    cluster.until(lambda: started.machine.commands == [*commands, *more])
    assert leader.threads.jobs > jobs
    assert leader.handle.status().snapshots_sent == 0
    assert not any(entry.stored_bytes for request in requests for entry in request.entries)
    cluster.run(50)
    assert [loaded_bytes(node) for node in cluster.nodes.values()] == [0, 0, 0]


def test_appends_wait_in_order_behind_pending_disk_read() -> None:
    """While the loader thread is blocked, the queued entries stay within the window. They then arrive in index
    order.
    """
    cluster, third, commands = cluster_with_lagging_node(OPTIONS)
    leader = cluster.leader()
    leader.threads.held.add(LOADS_THREAD)
    started = cluster.restart(third)
    requests = record_appends(started)
    cluster.network.join(third, started.runtime)
    cluster.run(300)
    cluster.commit(*numbered(5, 60))
    assert [entry for request in requests for entry in request.entries] == []
    waiting = [each for each in leader.handle._entry_loader._waiting[third] if each.entries]
    assert sum(size_of(entry) for each in waiting for entry in each.entries) <= 400 + 200
    leader.threads.held.clear()
    cluster.until(lambda: started.machine.commands == [*commands, *numbered(5, 60)])
    indexes = [entry.index for request in requests for entry in request.entries]
    assert indexes == sorted(indexes)
    assert leader.handle._entry_loader._waiting == {}


def test_entries_compacted_during_read_are_replaced_by_snapshot() -> None:
    """The leader compacts entries that are waiting to be loaded. The follower catches up from a snapshot instead."""
    cluster, third, commands = cluster_with_lagging_node(OPTIONS)
    leader = cluster.leader()
    leader.threads.held.add(LOADS_THREAD)
    started = cluster.restart(third)
    cluster.run(300)
    leader.handle.want_snapshot()
    cluster.run(300)
    core = leader.handle.core
    assert core is not None
    meta = leader.handle._snapshots.newest  # type: ignore[union-attr]
    assert meta is not None
    with leader.runtime.event_scope():
        core.compact(meta, keep_from=meta.index + 1)
        leader.writer.release(1, meta.index + 1)
    leader.threads.held.clear()
    cluster.until(lambda: started.machine.commands == commands)
    assert leader.runtime.dropped["entries_left_the_log"] > 0
    assert started.listener.of("restored")


def test_follower_catches_up_when_leader_changes_during_read() -> None:
    """Leadership moves while a disk read is pending. The follower still catches up, and the group keeps committing."""
    cluster, third, commands = cluster_with_lagging_node(OPTIONS)
    leader = cluster.leader()
    leader.threads.held.add(LOADS_THREAD)
    started = cluster.restart(third)
    cluster.run(200)
    other = next(node for node in cluster.followers() if node is not started)
    leader.handle.transfer(other.runtime.node, lambda _: None)
    cluster.until(lambda: other.handle.ready_to_serve)
    leader.threads.held.clear()
    cluster.until(lambda: started.machine.commands == commands)
    cluster.commit(b"and on")
    assert [node.machine.commands[-1] for node in cluster.nodes.values()] == [b"and on"] * 3


def test_cluster_restarts_with_payloads_left_on_disk() -> None:
    """Recovery loads no payloads into memory. Every node still applies all 40 commands."""
    cluster = Cluster(options=OPTIONS)
    cluster.wal_options = {"recovered_bytes_max": 0, "open_copy_bytes_max": 0}
    commands = numbered(40)
    cluster.commit(*commands)
    for node in cluster.members:
        cluster.kill(node)
    for node in cluster.members:
        cluster.restart(node)
        assert [entry.payload for entry in cluster.nodes[node].handle.core._log._entries if size_of(entry)] == [  # type: ignore[union-attr]
            b""
        ] * 40
    cluster.leader()
    cluster.commit(b"and on")
    assert [node.machine.commands for node in cluster.nodes.values()] == [[*commands, b"and on"]] * 3
    assert [node.runtime.recovered.total() for node in cluster.nodes.values()] == [sum(map(len, commands))] * 3


# --- the state machine's side -----------------------------------------------------------------------------------------


def command(index: int) -> Entry:
    payload = b"command %d" % index
    return Entry(1, index, EntryKind.NORMAL, payload, crc32c(payload))


def test_apply_waits_for_snapshot_that_replaced_its_entries() -> None:
    """A snapshot at index 6 replaces entries that were not yet applied. Apply stops at index 2, and continues to
    index 8 once the snapshot is restored.
    """
    store, log = SnapshotFiles(MemoryFileSystem(), "snapshots"), {index: command(index) for index in range(1, 9)}
    source = Journal()
    for index in range(1, 7):
        source.apply(command(index))
    meta = SnapshotMeta(6, 1, Configuration((1,)), "s6")
    writer = store.create(1, meta)
    for chunk in source.snapshot():
        writer.write(chunk)
    writer.commit()

    def load(entries: Sequence[Entry]) -> tuple[Entry, ...] | None:
        stored = [log.get(entry.index) for entry in entries]
        return tuple(entry for entry in stored if entry is not None) if all(stored) else None

    machine = Journal()
    host = MachineHost(group=1, machine=machine, configuration=Configuration((1,)), node=1, incarnation=1, load=load)
    unloaded = [command(index).left_out() for index in range(1, 9)]
    assert host.apply(unloaded[:2]).index == 2
    for index in range(1, 7):
        del log[index]
    batch = host.apply(unloaded[2:])
    assert (batch.index, batch.waits) == (2, False)
    assert host.capture(1) is None, "a state that is about to be replaced must not be captured"
    assert host.restore(store, meta) is None
    assert host.apply(()).index == 8
    assert machine.commands == [command(index).payload for index in range(1, 9)]


# --- queued requests ------------------------------------------------------------------------------------------------


class MockNode:
    """The parts of a node that `EntryLoader` uses."""

    def __init__(self) -> None:
        self.threads = WorkerThreads()
        self.dropped: Counter[str] = Counter()
        self.writer = SimpleNamespace(load=lambda group, entries: tuple(command(entry.index) for entry in entries))

    def run(self, thread: str, work: Callable[[], Any], done: Callable[[Any], None]) -> None:
        self.threads.run(thread, work, done)

    def event_scope(self) -> AbstractContextManager[bool]:
        return nullcontext(True)


def request(to: int, *entries: Entry) -> AppendRequest:
    previous = entries[0].index - 1 if entries else 0
    return AppendRequest(
        sender=1, to=to, term=1, incarnation=1, previous_index=previous, previous_term=1, commit=7, entries=entries
    )


def test_loader_queues_are_per_peer_ordered_and_limited() -> None:
    """A pending read for peer 2 does not delay peer 3. Later requests to peer 2 wait in order, and the excess is
    dropped.
    """
    node, sent = MockNode(), list[AppendRequest]()
    loading = EntryLoader(node, group=1, send=sent.append)  # type: ignore[arg-type]
    in_memory = request(3, command(5))
    loading.send(request(2, command(1).left_out()))
    loading.send(in_memory)
    assert sent == [in_memory]
    following = [request(2, command(2)), request(2), request(2, command(3).left_out()), request(2, command(4))]
    for each in following:
        loading.send(each)
    for _ in range(WAITING_MAX):
        loading.send(request(2))
    assert node.dropped == {"too_many_requests_to_load": len(following)}
    while node.threads.work():
        pass
    expected = [request(2, command(1)), *following[:2], request(2, command(3)), following[3]]
    assert sent[1:6] == expected
    assert len(sent) == 1 + 1 + WAITING_MAX
    loading.send(request(2, command(6)))
    assert sent[-1] == request(2, command(6)), "an empty queue must not delay a request"
