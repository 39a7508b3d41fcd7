"""The cluster on which the tests of healing plan their repairs."""

from paramserver.server.catalogue.placement.administration import Administration
from paramserver.server.catalogue.placement.records import Reshape
from tests.unit.server.catalogue.shape import FakeCluster


def cluster_of(founders, spares):
    """Return a cluster of `founders` nodes, to which the nodes `spares` were added, and its administration."""
    cluster = FakeCluster(founders)
    cluster.reshape(Reshape("add", tuple(map(cluster.start, spares))))
    return cluster, Administration(cluster.machine, cluster, cluster.mover(), b"c")
