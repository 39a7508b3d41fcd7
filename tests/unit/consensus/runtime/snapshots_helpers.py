"""Helpers that set up clusters in which a follower needs a snapshot."""

from paramserver.consensus.runtime import RuntimeOptions
from tests.unit.consensus.runtime.cluster import Cluster, Node

SMALL = RuntimeOptions(snapshot_log_bytes_min=2000, snapshot_extra_log_bytes=0, keep_bytes_max=0)


def numbered(count: int, start: int = 0, size: int = 50) -> list[bytes]:
    """Return `count` distinct commands, each a number followed by `size` bytes of padding."""
    return [b"%d" % number + b"." * size for number in range(start, start + count)]


def behind(options: RuntimeOptions = SMALL, count: int = 200, size: int = 50) -> tuple[Cluster, Node, int]:
    """Kill a follower, and commit until the entries that it needs are compacted.

    Returns the cluster, its leader and the ID of the killed node.
    """
    cluster = Cluster(options=options)
    cluster.commit(b"first")
    leader = cluster.leader()
    third = cluster.followers()[-1].runtime.node
    cluster.kill(third)
    for start in range(0, count, 10):
        cluster.commit(*numbered(10, start, size))
    assert leader.handle.status().core.first_index > 2
    return cluster, leader, third


def agree(cluster: Cluster) -> bool:
    """Return whether all running nodes have applied the same commands."""
    return len({tuple(node.machine.commands) for node in cluster.nodes.values()}) == 1
