"""Runs this machine's part of a job with --restart-together, in which all workers form one process group.

The workers start only on an order from the `coordinator`, which waits until no machine has a process of the previous
incarnation left. An incarnation is one run of all workers.
"""

from __future__ import annotations

import os
import signal
import socket
import time
from collections.abc import Callable, Sequence
from pathlib import Path
from typing import Any, BinaryIO

from paramserver.cli import codes
from paramserver.cli.jobs.launcher import pulses
from paramserver.cli.jobs.launcher.coordinator import Connection, Coordinator
from paramserver.cli.jobs.launcher.job import ChildService, Job
from paramserver.cli.jobs.launcher.job_setup import JobSetup
from paramserver.cli.jobs.launcher.workers import Worker, how_it_ended
from paramserver.net.interfaces import GLOO_INTERFACE, address_towards, gloo_settings

CONNECT_S = 2.0
DOUBT_S = 60.0


class JobTogether(Job):
    """A `Job` that kills and restarts the workers of all machines when any of them fails.

    Args:
        coordinator: The coordinator, if this machine has node rank 0.
        locate: Returns the addresses, port and token of the coordinator, or None if they are not known yet.
        timeout_s: How long to wait for a connection to the coordinator.
    """

    def __init__(
        self,
        setup: JobSetup,
        outputs: Sequence[BinaryIO],
        say: Callable[[str], None],
        services: Sequence[ChildService],
        coordinator: Coordinator | None,
        locate: Callable[[], tuple[tuple[str, ...], int, str] | None],
        timeout_s: float,
    ) -> None:
        super().__init__(setup, outputs, say, services)
        self._coordinator, self._locate, self._timeout_s = coordinator, locate, timeout_s
        self._connection: Connection | None = None
        self._located: tuple[tuple[str, ...], int, str] | None = None
        self._master_address = ""
        self._connected_s = time.monotonic()
        self._incarnation = -1
        self._running = self._ended = False
        self._reported = False
        """True if the coordinator knows how the current incarnation ended here, or that this machine is ready."""
        self._cause = ""
        """The reason for the next restart."""
        self._problem = ""
        self._pulses: dict[int, pulses.Pulse] = {}
        self._doubted = False
        self._name_is_reachable = setup.nodes > 1 and bool(address_towards([socket.gethostname()]))

    def _start_all(self, directory: Path) -> None:
        self._directory = directory
        super()._start_all(directory)

    def _start_workers(self) -> None:
        self._advance()

    def _unfinished(self) -> bool:
        return bool(self._workers) or not (self._ended or self.code is not None)

    def _wants_standby(self, local: int) -> bool:
        return self.code is None

    def _warn_about_unused_sessions(self, before: Sequence[tuple[int, int] | None]) -> None:
        """Do not warn, because these workers train through their process group and need no session."""

    def _exited(self, local: int, worker: Worker, code: int) -> None:
        if self.code is None and self._running and not self._reported:
            self._record_exit(worker, code)
        if code == 0 or self.code is not None or not self._running:
            self._retire(worker, code)
            return
        worker.code = code
        how = f"rank {worker.rank} {how_it_ended(code)} after {time.monotonic() - worker.started_s:.1f} s"
        if self._coordinator is not None:  # A `stopping` that has already arrived explains this exit.
            self._coordinator.serve()
        self._report("failed", 128 - code if code < 0 else code, how, self._restart_obstacle())
        self._kill_workers()

    def _stop(self, number: signal.Signals) -> None:
        # Report this first. The other machines would otherwise count the exits of their workers as a failure.
        if self._connection is not None:
            self._connection.send("stopping", f"node rank {self._setup.node_rank} is stopping")
        if self._coordinator is not None:
            self._coordinator.serve()
        # A scheduler signals all launchers, so another launcher may have stopped these workers already. A second
        # SIGTERM could interrupt them while they store their state.
        if number != signal.SIGTERM or not all(worker.asked_to_stop for worker in self._workers.values()):
            super()._stop(number)

    def _advance(self) -> None:
        if self.code is None:
            self._connect()
            self._watch(self._setup.watchdog_s)
        if self.code is None and not self._workers:
            self._report(*(("finished",) if self._running else ("ready", self._incarnation, self._restarts.total)))
        if self._coordinator is not None:
            self._coordinator.serve()
        if self._connection is not None:
            for order in self._connection.receive():
                if self.code is None:
                    self._obey(*order)
            if self._connection.lost:
                self._disconnect()

    def _watch(self, limit_s: float | None) -> None:
        """Abort the workers that have taken no step for `limit_s` seconds."""
        if limit_s is None:
            return
        for local, worker in self._workers.items():
            if (silent_s := (pulse := self._pulses[local]).silent_s()) >= limit_s and worker.code is None:
                self.abort_hung(local, 0.0, f"it has taken no step for {silent_s:.0f} s, or waits for another rank")
            elif not (pulse.seen or self._doubted) and time.monotonic() - worker.started_s > max(limit_s, DOUBT_S):
                self._doubted = True
                self._say(f"warning: --watchdog does not cover rank {worker.rank} until it enters the loop of a Run")

    def _report(self, *message: object) -> None:
        if self._connection is not None and not self._reported:
            self._reported = True
            self._connection.send(*message)

    def _obey(self, kind: str, *fields: Any) -> None:
        self._running, self._reported = kind == "start", kind == "end"
        if kind == "start":
            self._start_incarnation(*fields)
        elif kind == "kill":
            self._restarts.advance_to(fields[0])
            self._cause = f"{fields[1]}: {self._restarts}"
            self._kill_workers()
        elif kind == "stop":
            self._cause = "all machines are present again"
            self._say(f"{fields[0]}: the workers get SIGTERM, and restart when it returns")
            super()._stop(signal.SIGTERM)
        else:
            self._ended = True
            if fields[0]:
                self._give_up(*fields)
        if not self._workers and kind in ("kill", "stop"):
            self._report("ready", self._incarnation, self._restarts.total)

    def _start_incarnation(self, incarnation: int, restarts: int, port: int) -> None:
        self._incarnation = incarnation
        self._restarts.advance_to(restarts)
        variables = {"MASTER_ADDR": self._master_address, "MASTER_PORT": str(port), **self._interface()}
        for local, starter in enumerate(self._starters):
            if self._setup.watchdog_s is not None:
                self._pulses[local] = pulses.Pulse(self._directory / f"pulse-{local}")
                variables = variables | {pulses.VARIABLE: str(self._pulses[local].path)}
            starter.prepare(incarnation, variables)
            self._start(local)
            if self._coordinator is not None:
                self._coordinator.start_the_others()
        if not self._cause:
            self._announce()
            return
        pids = ", ".join(str(worker.process.pid) for worker in self._workers.values())
        warm = " (warm)" * all(starter.warm for starter in self._starters)
        self._say(f"{self._cause}, process{'es' * (self._setup.workers > 1)} {pids}{warm}")

    def _interface(self) -> dict[str, str]:
        """Return the variable that the script's own gloo groups need if this machine's name resolves to loopback."""
        assert self._connection is not None
        if self._setup.nodes == 1 or GLOO_INTERFACE in os.environ or self._name_is_reachable:
            return {}
        return gloo_settings(self._coordinator.peers() if self._coordinator else [self._connection.peer()])

    def _kill_workers(self) -> None:
        """Kill the workers. After a recent preemption warning, let them store their state within the grace period."""
        # Another machine's watchdog may have been a moment faster, and the rank that hangs may be on this one.
        self._watch(self._setup.watchdog_s and 0.8 * self._setup.watchdog_s)
        now_s = time.monotonic()
        for worker in (one for one in self._workers.values() if not one.aborted):
            worker.kill_at_s = now_s if worker.warned_s is None else worker.warned_s + self._setup.grace_s
            if worker.kill_at_s <= now_s:
                worker.process.signal(signal.SIGKILL)

    def _give_up(self, code: int, cause: str) -> None:
        self.code = code
        self._say(cause)
        self._kill_workers()

    # --- the connection to the coordinator

    def _connect(self) -> None:
        located = self._locate()
        if self._connection is not None and self._coordinator is None and located not in (None, self._located):
            self._disconnect()  # another launcher has taken node rank 0
        if self._connection is not None or self._workers:
            self._connected_s = time.monotonic()
            return
        hosts, port, token = located or ((), 0, "")
        problems = []
        for host in hosts[-1:] if self._coordinator else hosts:  # This machine's name may lead to a Service.
            try:
                if self._coordinator is not None:
                    self._connection = self._coordinator.attach(self._selector)
                else:
                    self._connection = Connection(socket.create_connection((host, port), CONNECT_S), self._selector)
                self._connection.send("hello", token, self._setup.node_rank)
                self._located, self._master_address, self._reported = located, host, False
                return
            except OSError as error:
                problems.append(f" at {host}:{port} ({error.strerror or error})")
        if problems and (problem := " or".join(problems)) != self._problem:
            self._problem = problem
            self._say(f"waiting for the launcher of node rank 0{problem}")
        if time.monotonic() - self._connected_s > self._timeout_s:
            self._give_up(
                codes.UNREACHABLE,
                f"could not reach the launcher of node rank 0{self._problem} within --join-timeout "
                f"{self._timeout_s:g} s; if it is running, set MASTER_ADDR to its address on every machine",
            )

    def _disconnect(self) -> None:
        assert self._connection is not None
        self._connection.close()
        self._connection = None
        if not self._running or self.code is not None:
            return
        cause, limit = "the launcher of node rank 0 was lost", self._restarts.limit
        if not self._restarts.exhausted:
            self._obey("kill", self._restarts.total + 1, cause)
        else:
            self._give_up(codes.UNREACHABLE, f"{cause}: restart limit of {limit} reached")
