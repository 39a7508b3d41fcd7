"""An in-memory network, for tests and as a simple example of a transport.

`send` only queues envelopes, and `deliver` delivers them. On each channel between two nodes, envelopes arrive in order
or are lost.
"""

from __future__ import annotations

from collections import deque
from collections.abc import Sequence

from paramserver.consensus.core.interface import NodeId
from paramserver.consensus.transport.interface import Channel, Envelope, Receiver

QUEUE_MAX = 100_000
"""The maximum number of `send` calls that wait for delivery. Further envelopes are lost."""


class MemoryNetwork:
    """A network that delivers envelopes only when its owner calls `deliver`."""

    def __init__(self) -> None:
        self._receivers: dict[NodeId, Receiver] = {}
        self._queue: deque[tuple[NodeId, NodeId, Channel, tuple[Envelope, ...]]] = deque()
        self._cut: set[tuple[NodeId, NodeId]] = set()
        self.held: set[tuple[NodeId, Channel]] = set()
        """The (node, channel) pairs that have stopped reading. Envelopes for them wait in order."""
        self._waiting: deque[tuple[NodeId, NodeId, Channel, tuple[Envelope, ...]]] = deque()
        self.backlogged: set[NodeId] = set()
        self.delivered = 0
        self.lost = 0

    def transport(self, node: NodeId) -> MemoryTransport:
        return MemoryTransport(self, node)

    def join(self, node: NodeId, receiver: Receiver) -> None:
        """Attach a node to the network."""
        self._receivers[node] = receiver

    def connect(self, node: NodeId) -> None:
        """Report open connections between the node and every node that it can reach."""
        for other in list(self._receivers):
            if other != node and (node, other) not in self._cut:
                self._receivers[other].connection(node, closed=False)
                self._receivers[node].connection(other, closed=False)

    def leave(self, node: NodeId) -> None:
        """Simulate the exit of a node. Envelopes for it are lost, and its peers see the connection close."""
        self._receivers.pop(node, None)
        self._queue = deque(item for item in self._queue if item[1] != node)
        for other in list(self._receivers):
            if (node, other) not in self._cut:
                self._receivers[other].connection(node, closed=True)

    def cut(self, one: NodeId, other: NodeId) -> None:
        """Drop all traffic between two nodes without closing their connection."""
        self._cut |= {(one, other), (other, one)}

    def heal(self) -> None:
        self._cut.clear()

    def release(self) -> None:
        """Resume delivery to the receivers in `held`."""
        self.held.clear()
        waiting, self._waiting = self._waiting, deque()
        self._queue.extendleft(reversed(waiting))

    def send(self, sender: NodeId, node: NodeId, channel: Channel, envelopes: Sequence[Envelope]) -> None:
        if (sender, node) in self._cut or node not in self._receivers or len(self._queue) >= QUEUE_MAX:
            self.lost += len(envelopes)
            return
        self._queue.append((sender, node, channel, tuple(envelopes)))

    def deliver(self, sends_max: int = QUEUE_MAX) -> int:
        """Deliver queued envelopes and any that they trigger. Return the number of `send` calls delivered."""
        count = 0
        while self._queue and count < sends_max:
            item = self._queue.popleft()
            sender, node, channel, envelopes = item
            if (node, channel) in self.held:
                self._waiting.append(item)
                continue
            receiver = self._receivers.get(node)
            if receiver is None or (sender, node) in self._cut:
                self.lost += len(envelopes)
                continue
            count += 1
            self.delivered += len(envelopes)
            receiver.received(sender, envelopes)
        return count


class MemoryTransport:
    """One node's endpoint of a `MemoryNetwork`."""

    def __init__(self, network: MemoryNetwork, node: NodeId) -> None:
        self._network = network
        self._node = node

    def bind(self, receiver: Receiver) -> None:
        self._network.join(self._node, receiver)

    def send(self, node: NodeId, channel: Channel, envelopes: Sequence[Envelope]) -> None:
        self._network.send(self._node, node, channel, envelopes)

    def has_backlog(self, node: NodeId) -> bool:
        return node in self._network.backlogged
