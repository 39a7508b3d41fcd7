"""Helpers shared with test_runtime_snapshots.py."""

from paramserver.consensus.runtime import RuntimeOptions
from tests.unit.consensus.runtime.cluster import Cluster, Node

SMALL = RuntimeOptions(snapshot_log_bytes_min=2000, keep_bytes_max=0)


def numbered(count: int, start: int = 0, size: int = 50) -> list[bytes]:
    return [b"%d" % number + b"." * size for number in range(start, start + count)]


def behind(options: RuntimeOptions = SMALL, count: int = 200, size: int = 50) -> tuple[Cluster, Node, int]:
    """A cluster whose third node missed so much that the others compacted it away; (cluster, leader, third)."""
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
    return len({tuple(node.machine.commands) for node in cluster.nodes.values()}) == 1
