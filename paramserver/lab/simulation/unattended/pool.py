"""Simulated machines with one address each, and the network, name server and wall clock that they share."""

from __future__ import annotations

import contextlib
import logging
from collections import Counter
from collections.abc import Iterator, Sequence

from paramserver.consensus.core.interface import GroupId, NodeId
from paramserver.consensus.simulation.case import Case
from paramserver.consensus.simulation.errors import Violated
from paramserver.consensus.simulation.network import Network
from paramserver.consensus.simulation.report import Report
from paramserver.consensus.simulation.schedule import MS, Scheduler, stream
from paramserver.consensus.simulation.trace import Trace
from paramserver.lab.simulation.calls import Service, node_of, unavailable
from paramserver.lab.simulation.line import Line, Lines
from paramserver.lab.simulation.server import Process, Server
from paramserver.lab.simulation.transport import HandshakingTransport
from paramserver.lab.simulation.unattended.machines import Machine
from paramserver.lab.simulation.unattended.programs import SECOND_US
from paramserver.server.catalogue.machine import CatalogueMachine

START_OF_TIME_S = 1_800_000_000


class Pool:
    """Implements `machines.Surroundings`. A subclass defines the DNS names, and watches the servers."""

    observe_s = 1.0
    target_patience_s = 2.0
    """The patience of a move, scaled down like `--heal-after`."""

    def __init__(self, case: Case) -> None:
        self.seed = case.seed
        self.scheduler = Scheduler()
        self.trace = Trace(self.scheduler)
        self.network = Network(self.scheduler, stream(case.seed, "network"), case.profile, self.trace, None)
        self.counts: Counter[str] = Counter()
        self.faults: Counter[str] = Counter()
        self.lines = Lines()
        self.nodes: dict[NodeId, Machine] = {}
        self.runtime_options = case.options.runtime
        self.groups = range(case.groups + 1)
        self.skipped_s = 0.0
        """How far the wall clocks have been set forward."""
        self._keeps_trace = case.options.keep_trace
        self._processes: list[Process] = []
        """Every process so far. The references keep the garbage collector from finalizing interrupted tasks."""

    @property
    def now_s(self) -> float:
        return self.scheduler.now_us / SECOND_US

    def close(self) -> None:
        for process in self._processes:
            process.loop.close()

    # --- names

    def records(self, name: str) -> list[str]:
        """Return the addresses of a DNS name's hosts, or nothing if it does not resolve."""
        raise NotImplementedError

    def resolve(self, addresses: Sequence[str]) -> list[str]:
        """Expand the names, as `hosts.expanded` does."""
        return list(dict.fromkeys(host for one in addresses for host in sorted(self.records(one)) or [one]))

    def machine_at(self, address: str) -> NodeId:
        """Return the machine that a call reaches. For a name, gRPC takes the first host that accepts a connection."""
        if hosts := [node_of(host) for host in self.records(address)]:
            return next((host for host in hosts if self.nodes[host].running), hosts[0])
        if not address.startswith("node"):
            raise unavailable("no such host")
        return node_of(address)

    # --- `machines.Surroundings`

    def new_catalogue(self, groups: tuple[GroupId, ...]) -> CatalogueMachine:
        return CatalogueMachine(groups)

    def service(self, machine: NodeId) -> Service | None:
        process = self.nodes[machine].process
        return None if process is None else process.service

    def transport(self, machine: NodeId) -> HandshakingTransport | None:
        server = self.nodes[machine].server
        return None if server is None else server.transport

    def is_silent(self, machine: NodeId) -> bool:
        return self.nodes[machine].has_vanished

    def line(self, line: Line) -> None:
        self.lines.add(line)

    def unix_time_s(self) -> float:
        return START_OF_TIME_S + self.skipped_s + self.now_s

    def started(self, machine: Machine, process: Process) -> None:
        self._processes.append(process)

    def exits(self, machine: Machine, error: Exception) -> None:
        """Note that the machine's server is about to exit on its own."""

    def sets_aside(self, machine: Machine) -> None:
        """Note that the machine's server is about to give up its data directory."""
        self.counts["directories set aside"] += 1

    def leading(self, server: Server, group: GroupId, term: int) -> None:
        raise NotImplementedError

    def alarm(self, line: str) -> None:
        raise Violated(f"alarm: {line}")

    def fault_alarm(self, server: Server, line: str) -> None:
        """Do nothing, because the server has logged the alarm."""

    # --- the record of the run

    @contextlib.contextmanager
    def tracing_logs(self) -> Iterator[None]:
        """Write the warnings of servers and clients to the trace. A logged exception fails the run."""
        logger, handler = logging.getLogger("paramserver"), _ToTrace(self)
        level, propagates = logger.level, logger.propagate
        logger.setLevel(logging.WARNING)
        logger.propagate = False
        logger.addHandler(handler)
        try:
            yield
        finally:
            logger.removeHandler(handler)
            logger.setLevel(level)
            logger.propagate = propagates

    def report(self, failure: str, *, terms: int, acknowledged: int, operations_checked: int) -> Report:
        return Report(
            seed=self.seed,
            failure=failure,
            trace_hash=self.trace.hash(),
            trace=self.trace.text() if failure or self._keeps_trace else "",
            plan=(),
            events=self.scheduler.events,
            simulated_ms=self.scheduler.now_us // MS,
            healed_ms=0,
            terms=terms,
            acknowledged=acknowledged,
            operations_checked=operations_checked,
            faults=dict(self.faults),
            counts=dict(+self.counts),
        )


class _ToTrace(logging.Handler):
    def __init__(self, pool: Pool) -> None:
        super().__init__()
        self._pool = pool

    def emit(self, record: logging.LogRecord) -> None:
        self._pool.trace.add("log", record.getMessage())
        if record.exc_info and (error := record.exc_info[1]) is not None:

            def fail() -> None:
                raise Violated(f"{record.getMessage()}: {error!r}") from error

            self._pool.scheduler.after(0, fail)
