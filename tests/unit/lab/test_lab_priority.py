"""Tests that processes that emulate other machines run at a lower priority than the servers."""

import subprocess
import sys
from pathlib import Path

SCRIPT = """
import os, threading
from pathlib import Path
from paramserver.lab.chaos.flood import yield_to_servers
threading.Thread(target=threading.Event().wait, daemon=True).start()
yield_to_servers()
group = Path("/proc/self/autogroup")
threads = map(int, os.listdir("/proc/self/task"))
nice = {os.getpriority(os.PRIO_PROCESS, thread) for thread in threads}
print(nice, group.read_text().split()[-1] if group.exists() else 19)
"""


def test_yield_to_servers_lowers_every_thread_and_the_autogroup() -> None:
    """A process in its own session sets nice 19 on all its threads and on its autogroup.

    A nice value applies to one thread and, with autogrouping, only within its session. Without both settings, clients
    under overload took enough CPU time to make the servers miss heartbeats.
    """
    result = subprocess.run(
        [sys.executable, "-c", SCRIPT],
        start_new_session=True,
        capture_output=True,
        text=True,
        check=True,
        cwd=Path(__file__).parents[3],
    )
    assert result.stdout.split() == ["{19}", "19"]
