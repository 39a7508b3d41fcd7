"""Runs the three loopback servers of `paramserver launch --local-servers DIR`.

The launcher writes to DIR only if it is empty or contains the state file of an earlier launch. Only one launcher at a
time can run a given cluster. No server outlives the launcher (see `paramserver.processes.child`). The servers admit
only the processes of the launcher's user. Server 1 also serves the monitoring page, on loopback and to that user only.

This module must not start threads or import gRPC, because the launcher forks its workers.
"""

from __future__ import annotations

import errno
import fcntl
import json
import os
import secrets
import socket
from collections.abc import Callable, Iterator, Sequence
from contextlib import ExitStack, contextmanager
from dataclasses import asdict, dataclass, replace
from pathlib import Path

from paramserver.cli import codes
from paramserver.cli.codes import CommandError, UsageProblems
from paramserver.cli.jobs.launcher.children import Servers, server_process
from paramserver.cli.jobs.launcher.job import Job
from paramserver.cli.jobs.launcher.workers import how_it_ended
from paramserver.common.atomic_files import NEW, write_atomically
from paramserver.net import same_user
from paramserver.processes.child import Child
from paramserver.processes.errors import ProcessError
from paramserver.processes.ports import ReservedPorts

NODES = 3
READY_TIMEOUT_S = 300.0
"""The limit is high because a server verifies its log after a crash, which takes a long time for a large model."""
STATE_FILE = "local-servers.json"
_NOT_INHERITED = dict.fromkeys(("LISTEN", "PEER_LISTEN", "LANE_LISTEN", "METRICS_LISTEN", "DIAL"), "")
"""The PARAMSERVER_* variables that do not apply to loopback servers."""


@dataclass(frozen=True, slots=True)
class _State:
    """The contents of `STATE_FILE`. `bootstrapped` is True once all servers have been ready at least once."""

    token: str
    ports: tuple[int, ...]
    bootstrapped: bool


class LocalServers:
    """Manages the three servers. Use this class only on the main thread.

    The constructor locks `directory`, which must exist, and reserves the servers' ports. Both are released when `stack`
    closes.

    Raises:
        UsageProblems: The directory contains unrelated files, or another launcher is running its cluster.
    """

    def __init__(
        self, directory: Path, stack: ExitStack, say: Callable[[str], None], flags: Sequence[str] = ()
    ) -> None:
        self._directory = directory.absolute()
        self._say = say
        lock = os.open(directory, os.O_RDONLY | os.O_DIRECTORY)
        stack.callback(os.close, lock)
        try:
            fcntl.flock(lock, fcntl.LOCK_EX | fcntl.LOCK_NB)
        except BlockingIOError:
            raise self._rejected(
                "another paramserver launch is using it",
                "wait until that job ends, or pass the addresses that it printed to --servers",
            ) from None
        self._state = self._read()
        self._exclude_copies(stack)
        self._reserve_ports(stack)
        self._addresses = [f"{ReservedPorts.host}:{port}" for port in self._state.ports]
        self.endpoints = ",".join(self._addresses)
        flags = ["--token", self._state.token, *flags]
        settings = {**_NOT_INHERITED, "SAME_USER": same_user.by_default()[same_user.VARIABLE]}
        self._page = f"{ReservedPorts.host}:{stack.enter_context(ReservedPorts(1)).numbers[0]}"
        self._servers: dict[int, Child] = {}
        for node in range(1, NODES + 1):
            own = {**settings, "METRICS_LISTEN": self._page} if node == 1 else settings
            self._servers[node] = server_process(node, self._addresses, self._directory / f"node-{node}", flags, own)
        self._children = Servers(list(self._servers.values()), say)

    @contextmanager
    def running(self) -> Iterator[None]:
        """Start the servers and wait until they are ready. Stop them one by one on exit.

        Raises:
            CommandError: A server did not start, or a signal interrupted the start.
        """
        with ExitStack() as stack:
            stack.callback(self._children.stop)
            for node, server in self._servers.items():
                server.start()
                self._say(f"server {node} at {self._addresses[node - 1]}, process {server.pid}, log {server.log}")
            self._await_ready()
            self._write(replace(self._state, bootstrapped=True))
            self._say(f"servers are ready: paramserver status --servers {self.endpoints}")
            self._say(f"watch the job at http://{self._page}/")
            yield

    def pids(self) -> set[int]:
        return self._children.pids()

    def check(self) -> None:
        """Restart servers that have exited. The launcher calls this before and after the workers run."""
        self._children.restart_exited(stopping=False)

    def supervise(self, job: Job) -> None:
        """Restart servers that have exited, and stop the job if no majority is left."""
        self._children.restart_exited(stopping=job.code is not None)
        if len(self._children.running) <= NODES // 2:
            job.fail(codes.UNREACHABLE, "a majority of the servers is down:")

    # --- processes

    def _await_ready(self) -> None:
        # Watch all servers at once. If one exits during a cluster's first start, the others never become ready.
        def failed() -> Child | None:
            return next((server for server in self._servers.values() if not server.running), None)

        for node, server in self._servers.items():
            try:
                server.await_line(f"ready node={node} ", READY_TIMEOUT_S, unless=lambda: failed() is not None)
            except ProcessError:
                culprit = failed() or server
                event = (
                    f"was not ready in {READY_TIMEOUT_S:g} s" if culprit.code is None else how_it_ended(culprit.code)
                )
                raise CommandError(
                    f"{culprit.name} {event}: {culprit.last_words().splitlines()[-1]}",
                    f"the job was not started; see {culprit.log}",
                    code=codes.UNREACHABLE,
                ) from None

    # --- the directory

    def _rejected(self, cause: str, hint: str) -> UsageProblems:
        return UsageProblems([f"--local-servers '{self._directory}': {cause}"], f"{hint}; nothing was started")

    def _read(self) -> _State:
        names = set(os.listdir(self._directory)) - {STATE_FILE + NEW, "lost+found"}
        if not names:
            return _State(secrets.token_hex(16), (0,) * NODES, bootstrapped=False)
        if STATE_FILE not in names:
            raise self._rejected(
                f"contains '{min(names)}' but no {STATE_FILE}, so it is not the directory of an earlier launch",
                "choose a new or empty directory",
            )
        try:
            found = json.loads((self._directory / STATE_FILE).read_bytes())
            state = _State(bytes.fromhex(found["token"]).hex(), tuple(found["ports"]), found["bootstrapped"])
            valid = len(state.token) == 32 and all(type(port) is int and 0 < port < 65536 for port in state.ports)
        except ValueError, KeyError, TypeError:
            valid = False
        if not valid or len(set(state.ports)) != NODES:
            raise self._rejected(f"{STATE_FILE} is corrupt", "restore that file, or choose a new directory")
        return state

    def _write(self, state: _State) -> None:
        if state != self._state:
            write_atomically(self._directory / STATE_FILE, json.dumps(asdict(state)).encode())
            self._state = state

    def _exclude_copies(self, stack: ExitStack) -> None:
        """Fail if another launcher on this machine is running a copy of this directory.

        A copy has the same cluster identity, so its servers would connect to the original's servers and corrupt both
        clusters. To detect a copy, this binds an abstract Unix socket that is named after the cluster's token. The
        socket acts as a machine-wide lock, and the kernel releases it when this process exits.
        """
        try:
            stack.enter_context(socket.socket(socket.AF_UNIX)).bind(f"\0paramserver-launch-{self._state.token}")
        except OSError as error:
            if error.errno != errno.EADDRINUSE:
                raise
            raise self._rejected(
                "another paramserver launch is using a copy of it, which is the same cluster",
                "wait until that job ends; to branch a run, use paramserver model save and model load",
            ) from None

    def _reserve_ports(self, stack: ExitStack) -> None:
        """Reserve the servers' ports, reusing those of the previous launch where possible.

        The reservation also keeps other programs from taking a port while its server restarts.
        """
        ports = stack.enter_context(ReservedPorts(NODES, preferred=self._state.ports)).numbers
        for node, (old, new) in enumerate(zip(self._state.ports, ports, strict=True), 1):
            if old in (0, new):
                continue
            # The old port is taken. A server can move to a new port only after the cluster's first start has completed,
            # because the servers derive the cluster's id from their initial addresses.
            if not self._state.bootstrapped:
                raise self._rejected(
                    f"its first start did not complete, and port {old} is now in use",
                    "free the port, or choose a new directory: this one holds no models yet",
                )
            self._say(f"port {old} is in use: server {node} moves to port {new}")
        self._write(replace(self._state, ports=ports))
