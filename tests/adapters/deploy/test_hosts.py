"""The manual's ssh recipe on three emulated hosts, whose own names resolve to 127.0.1.1 as on Debian and Ubuntu."""

from __future__ import annotations

import os
import re
import shlex
import signal
from pathlib import Path

import pytest

from paramserver.lab.cluster import wait_for
from paramserver.lab.hosts import Hosts
from paramserver.processes import tree
from tests.adapters.deploy.daemons import DEPLOY, daemons
from tests.adapters.deploy.runs import RANKS, HeldRun

NAMES = [f"gpu-{host}" for host in range(RANKS)]


def documented_launch(host: int) -> list[str]:
    """Return the first launch command of the manual up to `--`, for three hosts with one worker each."""
    page = (DEPLOY.parent / "docs" / "guide" / "launch.md").read_text().replace("\\\n", "")
    command = re.findall(r"ssh .* (paramserver launch .* --) python", page)[0]
    return shlex.split(command.replace(",gpu-3", "").replace("-n 8", "-n 1").replace("$k", str(host)))


@pytest.mark.timeout(900)
def test_a_run_survives_a_lost_host_and_the_preemption_of_all_hosts(tmp_path: Path) -> None:
    """Host 0 is lost with its disk. All hosts are then stopped, and later killed. The result is bit-identical."""
    run, secret = HeldRun(tmp_path, holds=(5, 8, 30)), os.urandom(16).hex()
    with Hosts(RANKS) as hosts, daemons() as running:
        launchers = {}

        def start(host: int, disk: str = "disk") -> None:
            (home := tmp_path / f"{disk}-{host}").mkdir(exist_ok=True)
            (home / "secret").write_text(secret)
            lines = [f"{'127.0.1.1' if at == host else hosts.address(at)} {name}\n" for at, name in enumerate(NAMES)]
            (home / "hosts").write_text("".join(["127.0.0.1 localhost\n", *lines]))
            boot = f'cd {home} && mount --bind hosts /etc/hosts && hostname {NAMES[host]} && exec "$@"'
            command = ["unshare", "--uts", "--mount", "sh", "-c", boot, "sh", *documented_launch(host), *run.command]
            running.start(f"launcher-{len(running.children)}", *hosts.command(host, command))
            launchers[host] = running.children[-1]

        def kill(*victims: int) -> None:
            tree.send(tree.running(tree.table(), {launchers[host].pid for host in victims}), signal.SIGKILL)
            for host in victims:
                launchers[host].wait(60)

        def start_all() -> None:
            for host in range(RANKS):
                start(host, "disk" if host else "new-disk")

        def output() -> str:
            return "".join(one.output() for one in running.children)

        for host in range(RANKS):
            start(host)
        first = run.await_hold(5, output)
        kill(0)
        start(0, "new-disk")
        wait_for(lambda: len(run.starts(output())) == 2, "the restart", 150)
        run.release(5)

        run.await_hold(8, output)
        wait_for(lambda: "is rebuilt" in output(), "the new server", 120)
        for launcher in launchers.values():
            os.kill(launcher.pid, signal.SIGTERM)
        assert [launcher.wait(120) for launcher in launchers.values()] == [143] * RANKS, output()
        run.release(8)
        start_all()

        stored = run.await_hold(30, output)
        kill(*range(RANKS))
        run.release(30)
        start_all()
        assert [launcher.wait(200) for launcher in launchers.values()] == [0] * RANKS, output()
        began, after_loss, *later = run.starts(output())
        assert (began, later) == (0, [8, stored])
        assert 0 < first <= after_loss <= 5  # Another host may have a copy that is newer than the durable version.
        assert stored >= (8 + 30) / 2
        run.assert_bit_identical(output())
