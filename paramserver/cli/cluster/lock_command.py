"""Runs the user's command for `paramserver lock`, and stops it before the lock can pass to another client.

The command has its own process group, so that signals also reach its children. When the command tries to use the
terminal, that group becomes the foreground group. The lock is held until the command and all of its descendants have
exited.

Two helper processes make sure that the command does not outlive this process:

- The keeper (`lock_keeper.py`) is the command's parent and tracks its descendants. If this process is killed, the
  keeper kills them all.
- A small shell script (`WATCHDOG`) also kills the command's process group if this process is killed. The script is
  needed because `pkill python` would kill both this process and the keeper.
"""

from __future__ import annotations

import contextlib
import errno
import math
import os
import select
import signal
import socket
import subprocess
import sys
import time
from collections.abc import Iterator, Sequence
from typing import TYPE_CHECKING

from paramserver.cli import codes
from paramserver.cli.cluster import lock_keeper
from paramserver.cli.cluster.lock_keeper import POLL_S
from paramserver.cli.codes import CommandError
from paramserver.processes import tree

if TYPE_CHECKING:
    from paramserver.worker.api.client.locks import Lock

TERMINATE_AT = 0.25
"""The command gets SIGTERM when this fraction of the lease remains, and SIGKILL just before the lease expires.

For example, a 10 s lease that cannot be renewed leads to SIGTERM after 7.5 s.
"""
REPORT_AFTER_S = 1.0
"""The command's background processes may outlive it. If they still run after this long, a message is printed."""
ENDING = (signal.SIGINT, signal.SIGTERM, signal.SIGHUP, signal.SIGQUIT)
NOT_EXECUTABLE, NOT_FOUND = 126, 127
"""The exit codes that a shell uses for these two errors."""
LOST_HINT = "check the servers with `paramserver status`, or raise --ttl"
WATCHDOG = 'read group || exit; read _; kill -s KILL -- "-$group"'


class _Command:
    """Tracks the command and its descendants. Descendants in other sessions are included only if `daemons` is True."""

    def __init__(self, channel: socket.socket, keeper: subprocess.Popen[bytes], *, daemons: bool) -> None:
        self._channel = channel
        self._keeper = keeper
        self._daemons = daemons
        self.group = 0

    def report(self, timeout_s: float | None) -> int | None:
        """Return the next number that the keeper sends (a process ID, error or wait status), or None on a timeout."""
        if not select.select([self._channel], [], [], timeout_s)[0]:
            return None
        with self._channel.makefile("rb", buffering=0) as lines:
            if not (line := lines.readline()):
                raise self._keeper_lost()
        return int(line)

    def _keeper_lost(self) -> CommandError:
        cause = f"the process that supervises the command exited with code {self._keeper.wait()}"
        return CommandError(cause, "the command's process group was killed; check for other processes that it started")

    def members(self) -> dict[int, int]:
        return lock_keeper.descendants(self._keeper.pid, daemons=self._daemons)

    def running(self) -> bool:
        if self._keeper.poll():
            raise self._keeper_lost()
        if sys.platform == "linux":
            return self._keeper.returncode is None and (self._daemons or bool(self.members()))
        with contextlib.suppress(ProcessLookupError, PermissionError):
            os.killpg(self.group, 0)
            return True
        return False

    def signal_all(self, number: int) -> None:
        tree.send([-self.group], number)
        self.signal_other_groups(number)

    def signal_other_groups(self, number: int) -> None:
        tree.send((pid for pid, group in self.members().items() if group != self.group), number)


@contextlib.contextmanager
def _started(words: Sequence[str], environment: dict[str, str], *, daemons: bool) -> Iterator[_Command]:
    """Start the command under the keeper. Leaving the `with` block kills any of its processes that remain."""
    ours, theirs = socket.socketpair()
    script = tree.helper_command(lock_keeper.__name__, str(theirs.fileno()), str(daemons), *words)
    with (
        theirs,
        subprocess.Popen(["/bin/sh", "-c", WATCHDOG], stdin=subprocess.PIPE, start_new_session=True) as watchdog,
        subprocess.Popen(script, env=environment, pass_fds=[theirs.fileno()], process_group=0) as keeper,
        ours,
    ):
        assert watchdog.stdin is not None
        theirs.close()
        command = _Command(ours, keeper, daemons=daemons)
        command.group = command.report(None) or 0
        if command.group < 0:
            code = NOT_FOUND if -command.group == errno.ENOENT else NOT_EXECUTABLE
            raise CommandError(f"cannot run {words[0]}: {os.strerror(-command.group)}", "check the command", code=code)
        os.write(watchdog.stdin.fileno(), b"%d\n" % command.group)
        yield command
        watchdog.kill()


def run(lock: Lock, words: Sequence[str], *, leave_daemons: bool = False) -> int:
    """Run the command `words` while `lock` is held. Return its exit code, or 128 + N if signal N killed it.

    Raises `CommandError` if the command cannot start, or was stopped because the lease was not renewed.
    """
    environment = {**os.environ, "PARAMSERVER_LOCK_NAME": lock.name, "PARAMSERVER_LOCK_TOKEN": str(lock.token)}
    with _signals() as received:
        lock.check()
        with _started(words, environment, daemons=not leave_daemons) as command:
            try:
                code, stopped = _supervise(lock, command, received)
            finally:
                _pass_terminal(command.group, os.getpgrp())
            stopped = _outlast_descendants(lock, command, received) or stopped
    if stopped:
        cause = f"the command was stopped, because the lease of lock {lock.name!r} was not renewed in time"
        raise CommandError(f"{cause}; token {lock.token} is stale", LOST_HINT, code=codes.UNREACHABLE)
    return code if code >= 0 else 128 - code


def _supervise(lock: Lock, command: _Command, received: list[int]) -> tuple[int, bool]:
    """Wait for the command. Return its `returncode`, and whether it was stopped because the lease was expiring."""
    stopping, ending = False, 0
    while True:
        status = command.report(POLL_S)
        if status is not None and not os.WIFSTOPPED(status):
            if stopping or not lock.held:
                command.signal_all(signal.SIGKILL)
            elif ending:  # The command has exited, so it can no longer forward the signal to its descendants.
                command.signal_other_groups(ending)
            return os.waitstatus_to_exitcode(status), stopping
        if status is not None and os.WSTOPSIG(status) != signal.SIGSTOP:
            _follow_stop(lock, command, os.WSTOPSIG(status))
        while received:
            tree.send([-command.group], number := received.pop(0))
            ending = number if number in ENDING else ending
        stopping = _follow_lease(lock, command, stopping=stopping)


def _outlast_descendants(lock: Lock, command: _Command, received: list[int]) -> bool:
    """Wait for the command's remaining descendants.

    Return True if they were stopped because the lock's lease was expiring.
    """
    stopping, killing, report_s = False, False, time.monotonic() + REPORT_AFTER_S
    while command.running():
        if time.monotonic() > report_s:
            report_s = math.inf
            print(
                f"waiting for process {min(command.members(), default=command.group)}, which the command started; "
                "press Ctrl-C to kill it, or use --leave-daemons to skip waiting for daemons",
                file=sys.stderr,
            )
        while received:  # Ctrl-C escalates to SIGKILL, because a shell's background jobs ignore SIGINT
            killing |= (number := received.pop(0)) == signal.SIGINT
            command.signal_all(number)
        if killing:
            command.signal_all(signal.SIGKILL)
        stopping = _follow_lease(lock, command, stopping=stopping)
        time.sleep(POLL_S)
    return stopping


def _follow_lease(lock: Lock, command: _Command, *, stopping: bool) -> bool:
    """Signal all processes if the lease is about to expire. Return whether they are being stopped."""
    remaining_s = lock.remaining
    if remaining_s <= POLL_S:
        command.signal_all(signal.SIGKILL)
    elif remaining_s < TERMINATE_AT * lock.lease and not stopping:
        command.signal_all(signal.SIGTERM)
    else:
        return stopping
    return True


def _follow_stop(lock: Lock, command: _Command, number: int) -> None:
    """Handle job control when signal `number` has suspended the command.

    If the command tried to use the terminal and this process is in the foreground, move the command to the foreground.
    If this process is in the background, or if the user pressed Ctrl-Z, suspend this process too. The user's shell
    watches only this process, so it would not notice that the command is suspended.
    """
    if number == signal.SIGTSTP or not _pass_terminal(os.getpgrp(), command.group):
        _pass_terminal(command.group, os.getpgrp())
        # Suspend the other descendants too, because the lease is not renewed while this process is suspended.
        command.signal_other_groups(signal.SIGSTOP)
        os.kill(os.getpid(), signal.SIGSTOP)
    if lock.held:
        command.signal_all(signal.SIGCONT)


def _pass_terminal(owner: int, to: int) -> bool:
    """Make `to` the terminal's foreground process group, but only if `owner` is in the foreground now.

    Return True on success.
    """
    earlier = signal.signal(signal.SIGTTOU, signal.SIG_IGN)
    try:
        with contextlib.suppress(OSError), open("/dev/tty", "rb", buffering=0) as terminal:
            if os.tcgetpgrp(terminal.fileno()) == owner:
                os.tcsetpgrp(terminal.fileno(), to)
                return True
        return False
    finally:
        signal.signal(signal.SIGTTOU, earlier)


@contextlib.contextmanager
def _signals() -> Iterator[list[int]]:
    """Install handlers for the signals to forward, and yield the list to which they append each received signal."""
    received: list[int] = []
    numbers = lock_keeper.forwarded_signals()
    earlier = {one: signal.signal(one, lambda number, _: received.append(number)) for one in numbers}
    try:
        yield received
    finally:
        for one, handler in earlier.items():
            signal.signal(one, handler)
