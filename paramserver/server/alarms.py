"""Describes this node's current problems, for its log and its status.

Each alarm states the consequence of the problem, and the remedy if there is one. This module repairs nothing.
"""

from __future__ import annotations

import asyncio
import logging
from collections.abc import Callable, Iterable

from paramserver.consensus.runtime.threads import ThreadLogWriter
from paramserver.consensus.transport.grpc.introduction import Introductions
from paramserver.server.catalogue.bootstrap import CATALOGUE_GROUP
from paramserver.server.config import NodeConfig
from paramserver.server.rpc.groups import Groups

log = logging.getLogger("paramserver")

LOOK_AT_DISK_S = 1.0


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
        removed: Callable[[], bool],
        others: Callable[[], Iterable[str]],
    ) -> None:
        self._config = config
        self._groups = groups
        self._writer = writer
        self._introductions = introductions
        self._removed = removed
        self._others = others

    def lines(self) -> list[str]:
        """Return all current alarms."""
        lines = [self._full_disk()] if self._writer.full() else []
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

    # --- a full disk

    async def tell_full_disk(self) -> None:
        """Log a message whenever the disk becomes full or has free space again."""
        told = False
        while True:
            full = self._writer.full()
            if full != told:
                told = full
                if full:
                    log.error("%s", self._full_disk())
                else:
                    log.warning("%s has free space again: writes resume", self._config.data_dir)
            await asyncio.sleep(LOOK_AT_DISK_S)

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
