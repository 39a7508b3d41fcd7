"""Finds the workers that wait for a rank which has exited with code 0. No restart can end such a wait."""

from __future__ import annotations

from paramserver.cli.jobs.launcher.job_setup import JobSetup
from paramserver.common import wait_notes
from paramserver.common.listing import listed

ADVICE = "give all ranks the same number of steps, or use bsp(elastic=True) or asp()"


class FinishedRanks:
    """The finished ranks of this machine. All arguments are local ranks."""

    def __init__(self, setup: JobSetup) -> None:
        self._setup = setup
        self._notes_then: dict[int, list[int]] = {}
        """For each finished rank, the version of every worker's note at that time. Only a later note proves a wait."""

    def forget_wait(self, local: int) -> None:
        wait_notes.write(self._setup.session_file(local), ())

    def add(self, local: int) -> None:
        setup = self._setup
        versions = [wait_notes.read(setup.session_file(other))[1] for other in range(setup.workers)]
        self._notes_then[setup.rank(local)] = versions

    def awaited_by(self, local: int) -> str:
        """Return text such as "rank 0, which has finished", or "" if the worker waits for no finished rank."""
        if not self._notes_then:
            return ""
        ranks, version = wait_notes.read(self._setup.session_file(local))
        found = [rank for rank in ranks if rank in self._notes_then and self._notes_then[rank][local] != version]
        if len(found) > 1:
            return f"ranks {listed(found, ', ')}, which have finished"
        return f"rank {found[0]}, which has finished" if found else ""
