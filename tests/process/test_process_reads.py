"""Linearizable and bounded-staleness reads on real servers, including a lost majority and a paused leader."""

from __future__ import annotations

import threading
import time
from collections.abc import Iterator
from typing import Any

import grpc
import pytest

import paramserver
from paramserver.admin import status
from paramserver.errors import DeadlineExceeded
from paramserver.lab.cluster import Cluster, ServerOptions
from tests.process.raw_client import LONG_LEASE, TIMEOUT_S, Client, caught_up, detail
from tests.process.reads_helpers import Reader, opened, step

FIXED_LEADERS = ServerOptions(flags=("--segment-bytes", str(1 << 20), "--prefer-after-ms", "0"))
"""Options that disable automatic leadership transfers and use small log segments for a fast start."""
HOUR_MS = 3_600_000


@pytest.fixture(scope="module")
def shared(tmp_path_factory: pytest.TempPathFactory) -> Iterator[Cluster]:
    options = ServerOptions(flags=(*FIXED_LEADERS.flags, *LONG_LEASE))
    with Cluster(3, folder=tmp_path_factory.mktemp("reads"), options=options) as running:
        yield running


@pytest.fixture
def cluster(shared: Cluster) -> Cluster:
    """The shared cluster, with all servers running and caught up regardless of the previous test."""
    for node in shared.servers:
        shared.resume(node)
    shared.start()
    caught_up(shared)
    return shared


@pytest.fixture
def anna(cluster: Cluster) -> Iterator[Client]:
    with Client(cluster, "anna") as client:
        yield client.open_session()


def test_every_replica_serves_linearizable_reads(cluster: Cluster, anna: Client) -> None:
    """After each step, every node returns the new version. Invalid `bounded_ms` options are rejected."""
    model = opened(anna, "new")
    claim = anna.claim_rank(model, 0)
    reader = Reader(cluster, anna, model, 1)
    for number in range(3):
        step(anna, model, claim, 1, number)
        for node in cluster.addresses:
            asked_s = time.monotonic()
            header = reader.until_linearizable(node)
            assert header.version == number + 1, "the read missed an acknowledged step"
            assert header.age_ms <= (time.monotonic() - asked_s) * 1000 + 1000
    header = reader.pull(2, bounded_ms=HOUR_MS)
    assert header.version <= 3
    for options, field in (
        ({"bounded_ms": 2**64 - 1}, "bounded_ms"),
        ({"bounded_ms": 5, "linearizable": True}, "bounded_ms"),
    ):
        code, _, error_detail = reader.refusal(1, **options)
        assert (code, error_detail.field) == (grpc.StatusCode.INVALID_ARGUMENT, field)


def test_reads_without_majority_fail_or_report_their_age(cluster: Cluster, anna: Client) -> None:
    """With two servers down, linearizable and tightly bounded reads fail, and a loosely bounded read reports its
    age. Reads recover when the servers return.
    """
    model = opened(anna, "reads")
    claim = anna.claim_rank(model, 0)
    group = 1
    step(anna, model, claim, group, 0)
    reader = Reader(cluster, anna, model, group)
    block = next(shard.first_block for shard in model.shards if shard.group == group)
    caught_up(cluster)
    leader = cluster.leader_of(group)
    survivor = next(node for node in cluster.addresses if node != leader)
    with paramserver.connect(cluster.endpoints) as connected:
        seen = connected.model("reads")
        confirmed_s = time.monotonic()
        assert reader.until_linearizable(survivor).version == 1
        assert seen.pull(consistency=paramserver.LINEARIZABLE).versions[block] == 1
        for node in set(cluster.addresses) - {survivor}:
            cluster.kill(node)

        # The survivor may have become leader, and then accepts streams until it steps down.
        cluster.wait_for(lambda: not status.leader_of(cluster.statuses(timeout_s=TIMEOUT_S), group), "no leader")
        code, _, error_detail = reader.refusal(survivor, linearizable=True)
        assert (code, error_detail.reason) == (grpc.StatusCode.UNAVAILABLE, "UNCONFIRMED")
        assert "majority" in error_detail.hint
        old = reader.pull(survivor, bounded_ms=HOUR_MS)
        assert old.version == 1
        assert 0 < old.age_ms <= (time.monotonic() - confirmed_s) * 1000 + 1000
        code, text, error_detail = reader.refusal(survivor, bounded_ms=1)
        assert (code, error_detail.reason, error_detail.field) == (
            grpc.StatusCode.UNAVAILABLE,
            "UNCONFIRMED",
            "bounded_ms",
        )
        assert "last confirmed" in text

        def rejected_push_hint() -> str:
            identity = {"rank": 0, "lease_epoch": claim.lease_epoch, "view": claim.view.number}
            with pytest.raises(grpc.RpcError) as caught:
                anna.stream(model, group, node=survivor, **identity).receive()
            error: Any = caught.value
            assert error.code() is grpc.StatusCode.UNAVAILABLE
            return detail(error).hint

        # The survivor redirects writers to the old leader until it notices the failure.
        assert "majority" in cluster.wait_for(lambda: rejected_push_hint() or None, "an error with a hint")
        with pytest.raises(DeadlineExceeded, match=f"node {survivor} cannot confirm"):
            seen.pull(consistency=paramserver.LINEARIZABLE, timeout=4.0)

        cluster.start()
        assert reader.until_linearizable(survivor).version == 1
        for other in (2, 3):  # The blocks of a model may be at most one step apart.
            step(anna, model, claim, other, 0)
        step(anna, model, claim, group, 1)
        assert reader.until_linearizable(survivor).version == 2
        assert seen.pull(consistency=paramserver.LINEARIZABLE).versions[block] == 2
        assert seen.pull(consistency=paramserver.bounded(HOUR_MS)).age_ms <= HOUR_MS


def test_resumed_leader_serves_no_stale_read(cluster: Cluster, anna: Client) -> None:
    """A new leader commits a step while the old one is paused. Reads at the old leader fail or return that step."""
    model = opened(anna, "stood still")
    claim = anna.claim_rank(model, 0)
    group = 1
    step(anna, model, claim, group, 0)
    reader = Reader(cluster, anna, model, group)
    old = cluster.leader_of(group)
    others = [node for node in cluster.addresses if node != old]
    assert reader.until_linearizable(old).version == 1
    cluster.pause(old)
    cluster.wait_for(
        lambda: status.leader_of([cluster.status(node) for node in others], group), "another leader of the group"
    )
    step(anna, model, claim, group, 1)

    versions: list[int] = []

    def read(**options: Any) -> None:
        """Read from the old leader while it is paused or just after it resumes."""
        try:
            versions.append(reader.pull(old, **options).version)
        except grpc.RpcError as error:
            call: Any = error
            assert call.code() is grpc.StatusCode.UNAVAILABLE

    def many(**options: Any) -> None:
        for _ in range(20):
            read(**options)

    bound_ms = 20
    time.sleep(2 * bound_ms / 1000)  # Version 1 must be too stale for the bounded reads.
    callers = [threading.Thread(target=many, kwargs={"linearizable": True}) for _ in range(4)]
    callers += [threading.Thread(target=many, kwargs={"bounded_ms": bound_ms}) for _ in range(4)]
    for caller in callers:
        caller.start()
    cluster.resume(old)
    for caller in callers:
        caller.join()
    versions.append(reader.until_linearizable(old).version)
    assert set(versions) == {2}, "a read missed what was acknowledged before it began"
