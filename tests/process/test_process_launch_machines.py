"""One launcher per machine. The machines are loopback addresses, each with its own directory."""

from __future__ import annotations

import contextlib
import os
import re
import shutil
import signal
import socket
import sys

import numpy as np
import pytest

from paramserver.lab.cluster import Cluster, wait_for
from tests.unit.cli.launchers import Launcher, is_running

SETTINGS = {"PARAMSERVER_SEGMENT_BYTES": str(4 << 20), "PARAMSERVER_LEASE_MS": "3000", "OMP_NUM_THREADS": "1"}
SECRET = "correct horse battery staple"
HOST = socket.gethostname()
STEPS = 6
TRAIN = f"""
import os, signal, sys, time
import numpy as np
import paramserver

def stuck_in_the_data_loader():
    time.sleep(3600)

def save(*_):
    time.sleep(1.5)  # a server that obeyed the signal would be gone by now
    model.save(f"last-{{rank}}.npz")
    print("saved")
    sys.exit(0)

rank, ranks = int(os.environ["RANK"]), int(os.environ["WORLD_SIZE"])
assert "PARAMSERVER_SECRET" not in os.environ
initial = {{"w": np.ones(4096, np.float32)}}
options = dict(optimizer=paramserver.sgd(0.125), initial=initial, ranks=ranks, rank=rank, block_bytes=4096)
with paramserver.connect(timeout=100) as client:
    model = client.model(os.environ.get("MODEL", "m"), initial, **options)
    if "save" in sys.argv:
        signal.signal(signal.SIGTERM, save)
    weights = model.pull()
    for step in model.steps({STEPS}):
        print("step", step, os.getpid())
        while os.path.exists(f"hold-{{step}}"):
            time.sleep(0.02)
        if "hang" in sys.argv and (rank, step, os.environ["TORCHELASTIC_RESTART_COUNT"]) == (1, 2, "0"):
            stuck_in_the_data_loader()
        weights = model.push_pull({{"w": weights["w"] * 0 + rank + step}}).result()
    print("final", model.pull()["w"][0])
"""
WAITS = ("--", "sh", "-c", "echo rank $RANK/$WORLD_SIZE $LOCAL_RANK $GROUP_RANK/$GROUP_WORLD_SIZE; exec sleep 600")


def final(ranks):
    return f"final {np.float32(1 - sum(step + (ranks - 1) / 2 for step in range(STEPS)) / 8)}"


class Machines(contextlib.ExitStack):
    def __init__(self, directory):
        super().__init__()
        self.directory = directory
        (directory / "train.py").write_text(TRAIN)

    def launch(self, *args, **environment):
        return self.enter_context(Launcher(self.directory, *args, **{**SETTINGS, **environment}))

    def hosts(self, count):
        """Reserve a port on each of `count` loopback addresses, and return them as a `--hosts` value."""
        holders = [self.enter_context(socket.socket()) for _ in range(count)]
        for number, holder in enumerate(holders, 1):
            holder.setsockopt(socket.SOL_SOCKET, socket.SO_REUSEADDR, 1)
            holder.bind((f"127.0.0.{number}", 0))
        return ",".join("{}:{}".format(*holder.getsockname()) for holder in holders)

    def host(self, hosts, node_rank, *arguments, flags=(), disk=None, secret=SECRET):
        args = ["--hosts", hosts, "--node-rank", node_rank, "--local-servers", disk or f"disk-{node_rank}", *flags]
        return self.launch(*args, "--", sys.executable, "train.py", *arguments, PARAMSERVER_SECRET=secret)


@pytest.fixture
def machines(tmp_path):
    with Machines(tmp_path) as running:
        try:
            yield running
        finally:
            for log in sorted(tmp_path.glob("launcher-*.log")):
                print(f"--- {log.name}\n{log.read_text()}")


@pytest.fixture(scope="module")
def cluster():
    with Cluster(1) as running:
        yield running


@pytest.fixture
def job(cluster, request):
    return "--servers", cluster.endpoints, "--rdzv-id", request.node.name, "--grace", 0


@pytest.mark.rotating(2, among="launchers")
@pytest.mark.timeout(240)
def test_host_that_loses_its_disk_is_rebuilt(machines, monkeypatch):
    """Two of three hosts lose their disks in turn and are rebuilt, and the result is correct. Launchers with a
    duplicate node rank or a wrong secret are rejected.
    """
    monkeypatch.setenv("PARAMSERVER_HEAL_AFTER", "8")
    hosts, directory = machines.hosts(3), machines.directory
    for step in (2, 4):
        (directory / f"hold-{step}").touch()
    launchers = [machines.host(hosts, node_rank) for node_rank in range(3)]
    for launcher in launchers:
        launcher.expect("step 2")

    twin = machines.host(hosts, 1)
    assert twin.wait() == 2
    assert f"node rank 1 is in use by the launcher on {HOST} (process {launchers[1].process.pid})" in twin.output
    stranger = machines.host(hosts, 3, flags=("--nnodes", 4), secret="another secret of some length")
    assert stranger.wait() == 2
    assert re.search(r"node rank 0 at 127.0.0.1:\d+: its secret differs from this machine's", stranger.output)

    for lost, step in ((1, 2), (0, 4)):  # the second loss needs the rebuilt server for a majority
        launchers[2].expect(f"step {step}")
        server = launchers[lost].expect(r"server \d at \S+, process (\d+)")
        launchers[lost].process.kill()
        wait_for(lambda server=server: not is_running(server), "the server to die with its launcher", 60)
        shutil.rmtree(directory / f"disk-{lost}")
        (directory / "hold-2").unlink(missing_ok=True)
        launchers[lost] = machines.host(hosts, lost)
        launchers[lost].expect(rf"server {lost + 1} at \S+ is rebuilt")
    (directory / "hold-4").unlink()
    assert [launcher.wait() for launcher in launchers] == [0, 0, 0]
    assert all(final(3) in launcher.output for launcher in launchers)


@pytest.mark.rotating(2, among="launchers")
@pytest.mark.timeout(240)
def test_servers_stay_up_for_final_save_after_sigterm(machines):
    """All launchers and servers receive SIGTERM. A worker can still save, and the next launch resumes at step 3."""
    hosts, hold = machines.hosts(2), machines.directory / "hold-3"
    hold.touch()
    launchers = [machines.host(hosts, rank, *["save"] * rank, flags=("--grace", 100)) for rank in range(2)]
    for launcher in launchers:
        launcher.expect("step 3")
    for launcher in launchers:  # as Slurm does; only rank 1 saves, and it needs both servers
        launcher.process.terminate()
        os.kill(int(launcher.expect(r"server \d at \S+, process (\d+)")), signal.SIGTERM)
    assert [launcher.wait() for launcher in launchers] == [143, 143]
    assert "[1] saved" in launchers[1].output
    assert not any("restart 1 of" in launcher.output for launcher in launchers)

    hold.unlink()
    launchers = [machines.host(hosts, rank) for rank in range(2)]
    assert [launcher.wait() for launcher in launchers] == [0, 0]
    assert all(final(2) in launcher.output and "step 2" not in launcher.output for launcher in launchers)


def test_a_host_that_never_starts_is_named(machines):
    """Only one of two hosts starts. After the join timeout, it exits with 69 and names the missing host."""
    hosts = machines.hosts(2)
    launcher = machines.host(hosts, 0, flags=("--join-timeout", 1))
    assert launcher.wait() == 69
    assert f"node rank 1 at {hosts.split(',')[1]}: its launcher has not started" in launcher.output


def test_launchers_that_conflict_are_rejected_and_the_job_continues(machines, job):
    """Launchers with a duplicate node rank or a different job size exit with an error. A valid one can still join."""
    first = machines.launch(*job, "--nnodes", 3, "--node-rank", 0, "-n", 2, *WAITS)
    first.expect(r"\[1\] rank 1/6 1 0/3")
    twin = machines.launch(*job, "--nnodes", 3, "--node-rank", 0, "-n", 2, *WAITS)
    nodes = machines.launch(*job, "--nnodes", 4, "--node-rank", 3, "-n", 2, *WAITS)
    workers = machines.launch(*job, "--nnodes", 3, "--node-rank", 1, "-n", 1, *WAITS)
    assert [launcher.wait() for launcher in (twin, nodes, workers)] == [3, 2, 2]
    other = f"{HOST} (process {first.process.pid})"
    assert f"is in use by the launcher on {other}" in twin.output
    assert f"has --nnodes 4 -n 2, but node rank 0 on {other} has --nnodes 3 -n 2" in nodes.output
    assert "has --nnodes 3 -n 1, but node rank " in workers.output
    assert not any("] rank" in launcher.output for launcher in (twin, nodes, workers))

    first.expect("waiting for node rank 2: its launcher has not started")
    slurm = {"SLURM_STEP_NUM_NODES": "3", "SLURM_STEP_NUM_TASKS": "3", "SLURM_NODEID": "2"}
    late = machines.launch(*job, "--nproc-per-node", 2, *WAITS, **slurm)
    late.expect(r"\[5\] rank 5/6 1 2/3")
    first.expect(f"node rank 2 has joined from {HOST}")
    late.process.terminate()
    first.expect(rf"node rank 2 on {HOST} \(process {late.process.pid}\) has left")
    assert "restart 1" not in first.output


def test_watchdog_dumps_stack_and_restarts_only_hung_rank(machines, job):
    """Rank 1 of three hangs at step 2. The output shows where it hung, and the job finishes with the correct result."""
    launcher = machines.launch(*job, "-n", 3, "--watchdog", 5, "--", sys.executable, "train.py", "hang", MODEL="hung")
    assert launcher.wait() == 0
    assert launcher.output.count(final(3)) == 3
    before, _, after = launcher.output.partition("rank 1 was killed by SIGABRT")
    assert f"watchdog: rank 1 on {HOST} hangs: step 2 of 'hung' has waited for this rank" in before
    assert re.search(r'\[1\]   File ".*train.py", line \d+ in stuck_in_the_data_loader', before)
    assert not re.search(r"rank [02] was killed", before + after)
