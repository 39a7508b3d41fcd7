"""Describes this node's current problems, for its log and its status.

Each alarm states the consequence of the problem, and the remedy if there is one. This module repairs nothing.
"""

from __future__ import annotations

import logging
from collections.abc import Callable, Iterable

from paramserver.consensus.runtime.threads.log_writer import ThreadLogWriter
from paramserver.consensus.transport.grpc.introduction import Introductions
from paramserver.server.catalogue.bootstrap import CATALOGUE_GROUP
from paramserver.server.config import NodeConfig
from paramserver.server.rpc.groups import Groups
from paramserver.v1 import paramserver_pb2 as pb

log = logging.getLogger("paramserver")


class Alarms:
    """Collects the alarms of one node.

    `removed` returns whether this node was removed from the cluster. `others` returns the alarms of other components.
    """

    def __init__(
        self,
        *,
        config: NodeConfig,
        groups: Groups,
        writer: ThreadLogWriter,
        introductions: Introductions,
        pace: Callable[[], pb.NodePace],
        removed: Callable[[], bool],
        others: Callable[[], Iterable[str]],
    ) -> None:
        self._config = config
        self._groups = groups
        self._writer = writer
        self._introductions = introductions
        self._removed = removed
        self._others = others
        self._pace = pace
        self._logged: set[str] = set()

    def lines(self) -> list[str]:
        """Return all current alarms."""
        lines = list(self._conditions().values())
        for group, hosted in self._groups.hosted.items():
            status = hosted.handle.status()
            if status.problem:
                lines.append(f"group {group} is not running on node {self._config.node}: {status.problem}")
            elif status.distrusted:
                lines.append(
                    f"group {group}'s replica on node {self._config.node} has diverged and is being rebuilt; until "
                    f"then it neither leads nor serves: {status.distrusted}"
                )
            elif status.core is not None and status.core.forgetful:
                lines.append(
                    f"group {group}'s replica on node {self._config.node} lost data on disk and is resynchronizing; "
                    "until then it does not vote or count toward a quorum"
                )
        lines += [refusal for _, refusal in sorted(self._introductions.refusals.items())]
        lines += [self._introductions.other_durability(node) for node in sorted(self._introductions.differing)]
        if self._removed():
            lines.append(f"node {self._config.node} was removed from the cluster: stop it")
        return [*lines, *self._others()]

    # --- disks and followers

    def log_changes(self) -> None:
        """Log each alarm about the disk or a follower that began or ended since the last call."""
        current = self._conditions()
        for ending, alarm in current.items():
            if ending not in self._logged:
                log.error("%s", alarm)
        for ending in sorted(self._logged - current.keys()):
            log.warning("%s", ending)
        self._logged = set(current)

    def _conditions(self) -> dict[str, str]:
        """Return the alarms about the disk and the followers. Each key is the line to log when that alarm ends."""
        pace, disk, found = self._pace(), f"the disk of node {self._config.node}", {}
        if self._writer.full():
            found[f"{self._config.data_dir} has free space again: writes resume"] = self._full_disk()
        if pace.disk_stalled:
            found[f"{disk} is no longer stalled"] = f"{disk} is stalled: it completes no writes; check or replace it"
        for peer in pace.peers:
            if peer.left_behind and peer.connected:  # The verdict and the alerts report a disconnected node.
                found[f"the alarm that node {peer.node} was left behind has ended"] = (
                    f"node {peer.node} was left behind and lags by {peer.lag_seconds:.0f} s: training no longer waits "
                    "for it; unless it is just starting, check its disk and network, or raise --slowdown-max"
                )
        return found

    def _full_disk(self) -> str:
        return (
            f"the disk of node {self._config.node} is full: its leaders reject writes until you free space in "
            f"{self._config.data_dir}; to let other nodes lead: {self._way_out()}"
        )

    def _way_out(self) -> str:
        """Return the remedy for a full disk.

        The usual remedy is to drain the node. However, a drain must be written to the metadata group's log, which is
        impossible while that group's leader has a full disk.
        """
        if self._groups.leader(CATALOGUE_GROUP)[0] == self._config.node:
            return "stop this server (SIGTERM); it leads group 0, so a drain cannot be recorded"
        return f"paramserver node drain {self._config.node} --leaders-only --servers ..."
