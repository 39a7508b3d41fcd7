"""Helpers that stop a node and corrupt its write-ahead log."""

from paramserver.consensus.storage.wal.records import Kind, find_headers
from paramserver.consensus.storage.wal.segments import segment_numbers, segment_path
from tests.unit.consensus.runtime.cluster import Cluster


def corrupt_record(cluster: Cluster, number: int, kind: Kind, *, last: bool = False) -> None:
    """Flip a payload bit in the first or last record of type `kind` on the stopped node `number`."""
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
    """Stop a node cleanly, so that recovery cannot mistake corruption of its last batch for a torn write."""
    cluster.nodes[number].writer.wal.close()  # type: ignore[attr-defined]
    cluster.kill(number)
