"""`paramserver launch --local-servers` with real servers and workers."""

from __future__ import annotations

import json
import os
import re
import select
import shutil
import signal
import socket
import subprocess
import sys
import urllib.request
from collections.abc import Callable, Iterator
from contextlib import ExitStack
from pathlib import Path

import numpy as np
import pytest

from paramserver.cli import codes
from paramserver.cli.jobs.launcher.children import RESTARTS_MAX
from paramserver.cli.jobs.launcher.servers import STATE_FILE
from paramserver.processes.child import tied
from paramserver.processes.ports import ReservedPorts
from paramserver.wire.methods import Method
from tests.pidfds import open_pidfd
from tests.process.other_user import call_as_other_user, needs_root

PARAMSERVER = (sys.executable, "-m", "paramserver")
ENVIRONMENT = {
    "PYTHONPATH": os.pathsep.join(filter(None, [os.environ.get("PYTHONPATH"), str(Path(__file__).parents[2])])),
    "PARAMSERVER_SEGMENT_BYTES": str(4 << 20),
    "PARAMSERVER_LEASE_MS": "3600000",  # a worker without its session file would not get its rank back
    # Settings for another cluster, which the launcher must ignore.
    "PARAMSERVER_SERVERS": "invalid",
    "PARAMSERVER_TLS_CA": "missing.pem",
    "PARAMSERVER_ACCESS_TOKEN": "invalid",
    "PARAMSERVER_CONFIG": "missing.toml",
}
# Each step adds 1 to the weights. With a second argument, it then waits for SIGUSR1 and makes one more step.
TRAIN = """
import os, signal, sys
signal.pthread_sigmask(signal.SIG_BLOCK, {signal.SIGUSR1})
import numpy as np, paramserver
zeros = {"w": np.zeros(4, np.float32)}
rank, ranks = int(os.environ["RANK"]), int(os.environ["WORLD_SIZE"])
with paramserver.connect(timeout=100) as client:
    model = client.model("m", zeros, optimizer=paramserver.sgd(1.0), rank=rank, ranks=ranks, initial=zeros)
    print("begins at", model.step)
    for step in model.steps(int(sys.argv[1])):
        model.push_pull({"w": zeros["w"] - 1}, step=step).result()
    if sys.argv[2:]:
        print("waits", os.getpid())
        signal.sigwait({signal.SIGUSR1})
        print("weight", model.push_pull({"w": zeros["w"] - 1}).result()["w"][0])
"""
IDLE = ("sh", "-c", "echo waits; exec sleep infinity")


def train(*arguments: str) -> tuple[str, ...]:
    return (sys.executable, "-c", TRAIN, *arguments)


class Launch:
    """A launcher process. Its output is read line by line."""

    def __init__(self, process: subprocess.Popen[str]) -> None:
        self.process = process
        self.output = ""

    def expect(self, pattern: str) -> re.Match[str]:
        assert self.process.stdout is not None
        for line in self.process.stdout:
            self.output += line
            if match := re.search(pattern, line):
                return match
        pytest.fail(f"no line matches {pattern!r}:\n{self.output}")

    def servers(self) -> list[int]:
        """The process ids of the first start of each server."""
        return [int(self.expect(rf"server {node} at 127.0.0.1:\d+, process (\d+), log ")[1]) for node in (1, 2, 3)]

    def expect_exit(self, code: int) -> str:
        """Wait for the launcher to exit with `code`, and return its output."""
        assert self.process.stdout is not None
        self.output += self.process.stdout.read()
        assert self.process.wait() == code, self.output
        return self.output


Start = Callable[..., Launch]


@pytest.fixture
def launch(tmp_path: Path) -> Iterator[Start]:
    """Starts launchers in `tmp_path`, by default on its directory `run`."""
    with ExitStack() as stack:

        def start(*args: str, directory: str = "run") -> Launch:
            process = subprocess.Popen(
                tied([*PARAMSERVER, "launch", "--local-servers", directory, *args]),
                env={**os.environ, **ENVIRONMENT},
                cwd=tmp_path,
                stdout=subprocess.PIPE,
                stderr=subprocess.STDOUT,
                text=True,
            )
            stack.enter_context(process)
            stack.callback(process.kill)
            return Launch(process)

        yield start


@pytest.fixture
def interrupted(tmp_path: Path) -> Iterator[None]:
    """Makes `run` the directory of an incomplete first start, and keeps other tests from taking its ports."""
    (tmp_path / "run").mkdir()
    with ReservedPorts(3) as ports:
        state = {"token": os.urandom(16).hex(), "ports": ports.numbers, "bootstrapped": False}
        (tmp_path / "run" / STATE_FILE).write_text(json.dumps(state))
        yield


def assert_reaped(pids: list[int]) -> None:
    assert [pid for pid in pids if Path(f"/proc/{pid}").exists()] == []


def clean_stops(directory: Path) -> list[int]:
    return [(directory / f"server-{node}.log").read_text().count("paramserver: stopped") for node in (1, 2, 3)]


def occupy_ports(directory: Path, stack: ExitStack) -> None:
    for port in json.loads((directory / STATE_FILE).read_text())["ports"]:
        try:
            stack.enter_context(socket.create_server(("127.0.0.1", port)))
        except OSError:  # another test took it, which has the same effect
            continue


def test_job_resumes_on_new_ports_after_launcher_is_killed(launch: Start, tmp_path: Path) -> None:
    """The launcher is killed at step 3, and its ports are taken. The next launch resumes, and a third saves the
    model.
    """
    first = launch("-n", "2", "--", *train("3", "wait"))
    servers = [open_pidfd(pid) for pid in first.servers()]
    first.expect("waits")
    first.process.kill()
    for server in servers:
        select.select([server], [], [])  # a pidfd becomes readable when its process exits
        os.close(server)

    with ExitStack() as stack:
        occupy_ports(tmp_path / "run", stack)
        output = launch("-n", "2", "--max-restarts", "0", "--", *train("5")).expect_exit(0)
    assert "moves to port" in output
    assert output.count("begins at 3") == 2

    launch("--max-restarts", "0", "--", *PARAMSERVER, "model", "save", "m", "saved.npz").expect_exit(0)
    with np.load(tmp_path / "saved.npz") as saved:
        assert saved["w"].tolist() == [5.0] * 4
    assert clean_stops(tmp_path / "run") == [2, 2, 2]


@needs_root
def test_another_user_reaches_neither_the_servers_nor_the_runs(launch: Start, tmp_path: Path) -> None:
    """The directory exists, and is open to all users. The own user's commands need only the addresses."""
    (tmp_path / "run").mkdir(0o755)
    job = launch("--", *IDLE)
    servers = job.expect(r"paramserver status --servers (\S+)")[1]
    job.expect("waits")
    for address in servers.split(","):
        assert call_as_other_user(address, Method.LIST_MODELS).startswith("UNAUTHENTICATED")
    assert subprocess.run([*PARAMSERVER, "model", "list", "--servers", servers]).returncode == 0
    assert {path.stat().st_mode & 0o77 for path in (tmp_path / "run").iterdir() if path.is_dir()} == {0}


def test_the_printed_page_shows_the_cluster(launch: Start) -> None:
    job = launch("--", *IDLE)
    page = job.expect(r"watch the job at (http://127\.0\.0\.1:\d+/)")[1]
    with urllib.request.build_opener(urllib.request.ProxyHandler({})).open(f"{page}state") as response:
        assert [one["node"] for one in json.load(response)["nodes"]] == [1, 2, 3]


def test_server_restarts_do_not_count_toward_max_restarts(launch: Start) -> None:
    """Two servers are killed in a job with `--max-restarts 0`. Both restart, and the worker finishes."""
    job = launch("--max-restarts", "0", "--", *train("2", "wait"))
    servers = job.servers()
    worker = int(job.expect(r"waits (\d+)")[1])
    for node in (1, 2):
        os.kill(servers[node - 1], signal.SIGKILL)
        servers.append(int(job.expect(rf"server {node} was killed by SIGKILL: restart 1 of \d+, process (\d+)")[1]))
    os.kill(worker, signal.SIGUSR1)
    assert "weight 3.0" in job.expect_exit(0)
    assert_reaped(servers)


def test_the_job_stops_when_two_servers_have_no_restarts_left(launch: Start) -> None:
    """Two servers are killed until they stay down. The launcher reports the lost majority and exits."""
    job = launch("--", *IDLE)
    servers = job.servers()
    job.expect("waits")
    for node in (1, 2):
        pid = servers[node - 1]
        for restart in range(1, RESTARTS_MAX + 1):
            os.kill(pid, signal.SIGKILL)
            pid = int(job.expect(rf"server {node} .* restart {restart} of \d+, process (\d+)")[1])
        os.kill(pid, signal.SIGKILL)
        job.expect(f"server {node} .* stays down")
    assert "a majority of the servers is down" in job.expect_exit(codes.UNREACHABLE)
    assert_reaped(servers)


@pytest.mark.parametrize("number", [signal.SIGINT, signal.SIGTERM], ids=lambda number: number.name)
@pytest.mark.rotating(1)
def test_a_signal_stops_the_servers_cleanly(launch: Start, tmp_path: Path, number: signal.Signals) -> None:
    """The launcher receives a signal. All three servers log a clean stop, and the exit code is 128 plus the signal."""
    job = launch("--", *IDLE)
    servers = job.servers()
    job.expect("waits")
    job.process.send_signal(number)
    job.expect_exit(128 + number)
    assert_reaped(servers)
    assert clean_stops(tmp_path / "run") == [1, 1, 1]


@pytest.mark.usefixtures("interrupted")
def test_interrupted_start_is_repeatable_and_failed_job_stops_servers(launch: Start, tmp_path: Path) -> None:
    """A launch is stopped during startup. The next launch starts, returns its worker's exit code and stops the
    servers.
    """
    (tmp_path / "numpy.py").write_text("raise SystemExit('servers must not import modules of the user')")
    job = launch("--", *IDLE)
    servers = job.servers()
    job.process.terminate()
    job.expect_exit(codes.TERMINATED)
    assert_reaped(servers)
    job = launch("--max-restarts", "0", "--session-dir", "mine", "--", "sh", "-c", "echo $PARAMSERVER_SESSION; exit 7")
    servers = job.servers()
    assert str(tmp_path / "mine") in job.expect_exit(7)
    assert_reaped(servers)
    assert all(clean_stops(tmp_path / "run"))


def test_a_second_launch_on_the_directory_or_a_copy_is_rejected(launch: Start, tmp_path: Path) -> None:
    """While a job runs, launches on its directory and on a copy of its state file fail without disturbing it."""
    job = launch("--", *IDLE)
    job.expect("waits")
    assert "another paramserver launch is using it" in launch("--", "true").expect_exit(codes.USAGE)
    (tmp_path / "copy").mkdir()
    shutil.copy(tmp_path / "run" / STATE_FILE, tmp_path / "copy")
    assert "is using a copy of it" in launch("--", "true", directory="copy").expect_exit(codes.USAGE)
    job.process.terminate()
    assert "restart 1 of" not in job.expect_exit(codes.TERMINATED)


@pytest.mark.usefixtures("interrupted")
def test_a_server_that_cannot_start_is_reported_with_its_cause(launch: Start, tmp_path: Path) -> None:
    """Node 3's data directory is a file, and the launcher prints that error. A retry fails if the ports are taken."""
    (tmp_path / "run" / "node-3").write_text("a file")
    job = launch("--", "true")
    servers = job.servers()
    assert re.search(r"server 3 exited with code 2: .*node-3", job.expect_exit(codes.UNREACHABLE))
    assert_reaped(servers)
    with ExitStack() as stack:
        occupy_ports(tmp_path / "run", stack)
        assert "first start did not complete" in launch("--", "true").expect_exit(codes.USAGE)


@pytest.mark.parametrize(
    ("name", "text", "message"),
    [
        ("server-1.log", "mine", "contains 'server-1.log' but no local-servers.json"),
        (STATE_FILE, "[]", "is corrupt"),
        (STATE_FILE, '{"token": "00", "ports": [0], "bootstrapped": true}', "is corrupt"),
    ],
)
def test_a_directory_with_other_files_is_left_unchanged(
    launch: Start, tmp_path: Path, name: str, text: str, message: str
) -> None:
    """The directory holds a foreign file or a corrupt state file. The launcher rejects it and writes nothing."""
    (tmp_path / name).write_text(text)
    assert message in launch("--", "true", directory=".").expect_exit(codes.USAGE)
    assert {path.name: path.read_text() for path in tmp_path.iterdir()} == {name: text}


@pytest.mark.parametrize(("flag", "value"), [("--servers", "127.0.0.1:1"), ("--tls-ca", "ca.pem")])
def test_flags_for_another_cluster_conflict_with_local_servers(
    launch: Start, tmp_path: Path, flag: str, value: str
) -> None:
    assert f"{flag} conflicts with --local-servers" in launch(flag, value, "--", "true").expect_exit(codes.USAGE)
    assert list(tmp_path.iterdir()) == []
