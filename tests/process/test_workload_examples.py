"""The workload examples under the launcher, each with a server killed after its first line of progress."""

import os
import re
import shutil
import signal
import sys
from pathlib import Path

import pytest

from benchmarks import gallery
from paramserver.lab.cluster import Cluster, wait_for
from tests.process.small import SMALL

EXAMPLES = Path(__file__).parents[2] / "examples"
PATIENT_S = 240
pytestmark = pytest.mark.timeout(2 * PATIENT_S + 60)


@pytest.fixture(scope="module")
def cluster():
    with Cluster(3, options=SMALL) as running:
        yield running


@pytest.fixture
def run(cluster, tmp_path):
    def run(name, workers, progress, *arguments, kill_worker=False):
        """Return the named numbers of the result, and the output."""
        script = shutil.copy(next(EXAMPLES.glob(f"*/{name}.py")), tmp_path)
        command = [sys.executable, "-m", "paramserver", "launch", "-n", str(workers), "--servers", cluster.endpoints]
        command += ["--", "env", "-C", str(tmp_path), sys.executable, script, *arguments]
        job = cluster.start_child(name, command, {"PYTHONPATH": str(EXAMPLES.parent), "OMP_NUM_THREADS": "1"})
        wait_for(lambda: progress in job.output() or not job.running, f"progress of {name}", PATIENT_S)
        if kill_worker:
            os.kill(int(re.search(r"processes (\d+)", job.output())[1]), signal.SIGKILL)
        cluster.kill(victim := cluster.leader_of(1))
        wait_for(lambda: not job.running, f"the end of {name}", PATIENT_S)
        cluster.restart(victim)
        assert job.code == 0, job.output()
        assert not kill_worker or "restart 1 of" in job.output()
        (result,) = re.findall("result:.*", job.output())
        return {what: float(value) for what, value in re.findall(r"(\w[a-z ]+) (-?[\d.]+)", result)}, job.output()

    return run


def test_the_gallery_lists_every_example():
    assert set(gallery.BY_NAME) == {path.stem for path in EXAMPLES.glob("*/*.py")}


@pytest.mark.rotating(2, among="examples with kills")
def test_federated_clients_learn_all_digits(run):
    """The first rounds do not need rank 0, so its first line of progress may be that of a later round."""
    result, _ = run("federated", 4, ": accuracy", "--rounds", "30", "--server", "adam", kill_worker=True)
    assert result["federated"] > 85


@pytest.mark.rotating(2, among="examples with kills")
def test_the_ensemble_beats_its_members(run):
    result, _ = run("ensemble", 3, "step 0/", "--steps", "80", kill_worker=True)
    assert min(result["voting"], result["weighted"], result["stacking"]) >= result["members"] > 85


@pytest.mark.long
def test_maddpg_beats_a_random_policy(run, tmp_path):
    result, _ = run("maddpg", 2, "step 0/", "--steps", "500", kill_worker=True)
    assert result["return"] > result["random policy"] + 4
    assert (tmp_path / "maddpg.png").read_bytes().startswith(b"\x89PNG")


@pytest.mark.rotating(2, among="examples with kills")
def test_map_reduce_counts_every_line_once(run):
    result, output = run("mapreduce_stats", 3, "step 1/")
    assert (result["lines"], result["differences from one process"]) == (80_000, 0)
    assert "killing this worker" in output
