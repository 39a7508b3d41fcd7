"""Runs the real rescue on copies of data directories, mostly of different ages."""

from __future__ import annotations

from collections.abc import Iterable, Sequence
from pathlib import Path

from paramserver.admin import backup_folder
from paramserver.admin.backup_folder import BackupError
from paramserver.admin.rescue import Rescue
from paramserver.consensus.core.interface import GroupId
from paramserver.consensus.simulation.errors import Violated
from paramserver.consensus.simulation.schedule import stream
from paramserver.lab.simulation.unattended.backups import MIXED, Backup
from paramserver.lab.simulation.unattended.directories import DirectoryCopy
from paramserver.lab.simulation.unattended.world import World
from paramserver.server.catalogue.bootstrap import CATALOGUE_GROUP

RANDOM_RESCUES = 3
NEAR_TICKS = (0, 1, 2, 4, 1000, 1000)
"""A rescue draws from these the largest difference in age between its first directory and the others."""
SURPLUS_SHARE = 0.15
"""How often a rescue takes a directory although it has every data group already."""


class Rescues:
    """Writes rescues below `root`. The cluster's trace and counters record them."""

    def __init__(self, cluster: World, root: Path) -> None:
        self._cluster, self._root = cluster, root
        self._random = stream(cluster.seed, "unattended rescues")
        self._data_groups = set(cluster.groups) - {CATALOGUE_GROUP}
        self._count = 0

    def of_stopped_cluster(self, copies: Sequence[DirectoryCopy]) -> Backup:
        """The directories of a cluster that stops between two ticks must give its last state."""
        if (path := self._rescue(copies)) is None:
            raise Violated("the directories of all servers gave no rescue")
        return Backup(path, copies[0].tick)

    def at_random(self, copies: Sequence[DirectoryCopy]) -> list[Backup]:
        paths = (self._rescue_or_mix(self._draw_survivors(copies)) for _ in range(RANDOM_RESCUES))
        return [Backup(path) for path in paths if path]

    def _draw_survivors(self, copies: Sequence[DirectoryCopy]) -> list[DirectoryCopy]:
        """Choose copies of different nodes. Prefer those with few groups, so that the groups get different ages."""
        source = self._random
        with_data = [copy for copy in copies if copy.groups & self._data_groups]
        ordered = sorted(with_data, key=lambda copy: len(copy.groups & self._data_groups) + source.uniform(0, 1.3))
        first, near_ticks = ordered[0], source.choice(NEAR_TICKS)
        chosen = {first.node: first}
        for copy in ordered:
            missing = self._data_groups - _union(one.groups for one in chosen.values())
            is_wanted = missing & copy.groups or source.random() < SURPLUS_SHARE / len(ordered)
            if is_wanted and abs(copy.tick - first.tick) <= near_ticks:
                chosen.setdefault(copy.node, copy)
        return list(chosen.values())

    def _rescue_or_mix(self, copies: Sequence[DirectoryCopy]) -> Path | None:
        counts = self._cluster.counts
        if path := self._rescue(copies):
            counts["rescues from different ages"] += len({copy.tick for copy in copies}) > 1
            return path
        counts["rescues that omit the model"] += 1
        path = self._rescue(copies, mixed=True)
        is_complete = _union(copy.complete_groups for copy in copies) >= self._data_groups
        if path is None and is_complete:
            raise Violated(f"rescue-{self._count} failed with mixed steps, although every data group survived")
        return path

    def _rescue(self, copies: Sequence[DirectoryCopy], *, mixed: bool = False) -> Path | None:
        """Return the directory of the rescue, or None if it saved nothing."""
        self._count += 1
        to, trace = self._root / f"rescue-{self._count}", self._cluster.trace
        trace.add(to.name, f"mixed: {mixed}, from {[(copy.name, copy.tick, sorted(copy.groups)) for copy in copies]}")

        def report(line: str) -> None:
            if " age" not in line:  # The ages are in real time.
                trace.add(to.name, line.replace(f"{self._root}/", ""))

        with backup_folder.open_new(to) as writer:
            try:
                Rescue([copy.export(self._root) for copy in copies], writer, report, mixed=mixed).write()
            except BackupError as error:
                report(error.cause)
                return None
        if Backup(to).source == MIXED and not mixed:
            raise Violated(f"{to.name} mixed steps without permission")
        return to


def _union(sets: Iterable[frozenset[GroupId]]) -> set[GroupId]:
    return {group for groups in sets for group in groups}
