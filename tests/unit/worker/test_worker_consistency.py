"""Tests linearizable and bounded-staleness pulls."""

from __future__ import annotations

from typing import Any

import pytest

import paramserver
from paramserver import errors
from paramserver.common.errors import Reason, Refusal
from tests.unit.worker.fake import FakeCluster
from tests.unit.worker.helpers import BLOCKS, client_of, gradients, model_of


def test_pull_sends_its_consistency_level_to_every_group() -> None:
    """Linearizable and bounded pulls set their request fields and return the data's age. A rank's default pull sets
    neither field.
    """
    cluster = FakeCluster()
    with client_of(cluster) as client:
        model = model_of(client)
        after = model.push_pull(gradients(0)).result()
        cluster.pulls.clear()
        cluster.age_ms = 7
        weights = model.pull(consistency=paramserver.LINEARIZABLE)
        assert {request.group for _, request in cluster.pulls} == {1, 2, 3}
        assert all(request.linearizable and not request.bounded_ms for _, request in cluster.pulls)
        assert all(request.WhichOneof("want") == "min_version" for _, request in cluster.pulls)
        assert (weights.digest(), weights.versions, weights.age_ms) == (after.digest(), (1,) * BLOCKS, 7)
        cluster.pulls.clear()
        assert model.pull(consistency=paramserver.bounded(250), min_version=1).age_ms == 7
        assert all(request.bounded_ms == 250 and not request.linearizable for _, request in cluster.pulls)
        assert all(request.min_version == 1 for _, request in cluster.pulls)
        cluster.pulls.clear()
        assert model.pull().age_ms == 0
        assert not any(request.linearizable or request.bounded_ms for _, request in cluster.pulls)


@pytest.mark.usefixtures("client_time")
def test_without_quorum_only_a_bounded_pull_within_its_limit_succeeds() -> None:
    """Group 2 has no quorum and its data is 400 ms old. A linearizable pull and a 399 ms limit time out, while a 400
    ms limit succeeds.
    """
    cluster = FakeCluster()
    with client_of(cluster) as client:
        model = model_of(client)
        cluster.no_quorum, cluster.age_ms = {2}, 400
        with pytest.raises(errors.DeadlineExceeded, match="no leader of group 2 confirms it"):
            model.pull(consistency=paramserver.LINEARIZABLE, timeout=0.1)
        assert {node for node, request in cluster.pulls if request.group == 2} == {1, 2, 3}, "every replica was asked"
        assert model.pull(consistency=paramserver.bounded(400)).age_ms == 400
        with pytest.raises(errors.DeadlineExceeded):
            model.pull(consistency=paramserver.bounded(399), timeout=0.1)
        cluster.no_quorum.clear()
        model.pull(consistency=paramserver.LINEARIZABLE)


@pytest.mark.usefixtures("client_time")
@pytest.mark.parametrize("busy_rounds", [0, 1, 2])
def test_allow_stale_retries_a_busy_replica_before_reading_stale_data(monkeypatch, busy_rounds):
    """Only node 1 can confirm reads. A reader falls back to a non-linearizable read after node 1 is busy twice."""
    cluster, asked = FakeCluster(), []
    original_pull = cluster.pull

    def pull(address, request):
        node = cluster.node_at(address)
        if request.group == 2:
            asked.append((node, request.linearizable))
            if request.linearizable and (node != 1 or asked.count((1, True)) <= busy_rounds):
                raise Refusal(Reason.BUSY if node == 1 else Reason.UNCONFIRMED, "not now")
        return original_pull(address, request)

    with client_of(cluster) as client:
        reader = client.model(model_of(client).name)
        monkeypatch.setattr(cluster, "pull", pull)
        assert reader.pull(consistency=paramserver.ALLOW_STALE).version == 0
        assert [linearizable for _, linearizable in asked].count(False) == (busy_rounds == 2)


def test_response_older_than_the_staleness_limit_is_rejected() -> None:
    cluster = FakeCluster()
    with client_of(cluster) as client:
        model = model_of(client)
        cluster.age_ms = 20
        with pytest.raises(errors.ProtocolError, match="20 ms old"):
            model.pull(consistency=paramserver.bounded(10))


@pytest.mark.parametrize("age_ms", [0, -1, 86_400_001, 2**64, 1.5, True, "100", None])
def test_invalid_staleness_limit_is_rejected(age_ms: Any) -> None:
    with pytest.raises(errors.InvalidArgument, match="age_ms"):
        paramserver.bounded(age_ms)


@pytest.mark.parametrize(
    ("options", "pattern"),
    [
        ({"consistency": "eventual"}, "consistency 'eventual'.*LINEARIZABLE, bounded.* or ALLOW_STALE"),
        ({"consistency": 100}, "consistency 100"),
        ({"consistency": paramserver.LINEARIZABLE, "version": 1}, "version and consistency"),
    ],
)
def test_invalid_consistency_options_are_rejected_before_sending(options: dict[str, Any], pattern: str) -> None:
    """A pull with invalid consistency options raises InvalidArgument. No request reaches the cluster."""
    cluster = FakeCluster()
    with client_of(cluster) as client:
        model = model_of(client)
        cluster.pulls.clear()
        with pytest.raises(errors.InvalidArgument, match=pattern):
            model.pull(**options)
        assert not cluster.pulls


def test_only_a_handle_without_a_rank_takes_a_consistency() -> None:
    with client_of(FakeCluster()) as client:
        name = model_of(client).name
        with pytest.raises(errors.InvalidArgument, match="both rank and consistency"):
            client.model(name, rank=0, consistency=paramserver.ALLOW_STALE)
        with pytest.raises(errors.InvalidArgument, match="consistency 'stale'"):
            client.model(name, consistency="stale")  # type: ignore[arg-type]
        assert client.model(name, consistency=paramserver.ALLOW_STALE).pull(version=0).version == 0
