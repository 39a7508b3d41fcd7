"""deploy/slurm/train.sbatch on a real Slurm cluster, whose four nodes are loopback addresses."""

from __future__ import annotations

import json
import os
import re
import sys
from collections.abc import Iterator
from pathlib import Path

import pytest

from paramserver.lab.cluster import wait_for
from tests.adapters.deploy.daemons import DEPLOY, Daemons, daemons
from tests.adapters.deploy.runs import HeldRun

pytestmark = pytest.mark.timeout(300)

NODES = (1, 2, 3, 4)
CONFIGURATION = """\
ClusterName=test
SlurmctldHost={host}(127.0.0.1)
SlurmUser=root
# A requeued job waits until its old credentials have expired, which takes two minutes by default.
AuthInfo=socket={directory}/munge.socket,cred_expire=20
SchedulerParameters=sched_interval=2
StateSaveLocation={directory}/state
SlurmdSpoolDir={directory}/spool-%n
SlurmctldPidFile={directory}/slurmctld.pid
SlurmdPidFile={directory}/slurmd-%n.pid
SlurmdParameters=config_overrides
ProctrackType=proctrack/linuxproc
TaskPlugin=task/none
SelectType=select/cons_tres
SelectTypeParameters=CR_CPU
MpiDefault=none
MailProg=/bin/true
MessageTimeout=60
PreemptType=preempt/partition_prio
PreemptMode=REQUEUE
PartitionName=all Nodes=ALL Default=YES State=UP GraceTime=15
PartitionName=urgent Nodes=ALL State=UP PriorityTier=2
"""
SETTINGS = {
    "PARAMSERVER_SEGMENT_BYTES": str(4 << 20),
    "PARAMSERVER_ELECTION_TIMEOUT_MS": "3000",
    "PARAMSERVER_HEARTBEAT_MS": "200",
    # Slurm 22.05 and 23.02 need this to pass the job's --cpus-per-task on to srun, as all other versions do.
    "SRUN_CPUS_PER_TASK": "8",
}


@pytest.fixture(scope="module")
def slurm() -> Iterator[Daemons]:
    with daemons() as running:
        directory = running.directory
        text = CONFIGURATION.format(host=os.uname().nodename.partition(".")[0], directory=directory)
        text += "".join(f"NodeName=n{node} NodeAddr=127.0.0.{node} Port={17000 + node} CPUs=8\n" for node in NODES)
        (directory / "slurm.conf").write_text(text)
        (directory / "munge.key").write_bytes(os.urandom(128))
        running.environment["SLURM_CONF"] = str(directory / "slurm.conf")
        files = [f"--{kind}-file={directory}/munge.{kind}" for kind in ("key", "pid", "seed")]
        running.start("munged", "munged", "--foreground", "--force", f"--socket={directory}/munge.socket", *files)
        wait_for((directory / "munge.socket").exists, "munged to listen", 60)
        running.start("slurmctld", "slurmctld", "-D")
        for node in NODES:
            (directory / f"spool-n{node}").mkdir()
            running.start(f"slurmd-{node}", "slurmd", "-D", "-N", f"n{node}")
        idle = f"{len(NODES)} idle\n"
        wait_for(lambda: running.attempt("sinfo", "-h", "-o", "%D %t").stdout == idle, "idle nodes", 120, 0.5)
        yield running


class Job:
    def __init__(self, slurm: Daemons, data: Path, *command: str, nodes: str = "n[1-3]", **environment: str) -> None:
        self._slurm, self._data = slurm, data
        flags = ("--parsable", f"--nodelist={nodes}")
        script = str(DEPLOY / "slurm" / "train.sbatch")
        self.id = slurm.run("sbatch", *flags, script, *command, DATA=str(data), **SETTINGS, **environment).strip()

    def output(self) -> str:
        path = self._slurm.directory / f"slurm-{self.id}.out"
        return path.read_text() if path.exists() else ""

    def await_state(self, state: str) -> None:
        try:
            wait_for(
                lambda: self._slurm.run("squeue", "-h", "-j", self.id, "-o", "%T").strip() == state, state, 120, 0.5
            )
        finally:
            print(self._slurm.run("squeue", "-o", "%i %T %r"))  # A failure then shows Slurm's reason.

    def ended(self) -> str:
        """Wait for the end, and return the final state."""

        def state() -> str | None:
            job_state = self._slurm.run("squeue", "-h", "--states=all", "-j", self.id, "-o", "%T").strip()
            return None if job_state in ("", "PENDING", "CONFIGURING", "RUNNING", "COMPLETING") else job_state

        return wait_for(state, "the job to end", 240, 0.5)

    def assert_clean_stop(self) -> None:
        logs = [(self._data / f"server-{node}.log").read_text() for node in (1, 2, 3)]
        assert all(log.endswith("INFO paramserver: stopped\n") for log in logs), (self.output(), logs)


def test_default_job_starts_six_workers_with_local_ranks(slurm: Daemons, tmp_path: Path) -> None:
    """Three nodes run two workers each, with correct global and local ranks. The servers then stop cleanly."""
    report = "echo worker $SLURMD_NODENAME $RANK/$WORLD_SIZE $LOCAL_RANK/$LOCAL_WORLD_SIZE"
    job = Job(slurm, tmp_path, "sh", "-c", report)
    assert job.ended() == "COMPLETED", job.output()
    expected = [f"worker n{rank // 2 + 1} {rank}/6 {rank % 2}/2" for rank in range(6)]
    assert sorted(re.findall(r"^\[\d\] (worker .*)", job.output(), re.MULTILINE)) == expected
    job.assert_clean_stop()


def test_a_script_under_srun_knows_its_rank(slurm: Daemons) -> None:
    script = "import paramserver; print(f'{paramserver.rank()}/{paramserver.ranks()}')"
    assert sorted(slurm.run("srun", "--nodes=2", "--ntasks=3", sys.executable, "-c", script).split()) == [
        f"{rank}/3" for rank in range(3)
    ]


def test_a_cancelled_run_resumes_on_other_machines(slurm: Daemons, tmp_path: Path) -> None:
    """A job is cancelled after five steps. A second job on a different set of nodes resumes at step 5."""
    settings = {"WORKERS": "1", "PARAMSERVER_DURABILITY": "replicated"}
    first = Job(slurm, tmp_path, "sh", "-c", "paramserver worker --steps 5 && echo paused && sleep 600", **settings)
    wait_for(lambda: first.output().count("] paused") == 3, "five steps", 240, 0.5)
    slurm.run("scancel", first.id)
    assert first.ended() == "CANCELLED"
    first.assert_clean_stop()

    second = Job(slurm, tmp_path, "paramserver", "worker", "--steps", "10", "--json", nodes="n[2-4]", **settings)
    assert second.ended() == "COMPLETED", second.output()
    results = [json.loads(line) for line in re.findall(r"^\[\d\] (\{.*)", second.output(), re.MULTILINE)]
    assert [result["first_step"] for result in results] == [5] * 3, results
    second.assert_clean_stop()


def test_a_warning_does_not_disturb_workers_that_restart_alone(slurm: Daemons, tmp_path: Path) -> None:
    command = f"echo waiting; until [ -e {tmp_path}/end ]; do sleep 0.2; done"
    job = Job(slurm, tmp_path, "sh", "-c", command, "--restart-together", WORKERS="1")
    wait_for(lambda: job.output().count("] waiting") == 3, "the workers", 240, 0.5)
    slurm.run("scancel", "--batch", "--signal=USR1", job.id)
    (tmp_path / "end").touch()
    assert (job.ended(), "SIGUSR1" in job.output()) == ("COMPLETED", False), job.output()


@pytest.mark.timeout(900)
def test_a_run_continues_after_a_warning_a_requeue_a_preemption_and_a_kill(slurm: Daemons, tmp_path: Path) -> None:
    """Every allocation is shorter than the interval between versions. The result is bit-identical."""
    run = HeldRun(tmp_path, holds=(4, 7, 10, 33))
    command = "--restart-together", "--", *run.command
    job = Job(slurm, tmp_path / "data", *command, WORKERS="1")

    run.await_hold(4, job.output)
    slurm.run("scontrol", "update", f"JobId={job.id}", "TimeLimit=5")  # Slurm now sends the warning.
    run.await_hold(7, job.output)
    assert "received SIGUSR1; step 4 is stored" in job.output()
    slurm.run("scontrol", "update", f"JobId={job.id}", "TimeLimit=60")

    def start_again(step: int) -> None:
        """Wait until Slurm has requeued the job and has started it again."""
        job.await_state("PENDING")
        assert f"received SIGTERM; step {step} is stored" in job.output()
        job.await_state("RUNNING")

    slurm.run("scontrol", "requeue", job.id)
    start_again(7)

    run.await_hold(10, job.output)
    slurm.run("sbatch", "--partition=urgent", "--nodelist=n1", "--cpus-per-task=8", "--wrap=true")
    start_again(10)

    stored = run.await_hold(33, job.output)
    assert run.starts(job.output()) == [0, 7, 10]
    assert stored >= (10 + 33) / 2
    (step,) = re.findall(r"^\d+\.\d+$", slurm.run("squeue", "-h", "--steps", "-j", job.id, "-o", "%i"), re.MULTILINE)
    slurm.run("scancel", "--signal=KILL", step)
    assert job.ended() == "FAILED"

    run.release(33)
    last = Job(slurm, tmp_path / "data", *command, nodes="n[2-4]", WORKERS="1")
    assert last.ended() == "COMPLETED", last.output()
    assert run.starts(last.output()) == [stored]
    run.assert_bit_identical(last.output())
    assert list((tmp_path / "data" / "runs").iterdir())


def test_failed_launcher_fails_the_job(slurm: Daemons, tmp_path: Path) -> None:
    job = Job(slurm, tmp_path, "sh", "-c", "[ $RANK != 1 ] && sleep 600", WORKERS="1")
    assert job.ended() == "FAILED", job.output()


def test_more_workers_than_cpus_are_rejected(slurm: Daemons, tmp_path: Path) -> None:
    job = Job(slurm, tmp_path, "true", WORKERS="9")
    assert (job.ended(), "--cpus-per-task=9 or more" in job.output()) == ("FAILED", True)
