"""Processes from the fork server behave like newly started interpreters."""

import os
import signal
import sys
from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor
from contextlib import closing
from pathlib import Path

import pytest

from paramserver.lab.cluster import PARAMSERVER, Cluster, wait_for
from paramserver.processes import child as processes
from paramserver.processes.child import Child
from tests.process.forks import ROOT, Forks
from tests.process.small import SMALL


@pytest.fixture
def forks(monkeypatch: pytest.MonkeyPatch) -> Iterator[Forks]:
    monkeypatch.chdir(ROOT)
    with closing(Forks()) as forks:
        monkeypatch.setattr(processes, "spawn", forks.spawn)
        yield forks


def test_fork_has_its_own_environment_output_and_exit_code(
    forks: Forks, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    """With an invalid variable, a fork fails exactly like a normal process. Later forks without it succeed."""
    command = [*PARAMSERVER, "server", "--node=1", "--members=1=127.0.0.1:1", "--data-dir=data", "--check-config"]
    child = Child("check", command, tmp_path / "check.log")
    monkeypatch.setenv("PARAMSERVER_HEARTBEAT_MS", "often")
    child.start()
    assert child.wait(60) == 2
    normal = processes.completed(command, 60)
    assert child.output() == normal.stderr
    assert vars(forks.completed(command, 60)) == vars(normal)
    monkeypatch.delenv("PARAMSERVER_HEARTBEAT_MS")
    for _ in range(2):
        child.start()
        assert child.wait(60) == 0


def test_fork_exits_on_signals_and_with_its_fork_server(forks: Forks, tmp_path: Path) -> None:
    """A forked server exits cleanly on SIGINT, is killed by SIGUSR2, and dies when the fork server closes."""
    with Cluster(1, folder=tmp_path, options=SMALL) as cluster:
        server = cluster.servers[1]
        assert "fork_server" in Path(f"/proc/{server.pid}/cmdline").read_text()
        server.interrupt()
        assert server.wait(60) == 0
        cluster.start()
        os.kill(server.pid, signal.SIGUSR2)
        assert server.wait(60) == -signal.SIGUSR2
        cluster.start()
        forks.close()
        wait_for(lambda: not os.path.exists(f"/proc/{server.pid}/exe"), "the fork's end", 30)


def test_spawning_works_after_thread_or_fork_server_exits(forks: Forks, tmp_path: Path) -> None:
    """A child is first started from a short-lived thread, and later the fork servers close. All starts succeed."""
    child = Child("help", [*PARAMSERVER, "--help"], tmp_path / "help.log")

    def run() -> int:
        child.start()
        return child.wait(60)

    with ThreadPoolExecutor() as pool:
        assert pool.submit(run).result() == 0
    assert [run(), run()] == [0, 0]
    forks.close()
    assert run() == 0


@pytest.mark.usefixtures("forks")
def test_a_warning_does_not_split_a_printed_line(tmp_path: Path) -> None:
    code = "import sys; print('held:', end=' '); sys.stderr.write('warning\\n'); print(False)"
    child = Child("prints", [sys.executable, "-c", code], tmp_path / "prints.log")
    child.start()
    assert (child.wait(60), child.output()) == (0, "warning\nheld: False\n")


@pytest.mark.usefixtures("forks")
def test_the_fork_server_keeps_the_cpu_time_of_a_finished_fork(tmp_path: Path) -> None:
    """Otherwise `.ci/run` would report almost no CPU time for tests that start and stop their servers."""

    def stat(pid: int | str | None) -> list[str]:
        return Path(f"/proc/{pid}/stat").read_text().rpartition(")")[2].split()

    with Cluster(1, folder=tmp_path, options=SMALL) as cluster:
        fork_server = stat(stat(cluster.servers[1].pid)[1])[1]
    wait_for(lambda: any(map(int, stat(fork_server)[13:15])), "cutime or cstime", 30)
