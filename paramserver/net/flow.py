"""Shares a host's network link among the connections that carry model data (docs/internals/flow-control.md).

Without this module, TCP connections fill the queue in front of a link, lose packets, and advance unevenly. With it,
each receiver limits its TCP window to the bytes that the path can hold in flight, plus a fixed number of extra bytes,
the *allowance*. Only these extra bytes wait in the queue, so the queue stays short. At any link rate, connections share
the link in proportion to their allowances. For example, a 128 KiB allowance gets four times the bandwidth of a 32 KiB
allowance.

The bytes on the connection do not change, so the peer needs no support (N1 window-only). A connection is not limited if
it stays within one host, has a long round trip, or runs on a kernel that may mishandle the limit.
"""

from __future__ import annotations

import contextlib
import ipaddress
import os
import re
import socket
import struct
import sys
import time
from collections.abc import Sequence
from typing import Any, NamedTuple, cast

ENVIRONMENT = "PARAMSERVER_FLOW_CONTROL"
LANE_BYTES = 32 << 10
"""The allowance of a data connection (lane) between a worker and a server."""
REPLICATION_BYTES = 128 << 10
"""The allowance of a connection between servers. It is larger because every worker waits for a replicated block."""
SEGMENTS_MIN = 4
"""The minimum number of TCP segments in a lane's allowance. With fewer segments, each one would wait for a TCP timer.
If a lane's allowance is too small for this many segments, all allowances are scaled up by the same factor.
"""
LINUX_MIN = (6, 7)
"""The oldest kernel that is known to be safe.

From Linux 5.15 until commit 58d3aade20cd, a receive window stays at zero permanently if a limit is set while the window
is zero. Checking the window first does not help, because it can reach zero right after the check. Distributions
backport both the bug and the fix, so an older version number does not show whether a kernel is affected.
"""
NEAR_S = 0.002
"""The longest round trip of a local network. On longer paths, TCP's own control is better than a fixed allowance."""
SLACK_S = 0.002
"""A margin that is added to the round-trip time, because network cards and kernels handle packets in batches."""
SLOW_SAMPLES = 3
"""Other traffic is assumed to compete if this many samples in a row are below a third of the usual receive rate."""
BOOST_MAX = 32
"""The largest factor by which an allowance grows to compete with other traffic."""
WINDOW_BYTES_MAX = 1 << 30
SAMPLE_BYTES = 32 << 10
"""The fewest bytes from which a rate can be measured."""
SAMPLE_WINDOWS = 8
"""One measurement of the rate covers this many windows of received data."""
_TCP_INFO = struct.Struct("=84xI40xQ12xI80xI")
"""`tcpi_advmss`, `tcpi_bytes_received`, `tcpi_min_rtt` and `tcpi_rcv_wnd` of Linux's `struct tcp_info`."""


class _Path(NamedTuple):
    segment_bytes: int
    received_bytes: int
    round_trip_s: float
    """The shortest recent round trip."""
    window_bytes: int
    """The receive window that was last announced."""


class Window:
    """The receive window of one connection, calculated from the rates at which bytes arrive."""

    def __init__(self, allowance: int) -> None:
        self._allowance = allowance
        self._path_bytes = 0
        self._boost = 1.0
        self._samples = self._slow_samples = 0
        self._usual_bytes_per_s = 0.0
        """A running median of the measured rates. It serves as the connection's usual rate."""

    @property
    def size(self) -> int:
        return min(int(self._boost * self._allowance) + self._path_bytes, WINDOW_BYTES_MAX)

    @property
    def sample_bytes(self) -> int:
        """The number of bytes to receive before the next `update`."""
        return SAMPLE_WINDOWS * (self._allowance + self._path_bytes)

    def update(self, bytes_per_s: float, round_trip_s: float) -> None:
        """Resize the window for a measured rate. While the link has spare capacity, the window at least doubles."""
        self._path_bytes = int(bytes_per_s * (2 * round_trip_s + SLACK_S))
        # The first connection to send has the link to itself, so its first sample may be unusually fast. The estimate
        # of the usual rate therefore starts below that sample.
        usual = self._usual_bytes_per_s or bytes_per_s / 4
        # Other programs' traffic may fill the queue, and a fixed allowance would then get almost none of the link.
        # After several slow samples, the allowance is therefore multiplied by a growing factor, the boost.
        self._slow_samples = self._slow_samples + 1 if bytes_per_s < usual / 3 else 0
        if self._slow_samples >= SLOW_SAMPLES or (self._boost > 1 and bytes_per_s < usual / 1.5):
            self._boost = min(2 * self._boost, BOOST_MAX)
        else:
            self._boost = max(0.9 * self._boost, 1)
        self._samples += 1
        # With the minimum boost, no other traffic competes. With the maximum boost, a larger allowance has not helped,
        # so the link itself is slower. In both cases the sample reflects the link's usual rate.
        if self._boost in (1, BOOST_MAX):
            change = 1.1 if self._samples < 32 or self._boost == BOOST_MAX else 1.02
            usual *= change if bytes_per_s > usual else 1 / change
        self._usual_bytes_per_s = usual


def _enabled() -> bool:
    if sys.platform != "linux":
        return False
    if (setting := os.environ.get(ENVIRONMENT)) in ("on", "off"):
        return setting == "on"
    return tuple(map(int, re.findall(r"\d+", os.uname().release)[:2])) >= LINUX_MIN


def controlled(connection: socket.socket, allowance: int) -> socket.socket:
    """Wrap a blocking connection with flow control, or return it unchanged if flow control does not apply."""
    if not _enabled():
        return connection
    try:
        here, there = connection.getsockname()[0], connection.getpeername()[0]
        if here == there or ipaddress.ip_address(there.removeprefix("::ffff:")).is_loopback:
            return connection
        return cast(socket.socket, ControlledSocket(connection, allowance))
    # The connection has ended or is not TCP, or the kernel lacks these options.
    except OSError, IndexError, struct.error:
        return connection


class ControlledSocket:
    """A socket wrapper that limits the receive window. One thread may send while another receives."""

    def __init__(self, connection: socket.socket, allowance: int) -> None:
        self._connection = connection
        path = self._path()
        self._window = Window(max(allowance, allowance * SEGMENTS_MIN * path.segment_bytes // LANE_BYTES))
        self._limited = False
        self._sample: tuple[int, float] | None = None
        """The start of the current measurement, as (bytes received until then, time)."""
        self._uses_bbr = connection.getsockopt(socket.IPPROTO_TCP, socket.TCP_CONGESTION, 16).startswith(b"bbr")
        self._limit(path)

    def __getattr__(self, name: str) -> Any:
        return getattr(self._connection, name)

    def _path(self) -> _Path:
        info = self._connection.getsockopt(socket.IPPROTO_TCP, socket.TCP_INFO, _TCP_INFO.size)
        # Linux reports the window since 6.2. A field that the kernel lacks reads as a very large number.
        segment, received, round_trip_us, window = _TCP_INFO.unpack(info.ljust(_TCP_INFO.size, b"\xff"))
        return _Path(segment, received, round_trip_us / 1e6, window)

    def _limit(self, path: _Path) -> None:
        """Set the window limit, even if the desired value has not changed. This is necessary because the kernel raises
        the limit whenever it enlarges its buffer.

        A connection with a long round trip is not limited, so any earlier limit is removed.
        """
        near = path.round_trip_s <= NEAR_S
        if path.window_bytes and (near or self._limited):
            size = self._window.size if near else WINDOW_BYTES_MAX
            self._connection.setsockopt(socket.IPPROTO_TCP, socket.TCP_WINDOW_CLAMP, size)
            self._limited = near

    def recv_into(self, buffer: memoryview, nbytes: int = 0, flags: int = 0) -> int:
        """Receive into `buffer` and measure the rate. This may return fewer bytes than `MSG_WAITALL` requests.

        On a non-blocking socket, one measurement spans several calls.
        """
        if len(buffer) < SAMPLE_BYTES:
            self._sample = None
            return self._connection.recv_into(buffer, nbytes, flags)
        before, began_s = self._sample = self._sample or (self._path().received_bytes, time.perf_counter())
        wanted = min(nbytes or len(buffer), self._window.sample_bytes)
        count = self._connection.recv_into(buffer[:wanted], 0, flags)
        path = self._path()
        # Count the bytes that arrived, not the bytes read. Reads of already buffered bytes would make the link look
        # very fast.
        arrived = path.received_bytes - before
        if count == wanted or arrived >= self._window.sample_bytes:
            self._sample = None
            if arrived >= SAMPLE_BYTES:
                self._window.update(arrived / (time.perf_counter() - began_s), path.round_trip_s)
        self._limit(path)
        return count

    def sendmsg(self, buffers: Sequence[memoryview], ancillary: Sequence[Any] = (), flags: int = 0) -> int:
        if self._uses_bbr and self._path().round_trip_s <= NEAR_S:
            self._leave_bbr()
        return self._connection.sendmsg(buffers, ancillary, flags)

    def _leave_bbr(self) -> None:
        """Switch from BBR to a loss-based congestion control, which fills the receiver's window.

        BBR sends at the rate that it measured earlier, so it does not use the capacity that other connections free up.
        Reno is the fallback because Linux allows it for every user.
        """
        self._uses_bbr = False
        for name in (b"cubic", b"reno"):
            with contextlib.suppress(OSError):
                self._connection.setsockopt(socket.IPPROTO_TCP, socket.TCP_CONGESTION, name)
                return
