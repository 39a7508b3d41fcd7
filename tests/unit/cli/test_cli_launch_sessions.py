"""The launcher warns when several workers never connect, as an unmodified Trainer script does."""

from __future__ import annotations

import sys
from pathlib import Path

import pytest

from paramserver.cli.entry import run
from paramserver.lab.cluster import PARAMSERVER, Cluster

WARNING = "warning: ranks 0, 1 exited without using their session files"
CONNECTS = (
    "import os; from paramserver.worker.cluster.session import SessionFile; "
    "SessionFile.open(os.environ['PARAMSERVER_SESSION'], 'cafe')"
)


def launch(sessions: Path, workers: int, code: str) -> int:
    flags = ["-n", str(workers), "--servers", "127.0.0.1:7001", "--session-dir", str(sessions), "--max-restarts", "0"]
    return run(["launch", *flags, "--", sys.executable, "-c", code])


def test_only_a_job_that_does_not_use_its_sessions_is_reported(
    tmp_path: Path, capfd: pytest.CaptureFixture[str]
) -> None:
    """Four jobs reuse one session directory. The warning appears only for the two whose workers never open their
    session files.
    """
    for code, warns in (("pass", True), (CONNECTS, False), (CONNECTS, False), ("pass", True)):
        assert launch(tmp_path, 2, code) == 0
        assert (WARNING in capfd.readouterr().err) == warns


@pytest.mark.parametrize(("workers", "code"), [(1, 0), (2, 7)])
def test_a_single_worker_or_a_failed_job_is_not_reported(
    tmp_path: Path, capfd: pytest.CaptureFixture[str], workers: int, code: int
) -> None:
    assert launch(tmp_path, workers, f"raise SystemExit({code})") == code
    assert "session files" not in capfd.readouterr().err


def test_bundled_worker_uses_the_launchers_session_files(tmp_path: Path, capfd: pytest.CaptureFixture[str]) -> None:
    """The README's first job trains two ranks together, and warns about neither sessions nor preloading."""
    with Cluster(1) as cluster:
        flags = ["-n", "2", "--servers", cluster.endpoints, "--session-dir", str(tmp_path)]
        assert run(["launch", *flags, "--", *PARAMSERVER, "worker", "--steps", "2"]) == 0
    printed = capfd.readouterr().err
    assert WARNING not in printed
    assert "cannot preload" not in printed
