"""The limits on the resources that a node provides to clients.

A request that exceeds a limit is rejected with BUSY (RESOURCE_EXHAUSTED) and a retry delay, unless the limit's
description states otherwise.
"""

from __future__ import annotations

from dataclasses import fields

from paramserver.common.errors import Problem
from paramserver.consensus.core.dataclass import dataclass
from paramserver.server import defaults

MIB = 1 << 20
SHARE_MIN = 64
"""An identity (a token, certificate or host) may normally use only a share of each limit. A share that would be smaller
than SHARE_MIN is raised to SHARE_MIN. If the limit itself is below SHARE_MIN, the node is assumed to serve a single
job, and one identity may use the entire limit.
"""


@dataclass(frozen=True, slots=True, kw_only=True)
class Limits:
    """The limits of one node. Connections between nodes and status requests do not count toward them."""

    connections_max: int = defaults.CONNECTIONS_MAX
    """The most client connections that have an active call."""
    calls_max: int = defaults.CALLS_MAX
    """The most concurrent client calls, including streams."""
    streams_max: int = defaults.STREAMS_MAX
    """The most concurrent push streams."""
    initial_streams_max: int = 96
    """The most concurrent streams that upload a model's initial values."""
    pulls_max: int = defaults.PULLS_MAX
    """The most concurrent pulls, including those that are waiting for a version."""
    watchers_max: int = 1536
    """The most concurrent streams of leader announcements."""
    identity_percent: int = defaults.IDENTITY_PERCENT
    """One identity (a token, certificate or host) may use this percentage of each of the preceding limits."""
    pull_blocks_max: int = 16_384
    """The most blocks that one pull may list. A longer list fails with INVALID_ARGUMENT. An empty list selects all the
    group's blocks.
    """
    pulls_bytes_max: int = defaults.PULLS_BYTES_MAX
    """The most bytes of pull responses that are being sent at once. Further blocks must wait. While they wait, any pull
    whose client stops reading is terminated after `reader_patience_ms`.
    """
    replies_bytes_max: int = defaults.REPLIES_BYTES_MAX
    """The most bytes of weights queued for all push streams, counting each version of a block once. Beyond this limit,
    replies omit their weights and the worker pulls them separately.
    """
    stream_replies_bytes_max: int = 64 * MIB
    """Like `replies_bytes_max`, but for a single stream, so that one slow client cannot use up the node's limit."""
    reader_timeout_ms: int = defaults.READER_TIMEOUT_MS
    """A call is terminated if its client reads no pending data for this long. If the client then does not read the
    error within the same time, its connection is closed.
    """
    reader_patience_ms: int = 1000
    """While other pulls are waiting for memory, a pull whose client has stopped reading is terminated after this time
    instead of `reader_timeout_ms`.
    """
    retry_after_ms: int = 100
    retry_after_ms_max: int = 5000
    """The suggested retry delay grows with the load, from `retry_after_ms` up to this value."""
    refusals_per_s: int = 100
    """The target number of rejected calls per second. The retry delay is adjusted to reach this rate, because rejecting
    a call costs CPU time too.
    """

    def share(self, places: int) -> int:
        """Return how much of the limit `places` one identity may use."""
        return min(places, max(SHARE_MIN, places * self.identity_percent // 100))

    def validate(self) -> list[Problem]:
        return [
            Problem(field.name, "an integer >= 1", str(getattr(self, field.name)))
            for field in fields(self)
            if getattr(self, field.name) < 1
        ]
