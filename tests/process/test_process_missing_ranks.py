"""The servers report which rank a step or a gather waits for, and a waiting worker's message names it."""

from __future__ import annotations

import contextlib
from concurrent.futures import ThreadPoolExecutor

import numpy as np
import pytest

import paramserver
from paramserver.admin import status
from paramserver.lab.cluster import Cluster, wait_for
from paramserver.v1 import paramserver_pb2 as pb
from paramserver.v1.paramserver_pb2_grpc import AdminStub
from paramserver.wire.awaited import awaited
from paramserver.worker.cluster import awaited_ranks
from tests.process.small import SMALL

WEIGHTS = {"w": np.zeros(1 << 14, np.float32)}


@pytest.fixture(scope="module")
def cluster():
    with Cluster(options=SMALL) as running:
        yield running


@pytest.fixture
def ranks(cluster, request, monkeypatch):
    """Ranks 0 to 2 of a model with blocks in every group."""
    monkeypatch.setattr(awaited_ranks, "FIRST_S", 0.05)
    monkeypatch.setattr(awaited_ranks, "INTERVAL_S_MAX", 0.05)
    options = {"optimizer": paramserver.sgd(0.1), "initial": WEIGHTS, "ranks": 3, "block_bytes": 1 << 13}
    with contextlib.ExitStack() as stack:
        clients = [stack.enter_context(paramserver.connect(cluster.endpoints, name=f"host-{n}")) for n in range(3)]
        yield [client.model(request.node.name, WEIGHTS, rank=rank, **options) for rank, client in enumerate(clients)]


def missing(cluster, name):
    """Return the ranks that the servers are waiting for, with their client names."""
    statuses = []
    for address in cluster.endpoints.split(","):
        with status.open_channel(address) as channel:
            statuses.append(AdminStub(channel).Status(pb.StatusRequest()))
    return next((model.clients for model in awaited(statuses).values() if model.name == name), {})


def test_a_waiting_step_names_the_missing_ranks_and_their_hosts(cluster, ranks, caplog, monkeypatch):
    """Three ranks push one after another. Rank 0's `why()` and log name the ranks that have not pushed yet."""
    monkeypatch.setattr(awaited_ranks, "LOG_AFTER_S", 0)
    assert missing(cluster, ranks[0].name) == {}
    steps = [ranks[0].push_pull(WEIGHTS)]
    wait_for(lambda: "waiting for rank 1 (host-1), rank 2 (host-2)" in ranks[0].why(), "both ranks to be named", 25)
    steps.append(ranks[2].push_pull(WEIGHTS))
    wait_for(lambda: ranks[0].why().endswith("waiting for rank 1 (host-1)"), "one rank to be named", 25)
    wait_for(lambda: "is waiting for rank 1 (host-1) after" in caplog.text, "the log line", 25)
    for step in [*steps, ranks[1].push_pull(WEIGHTS)]:
        step.result()
    assert missing(cluster, ranks[0].name) == {}


def test_a_rank_that_does_not_join_a_gather_is_reported(cluster, ranks):
    """Ranks 0 and 1 call `gather`. The servers report rank 2 as missing, and the gather completes when it joins."""
    with ThreadPoolExecutor(2) as threads:
        calls = [threads.submit(model.gather, 1, step=0) for model in ranks[:2]]
        wait_for(lambda: missing(cluster, ranks[0].name) == {2: "host-2"}, "the missing rank", 25)
        ranks[2].gather(1, step=0)
    assert all(call.exception() is None for call in calls)


def test_rank_that_holds_back_its_step_is_reported(cluster, ranks):
    """All ranks send their gradients, but rank 0 does not call `finish`. The servers report it as missing."""
    begun = [model._steps.result(model._steps.begin(None, None, hold=True)) for model in ranks]
    for step in begun:
        step.put("w", WEIGHTS["w"])
    steps = [step.finish() for step in begun[1:]]
    wait_for(lambda: missing(cluster, ranks[0].name) == {0: "host-0"}, "the missing rank", 25)
    for step in [*steps, begun[0].finish()]:
        step.result()
