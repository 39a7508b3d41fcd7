"""Jobs under the launcher are killed, and resume from local copies or from files. Results equal plain PyTorch's."""

from __future__ import annotations

import contextlib
import json
import sys
from pathlib import Path

import pytest

from paramserver.lab import hosts as lab
from paramserver.lab.cluster import PARAMSERVER, Cluster, wait_for
from paramserver.processes.child import Child
from paramserver.torch import Versions
from tests.adapters.forked.python import python
from tests.sampling import sample

ENVIRONMENT = {"OMP_NUM_THREADS": "1", "PYTHONPATH": str(Path(__file__).parents[3])}


@pytest.fixture
def cluster():
    with Cluster(1) as one:
        yield one


@pytest.fixture
def launch(cluster, tmp_path):
    def start(flags, *arguments, warm=False):
        command = [*PARAMSERVER, "launch", "--restart-together", "--max-restarts", "9", *flags.split(), "--"]
        command += [sys.executable if warm else python(), "-m", "tests.adapters.torch.copies_job"]
        command += [str(tmp_path), *arguments]
        places = {"PARAMSERVER_SERVERS": cluster.endpoints, "PARAMSERVER_STORAGE": str(tmp_path / "store")}
        return cluster.start_child(f"launcher-{next(numbers)}", command, ENVIRONMENT | places)

    numbers = iter(range(9))
    return start


def finished(tmp_path, *launchers):
    """Check the result, and return the first step and the durable step of each start."""
    for launcher in launchers:
        assert launcher.wait(280) == 0, launcher.output()
        assert "did not store" not in launcher.output()
        assert "differs from the same step" not in launcher.output()
    for outcome in (json.loads(one.read_text()) for one in [tmp_path / "rank0", *tmp_path.glob("rank[1-9]")]):
        assert outcome["result"] == outcome["expected"]
    return [tuple(json.loads(line)) for line in (tmp_path / "starts0").read_text().splitlines()]


@pytest.mark.timeout(300)
def test_kills_during_an_upload_a_commit_and_a_deletion_leave_only_listed_files(tmp_path, launch, cluster):
    job = launch("-n 2", "ddp", "share written", "manifest written", "committed", "deleted")
    assert finished(tmp_path, job) == [(0, 0), (3, 2), (5, 2), (8, 8), (11, 11)]
    with Versions("job", servers=cluster.endpoints) as versions:
        assert [one.name for one in tmp_path.glob("store/*/[0-9]*")] == [one.path for one in versions.list()]


# A standby has already imported PyTorch, so it cannot add the simulated devices.
@pytest.mark.timeout(300)
@pytest.mark.parametrize(
    "warm", [pytest.param(False, marks=pytest.mark.cuda(only=True)), pytest.param(True, marks=pytest.mark.long)]
)
def test_a_restart_uses_a_local_copy_unless_it_is_torn_suspect_or_rolled_back(tmp_path, launch, warm):
    """One rank empties its slot, a restart fails in its first step, and the run is rolled back."""
    flags = "-n 2" if warm else "-n 2 --cold-restarts"
    job = launch(flags, "fsdp", "step", "slot emptied", "first step", "rolled back", warm=warm)
    assert finished(tmp_path, job) == [(0, 0), (3, 2), (5, 2), (2, 2), (2, 2)]


@pytest.mark.skipif(bool(lab.unavailable()), reason="needs network namespaces")
@pytest.mark.timeout(300)
@pytest.mark.parametrize("case", sample([("fsdp", 0), ("ddp", 2)], 1), ids=str)
def test_three_hosts_lose_one_and_resume_from_the_copies_on_the_others(tmp_path, case):
    """A worker is killed first. The host then takes its launcher, its server and its disk with it."""
    wrap, lost = case
    (secret := tmp_path / "secret").write_text("0123456789abcdef" * 4)
    secret.chmod(0o600)
    with lab.Hosts(3) as hosts, contextlib.ExitStack() as stack:

        def start(host, disk):
            command = [*PARAMSERVER, "launch", "--restart-together", "--cold-restarts", "--max-restarts", "9"]
            command += ["--hosts", ",".join(map(hosts.address, range(3))), "--node-rank", str(host)]
            command += ["--local-servers", str(tmp_path / disk), "--secret-file", str(secret), "--", python()]
            command += ["-m", "tests.adapters.torch.copies_job", str(tmp_path), wrap, "step", "host lost"]
            variables = ENVIRONMENT | {"PARAMSERVER_TEST_HOST": hosts._file(host)}
            launcher = Child(disk, hosts.command(host, command), tmp_path / f"{disk}.log", environment=variables)
            stack.callback(launcher.kill)
            launcher.start()
            return launcher

        launchers = [start(host, f"disk-{host}") for host in range(3)]
        wait_for(lambda: (tmp_path / "lose").exists() or not launchers[0].running, "the second start", 280)
        launchers[lost].kill()
        wait_for(lambda: "was killed, so its workers" in launchers[lost].output(), "the host to be down", 60)
        launchers[lost] = start(lost, "empty-disk")
        assert finished(tmp_path, *launchers) == [(0, 0), (3, 2), (5, 2)]


def test_one_process_continues_without_room_and_its_launcher_reports_an_unstored_end(tmp_path, launch):
    job = launch("--max-restarts 1", "", "no room", "final")
    assert job.wait(110) == 1
    assert job.output().count("has no memory for two local copies") == 2
    assert job.output().splitlines()[-1].endswith("did not store its final step, 15; its newest version is step 2")
