"""Times and limits of connections between nodes. Must not know: what travels."""

from __future__ import annotations

from dataclasses import fields

from paramserver.consensus.core.dataclass import dataclass

MIB = 1 << 20


@dataclass(frozen=True, slots=True, kw_only=True)
class TransportOptions:
    """The same on all nodes of a cluster."""

    message_bytes_max: int = 32 * MIB
    """Maximum length of a frame. A longer one is refused before memory is allocated for it."""
    stream_window_bytes: int = 4 * MIB
    """How much a peer or client may send on one stream before it is read. gRPC holds this much for each stream, and the
    message that is being read. On a link with a long round trip, a stream carries at most this much in each."""
    reconnect_ms_min: int = 100
    reconnect_ms_max: int = 500
    """Pause before a broken connection is tried again, growing from min to max."""
    introduce_ms: int = 2000
    """Deadline of one introduction, and of opening a connection."""
    keepalive_ms: int = 10_000
    keepalive_timeout_ms: int = 5_000
    """gRPC asks a silent peer for a sign of life after `keepalive_ms`, and gives it up after another
    `keepalive_timeout_ms`. On connections that carry frames each end sends a sign of life, and looks for one, every
    `keepalive_timeout_ms`. In both cases a link that falls silent without a reset is noticed after the sum of the
    two."""
    control_queue_envelopes: int = 8192
    control_queue_bytes: int = 8 * MIB
    """What may wait to be sent to one peer, with notes and 128 bytes for each envelope; further envelopes are
    dropped."""
    bulk_queue_envelopes: int = 8192
    bulk_queue_bytes: int = 64 * MIB
    """The same for payload, which is held by reference."""
    frame_envelopes_max: int = 256
    """Messages joined into one frame."""
    frame_bytes_max: int = 1 * MIB
    """Payload, with its description, joined into one frame; a larger message goes alone."""

    @property
    def quiet_looks_max(self) -> int:
        """A peer is given up after this many checks in a row without a sign of life. Checks are counted, not time,
        because a process that stood still itself could not receive anything."""
        return max(2, self.keepalive_ms // self.keepalive_timeout_ms)

    def validate(self) -> list[str]:
        """All problems at once, one line each."""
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
