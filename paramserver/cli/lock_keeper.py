"""Implements the keeper, the process that starts the user's command for `paramserver lock` and tracks its descendants.

This file runs as a script and uses only the standard library. On Linux the keeper is a subreaper: it adopts orphaned
processes, so no descendant can leave its process tree. It exits after the last descendant has exited.

A socket connects the keeper to `paramserver lock`, which holds the lock. The keeper writes lines to the socket, each
with one number. The first number is the command's process ID, or a negative errno if the command could not start. Each
later number is a wait status of the command. If `paramserver lock` is killed, the socket closes and the keeper kills
all descendants.
"""

from __future__ import annotations

import contextlib
import ctypes
import os
import signal
import subprocess
import sys
import threading
import time

POLL_S = 0.02
FORWARDED = ("SIGINT", "SIGTERM", "SIGHUP", "SIGQUIT", "SIGUSR1", "SIGUSR2", "SIGTSTP", "SIGWINCH")
_PR_SET_CHILD_SUBREAPER = 36


def forwarded_signals() -> list[signal.Signals]:
    """Return the signals to forward to the command. Signals that are ignored, as under `nohup`, stay ignored."""
    return [one for one in (signal.Signals[name] for name in FORWARDED) if signal.getsignal(one) != signal.SIG_IGN]


def descendants(root: int, *, daemons: bool) -> dict[int, int]:
    """Map the process ID of each descendant of `root` to its process group.

    Daemons, which are processes in a different session from the caller, are included only if `daemons` is True.
    """
    children: dict[int, list[tuple[int, int, int]]] = {}
    for name in os.listdir("/proc") if sys.platform == "linux" else ():
        if name.isdigit():
            with contextlib.suppress(OSError, ValueError), open(f"/proc/{name}/stat", "rb") as stat:
                parent, group, session = map(int, stat.read().rpartition(b")")[2].split()[1:4])
                children.setdefault(parent, []).append((int(name), group, session))
    found, parents, own_session = {}, [root], os.getsid(0)
    while parents:
        for pid, group, session in children.pop(parents.pop(), ()):
            parents.append(pid)
            if daemons or session == own_session:
                found[pid] = group
    return found


def send(target: int, number: int) -> None:
    """Send a signal to a process, or to a process group if `target` is negative."""
    with contextlib.suppress(ProcessLookupError, PermissionError):
        os.kill(target, number)


def _kill_when_closed(channel: int, *, daemons: bool) -> None:
    with contextlib.suppress(OSError):
        os.read(channel, 1)
    # A scan can miss a process that is being forked. So if `daemons` is set, keep scanning even after an empty scan.
    # The loop then runs until the keeper exits, which happens when `main` has no child left to wait for.
    while (found := descendants(os.getpid(), daemons=daemons)) or daemons:
        for pid in found:
            send(pid, signal.SIGKILL)
        time.sleep(POLL_S)
    os._exit(0)


def main(channel: int, command: list[str], *, daemons: bool) -> None:
    def report(number: int) -> None:
        with contextlib.suppress(OSError):
            os.write(channel, b"%d\n" % number)

    # A service manager signals every process of the service, and the keeper must survive that. Install a handler that
    # does nothing. SIG_IGN would not work, because the command would inherit it and ignore the signals too.
    for number in forwarded_signals():
        signal.signal(number, lambda *_: None)
    signal.signal(signal.SIGCHLD, signal.SIG_DFL)
    if sys.platform == "linux" and ctypes.CDLL(None).prctl(_PR_SET_CHILD_SUBREAPER, ctypes.c_ulong(1), 0, 0, 0):
        sys.exit("this system does not permit PR_SET_CHILD_SUBREAPER")
    try:
        child = subprocess.Popen(command, process_group=0)
    except OSError as error:
        report(-(error.errno or 1))
        return
    report(child.pid)
    threading.Thread(target=_kill_when_closed, args=(channel,), kwargs={"daemons": daemons}, daemon=True).start()
    with contextlib.suppress(ChildProcessError):
        while True:
            pid, status = os.waitpid(-1, os.WUNTRACED)
            if pid == child.pid:
                report(status)


if __name__ == "__main__":
    main(int(sys.argv[1]), sys.argv[3:], daemons=sys.argv[2] == "True")
