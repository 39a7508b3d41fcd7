"""More than 64 ranks on real servers, and the limit that push streams set."""

import numpy as np
import pytest

import paramserver
from benchmarks.scale import ranks_failover
from paramserver.errors import ResourceExhausted
from paramserver.lab.cluster import Cluster, ServerOptions
from paramserver.worker.cluster.awaited_ranks import FIRST_S, first_s
from paramserver.worker.transport.retry import TIMEOUT_S


@pytest.mark.timeout(300)
def test_seventy_ranks_survive_a_killed_leader():
    found = ranks_failover.measure(quick=True)
    assert (found["bit_identical"], found["tracked_state_intact"], found["clipped_steps"]) == (True, True, 3)


def test_a_model_whose_ranks_cannot_all_get_their_streams_is_rejected():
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


def test_only_a_few_of_many_ranks_ask_early_which_rank_a_step_waits_for():
    assert [sum(first_s(rank, ranks) == FIRST_S for rank in range(ranks)) for ranks in (64, 1024)] == [64, 16]
    assert first_s(1023, 1024) < TIMEOUT_S
