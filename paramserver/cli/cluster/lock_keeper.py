"""Implements the keeper, the process that starts the user's command for `paramserver lock` and tracks its descendants.

The keeper runs without site packages, so it cannot use any dependency. On Linux it is a subreaper: it adopts orphaned
processes, so no descendant can leave its process tree. It exits after the last descendant has exited.

A socket connects the keeper to `paramserver lock`, which holds the lock. The keeper writes lines to the socket, each
with one number. The first number is the command's process ID, or a negative errno if the command could not start. Each
later number is a wait status of the command. If `paramserver lock` is killed, the socket closes and the keeper kills
all descendants.

A process group would not suffice, because `timeout` and `torchrun` leave it. Control groups would need privileges.
"""

from __future__ import annotations

import contextlib
import os
import signal
import subprocess
import sys
import threading
import time

from paramserver.processes import tree

POLL_S = 0.02
FORWARDED = ("SIGINT", "SIGTERM", "SIGHUP", "SIGQUIT", "SIGUSR1", "SIGUSR2", "SIGTSTP", "SIGWINCH")


def forwarded_signals() -> list[signal.Signals]:
    """Return the signals to forward to the command. Signals that are ignored, as under `nohup`, stay ignored."""
    return [one for one in (signal.Signals[name] for name in FORWARDED) if signal.getsignal(one) != signal.SIG_IGN]


def descendants(root: int, *, daemons: bool) -> dict[int, int]:
    """Map the process ID of each descendant of `root` to its process group.

    Daemons, which are processes in a different session from the caller, are included only if `daemons` is True.
    """
    processes, session = tree.table(), os.getsid(0)
    found = tree.descendants(processes, {root})
    return {pid: processes[pid].group for pid in found if daemons or processes[pid].session == session}


def _kill_when_closed(channel: int, *, daemons: bool) -> None:
    with contextlib.suppress(OSError):
        os.read(channel, 1)
    # A scan can miss a process that is being forked. So if `daemons` is set, keep scanning even after an empty scan.
    # The loop then runs until the keeper exits, which happens when `main` has no child left to wait for.
    while (found := descendants(os.getpid(), daemons=daemons)) or daemons:
        tree.send(found, signal.SIGKILL)
        time.sleep(POLL_S)
    os._exit(0)


def main(descriptor: str, include_daemons: str, *command: str) -> None:
    channel, daemons = int(descriptor), include_daemons == "True"

    def report(number: int) -> None:
        with contextlib.suppress(OSError):
            os.write(channel, b"%d\n" % number)

    # A service manager signals every process of the service, and the keeper must survive that. Install a handler that
    # does nothing. SIG_IGN would not work, because the command would inherit it and ignore the signals too.
    for number in forwarded_signals():
        signal.signal(number, lambda *_: None)
    signal.signal(signal.SIGCHLD, signal.SIG_DFL)
    if sys.platform == "linux" and not tree.adopt_orphans(True):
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
