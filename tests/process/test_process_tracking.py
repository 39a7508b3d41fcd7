"""`track()` with real servers: in asyncio, with large state, and on the previous release (S17 tracked-state)."""

import asyncio

import numpy as np
import pytest

import paramserver
from paramserver import aio, errors
from paramserver.lab.cluster import Cluster, ServerOptions
from tests.compat.archives import environment_of
from tests.process.small import SMALL

ONES = {"w": np.ones(4, np.float32)}
MODEL = {"initial": ONES, "optimizer": paramserver.sgd(0.25), "rank": 0}


async def train(servers, name, last, elements):
    """Stop after step `last`, and return what the script has summed."""
    async with aio.connect(servers) as client:
        model, total = await client.model(name, **MODEL), np.zeros(elements)
        await model.track(total=total)
        weights = await model.pull()
        for step in model.steps(100):
            total += weights["w"][0]
            weights = await model.push_pull(ONES)
            if any(await model.gather(step == last, step=step)):
                break
        return model.step, set(total)


def test_an_asyncio_script_with_five_megabytes_stays_ended_and_can_continue():
    with Cluster(1, options=SMALL) as cluster:
        results = [asyncio.run(train(cluster.endpoints, "m", last, 5 << 17)) for last in (1, 1, 2)]
    assert results == [(2, {1.75}), (2, {1.75}), (3, {2.25})]


def test_servers_of_the_previous_release_store_small_state_and_reject_large_state():
    options = ServerOptions(flags=SMALL.flags, environment=environment_of("47fa3cdd"))
    with Cluster(1, options=options) as cluster:
        assert [asyncio.run(train(cluster.endpoints, "m", last, 8)) for last in (1, 2)] == [(2, {1.75}), (3, {2.25})]
        with pytest.raises(errors.FailedPrecondition, match=r"more than 1 MiB needs servers of 0\.13\.0"):
            asyncio.run(train(cluster.endpoints, "large", 1, 2 << 17))
