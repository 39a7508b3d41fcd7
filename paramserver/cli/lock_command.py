"""Runs the command of `paramserver lock`, and stops it before the lock can pass to another client.

The command has its own process group, so that signals reach its children too. It gets the terminal when it asks for it.
The lock is held until the whole group has exited. A small watchdog process kills the group if this process is killed.
Must not know: flags, servers.
"""

from __future__ import annotations

import contextlib
import itertools
import math
import os
import signal
import subprocess
import sys
import time
from collections.abc import Iterator, Sequence
from pathlib import Path
from typing import TYPE_CHECKING

from paramserver.cli import codes
from paramserver.cli.codes import CommandError

if TYPE_CHECKING:
    from paramserver.worker.locks import Lock

POLL_S = 0.02
TERMINATE_AT = 0.25
"""The command gets SIGTERM when this part of the lease is left, and SIGKILL at its end."""
REPORT_AFTER_S = 1.0
"""How long the command's background processes may run before the wait for them is reported."""
FORWARDED = ("SIGINT", "SIGTERM", "SIGHUP", "SIGQUIT", "SIGUSR1", "SIGUSR2", "SIGTSTP", "SIGWINCH")
NOT_EXECUTABLE, NOT_FOUND = 126, 127
"""Exit codes, as in a shell."""
LOST_HINT = "check the servers with `paramserver status`, or raise --ttl"
WATCHDOG = 'read group || exit; read _; kill -s KILL -- "-$group"'


def run(lock: Lock, command: Sequence[str]) -> int:
    """Return the command's exit code, or 128 plus the signal that ended it. Raises `CommandError`."""
    environment = {**os.environ, "PARAMSERVER_LOCK_NAME": lock.name, "PARAMSERVER_LOCK_TOKEN": str(lock.token)}
    with (
        _signals() as received,
        subprocess.Popen(["/bin/sh", "-c", WATCHDOG], stdin=subprocess.PIPE, start_new_session=True) as watchdog,
    ):
        assert watchdog.stdin is not None
        lock.check()
        try:
            child = subprocess.Popen(command, env=environment, process_group=0)
        except OSError as error:
            code = NOT_FOUND if isinstance(error, FileNotFoundError) else NOT_EXECUTABLE
            raise CommandError(f"cannot run {command[0]}: {error.strerror}", "check the command", code=code) from None
        os.write(watchdog.stdin.fileno(), b"%d\n" % child.pid)
        try:
            child.returncode, stopped = _supervise(lock, child.pid, received)
        finally:
            _pass_terminal(child.pid, os.getpgrp())
        stopped = _outlast_group(lock, child.pid, received) or stopped
        watchdog.kill()
    if stopped:
        cause = f"the command was stopped, because the lease of lock {lock.name!r} was not renewed in time"
        raise CommandError(f"{cause}; token {lock.token} is stale", LOST_HINT, code=codes.UNREACHABLE)
    return child.returncode if child.returncode >= 0 else 128 - child.returncode


def _supervise(lock: Lock, group: int, received: list[int]) -> tuple[int, bool]:
    """Wait for the command. Returns its `returncode`, and whether it was stopped because of the lease."""
    stopping = False
    while True:
        pid, status = os.waitpid(group, os.WNOHANG | os.WUNTRACED)
        if pid and not os.WIFSTOPPED(status):
            if stopping or not lock.held:
                _send(group, signal.SIGKILL)  # its children
            return os.waitstatus_to_exitcode(status), stopping
        if pid and os.WSTOPSIG(status) != signal.SIGSTOP:
            _follow_stop(lock, group, os.WSTOPSIG(status))
        while received:
            _send(group, received.pop(0))
        stopping = _follow_lease(lock, group, stopping=stopping)
        time.sleep(POLL_S)


def _outlast_group(lock: Lock, group: int, received: list[int]) -> bool:
    """Wait for the processes that the command left behind. Returns whether they were stopped because of the lease."""
    stopping, report_s = False, time.monotonic() + REPORT_AFTER_S
    member: int | None = group
    while member := _running_member(group, member or group):
        if time.monotonic() > report_s:
            report_s = math.inf
            print(f"waiting for process {member}, which the command started; Ctrl-C kills it", file=sys.stderr)
        while received:  # a shell's background processes ignore SIGINT
            _send(group, signal.SIGKILL if (number := received.pop(0)) == signal.SIGINT else number)
        stopping = _follow_lease(lock, group, stopping=stopping)
        time.sleep(POLL_S)
    _send(group, signal.SIGKILL)  # a process that forked and exited during the search may have hidden its child
    return stopping


def _running_member(group: int, likely: int) -> int | None:
    """A process of the group. Zombies do not count, because the first process of a container may never reap them."""
    try:
        os.killpg(group, 0)
    except (ProcessLookupError, PermissionError):
        return None
    if sys.platform != "linux":
        return group
    for path in itertools.chain([Path(f"/proc/{likely}")], Path("/proc").glob("[0-9]*")):
        with contextlib.suppress(OSError, ValueError):
            state, _, own = (path / "stat").read_bytes().rpartition(b")")[2].split()[:3]
            if int(own) == group and state != b"Z":
                return int(path.name)
    return None


def _follow_lease(lock: Lock, group: int, *, stopping: bool) -> bool:
    """Signal the group if the lease runs out. Returns whether the group is being stopped."""
    remaining_s = lock.remaining
    if remaining_s <= POLL_S:
        _send(group, signal.SIGKILL)
    elif remaining_s < TERMINATE_AT * lock.lease and not stopping:
        _send(group, signal.SIGTERM)
    else:
        return stopping
    return True


def _follow_stop(lock: Lock, group: int, number: int) -> None:
    """Job control: the command wants the terminal, or was suspended with Ctrl-Z. The shell sees only this process."""
    if number == signal.SIGTSTP or not _pass_terminal(os.getpgrp(), group):
        _pass_terminal(group, os.getpgrp())
        os.kill(os.getpid(), signal.SIGSTOP)
    if lock.held:
        _send(group, signal.SIGCONT)


def _pass_terminal(owner: int, to: int) -> bool:
    """Make `to` the terminal's foreground process group, if `owner` is."""
    earlier = signal.signal(signal.SIGTTOU, signal.SIG_IGN)
    try:
        with contextlib.suppress(OSError), open("/dev/tty", "rb", buffering=0) as terminal:
            if os.tcgetpgrp(terminal.fileno()) == owner:
                os.tcsetpgrp(terminal.fileno(), to)
                return True
        return False
    finally:
        signal.signal(signal.SIGTTOU, earlier)


def _send(group: int, number: int) -> None:
    with contextlib.suppress(ProcessLookupError, PermissionError):
        os.killpg(group, number)


@contextlib.contextmanager
def _signals() -> Iterator[list[int]]:
    """Collect the signals to forward. Ignored ones stay ignored, as under `nohup`."""
    received: list[int] = []
    numbers = [one for one in (signal.Signals[name] for name in FORWARDED) if signal.getsignal(one) != signal.SIG_IGN]
    earlier = {one: signal.signal(one, lambda number, _: received.append(number)) for one in numbers}
    try:
        yield received
    finally:
        for one, handler in earlier.items():
            signal.signal(one, handler)
