"""Today's client resumes the jobs of 09949b0c exactly."""

from __future__ import annotations

import os
import subprocess
import sys
from pathlib import Path

import pytest

from paramserver.lab.cluster import Cluster
from tests.adapters.frameworks.grammar import cases, jobs, stored_by_release
from tests.compat.archives import UNPACKED, environment_of

ROOT = Path(__file__).parents[3]

pytestmark = pytest.mark.filterwarnings("ignore::UserWarning", "ignore::FutureWarning")


def released_environment(commit):
    """A process with these variables imports the release, and today's helpers of the tests."""
    older = environment_of(commit)
    return os.environ | older | {"PYTHONPATH": f"{older['PYTHONPATH']}{os.pathsep}{ROOT}"}


@pytest.mark.timeout(300)
def test_runs_and_tracked_loaders_of_the_release_continue_within_their_epoch(monkeypatch, caplog):
    monkeypatch.setenv("PARAMSERVER_RESUME", "1")  # `track()` would notice the other command line.
    environment = released_environment("09949b0c")
    with Cluster(1) as cluster:
        servers = cluster.endpoints
        subprocess.run([sys.executable, stored_by_release.__file__, servers], env=environment, check=True)
        for crash in stored_by_release.TRACKED_FAILURES:
            expected = stored_by_release.with_track(f"expected-{crash}", servers)
            assert stored_by_release.with_track(f"tracked-{crash}", servers) == expected
        monkeypatch.undo()
        for at, case in enumerate(stored_by_release.CASES):
            job = jobs.FRAMEWORKS[case.framework]
            assert job(case, stored_by_release.options(at, servers))[0] == job(case, None)[0], case
            assert f"'released-{at}' resumes at step {case.every}" in caplog.text


HOME_MADE = """
import sys
from paramserver.worker.adapters.pytorch.run import api
from tests.adapters.frameworks.grammar import cases, jobs

assert api.__file__.startswith(sys.argv[1]), "this is not the released client"
for form in sys.argv[3:]:
    options = {"name": form.replace(" ", "-"), "servers": sys.argv[2], "every": 5}
    with cases.patient():
        jobs.with_pytorch(cases.Case(carries=form), options, crash=6)
"""


def test_home_made_objects_that_0_6_0_has_stored_continue_exactly(caplog):
    environment = released_environment("bf8fb775")
    forms = "one file", "later generators"
    with Cluster(1) as cluster:
        subprocess.run(
            [sys.executable, "-c", HOME_MADE, UNPACKED, cluster.endpoints, *forms], env=environment, check=True
        )
        for form in forms:
            case, options = cases.Case(carries=form), {"name": form.replace(" ", "-"), "servers": cluster.endpoints}
            assert jobs.with_pytorch(case, options) == (jobs.with_pytorch(case, None)[0], 5)
    assert [one.getMessage().partition("' ")[2] for one in caplog.records] == ["resumes at step 5"] * 2
