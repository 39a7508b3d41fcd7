"""More than 64 ranks on real servers, and the limit that push streams set."""

import numpy as np
import pytest

import paramserver
from benchmarks.scale import ranks_failover
from paramserver.errors import ResourceExhausted
from paramserver.lab.cluster import Cluster, ServerOptions
from paramserver.net.channels import open_channel
from paramserver.v1 import paramserver_pb2 as pb
from paramserver.v1.paramserver_pb2_grpc import DataStub
from paramserver.worker.api.model.model import steps_of
from paramserver.worker.cluster.awaited_ranks import FIRST_S, first_s
from paramserver.worker.transport.retry import TIMEOUT_S


@pytest.mark.timeout(300)
def test_seventy_ranks_survive_a_killed_leader():
    result = ranks_failover.measure(quick=True)
    assert (result["bit_identical"], result["tracked_state_intact"], result["clipped_steps"]) == (True, True, 3)


def test_ranks_beyond_stream_limit_are_rejected():
    """Two ranks need six streams, but the limit is five. A fixed model and a second elastic rank are both rejected."""
    ones = {"w": np.ones(3 * 1024, np.float32)}
    options = {"optimizer": paramserver.sgd(0.1), "initial": ones, "block_bytes": 4096}
    with (
        Cluster(1, options=ServerOptions(flags=("--groups", "3", "--streams-max", "5"))) as cluster,
        paramserver.connect(cluster.endpoints, timeout=100) as client,
    ):
        with pytest.raises(ResourceExhausted, match=r"need 6 push streams .* --streams-max is 5"):
            client.model("fixed", ones, ranks=2, **options)
        assert client.models() == []
        options |= {"mode": paramserver.bsp(elastic=True), "rank": "any"}
        first = client.model("elastic", ones, **options)
        with pytest.raises(ResourceExhausted, match="--streams-max is 5"):
            client.model("elastic", ones, **options)
        assert first.push_pull(ones).result().version == 1


def test_record_index_is_omitted_only_on_request():
    """The current client opts out of the index. A plain GetState returns it, because older elastic workers need it."""
    ones = {"w": np.ones(4, np.float32)}
    with Cluster(1) as cluster, paramserver.connect(cluster.endpoints, timeout=100) as client:
        model = client.model("one", ones, optimizer=paramserver.sgd(0.1), initial=ones, ranks=1, rank=0)
        steps = steps_of(model)
        steps.put_record("state", b"value", None).result()
        assert steps.get_record(0, "state", 0, None)[1] == []
        target = {"model": steps.description.model, "generation": steps.description.generation}
        request = pb.GetStateRequest(**target, **steps._handle.engine.values._address, key="state")
        with open_channel(cluster.endpoints) as channel:
            assert [entry.key for entry in DataStub(channel).GetState(request).index] == ["state"]


def test_few_ranks_of_large_job_poll_early_for_stragglers():
    """All of 64 ranks poll early, but only 16 of 1,024 do. The last rank still polls before the timeout."""
    assert [sum(first_s(rank, ranks) == FIRST_S for rank in range(ranks)) for ranks in (64, 1024)] == [64, 16]
    assert first_s(1023, 1024) < TIMEOUT_S
