"""Reports this node's verdict, how busy its disk and CPU are, and how well the followers of its leaders keep up."""

from __future__ import annotations

import asyncio
import contextlib
from collections import deque
from collections.abc import Callable, Collection, Set

from paramserver.consensus.runtime import NodeRuntime
from paramserver.consensus.storage.errors import StorageError
from paramserver.consensus.transport.fitness import Cause, State, Verdict
from paramserver.server.observe.node_status import name_of
from paramserver.server.observe.process import process_times
from paramserver.v1 import paramserver_pb2 as pb

MEASURE_S = 2.0
CPU_SAMPLES = 10


def _message_of(verdict: Verdict) -> pb.NodeVerdict:
    return pb.NodeVerdict(state=name_of(verdict.state), cause=name_of(verdict.cause), slowdown=verdict.slowdown)


class ResourceUsage:
    """`peers` returns the cluster's other nodes, and `connected` returns those that are connected to this node.

    `times` returns the elapsed seconds and the process's CPU seconds. `late_s` returns `LoopLag.late_s`.
    """

    def __init__(
        self,
        runtime: NodeRuntime,
        peers: Callable[[], Collection[int]],
        connected: Callable[[], Set[int]],
        times: Callable[[], tuple[float, float]] = process_times,
        late_s: Callable[[], float] = lambda: 0.0,
    ) -> None:
        self._runtime = runtime
        self._peers = peers
        self._connected = connected
        self._times = lambda: (*times(), late_s())
        self._cpu = deque([self._times()], CPU_SAMPLES)
        self._volume_bytes = self._volume_size_bytes = 0

    async def follow_volume(self) -> None:
        """Keep the volume's size current. The disk budget measures it only while the log grows."""
        while True:
            await asyncio.to_thread(self.measure_volume)
            await asyncio.sleep(MEASURE_S)

    def measure_volume(self) -> None:
        """Measure the volume. This blocks on the disk."""
        volume = self._runtime.budget.volume
        with contextlib.suppress(OSError, StorageError):
            self._volume_bytes, self._volume_size_bytes = volume.usable_bytes(), volume.size_bytes()

    def sample(self) -> None:
        """Call this about once per second."""
        self._cpu.append(self._times())

    def now(self) -> pb.NodePace:
        runtime, fitness = self._runtime, self._runtime.fitness
        verdict = fitness.verdict
        elapsed_s, cpu_s, late_s = (now - before for now, before in zip(self._times(), self._cpu[0], strict=True))
        pace = pb.NodePace(
            verdict=_message_of(verdict),
            disk_busy=runtime.disk_busy,
            disk_stalled=verdict.cause is Cause.STALLED_DISK,
            cpu_cores=cpu_s / max(1.0, elapsed_s),
            cpu_waiting=fitness.usage.cpu_waiting,
            loop_late=min(1.0, late_s / max(1.0, elapsed_s)),
            # A metadata leader of 0.8.0 would reject every new model because of an unfit node's volume.
            volume_bytes=0 if verdict.state is State.UNFIT else self._volume_bytes,
            volume_size_bytes=self._volume_size_bytes,
        )
        connected = self._connected()
        for node in sorted(self._peers()):
            peer_verdict, observation = fitness.verdict_of(node), runtime.observation(node)
            pace.peers.add(
                node=node,
                connected=node in connected and peer_verdict.state is not State.SILENT,
                lag_seconds=observation.lag_ms / 1000,
                lag_bytes=observation.lag_bytes,
                left_behind=peer_verdict.state in (State.STUCK, State.UNFIT),
                limiting=observation.limiting,
                verdict=_message_of(peer_verdict),
            )
        return pace
