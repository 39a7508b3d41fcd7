"""The cluster on which the tests of healing plan their repairs."""

import asyncio
import contextlib

from paramserver.server.catalogue.placement.administration import Administration
from paramserver.server.catalogue.placement.healer import Healer
from paramserver.server.catalogue.placement.records import Reshape
from tests.unit.server.catalogue.shape import FakeCluster


def cluster_of(founders, spares, groups=0):
    """Return a cluster of `founders` nodes, to which the nodes `spares` were added, and its administration."""
    cluster = FakeCluster(founders, groups)
    cluster.reshape(Reshape("add", tuple(map(cluster.start, spares))))
    return cluster, Administration(cluster.machine, cluster, cluster.mover(), b"c")


def committer(cluster, healer):
    """Return a function that records a change and notifies the healer, as the metadata group's leader does."""

    async def commit(reshape):
        await asyncio.sleep(0)
        result = cluster.reshape(reshape)
        assert result.ok, result
        healer.poke()
        return result

    return commit


@contextlib.contextmanager
def leading(cluster, admin, heal_after_s=0):
    """Run the mover and the healer of one term, and yield the healer."""

    async def commit(reshape):
        return cluster.reshape(reshape)

    healer = Healer(admin, lambda: cluster.placement, commit=commit, record=cluster.commit, heal_after_s=heal_after_s)
    task = asyncio.create_task(healer.run())
    admin.mover.poke()
    try:
        yield healer
    finally:
        task.cancel()
        admin.mover.end()
