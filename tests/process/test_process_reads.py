"""Reads that must be new, on real processes: without a quorum linearizable ones are refused and bounded ones say how
old they are (fault: a majority killed), and a leader that stood still serves none before it is confirmed again (row
17)."""

from __future__ import annotations

import threading
import time
from collections.abc import Iterator
from typing import Any

import grpc
import pytest

import paramserver
from paramserver.admin import status
from paramserver.lab.cluster import Cluster, ServerOptions
from paramserver.worker.errors import DeadlineExceeded
from tests.process.raw_client import LONG_LEASE, TIMEOUT_S, Client, caught_up, detail
from tests.process.reads_helpers import Reader, opened, step

NEVER_BACK = ServerOptions(flags=("--segment-bytes", str(1 << 20), "--prefer-after-ms", "0"))
"""Leaders stay where an election put them; small segments are zeroed quickly."""
HOUR_MS = 3_600_000


@pytest.fixture(scope="module")
def shared(tmp_path_factory: pytest.TempPathFactory) -> Iterator[Cluster]:
    options = ServerOptions(flags=(*NEVER_BACK.flags, *LONG_LEASE))
    with Cluster(3, folder=tmp_path_factory.mktemp("reads"), options=options) as running:
        yield running


@pytest.fixture
def cluster(shared: Cluster) -> Cluster:
    """Whole again, however the test before has ended."""
    for node in shared.servers:
        shared.resume(node)
    shared.start()
    caught_up(shared)
    return shared


@pytest.fixture
def anna(cluster: Cluster) -> Iterator[Client]:
    with Client(cluster, "anna") as client:
        yield client.open_session()


def test_every_replica_answers_reads_that_must_be_new(cluster: Cluster, anna: Client) -> None:
    model = opened(anna, "new")
    claim = anna.claim_rank(model, 0)
    reader = Reader(cluster, anna, model, 1)
    for number in range(3):
        step(anna, model, claim, 1, number)
        for node in cluster.addresses:
            asked_s = time.monotonic()
            header = reader.until_linearizable(node)
            assert header.version == number + 1, "acknowledged before the call"
            assert header.age_ms <= (time.monotonic() - asked_s) * 1000 + 1000
    header = reader.pull(2, bounded_ms=HOUR_MS)
    assert header.version <= 3
    for how, field in (
        ({"bounded_ms": 2**64 - 1}, "bounded_ms"),
        ({"bounded_ms": 5, "linearizable": True}, "bounded_ms"),
    ):
        code, _, told = reader.refusal(1, **how)
        assert (code, told.field) == (grpc.StatusCode.INVALID_ARGUMENT, field)


def test_without_a_majority_reads_refuse_or_say_how_old_they_are(cluster: Cluster, anna: Client) -> None:
    model = opened(anna, "reads")
    claim = anna.claim_rank(model, 0)
    group = 1
    step(anna, model, claim, group, 0)
    reader = Reader(cluster, anna, model, group)
    block = next(shard.first_block for shard in model.shards if shard.group == group)
    caught_up(cluster)
    leader = cluster.leader_of(group)
    left = next(node for node in cluster.addresses if node != leader)
    with paramserver.connect(cluster.endpoints) as connected:
        seen = connected.model("reads")
        confirmed_s = time.monotonic()
        assert reader.until_linearizable(left).version == 1
        assert seen.pull(consistency=paramserver.LINEARIZABLE).versions[block] == 1
        for node in set(cluster.addresses) - {left}:
            cluster.kill(node)

        # It may have become the leader meanwhile, and takes streams until it steps down.
        cluster.wait_for(lambda: not status.leader_of(cluster.statuses(timeout_s=TIMEOUT_S), group), "nobody to lead")
        code, _, told = reader.refusal(left, linearizable=True)
        assert (code, told.reason) == (grpc.StatusCode.UNAVAILABLE, "UNCONFIRMED")
        assert "majority" in told.hint
        old = reader.pull(left, bounded_ms=HOUR_MS)
        assert old.version == 1
        assert 0 < old.age_ms <= (time.monotonic() - confirmed_s) * 1000 + 1000
        code, text, told = reader.refusal(left, bounded_ms=1)
        assert (code, told.reason, told.field) == (grpc.StatusCode.UNAVAILABLE, "UNCONFIRMED", "bounded_ms")
        assert "last confirmed" in text

        def refused_with_a_hint() -> str:
            identity = {"rank": 0, "lease_epoch": claim.lease_epoch, "view": claim.view.number}
            with pytest.raises(grpc.RpcError) as caught:
                anna.stream(model, group, node=left, **identity).receive()
            error: Any = caught.value
            assert error.code() is grpc.StatusCode.UNAVAILABLE
            return detail(error).hint

        # Until it notices that its leader is gone, it sends writers there.
        assert "majority" in cluster.wait_for(lambda: refused_with_a_hint() or None, "a refusal with a hint")
        with pytest.raises(DeadlineExceeded, match=f"node {left} cannot confirm"):
            seen.pull(consistency=paramserver.LINEARIZABLE, timeout=4.0)

        cluster.start()
        assert reader.until_linearizable(left).version == 1
        for other in (2, 3):  # blocks of one model are never more than a step apart
            step(anna, model, claim, other, 0)
        step(anna, model, claim, group, 1)
        assert reader.until_linearizable(left).version == 2
        assert seen.pull(consistency=paramserver.LINEARIZABLE).versions[block] == 2
        assert seen.pull(consistency=paramserver.bounded(HOUR_MS)).age_ms <= HOUR_MS


def test_a_leader_that_stood_still_serves_no_read_before_it_is_confirmed_again(cluster: Cluster, anna: Client) -> None:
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

    def read(**how: Any) -> None:
        """It reaches the old leader while that stands still, or the moment it goes on."""
        try:
            versions.append(reader.pull(old, **how).version)
        except grpc.RpcError as error:
            call: Any = error
            assert call.code() is grpc.StatusCode.UNAVAILABLE

    def many(**how: Any) -> None:
        for _ in range(20):
            read(**how)

    bound_ms = 20
    time.sleep(2 * bound_ms / 1000)  # the second step was acknowledged longer ago than that when the calls begin
    callers = [threading.Thread(target=many, kwargs={"linearizable": True}) for _ in range(4)]
    callers += [threading.Thread(target=many, kwargs={"bounded_ms": bound_ms}) for _ in range(4)]
    for caller in callers:
        caller.start()
    cluster.resume(old)
    for caller in callers:
        caller.join()
    versions.append(reader.until_linearizable(old).version)
    assert set(versions) == {2}, "a read missed what was acknowledged before it began"
