"""The timeouts and limits of connections between nodes."""

from __future__ import annotations

from dataclasses import fields

from paramserver.consensus.core.dataclass import dataclass

MIB = 1 << 20


@dataclass(frozen=True, slots=True, kw_only=True)
class TransportOptions:
    """Transport options. All nodes of a cluster use the same values."""

    message_bytes_max: int = 32 * MIB
    """The maximum length of a frame. A longer frame is rejected before memory is allocated for it."""
    stream_window_bytes: int = 4 * MIB
    """The number of unread bytes that a peer or client may send on one gRPC stream.

    gRPC buffers this much per stream, in addition to the message being read. A stream carries at most this much per
    round trip, which limits throughput on high-latency links.
    """
    reconnect_ms_min: int = 100
    reconnect_ms_max: int = 500
    """The delay before reconnecting, which grows from the minimum to the maximum."""
    introduce_ms: int = 2000
    """The timeout for one handshake, and for opening a connection."""
    keepalive_ms: int = 10_000
    keepalive_timeout_ms: int = 5_000
    """gRPC pings a silent peer after `keepalive_ms`, and disconnects after a further `keepalive_timeout_ms`.

    Frames (batches of messages) are sent over separate sockets, which have their own keepalives. Every
    `keepalive_timeout_ms`, each end of such a socket sends a keepalive and checks whether it has received one. Both
    mechanisms detect a silent link after the sum of the two values.
    """
    control_queue_envelopes: int = 8192
    control_queue_bytes: int = 8 * MIB
    """The limit on control messages queued for one peer. Further messages are dropped.

    Each message counts as 128 bytes plus the length of its `note`.
    """
    bulk_queue_envelopes: int = 8192
    bulk_queue_bytes: int = 64 * MIB
    """The limit on bulk messages queued for one peer. Their payloads are held by reference."""
    frame_envelopes_max: int = 256
    """The maximum number of messages combined into one frame."""
    frame_bytes_max: int = 1 * MIB
    """The maximum size of the messages combined into one frame. A larger message is sent alone."""

    @property
    def quiet_checks_max(self) -> int:
        """The number of consecutive keepalive checks that a peer may miss before it is disconnected.

        The limit counts checks instead of elapsed time. If this process stalls, it receives nothing, and a time limit
        would wrongly blame the peer.
        """
        return max(2, self.keepalive_ms // self.keepalive_timeout_ms)

    def validate(self) -> list[str]:
        """Return one message per invalid option."""
        problems = []
        for field in fields(self):
            value = getattr(self, field.name)
            if not isinstance(value, int) or isinstance(value, bool) or value < 1:
                problems.append(f"{field.name} must be a whole number of at least 1, not {value!r}")
        if not problems and self.reconnect_ms_min > self.reconnect_ms_max:
            problems.append(
                f"reconnect_ms_min ({self.reconnect_ms_min}) must not exceed reconnect_ms_max ({self.reconnect_ms_max})"
            )
        return problems
