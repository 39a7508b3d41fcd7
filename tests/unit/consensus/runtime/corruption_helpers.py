"""Helpers shared with test_runtime_damage.py."""

from paramserver.consensus.storage.wal.records import Kind, find_headers
from paramserver.consensus.storage.wal.segments import segment_numbers, segment_path
from tests.unit.consensus.runtime.cluster import Cluster


def rot(cluster: Cluster, number: int, kind: Kind, *, last: bool = False) -> None:
    """A bit of a payload of that kind flips in the newest segment of the node, which is down."""
    disk = cluster.disks[number]
    hits = [
        (segment_path("wal", segment), header)
        for segment in segment_numbers(disk, "wal")
        for header in find_headers(disk.read(segment_path("wal", segment)), 0, segment)
        if header.kind is kind and header.length
    ]
    path, header = hits[-1 if last else 0]
    disk.flip_bit(path, header.payload_offset)


def stop(cluster: Cluster, number: int) -> None:
    """A clean stop, so that the last batch is covered: damage of it is no tear."""
    cluster.nodes[number].writer.wal.close()  # type: ignore[attr-defined]
    cluster.kill(number)
