"""Supervises the servers that the launcher started, and keeps them running while the workers need them.

Slurm and systemd send SIGTERM to every process of a job at once. If the servers stopped then, the workers could not
save a final checkpoint. So the servers run with SIGTERM blocked, and the launcher later stops them with SIGINT.
"""

from __future__ import annotations

import contextlib
import signal
import sys
import time
from collections.abc import Callable, Iterator, Mapping, Sequence
from pathlib import Path

import paramserver
from paramserver.cli import codes
from paramserver.cli.codes import CommandError
from paramserver.cli.jobs.launcher.job import STOPPING, WARNINGS
from paramserver.cli.jobs.launcher.workers import how_it_ended
from paramserver.processes.child import TERMINATE_TIMEOUT_S, Child
from paramserver.processes.errors import ProcessError

RESTARTS_MAX = 10
"""The maximum number of restarts of each server during one run of the launcher."""
RELAY_AFTER_S = 1.0
"""How long the launcher waits before it stops a server that has a blocked SIGTERM pending.

A signal for the whole job also reaches the launcher. If the launcher has not received SIGTERM within this time, the
signal was meant for that server alone, so the launcher stops that server.
"""
_SHIELD = """
import os, signal, sys
signal.pthread_sigmask(signal.SIG_BLOCK, {signal.SIGTERM, signal.SIGHUP, signal.SIGUSR1, signal.SIGUSR2})
os.execv(sys.argv[1], sys.argv[1:])
"""


def shielded(module: str, *words: str) -> list[str]:
    """Return a command that runs `python -m module` with SIGTERM, SIGHUP, SIGUSR1 and SIGUSR2 blocked.

    A scheduler may send these signals to every process of a job.
    """
    # -P keeps the working directory off `sys.path`, so that the user's modules cannot shadow the ones that we import.
    flags = () if Path(paramserver.__file__).parents[1] == Path.cwd() else ("-P",)
    return [sys.executable, "-I", "-S", "-c", _SHIELD, sys.executable, *flags, "-m", module, *words]


def server_process(
    node: int, addresses: Sequence[str], data: Path, flags: Sequence[str], settings: Mapping[str, str]
) -> Child:
    """Return a server that has not been started. `addresses` begins with node 1, and the log is next to `data`.

    The server inherits the launcher's PARAMSERVER_* variables, except those in `settings`, whose keys omit the prefix.
    """
    members = ",".join(f"{number}={address}" for number, address in enumerate(addresses, 1))
    command = shielded("paramserver", "server", "--node", str(node), "--members", members, "--data-dir", str(data))
    own = {
        f"PARAMSERVER_{name}": value
        for name, value in {"CONFIG": "", "JOIN": "", "REQUIRE_TLS": "", **settings}.items()
    }
    return Child(f"server {node}", [*command, *flags], data.with_name(f"server-{node}.log"), environment=own)


@contextlib.contextmanager
def interruptible() -> Iterator[None]:
    """Turn the first SIGINT, SIGTERM or SIGHUP into a `CommandError`. A running `Job` overrides these handlers."""
    received: list[int] = []

    def interrupt(number: int, _: object) -> None:
        if number in STOPPING and not received:
            received.append(number)
            raise CommandError(f"interrupted by {signal.Signals(number).name}", code=128 + number)

    with contextlib.ExitStack() as stack:
        for number in (*STOPPING, *WARNINGS):
            if signal.getsignal(number) is not signal.SIG_IGN:
                stack.callback(signal.signal, number, signal.signal(number, interrupt))
        yield


class Servers:
    """Restarts and stops server processes. A server that will not be restarted is removed from `running`."""

    def __init__(self, servers: Sequence[Child], say: Callable[[str], None]) -> None:
        self.running = list(servers)
        self._say = say
        self._restarts = dict.fromkeys(servers, 0)
        self._terminated_s: dict[int, float] = {}

    def pids(self) -> set[int]:
        return {server.pid for server in self.running}

    def restart_exited(self, *, stopping: bool) -> None:
        """Restart any servers that have exited, without waiting. Pass `stopping=True` if the job is being stopped."""
        for server in list(self.running):
            if (code := server.code) is None:
                if not stopping:
                    self._relay_sigterm(server)
                continue
            event = f"{server.name} {how_it_ended(code)}"
            if code != codes.STORAGE and self._restarts[server] < RESTARTS_MAX:
                self._restarts[server] += 1
                server.start()
                self._say(f"{event}: restart {self._restarts[server]} of {RESTARTS_MAX}, process {server.pid}")
            else:
                cause = "its storage failed" if code == codes.STORAGE else f"it was restarted {RESTARTS_MAX} times"
                self._say(f"{event}: it stays down because {cause}; see {server.log}")
                self.running.remove(server)

    def stop(self) -> None:
        """Stop the servers one at a time, and ignore further stop signals.

        Call this inside `interruptible`, which restores the signal handlers afterwards.
        """
        for number in STOPPING:
            if signal.getsignal(number) is not signal.SIG_IGN:
                signal.signal(number, lambda *_: None)
        for server in (one for one in self.running if one.running):
            server.resume()
            server.interrupt()
            try:
                server.wait(TERMINATE_TIMEOUT_S)
            except ProcessError:
                server.kill()

    def _relay_sigterm(self, server: Child) -> None:
        """Stop a server with SIGINT if a blocked SIGTERM has been pending on it for `RELAY_AFTER_S` seconds."""
        with contextlib.suppress(OSError, IndexError):
            pending = int(Path(f"/proc/{server.pid}/status").read_text().split("ShdPnd:")[1].split()[0], 16)
            if not pending & 1 << (signal.SIGTERM - 1):
                return
            if time.monotonic() - self._terminated_s.setdefault(server.pid, time.monotonic()) >= RELAY_AFTER_S:
                self._terminated_s[server.pid] = float("inf")
                server.interrupt()
