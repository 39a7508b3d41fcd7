"""Starts and supervises the launcher's agent, the helper process that calls the servers (see `agent.py`).

The agent is a separate process because gRPC starts threads, and the launcher must have only one thread to fork safely.

Each machine of a job has a number, its node rank. The agent claims this machine's node rank by holding a lock on the
servers.
"""

from __future__ import annotations

import contextlib
import json
import os
import select
import socket
import subprocess
import time
import zlib
from collections.abc import Callable
from typing import Any, Self

from paramserver.cli import codes
from paramserver.cli.codes import CommandError
from paramserver.cli.jobs.launcher.children import RESTARTS_MAX, shielded
from paramserver.cli.jobs.launcher.coordinator import Coordinator
from paramserver.cli.jobs.launcher.job import TICK_S, Job
from paramserver.cli.jobs.launcher.job_setup import JobSetup, launch_id
from paramserver.cli.jobs.launcher.machines import MachineRole
from paramserver.cli.jobs.launcher.workers import READ_BYTES, how_it_ended
from paramserver.processes.child import tied

RELEASE_S = 3.0
"""How long a stopping launcher waits for its agent to release the lock on this machine's node rank."""


class AgentSupervisor:
    """Starts the agent, handles its events and restarts it if it exits. It implements `job.ChildService`."""

    def __init__(
        self,
        setup: JobSetup,
        place: MachineRole,
        watchdog_s: float | None,
        say: Callable[[str], None],
        coordinator: Coordinator | None = None,
    ) -> None:
        self.coordinator: tuple[str, int, str] | None = None
        """With --restart-together: the host, port and token that the coordinator has published."""
        self._say, self._place = say, place
        together = f" --restart-together --max-restarts {setup.max_restarts}" * (setup.run_id is not None)
        if together and setup.restart_window_s is not None:
            together += f" --restart-window {setup.restart_window_s:g}"
        group = " --process-group" * (setup.master_port is not None)
        self._settings = {
            "servers": setup.servers.split(","),
            "colocated": bool(place.hosts),
            "nodes": place.nodes,
            "node_rank": place.node_rank,
            "job_id": place.job_id,
            "launcher": f"{socket.gethostname()[:100]} (process {os.getpid()})",
            "flags": f"--nnodes {place.nodes} -n {place.workers}{group}{together}",
            "timeout_s": place.join_timeout_s,
            "awaits_opening": place.awaits_opening,
            "watchdog_s": watchdog_s,
            "own_launch": setup.launch,
            "command": zlib.crc32(ascii(setup.command).encode()),
            "ranks": 0 if together else place.nodes if group else place.nodes * place.workers,
            "sessions": [str(setup.session_file(local)) for local in range(setup.workers)],
            "together": bool(together),
            "coordinator": f"{coordinator.port} {coordinator.token}" if coordinator else "",
        }
        self._restarts, self._stopping = 0, False
        self._start()

    def __enter__(self) -> Self:
        return self

    def __exit__(self, *_: object) -> None:
        self._end()

    def pids(self) -> set[int]:
        return {self._process.pid}

    def join(self, check: Callable[[], None]) -> str:
        """Wait until the agent holds the lock on this machine's node rank, and call `check` periodically meanwhile.

        Return the identifier of this launch (one run of the job), which is the same on all machines. Return "" if the
        agent does not need to coordinate with other launchers. Raise `CommandError` if the agent fails.
        """
        while True:
            code = self._process.poll()
            events = self._events(TICK_S)
            check()
            for kind, *fields in events:
                if kind == "failed":
                    raise CommandError(fields[1], fields[2], code=fields[0])
                if kind == "joined":
                    self._settings["launch"] = fields[0]  # a restarted agent must join the same launch
                    return launch_id(self._place.job_id, fields[0]) if fields[0] else ""
            if code is not None:
                raise CommandError(f"the launcher's agent {how_it_ended(code)}", code=codes.INTERNAL)

    def supervise(self, job: Job) -> None:
        code = self._process.poll()
        for kind, *fields in self._events(0):
            if kind == "failed":
                job.fail(fields[0], f"{fields[1]}; {fields[2]}:")
            elif kind == "hung":
                job.abort_hung(*fields)
        if job.code is not None and not self._stopping:
            self._stopping = True
            self._order(None)
        if code is None or job.code is not None:
            return
        event = f"the launcher's agent on {socket.gethostname()} {how_it_ended(code)}"
        if self._restarts == RESTARTS_MAX:
            job.fail(codes.INTERNAL, f"{event} after {RESTARTS_MAX} restarts:")
            return
        self._restarts += 1
        self._end()
        self._start()
        self._say(f"{event}: restart {self._restarts} of {RESTARTS_MAX}, process {self._process.pid}")

    def leave(self, job: Job, check: Callable[[], None]) -> None:
        """Tell the agent to release the node rank. Wait as long as other machines may need this machine's server."""
        grace_s = max(0.0, (job.deadline_s or 0.0) - time.monotonic())
        self._order((job.code is None, grace_s))
        end_s = float("inf") if job.code is None else time.monotonic() + grace_s + RELEASE_S
        while self._process.poll() is None and time.monotonic() < end_s:
            self._events(TICK_S)
            if job.code is None:
                check()
        self._events(0)

    def _order(self, order: tuple[bool, float] | None) -> None:
        with contextlib.suppress(BrokenPipeError):
            os.write(self._input, json.dumps(order).encode() + b"\n")

    def _start(self) -> None:
        command = tied(shielded("paramserver.cli.jobs.launcher.agent", json.dumps(self._settings)))
        self._process = subprocess.Popen(command, stdin=subprocess.PIPE, stdout=subprocess.PIPE, start_new_session=True)
        assert self._process.stdin is not None
        assert self._process.stdout is not None
        self._input, self._output, self._rest = self._process.stdin.fileno(), self._process.stdout.fileno(), b""

    def _end(self) -> None:
        with self._process:
            self._process.kill()

    def _events(self, timeout_s: float) -> list[list[Any]]:
        """Return the agent's new events, and print those that are messages for the user."""
        if select.select([self._output], [], [], timeout_s)[0]:
            self._rest += os.read(self._output, READ_BYTES)
        *lines, self._rest = self._rest.split(b"\n")
        events = [json.loads(line) for line in lines]
        for kind, *fields in events:
            if kind == "say":
                self._say(*fields)
            elif kind == "coordinator":
                self.coordinator = (fields[0], int(fields[1]), fields[2]) if fields else None
        return events
