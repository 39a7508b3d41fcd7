"""Starts the client processes of one measurement, sends them orders, and collects their reports."""

from __future__ import annotations

import contextlib
import os
import subprocess
import sys
from collections.abc import Callable, Iterator, Sequence
from multiprocessing.connection import Connection, Pipe, wait
from typing import Self

from paramserver.lab.bench import clients
from paramserver.lab.bench.clients import Assignment, Order, Report
from paramserver.processes.errors import ProcessError

POLL_S = 0.1
CLOSE_TIMEOUT_S = 5.0


class ClientProcesses:
    """The processes that run `clients.main`. Leaving the context kills those that are still running.

    `check` is called at short intervals while this object waits. It can raise an exception to end the wait.
    """

    def __init__(self, check: Callable[[], None]) -> None:
        self._check = check
        self._processes: dict[Connection, subprocess.Popen[bytes]] = {}

    def start(self, assignments: Sequence[Assignment]) -> None:
        """Start one process per assignment, and wait until all clients have opened the model."""
        for assignment in assignments:
            ours, theirs = Pipe()
            with theirs:
                self._processes[ours] = _spawn(theirs.fileno())
            self._send(ours, assignment)
        for _ in self._reports():
            pass

    def run(self, order: Order) -> Iterator[Report]:
        """Send the order to all processes, and yield their reports until they have finished it.

        Raises:
            ParameterServerError: An operation failed.
            ProcessError: A process exited.
        """
        for connection in self._processes:
            self._send(connection, order)
        return self._reports()

    def finish(self) -> None:
        """Give the processes some time to release their ranks and exit."""
        for connection in self._processes:
            self._send(connection, None)
        with contextlib.suppress(subprocess.TimeoutExpired):
            for process in self._processes.values():
                process.wait(CLOSE_TIMEOUT_S)

    def _send(self, connection: Connection, message: Assignment | Order | None) -> None:
        with contextlib.suppress(OSError):  # `_receive` reports that the process has exited.
            connection.send(message)

    def _reports(self) -> Iterator[Report]:
        busy = list(self._processes)
        while busy:
            ready = wait(busy, POLL_S)
            self._check()  # This comes first, because a signal to the whole job also ends the client processes.
            for connection in [one for one in busy if one in ready]:
                report = self._receive(connection)
                if report.is_last:
                    busy.remove(connection)
                yield report

    def _receive(self, connection: Connection) -> Report:
        try:
            message: Report | Exception = connection.recv()
        except EOFError, OSError:
            code = self._processes[connection].wait()
            how = f"was killed by signal {-code}" if code < 0 else f"exited with code {code}"
            raise ProcessError(f"a client process {how}", "check that this machine has enough memory") from None
        if isinstance(message, Exception):
            raise message
        return message

    def __enter__(self) -> Self:
        return self

    def __exit__(self, *_: object) -> None:
        for process in self._processes.values():
            process.kill()
        for connection, process in self._processes.items():
            process.wait()
            connection.close()


def _spawn(descriptor: int) -> subprocess.Popen[bytes]:
    """Start a client process that imports the same modules as this one. `processes.child` would need Linux."""
    return subprocess.Popen(
        [sys.executable, "-P", "-c", f"from {clients.__name__} import main; main({descriptor})"],
        stdin=subprocess.DEVNULL,
        stdout=subprocess.DEVNULL,
        pass_fds=[descriptor],
        env={**os.environ, "PYTHONPATH": os.pathsep.join(sys.path)},
        start_new_session=True,  # Ctrl-C reaches only the command, which then stops its clients.
    )
