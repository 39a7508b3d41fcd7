"""The installed package, outside the source tree: the demo and warm restarts work in this environment's Python."""

from __future__ import annotations

import os
import signal
import subprocess
import sys

import pytest

from tests.unit.cli.launchers import NO_SERVERS, Launcher

pytestmark = pytest.mark.timeout(600)


def test_the_demo_passes(tmp_path):
    environment = os.environ | {"PYTHONPATH": ""}
    result = subprocess.run(["paramserver", "demo"], cwd=tmp_path, env=environment, capture_output=True, text=True)
    assert result.returncode == 0, result.stdout + result.stderr


def test_a_pytorch_worker_restarts_warm(tmp_path):
    """A worker that imports `paramserver.torch` is killed once its standby is ready. The launcher reports a warm
    restart and no preload failure.
    """
    (tmp_path / "train.py").write_text(
        "import os, signal, paramserver.torch\nprint('pid', os.getpid())\nsignal.pause()"
    )
    with Launcher(tmp_path, *NO_SERVERS, "--", sys.executable, "train.py", PYTHONPATH="") as launcher:
        launcher.expect("has a standby")
        os.kill(int(launcher.expect(r"pid (\d+)")), signal.SIGKILL)
        launcher.expect(r"pid \d+", 2)
    assert "(warm)" in launcher.output
    assert "cannot preload" not in launcher.output
