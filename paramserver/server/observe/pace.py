"""Reports how busy this node's disk and CPU are, and how well the followers of its leaders keep up."""

from __future__ import annotations

import asyncio
import contextlib
import time
from collections import deque
from collections.abc import Callable, Collection, Set

from paramserver.consensus.runtime import NodeRuntime
from paramserver.consensus.storage.errors import StorageError
from paramserver.v1 import paramserver_pb2 as pb

MEASURE_S = 2.0
CPU_SAMPLES = 10
STALLED_SAMPLES = 3
"""A stalled disk is reported after this many samples in a row, so that one slow write does not change the verdict."""


class Pace:
    """`peers` returns the cluster's other nodes, and `connected` returns those that are connected to this node."""

    def __init__(
        self, runtime: NodeRuntime, peers: Callable[[], Collection[int]], connected: Callable[[], Set[int]]
    ) -> None:
        self._runtime = runtime
        self._peers = peers
        self._connected = connected
        self._cpu = deque([(time.monotonic(), time.process_time())], CPU_SAMPLES)
        self._stalled = self._volume_bytes = 0

    async def measure_volume(self, full: Callable[[], bool]) -> None:
        """Keep the volume's size current. The disk budget measures it only while the log grows.

        A full disk reports no size. The cluster tolerates that failure, so it must not prevent new models or versions.
        """
        while True:
            with contextlib.suppress(OSError, StorageError):
                self._volume_bytes = 0 if full() else await asyncio.to_thread(self._runtime.budget.measure)
            await asyncio.sleep(MEASURE_S)

    def sample(self) -> None:
        """Call this about once per second."""
        self._cpu.append((time.monotonic(), time.process_time()))
        self._stalled = self._stalled + 1 if self._runtime.disk_stalled else 0

    def now(self) -> pb.NodePace:
        runtime, (since_s, cpu_s) = self._runtime, self._cpu[0]
        pace = pb.NodePace(
            disk_busy=runtime.disk_busy,
            disk_stalled=runtime.disk_stalled and self._stalled >= STALLED_SAMPLES,
            cpu_cores=(time.process_time() - cpu_s) / max(1.0, time.monotonic() - since_s),
            volume_bytes=self._volume_bytes,
        )
        followers, connected = runtime.pacing.peers(), self._connected()
        for node in sorted(self._peers()):
            peer = pace.peers.add(node=node, connected=node in connected)
            if (one := followers.get(node)) is not None:
                peer.lag_seconds, peer.lag_bytes = one.lag_ms / 1000, one.lag_bytes
                peer.left_behind, peer.limiting = one.left_behind, one.limiting
        return pace
