"""`launch --restart-together` restarts the workers of all machines as one process group."""

from __future__ import annotations

import contextlib
import json
import os
import signal
import socket
import subprocess
import sys

import pytest

import paramserver
from paramserver.cli.jobs.launcher.rendezvous import DEPARTURE_S
from paramserver.lab.cluster import Cluster, wait_for
from paramserver.processes.ports import ReservedPorts
from paramserver.worker.cluster.locks import list_locks
from tests.unit.cli.launchers import NO_SERVERS, ROOT, Launcher, is_running

WORKER = """
import json, os, signal, sys, time
import library

def save(*_):
    signal.signal(signal.SIGTERM, signal.SIG_DFL)
    print("saving")
    while os.path.exists(f"slow-save-{rank}"):
        time.sleep(0.01)
    print("saved")
    sys.exit(143)

rank = os.environ["RANK"]
signal.signal(signal.SIGTERM, save)
print("started", json.dumps({**os.environ, "pid": os.getpid(), "library": library.VALUE}))
while not os.path.exists(f"finish-{rank}"):
    time.sleep(0.01)
"""


class Machines(contextlib.ExitStack):
    def __init__(self, directory):
        super().__init__()
        self.directory = directory
        (directory / "train.py").write_text(WORKER)
        (directory / "site-packages").mkdir()
        (directory / "site-packages/library.py").write_text("VALUE = None")

    def launch(self, *flags):
        args = ("--restart-together", "--grace", 100, *flags, "--", sys.executable, "train.py")
        environment = {"PYTHONPATH": f"{self.directory}/site-packages:{ROOT}", "PARAMSERVER_SECRET": "x" * 16}
        return self.enter_context(Launcher(self.directory, *args, PARAMSERVER_SEGMENT_BYTES="4194304", **environment))

    def finish(self, *ranks):
        for rank in ranks:
            (self.directory / f"finish-{rank}").touch()


def started(launcher, rank, count=1):
    """Wait until the launcher has started this rank `count` times, and return the worker's environment."""
    return json.loads(launcher.expect(rf"^\[{rank}\] started (.*)", count))


@pytest.fixture
def machines(tmp_path):
    with Machines(tmp_path) as running:
        yield running
    for log in sorted(tmp_path.glob("launcher-*.log")):
        print(f"--- {log.name}\n{log.read_text()}")


@pytest.fixture(scope="module")
def cluster():
    with Cluster(1) as running:
        yield running


@pytest.fixture
def node(machines, cluster, request):
    job = ("--servers", cluster.endpoints, "--rdzv-id", request.node.name, "--nnodes", 2)
    return lambda node_rank, *flags: machines.launch(*job, "--node-rank", node_rank, *flags)


def test_worker_failure_restarts_all_local_workers_on_new_port(machines):
    """In a job without servers, killing one worker restarts both from warm standbys. A second kill ends the job."""
    launcher = machines.launch(*NO_SERVERS, "-n", 2, "--max-restarts", 1)
    first = [started(launcher, rank) for rank in range(2)]
    launcher.expect("has a standby", 2)
    os.kill(first[1]["pid"], signal.SIGKILL)
    second = [started(launcher, rank, 2) for rank in range(2)]
    launcher.expect(r"rank 1 was killed by SIGKILL after \S+ s: restart 1 of 1, processes \d+, \d+ \(warm\)")
    assert not is_running(first[0]["pid"])
    assert first[0]["MASTER_PORT"] == first[1]["MASTER_PORT"] != second[0]["MASTER_PORT"] == second[1]["MASTER_PORT"]
    assert [environment["TORCHELASTIC_RESTART_COUNT"] for environment in first + second] == ["0", "0", "1", "1"]

    os.kill(second[0]["pid"], signal.SIGKILL)
    assert launcher.wait() == 137
    assert "restart limit of 1 reached" in launcher.output
    assert "saved" not in launcher.output


def test_a_library_that_reads_the_port_is_not_preloaded(machines):
    """A library reads MASTER_PORT on import. After a restart, it sees the new port."""
    (machines.directory / "site-packages/library.py").write_text("import os\nVALUE = os.environ['MASTER_PORT']")
    launcher = machines.launch(*NO_SERVERS)
    launcher.expect("cannot preload library or later libraries, because it reads MASTER_PORT")
    os.kill(started(launcher, 0)["pid"], signal.SIGKILL)
    second = started(launcher, 0, 2)
    assert second["library"] == second["MASTER_PORT"]


def test_simultaneous_failures_count_once_and_finished_machine_restarts(machines, node):
    """Kills on two machines cause one restart. A later kill also restarts the machine whose workers had finished."""
    launchers = [node(node_rank, "-n", 2) for node_rank in range(2)]
    first = [started(launchers[rank // 2], rank) for rank in range(4)]
    names = ("RANK", "WORLD_SIZE", "LOCAL_RANK", "LOCAL_WORLD_SIZE", "GROUP_RANK", "MASTER_ADDR")
    assert [first[2][name] for name in names] == ["2", "4", "0", "2", "1", "127.0.0.1"]
    for rank in (3, 0):
        with contextlib.suppress(ProcessLookupError):
            os.kill(first[rank]["pid"], signal.SIGKILL)
    second = [started(launchers[rank // 2], rank, 2) for rank in range(4)]
    assert not any(is_running(environment["pid"]) for environment in first)
    assert len({(environment["MASTER_PORT"], environment["TORCHELASTIC_RESTART_COUNT"]) for environment in second}) == 1

    machines.finish(2, 3)
    wait_for(
        lambda: not is_running(second[2]["pid"]) and not is_running(second[3]["pid"]),
        "the second machine to finish",
        60,
    )
    os.kill(second[0]["pid"], signal.SIGKILL)
    assert started(launchers[1], 3, 3)["TORCHELASTIC_RESTART_COUNT"] == "2"
    machines.finish(0, 1)
    assert [launcher.wait() for launcher in launchers] == [0, 0]
    assert all("restart 2 of 3" in launcher.output and "restart 3" not in launcher.output for launcher in launchers)


def test_the_restart_limit_ends_the_job_on_every_machine(node):
    """With `--max-restarts 0`, one worker is killed. Both launchers report it and exit with 137."""
    launchers = [node(node_rank, "--max-restarts", 0) for node_rank in range(2)]
    started(launchers[0], 0)
    os.kill(started(launchers[1], 1)["pid"], signal.SIGKILL)
    assert [launcher.wait() for launcher in launchers] == [137, 137]
    assert all("rank 1 was killed by SIGKILL" in launcher.output for launcher in launchers)


@pytest.mark.parametrize("stopped", [0, 1])
def test_stopping_one_launcher_lets_all_workers_save_and_resume(machines, node, stopped):
    """One launcher receives SIGTERM, and both workers save. The other waits for its return without using a restart."""
    other, slow_save = 1 - stopped, machines.directory / f"slow-save-{1 - stopped}"
    launchers = [node(node_rank, "--max-restarts", 0) for node_rank in range(2)]
    for rank, launcher in enumerate(launchers):
        started(launcher, rank)
    slow_save.touch()
    launchers[stopped].process.terminate()
    assert launchers[stopped].wait() == 143
    slow_save.unlink()
    assert all(launcher.expect("saved") for launcher in launchers)

    machines.finish(0, 1)
    launchers[stopped] = node(stopped, "--max-restarts", 0)
    assert [launcher.wait() for launcher in launchers] == [0, 0]
    assert started(launchers[other], other, 2)["MASTER_PORT"] == started(launchers[stopped], stopped)["MASTER_PORT"]


def test_a_worker_gets_one_sigterm_when_all_launchers_are_stopped(machines, node):
    """A launcher is stopped while its worker is already saving. The worker finishes without a second signal."""
    slow_save = machines.directory / "slow-save-1"
    launchers = [node(node_rank) for node_rank in range(2)]
    for rank, launcher in enumerate(launchers):
        started(launcher, rank)
    slow_save.touch()
    launchers[0].process.terminate()
    launchers[1].expect("saving")
    launchers[1].process.terminate()
    launchers[1].expect("SIGTERM: forwarded")
    slow_save.unlink()
    assert [launcher.wait() for launcher in launchers] == [143, 143]
    assert all("saved" in launcher.output for launcher in launchers)


def test_local_servers_outlive_a_restart_and_a_worker_that_saves(machines):
    """The workers restart, and then the launcher is stopped. The servers respond while the last worker is saving."""
    launcher = machines.launch("--local-servers", "disk", "-n", 2)
    started(launcher, 0)
    os.kill(started(launcher, 1)["pid"], signal.SIGKILL)
    started(launcher, 0, 2)
    servers = started(launcher, 1, 2)["PARAMSERVER_SERVERS"]
    (machines.directory / "slow-save-1").touch()
    launcher.process.terminate()
    launcher.expect(r"\[0\] saved")
    with paramserver.connect(servers.split(",")) as client, client.lock("saving"):
        assert "[1] saved" not in launcher.output
    (machines.directory / "slow-save-1").unlink()
    assert launcher.wait() == 143
    assert "[1] saved" in launcher.output


@pytest.mark.parametrize(
    ("node_rank", "cause"), [(0, "node rank 1 was not ready"), (1, "could not reach the launcher of node rank 0")]
)
def test_a_machine_that_never_starts_is_named(node, node_rank, cause):
    """Only one of two launchers starts. It names the other and exits with 69 without starting a worker."""
    launcher = node(node_rank, "--join-timeout", 1 if node_rank else 10)  # Node rank 0 first publishes its address.
    assert launcher.wait() == 69
    assert cause in launcher.output
    assert "] started" not in launcher.output


@pytest.mark.rotating(2, among="launchers")
def test_hosts_survive_the_loss_of_each_launcher(machines):
    """The launchers of node ranks 2 and 0 are killed and replaced in turn. All workers restart twice and finish."""
    hosts = ",".join(f"127.0.0.1:{port}" for port in machines.enter_context(ReservedPorts(3)).numbers)

    def host(node_rank):
        return machines.launch("--hosts", hosts, "--node-rank", node_rank, "--local-servers", f"disk-{node_rank}")

    launchers, starts = [host(node_rank) for node_rank in range(3)], [1, 1, 1]
    for lost in (2, 0):
        pids = [started(launchers[rank], rank, starts[rank])["pid"] for rank in range(3)]
        launchers[lost].process.kill()
        wait_for(lambda pids=pids: not any(map(is_running, pids)), "the workers of all machines to be killed", 60)
        launchers[lost].wait()
        launchers[lost], starts = host(lost), [1 if rank == lost else starts[rank] + 1 for rank in range(3)]
    last = [started(launchers[rank], rank, starts[rank]) for rank in range(3)]
    assert {(environment["TORCHELASTIC_RESTART_COUNT"], environment["MASTER_PORT"]) for environment in last} == {
        ("2", last[0]["MASTER_PORT"])
    }
    assert all(os.path.exists(environment["PARAMSERVER_TLS_CERT"]) for environment in last)
    machines.finish(0, 1, 2)
    assert [launcher.wait() for launcher in launchers] == [0, 0, 0]
    assert "the launcher of node rank 0 was lost: restart 2 of 3" in launchers[1].output


@pytest.mark.rotating(2, among="launchers")
def test_a_stopped_host_keeps_its_server_only_for_hosts_that_stop_too(machines):
    """Two of three launchers are stopped. Both stay while one's worker saves, and then leave the third behind."""
    hosts = ",".join(f"127.0.0.1:{port}" for port in machines.enter_context(ReservedPorts(3)).numbers)
    flags = "--hosts", hosts, "--local-servers", "disk", "--grace", 1000
    launchers = [machines.launch(*flags, "--node-rank", node_rank) for node_rank in range(3)]
    for rank, launcher in enumerate(launchers):
        started(launcher, rank)
    (slow_save := machines.directory / "slow-save-1").touch()
    for launcher in launchers[:2]:
        launcher.process.terminate()
    launchers[0].expect("saved")
    with pytest.raises(subprocess.TimeoutExpired):
        launchers[0].process.wait(DEPARTURE_S + 1)
    slow_save.unlink()
    assert [launcher.wait() for launcher in launchers[:2]] == [143, 143]
    assert launchers[2].process.poll() is None


def test_the_coordinator_ignores_connections_without_its_token(machines, cluster, node, request):
    """The coordinator closes an HTTP request and a hello with a stale token. The job finishes without a restart."""
    launchers = [node(node_rank) for node_rank in range(2)]
    started(launchers[1], 1)
    with paramserver.connect(cluster.endpoints) as client:
        locks = client._calls.result(client._calls.start(list_locks(client._catalogue), 60, "listing the locks")).locks
    (address,) = (lock.name.split()[1:3] for lock in locks if lock.name.startswith(f"{request.node.name}.at "))
    for data in (b"GET / HTTP/1.0\r\n\r\n", b'["hello", "stale", 1]\n'):
        with socket.create_connection(address) as stream:
            stream.sendall(data)
            assert stream.recv(1) == b""
    machines.finish(0, 1)
    assert [launcher.wait() for launcher in launchers] == [0, 0]
    assert "restart 1" not in launchers[0].output
