"""Network, disk, clock and interpreter faults on real servers.

All tests share one cluster. The one-way partitions run first, and the other faults follow while a worker trains.
"""

from __future__ import annotations

import calendar
import re
import time
from collections import Counter
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from typing import Any

import grpc
import pytest

from paramserver.admin import status
from paramserver.admin.status import NodeReport
from paramserver.lab import records
from paramserver.lab.cluster import Cluster, ServerOptions, WorkerOptions
from paramserver.v1 import paramserver_pb2 as pb
from tests.process.raw_client import Client, block_of, detail, spec
from tests.process.reads_helpers import Reader, numbers, opened, step
from tests.process.training import PATIENT_S

GROUPS = range(4)
ELECTION_MS = 3000
"""Longer than any stall on a busy machine, so that only injected faults change leaders."""
FLAGS = (
    f"--election-timeout-ms={ELECTION_MS}",
    "--heartbeat-ms=200",
    "--prefer-after-ms=0",
    "--lease-ms=3600000",  # Raw clients do not renew leases.
    f"--segment-bytes={1 << 20}",
)


def terms(cluster: Cluster) -> dict[int, int]:
    """Return the highest term of each group."""
    by_group: dict[int, int] = {}
    for node in status.reached(cluster.statuses(timeout_s=PATIENT_S)):
        for group in node.groups:
            by_group[group.group] = max(by_group.get(group.group, 0), group.term)
    return by_group


def successor(cluster: Cluster, old: int, group: int) -> int:
    others = [node for node in cluster.addresses if node != old]
    return cluster.wait_for(
        lambda: status.leader_of([cluster.status(node) for node in others], group), "another leader", 60, 0.2
    ).node


@pytest.fixture(scope="module")
def cluster(tmp_path_factory: pytest.TempPathFactory) -> Iterator[Cluster]:
    # Without snapshots the log only grows, so a full disk has no segment to reuse.
    options = ServerOptions(flags=(*FLAGS, "--snapshot-log-bytes-min", str(256 << 20)))
    with Cluster(3, folder=tmp_path_factory.mktemp("faults"), options=options, links=True, faults=True) as running:
        yield running


@pytest.mark.parametrize("hears", [True, False], ids=["it hears the others", "the others hear it"])
def test_one_way_partitioned_leader_is_replaced_and_rejects_reads(cluster: Cluster, hears: bool) -> None:
    """The leader can only send or only receive. A new leader commits a step, and the old one serves no linearizable
    read until the partition heals.
    """
    group = 1
    cluster.await_leaders(GROUPS)
    with Client(cluster, f"anna-{hears}").open_session() as anna:
        model = anna.initialise(anna.create(spec(f"cut-{hears}", blocks=3, ranks=1)), numbers(0))
        claim = anna.claim_rank(model, 0)
        step(anna, model, claim, group, 0)
        reader = Reader(cluster, anna, model, group)
        old = cluster.leader_of(group)
        assert reader.until_linearizable(old).version == 1
        before = terms(cluster)

        cluster.links.one_way(old, hears=hears)
        new = successor(cluster, old, group)
        assert reader.until_linearizable(new).version == 1  # The new leader is serving.
        stream = anna.stream(model, group, node=new, rank=0, lease_epoch=claim.lease_epoch, view=claim.view.number)
        assert stream.receive().header.status == pb.STREAM_OPEN
        block = next(shard.first_block for shard in model.shards if shard.group == group)
        stream.push(block, 1, block_of(numbers(1), block))
        assert stream.receive().header.version == 2
        stream.cancel()
        for _ in range(2):
            with pytest.raises(grpc.RpcError) as caught:
                reader.pull(old, linearizable=True, timeout_s=0.5)
            error: Any = caught.value
            assert error.code() in (grpc.StatusCode.UNAVAILABLE, grpc.StatusCode.DEADLINE_EXCEEDED)

        cluster.links.heal()
        assert reader.until_linearizable(old).version == 2
        cluster.await_leaders(GROUPS)
        after = terms(cluster)
        assert all(after[number] - before[number] <= 4 for number in GROUPS), (before, after)


@pytest.fixture(scope="module")
def training(cluster: Cluster) -> Cluster:
    """The cluster, with a worker that trains for the rest of the module."""
    cluster.start_worker(WorkerOptions(rank=0, ranks=1, steps=1_000_000, device="numpy"))
    until_more_steps(cluster, 5)
    return cluster


def until_more_steps(cluster: Cluster, count: int = 10) -> None:
    worker = cluster.workers[0]
    tail, steps = records.Tail(worker.record), list[records.Step]()
    tail.read()

    def done() -> bool:
        assert worker.running, worker.last_words()
        steps.extend(event for event in tail.read() if isinstance(event, records.Step))
        return len(steps) >= count

    cluster.wait_for(done, f"{count} more steps", 60)


@contextmanager
def worker_paused(cluster: Cluster) -> Iterator[None]:
    """Pause the worker, to save CPU time while the test waits for a fault to end."""
    cluster.workers[0].pause()
    try:
        yield
    finally:
        cluster.workers[0].resume()


def status_of(cluster: Cluster, node: int) -> NodeReport | None:
    """Return a node's status, or None if the node does not respond."""
    response = cluster.status(node)
    return response if isinstance(response, NodeReport) else None


def test_status_and_log_warn_that_fault_injection_is_on(training: Cluster) -> None:
    shown = training.command("status", f"--timeout={PATIENT_S}")
    assert re.search(
        r"! node 2: fault injection is on: this server is for tests only; active faults: none", shown.stdout
    )
    assert "fault injection is on" in training.servers[2].output()


def elected(cluster: Cluster) -> Counter[int]:
    """How many leaders each group has had."""
    logs = "".join(server.log.read_text() for server in cluster.servers.values())
    return Counter(map(int, re.findall(r"this node leads group (\d+) in term", logs)))


def most_elections(cluster: Cluster, inject_fault: Callable[[], None], *, enough: int) -> int:
    """Inject a fault and return the highest number of elections in any group.

    A busy machine adds unrelated elections, so use the best of three attempts. Stop at a result of at most `enough`.
    """
    least = 100
    for _ in range(3):
        cluster.await_leaders(GROUPS)
        before = elected(cluster)
        inject_fault()
        until_more_steps(cluster)
        cluster.await_leaders(GROUPS)
        least = min(least, max((elected(cluster) - before).values(), default=0))
        if least <= enough:
            break
    return least


def logged_time_s(cluster: Cluster, node: int) -> float:
    """Make the node log a line, and return that line's timestamp."""
    logs = cluster.servers[node].output
    known = len(logs())
    cluster.faults(node).disk(slow_ms=0)
    line = cluster.wait_for(lambda: re.search(r"(?m)^(\S{19}).*fault injection: disk", logs()[known:]), "the line")
    return calendar.timegm(time.strptime(line[1], "%Y-%m-%dT%H:%M:%S"))


def test_wall_clock_jump_changes_only_timestamps(training: Cluster) -> None:
    """Two nodes' clocks jump by hours and drift. Their log timestamps follow, but no election occurs."""
    cluster = training

    def jump() -> None:
        for node in (1, 2):
            cluster.faults(node).heal()
        now_s = time.time()
        for node, jump_s in ((1, 5 * 3600.0), (2, -3 * 3600.0)):
            cluster.faults(node).clock(jump_s=jump_s, drift=0.5)
            logged_s = logged_time_s(cluster, node) - jump_s
            assert now_s - 1 <= logged_s <= now_s + 1.5 * (time.time() - now_s) + 1

    assert most_elections(cluster, jump, enough=0) == 0
    for node in (1, 2):
        cluster.faults(node).heal()


def test_stalled_interpreter_causes_at_most_one_election(training: Cluster) -> None:
    """A leader's interpreter stalls for 2.5 election timeouts. Training continues, and the node later responds."""
    cluster = training

    def stall() -> None:
        stalled = cluster.leader_of(1)
        started_s = time.monotonic()
        cluster.faults(stalled).stall(2.5 * ELECTION_MS / 1000)
        until_more_steps(cluster)
        with worker_paused(cluster):
            cluster.wait_for(lambda: status_of(cluster, stalled), "the node to respond again")
        assert time.monotonic() - started_s > 1.0

    assert most_elections(cluster, stall, enough=1) <= 1


def test_leader_with_slow_disk_is_replaced(training: Cluster) -> None:
    """A leader's disk lags by two election timeouts. Another node takes over, and training continues."""
    cluster = training
    slow = cluster.leader_of(1)
    faults = cluster.faults(slow)
    faults.disk(slow_ms=2 * ELECTION_MS)
    successor(cluster, slow, 1)
    until_more_steps(cluster)
    assert faults.state().slowed > 0
    faults.heal()
    with worker_paused(cluster):
        cluster.wait_for(
            lambda: (
                (seen := status_of(cluster, slow)) is not None
                and not any(group.storage_stalled for group in seen.groups)
            ),
            "the disk to recover",
            poll_s=0.1,
        )


@pytest.fixture
def lone_server(tmp_path) -> Iterator[Cluster]:
    """One server, which cannot give its groups to another, with a worker that fills its log."""
    options = ServerOptions(flags=(*FLAGS, "--snapshot-log-bytes-min", str(256 << 20)))
    with Cluster(1, folder=tmp_path, options=options, faults=True) as cluster:
        cluster.start_worker(WorkerOptions(rank=0, ranks=1, steps=1_000_000, device="numpy"))
        until_more_steps(cluster, 5)
        yield cluster


def test_full_disk_rejects_pushes_until_space_returns(lone_server: Cluster) -> None:
    """A leader with a full disk returns DISK_FULL with a retry delay. The push succeeds once space is free."""
    cluster = lone_server
    with Client(cluster, "fred").open_session() as fred:
        model = opened(fred)
        group = model.shards[0].group
        claim = fred.claim_rank(model, 0)
        full = cluster.leader_of(group)
        faults = cluster.faults(full)
        faults.disk(full=True)
        cluster.wait_for(
            lambda: (seen := status_of(cluster, full)) is not None and seen.disk_full, "the disk to be found full"
        )
        stream = fred.stream(model, group, node=full, rank=0, lease_epoch=claim.lease_epoch, view=claim.view.number)
        block = model.shards[0].first_block
        stream.push(block, 0, block_of(numbers(0), block))
        with pytest.raises(grpc.RpcError) as caught:
            [stream.receive() for _ in range(2)]
        error: Any = caught.value
        assert (error.code(), detail(error).reason) == (grpc.StatusCode.RESOURCE_EXHAUSTED, "DISK_FULL")
        assert detail(error).retry_after_ms > 0
        assert cluster.servers[full].running
        faults.disk(full=False)

        def accepted():
            """The disk can count as full again until the server has measured its volume, so retry as a client does."""
            try:
                step(fred, model, claim, group, 0)
            except grpc.RpcError as rejected:
                if detail(rejected).reason != "DISK_FULL":
                    raise
                return False
            return True

        cluster.wait_for(accepted, "the push to be accepted")
        cluster.wait_for(
            lambda: (seen := status_of(cluster, full)) is not None and not seen.disk_full,
            "the disk to have space again",
        )
    until_more_steps(cluster)


def fill_disk(cluster: Cluster, node: int) -> None:
    """Fill the node's disk, and wait for its alarm."""
    cluster.faults(node).disk(full=True)
    alarm = f"the disk of node {node} is full"
    cluster.wait_for(
        lambda: (seen := status_of(cluster, node)) is not None and alarm in " ".join(seen.alarms), f"{alarm!r}"
    )


def test_node_with_full_disk_can_be_drained_of_leaders(training: Cluster) -> None:
    """`node drain --leaders-only` works although the node cannot write."""
    cluster = training
    node = next(node for node in cluster.addresses if node != cluster.leader_of(0))
    fill_disk(cluster, node)
    drained = cluster.command("node", "drain", str(node), "--leaders-only")
    assert drained.returncode == 0, drained.stderr
    logs = cluster.servers[node].output
    cluster.wait_for(lambda: "cannot store the node list" in logs(), "the node to receive the drain")
    assert "Traceback" not in logs()
    assert node not in cluster.await_leaders(GROUPS).values()
    until_more_steps(cluster)
    cluster.faults(node).heal()
    assert cluster.command("node", "drain", str(node), "--undo").returncode == 0


def test_failed_fsync_exits_74_and_training_continues(training: Cluster) -> None:
    """A leader's fsync fails, so the server exits. Training continues before and after its restart."""
    cluster = training
    failing = cluster.leader_of(1)
    cluster.faults(failing).disk(fsync_error=True)
    assert cluster.servers[failing].wait(20) == 74
    assert "storage failed" in cluster.servers[failing].output()
    until_more_steps(cluster)
    cluster.start_server(failing)
    until_more_steps(cluster)
    assert cluster.faults(failing).state().failed_syncs == 0, "a restart must clear injected faults"


def test_metadata_leader_with_full_disk_stops_cleanly(training: Cluster) -> None:
    """The leader gives the metadata group to another node by itself. It exits with 0, and training continues."""
    cluster = training
    node = cluster.leader_of(0)
    fill_disk(cluster, node)
    successor(cluster, node, 0)
    until_more_steps(cluster)
    assert cluster.terminate(node) == 0
    until_more_steps(cluster)
