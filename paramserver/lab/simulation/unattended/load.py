"""A simulated world whose clients and faults are programs."""

from __future__ import annotations

import traceback
from collections.abc import Callable, Sequence
from pathlib import Path

from paramserver.consensus.simulation.case import Case
from paramserver.consensus.simulation.errors import Violated
from paramserver.consensus.simulation.report import Report
from paramserver.consensus.simulation.schedule import MS
from paramserver.lab.simulation.unattended.clients import SimulatedClient
from paramserver.lab.simulation.unattended.fleet import Fleet
from paramserver.lab.simulation.unattended.programs import Program
from paramserver.lab.simulation.unattended.scenario import Place
from paramserver.lab.simulation.unattended.world import World
from paramserver.worker.transport.retry import JITTER

WATCH_US = 100 * MS


class ProgramLoad:
    """Starts a cluster on `places`, and then runs `main` as a program. The run ends when all programs have ended."""

    def __init__(self, case: Case, places: Sequence[Place], *, founders: int) -> None:
        self._case = case
        self.world = World(case, founders)
        self.fleet = Fleet(self.world, places)
        self._programs: list[Program] = []
        self._clients: list[SimulatedClient] = []

    def main(self) -> None:
        raise NotImplementedError

    def watch(self) -> None:
        """Raise `Violated` if something has gone wrong. This is called ten times per simulated second."""

    def check(self) -> None:
        """Make the last checks, after all programs have ended."""

    def acknowledged(self) -> int:
        return 0

    def operations_checked(self) -> int:
        return 0

    def start(self, name: str, work: Callable[[], None]) -> Program:
        self._programs.append(program := Program(self.world.scheduler, name, work))
        return program

    def connect(self, name: str, servers: Sequence[str] = (), session_file: Path | None = None) -> SimulatedClient:
        """Connect a client to `servers`, or else to the hosts of the cluster's DNS name."""
        self._clients.append(client := SimulatedClient(self.world, name, servers or self.world.hosts()))
        client.connect(session_file)
        return client

    def run(self) -> Report:
        """Return the report. A failure is recorded in it instead of being raised."""
        world, failure = self.world, ""
        JITTER.seed(f"{world.seed}/jitter")
        with world.tracing_logs():
            try:
                self.start("main", self._main)
                self._run_programs()
                self.check()
            except Exception as error:
                failure = f"{type(error).__name__}: {error}"
                world.trace.add("failure", "".join(traceback.format_exception(error)))
            acknowledged, checked = self.acknowledged(), self.operations_checked()
            report = world.report(failure, terms=world.terms, acknowledged=acknowledged, operations_checked=checked)
            self._close()
        return report

    def _main(self) -> None:
        self.fleet.start_cluster()
        self.main()

    def _run_programs(self) -> None:
        scheduler, options = self.world.scheduler, self._case.options
        while unfinished := [program.name for program in self._programs if not program.finished]:
            if scheduler.now_us > options.load_ms * MS or scheduler.events > options.events_max:
                raise Violated(f"{', '.join(unfinished)} did not end")
            until_us = scheduler.now_us + WATCH_US
            while scheduler.step(until_us):
                pass
            self.watch()

    def _close(self) -> None:
        for program in self._programs:
            program.stop()
        for client in self._clients:
            client.kill()
        self.world.close()
