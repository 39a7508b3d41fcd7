"""Jobs that failed under the client of 09949b0c resume exactly under today's client."""

from __future__ import annotations

import os
import subprocess
import sys
import tarfile
from pathlib import Path

import pytest

from paramserver.lab.cluster import Cluster
from tests.adapters.frameworks.grammar import jobs, stored_by_release

ROOT = Path(__file__).parents[3]

pytestmark = pytest.mark.filterwarnings("ignore::UserWarning", "ignore::FutureWarning")


@pytest.mark.timeout(300)
def test_runs_and_tracked_loaders_of_the_release_continue_within_their_epoch(tmp_path, monkeypatch, caplog):
    with tarfile.open(ROOT / "tests/compat/release-09949b0c.tar.xz") as stored:
        stored.extractall(tmp_path, filter="data")
    monkeypatch.setenv("PARAMSERVER_RESUME", "1")  # `track()` would notice the other command line.
    environment = os.environ | {"PYTHONPATH": f"{tmp_path}{os.pathsep}{ROOT}", "PYTHONSAFEPATH": "1"}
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
