"""Lookups on data connections (lanes) that stay open, against a real server."""

import numpy as np
import pytest

import paramserver
from paramserver.lab.cluster import Cluster, wait_for
from paramserver.worker.tables import lane_lookups
from tests.process.tables_helpers import opened, table

FEW_KEYS, MANY_KEYS = np.arange(10), np.arange(40_000)


@pytest.mark.parametrize("first_keys", [FEW_KEYS, MANY_KEYS], ids=["event loop", "threads"])
def test_lane_serves_every_size_whichever_lookup_opened_it(first_keys, monkeypatch):
    """The first lookup's size decides how the server serves the lane. Both ways return the same rows as a gRPC call."""
    monkeypatch.setattr(lane_lookups, "SILENCE_S", 60)
    grpc_reads, real_read = [], lane_lookups.LaneRowReader.read
    monkeypatch.setattr(lane_lookups.LaneRowReader, "read", lambda *args: grpc_reads.append(1) or real_read(*args))
    with Cluster(1) as cluster, paramserver.connect(cluster.endpoints, timeout=100) as client:
        ids = opened(client, "lanes", tables={"ids": table(dim=32)}, ranks=1).tables["ids"]

        def served_on_lane(keys):
            expected = ids.lookup(keys, version=0)  # A lookup that names its version always makes a gRPC call.
            grpc_reads.clear()
            np.testing.assert_array_equal(ids.lookup(keys), expected)
            return not grpc_reads

        wait_for(lambda: served_on_lane(first_keys), "the lane to open", 60)
        assert all(served_on_lane(keys) for keys in (FEW_KEYS, MANY_KEYS, FEW_KEYS))
