"""The commands with CuPy workers: the demo and `check-gpu`."""

import json
import os
import re
import subprocess
import sys

import cupy
import pytest

from paramserver.cli import main
from paramserver.lab import cupy_check
from paramserver.processes.child import tied
from paramserver.worker.device import caller, installation

pytestmark = pytest.mark.cupy


@pytest.mark.timeout(400)
def test_cupy_workers_survive_kills_and_end_bit_identical(tmp_path):
    """Two CuPy workers train through three servers. A leader and a worker are killed."""
    flags = ["--steps", "60", "--margin", "5", "--accuracy-min", "0.8", "--json", "--folder", str(tmp_path / "demo")]
    command = [sys.executable, "-m", "paramserver", "demo", "--device", "cupy", *flags]
    done = subprocess.run(tied(command), capture_output=True, text=True)
    assert done.returncode == 0, done.stderr
    result = json.loads(done.stdout.splitlines()[-1])
    assert [fault["kind"] for fault in result["faults"]] == ["kill_leader", "kill_worker"]
    assert (result["bit_identical"], result["lost"], result["duplicated"]) == (True, 0, 0)
    logs = "".join(path.read_text() for path in (tmp_path / "demo").rglob("worker*.log"))
    assert re.findall(r"computing gradients with (\w+)", logs) == ["cupy"] * 5


@pytest.mark.parametrize("command", ["demo --device cupy", "check-gpu"])
def test_a_command_explains_that_no_gpu_is_visible(command):
    environment = os.environ | {"CUDA_VISIBLE_DEVICES": ""}
    line = [sys.executable, "-m", "paramserver", *command.split()]
    done = subprocess.run(line, env=environment, capture_output=True, text=True)
    assert done.returncode == (1 if command == "check-gpu" else 2)
    assert "CUDA_VISIBLE_DEVICES" in done.stderr
    assert "Traceback" not in done.stderr


@pytest.fixture
def without_pytorch(monkeypatch):
    monkeypatch.setitem(sys.modules, "torch", None)


@pytest.mark.usefixtures("without_pytorch")
def test_check_gpu_passes_with_only_cupy(capsys):
    last = cupy.cuda.runtime.getDeviceCount() - 1
    assert main(["check-gpu", "--device", f"cuda:{last}", "--json"]) == 0
    result = json.loads(capsys.readouterr().out)
    assert (result["device"], result["cupy"], result["torch"]) == (f"cuda:{last}", cupy.__version__, None)
    assert list(result["cases"].values()) == [""] * 4


@pytest.mark.softgpu
@pytest.mark.usefixtures("without_pytorch")
def test_check_gpu_detects_a_missing_wait(capsys, monkeypatch, race_log):
    monkeypatch.setattr(caller, "order", lambda first, then: None)
    assert main(["check-gpu"]) == 1
    output = capsys.readouterr().out
    assert output.startswith(f"cuda:0 (Software device), CuPy {cupy.__version__}\n")
    assert "CuPy, another stream: failed: " in output
    cupy.cuda.Device().synchronize()
    race_log.write_text("")


@pytest.mark.usefixtures("without_pytorch")
def test_check_gpu_reports_mixed_cuda_versions(capsys, monkeypatch):
    """CuPy's package has another version than the compiler that it really loads."""
    loaded = cupy.cuda.nvrtc.getVersion()[0]
    built = 13 if loaded == 12 else 12
    monkeypatch.setattr(installation, "installed", lambda: installation.Installation(cupy=(f"cupy-cuda{built}x",)))
    monkeypatch.setattr(cupy_check, "CASES", ())
    assert main(["check-gpu"]) == 1
    expected = f"CUDA versions: failed: CuPy uses CUDA {built}, CuPy's compiler (NVRTC) uses CUDA {loaded}; remove"
    assert expected in capsys.readouterr().out
