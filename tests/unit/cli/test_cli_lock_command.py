"""Tests how `paramserver lock` supervises its command and the command's children, using mock locks."""

from __future__ import annotations

import os
import pty
import signal
import subprocess
import sys
from pathlib import Path

import pytest

from paramserver.cli.cluster import lock_command
from paramserver.cli.codes import CommandError


class FadingLock:
    """A mock lock whose lease runs low when the command starts, and expires when the command receives SIGTERM."""

    name, token, lease, held = "fading", 7, 10.0, True

    def __init__(self, directory: Path) -> None:
        self._directory = directory

    def check(self) -> None:
        pass

    @property
    def remaining(self) -> float:
        return (9.0, 2.0, 0.0)[len(list(self._directory.iterdir()))]


def test_expiring_lease_sends_sigterm_and_then_sigkill(tmp_path: Path) -> None:
    """The command traps SIGTERM and keeps running. It is killed when the lease expires, and the exit code is 69."""
    script = 'trap "touch $0/terminated" TERM; : > $0/started; while :; do sleep 0.1; done'
    with pytest.raises(CommandError, match="token 7 is stale") as stopped:
        lock_command.run(FadingLock(tmp_path), ["sh", "-c", script, str(tmp_path)])
    assert (stopped.value.code, (tmp_path / "terminated").exists()) == (69, True)


def test_killed_command_exits_with_128_plus_the_signal_number(tmp_path: Path) -> None:
    assert lock_command.run(FadingLock(tmp_path), ["sh", "-c", "kill -KILL $$"]) == 137


class WatchedLock:
    """Calls `act` whenever its lease is checked after the command's shell has exited."""

    name, token, lease, held = "watched", 7, 10.0, True

    def __init__(self, directory: Path, act) -> None:
        self.shell, self._act = directory / "shell", act

    def check(self) -> None:
        pass

    @property
    def remaining(self) -> float:
        pid = self.shell.read_text().strip() if self.shell.exists() else ""
        return (self._act() or 9.0) if pid and not Path("/proc", pid).exists() else 9.0

    def run(self, wrapper: str = "", **options) -> int:
        """The shell exits at once. Its child waits for the file `go`, and then creates `done`."""
        work = "echo $$ > $0/child; until [ -e $0/go ]; do sleep 0.02; done; : > $0/done"
        script = f"{wrapper} sh -c '{work}' $0 & until [ -s $0/child ]; do sleep 0.02; done; echo $$ > $0/shell; exit 5"
        return lock_command.run(self, ["sh", "-c", script, str(self.shell.parent)], **options)

    def child_runs(self) -> bool:
        return Path("/proc", self.shell.with_name("child").read_text().strip()).exists()


in_any_group = pytest.mark.parametrize("wrapper", ["", "timeout 100", "setsid"], ids=["same", "group", "session"])


@in_any_group
def test_the_lock_is_held_until_the_commands_children_have_exited(tmp_path: Path, wrapper: str) -> None:
    assert WatchedLock(tmp_path, (tmp_path / "go").touch).run(wrapper) == 5
    assert (tmp_path / "done").exists()


@in_any_group
def test_ctrl_c_kills_the_remaining_children(tmp_path: Path, wrapper: str) -> None:
    lock = WatchedLock(tmp_path, lambda: signal.raise_signal(signal.SIGINT))
    assert (lock.run(wrapper), lock.child_runs()) == (5, False)


@in_any_group
def test_the_end_of_the_lease_kills_the_remaining_children(tmp_path: Path, wrapper: str) -> None:
    lock = WatchedLock(tmp_path, lambda: 0.001)
    with pytest.raises(CommandError, match="token 7 is stale"):
        lock.run(wrapper)
    assert not lock.child_runs()


def test_only_daemons_can_be_left_running(tmp_path: Path) -> None:
    """With `leave_daemons`, a child in its own session keeps running. The lock still waits for a child that only has
    its own process group.
    """
    lock = WatchedLock(tmp_path, lambda: None)
    try:
        assert (lock.run("setsid", leave_daemons=True), lock.child_runs()) == (5, True)
    finally:
        (tmp_path / "go").touch()
    (other := tmp_path / "other").mkdir()
    assert WatchedLock(other, (other / "go").touch).run("timeout 100", leave_daemons=True) == 5
    assert (other / "done").exists()


UNDER_A_MOCK_LOCK = """
import sys, types
from paramserver.cli.cluster import lock_command
lock = types.SimpleNamespace(name="a", token=7, lease=10, remaining=9, held=True, check=lambda: None)
sys.exit(lock_command.run(lock, ["sh", "-c", sys.argv[1]]))
"""


@in_any_group
@pytest.mark.parametrize(("number", "code"), [(signal.SIGTERM, 143), (signal.SIGKILL, -9)], ids=["term", "kill"])
def test_no_child_survives_a_signal_to_the_lock_process(wrapper: str, number: int, code: int) -> None:
    """The lock process gets SIGTERM or SIGKILL. The command's child exits too, even from another process group or
    session.
    """
    script = f"{wrapper} sh -c 'echo started; exec sleep 100' & wait"
    with subprocess.Popen([sys.executable, "-c", UNDER_A_MOCK_LOCK, script], stdout=subprocess.PIPE) as locked:
        assert locked.stdout.readline() == b"started\n"
        locked.send_signal(number)
        locked.communicate(timeout=60)  # The pipe closes when the last process has exited.
    assert locked.returncode == code


def test_killed_supervisor_process_is_reported(tmp_path: Path) -> None:
    """The command kills the process that supervises it. The error gives that process's exit code."""
    script = "echo $$ > $0/shell; until [ -e $0/go ]; do sleep 0.02; done; kill -KILL $PPID; sleep 100"

    class Lock(WatchedLock):
        remaining = property(lambda _: (tmp_path / "go").touch() or 9.0)

    with pytest.raises(CommandError, match="supervises the command exited with code -9"):
        lock_command.run(Lock(tmp_path, None), ["sh", "-c", script, str(tmp_path)])


IN_A_TERMINAL = """
import os, sys, types
from paramserver.cli.cluster import lock_command
os.login_tty(0)
lock = types.SimpleNamespace(name="a", token=7, lease=10, remaining=9, held=True, check=lambda: None)
code = lock_command.run(lock, ["sh", "-c", "read code; exit $code"])
sys.exit(code if os.tcgetpgrp(0) == os.getpgrp() else 1)
"""


def test_a_command_can_read_the_terminal_and_gives_it_back() -> None:
    """The command reads its exit code from a pseudo-terminal. Afterwards, the lock process is in the foreground
    again.
    """
    ours, theirs = pty.openpty()
    try:
        os.write(ours, b"42\n")
        assert subprocess.run([sys.executable, "-c", IN_A_TERMINAL], stdin=theirs, timeout=50).returncode == 42
    finally:
        os.close(ours)
        os.close(theirs)
