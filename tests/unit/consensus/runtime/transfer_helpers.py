"""A helper that intercepts snapshot transfers, and options that send one chunk at a time."""

from collections.abc import Callable
from typing import Any

from paramserver.consensus.runtime import RuntimeOptions
from paramserver.consensus.transport.interface import Envelope, SnapshotChunk
from tests.unit.consensus.runtime.cluster import Cluster, Node

NARROW = RuntimeOptions(
    snapshot_log_bytes_min=2000, snapshot_extra_log_bytes=0, keep_bytes_max=0, transfer_window_chunks=1
)


class Wire:
    """Records the snapshot chunks that arrive at a node, and can drop or modify them."""

    def __init__(self, cluster: Cluster, node: Node) -> None:
        self.chunks: list[SnapshotChunk] = []
        self.stop_at = 1 << 60
        """Chunks from this offset on are lost."""
        self.change: Callable[[SnapshotChunk], list[SnapshotChunk]] = lambda chunk: [chunk]
        self._received = node.runtime.received
        node.runtime.received = self.received  # type: ignore[method-assign]
        cluster.network.join(node.runtime.node, node.runtime)

    def received(self, sender: int, envelopes: Any) -> None:
        out: list[Envelope] = []
        for envelope in envelopes:
            message = envelope.message
            if not isinstance(message, SnapshotChunk):
                out.append(envelope)
            elif message.offset < self.stop_at:
                self.chunks.append(message)
                out += [Envelope(envelope.group, chunk) for chunk in self.change(message)]
        self._received(sender, out)

    @property
    def offsets(self) -> list[int]:
        return [chunk.offset for chunk in self.chunks]
