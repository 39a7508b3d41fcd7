"""In the README, the GPU guide and the examples, each rank uses its own GPU and opens no other."""

import re
import subprocess
import sys
from pathlib import Path

import pytest

from paramserver.lab.cluster import Cluster
from paramserver.processes.child import tied
from tests.adapters.gpu import guide
from tests.sampling import rotating

pytestmark = [pytest.mark.cupy, pytest.mark.softgpu, pytest.mark.timeout(300)]

ROOT = Path(__file__).parents[3]
REPORT = """
import os
from tests.softgpu import control
print(f"rank {os.environ['LOCAL_RANK']} opened {control.contexts()}")
"""


def script_of(page):
    blocks = re.findall(r"```python\n(.*?)```", (ROOT / page).read_text(), re.DOTALL)
    (script,) = (one for one in blocks if "import cupy" in one)
    return re.sub(r"steps\(\d+\)", "steps(3)", script)


def example():
    """The example is for one worker, so each rank trains a model of its own."""
    text = (ROOT / "examples/custom_loops/embed_cupy.py").read_text()
    text = text.replace('"embed-cupy"', 'os.environ["LOCAL_RANK"]').replace("rank=0,", "rank=0, ranks=1,")
    return f"import os, sys\nsys.argv[1:] = os.environ['PARAMSERVER_SERVERS'], '3'\n{text}"


@pytest.mark.parametrize("source", ["README.md", *rotating(["docs/guide/gpus.md", "embed_cupy.py"], 1)])
def test_each_rank_uses_its_own_gpu(source, tmp_path):
    (tmp_path / "train.py").write_text((script_of(source) if source.endswith(".md") else example()) + REPORT)
    with Cluster(1) as cluster:
        launch = [sys.executable, "-m", "paramserver", "launch", "-n", "2", "--servers", cluster.endpoints]
        command = tied([*launch, "--", sys.executable, "train.py"])
        done = subprocess.run(command, cwd=tmp_path, stdout=subprocess.PIPE, stderr=subprocess.STDOUT, text=True)
    assert done.returncode == 0, done.stdout
    assert dict(re.findall(r"rank (\d) opened (\[.*?\])", done.stdout)) == {"0": "[0]", "1": "[1]"}


def test_each_loop_of_the_guide_can_replace_the_first(monkeypatch, capsys):
    """Each variant of the guide's script trains the bias to 1."""
    with Cluster(1) as cluster:
        monkeypatch.setenv("PARAMSERVER_SERVERS", cluster.endpoints)
        for number, script in enumerate(guide.scripts()):
            shorter = script.replace("steps(100)", "steps(20)").replace("sgd(0.1)", "sgd(0.5)")
            exec(shorter.replace("linear-", f"loop{number}-"), {})
            assert capsys.readouterr().out == "rank 0 on GPU 0: b is 1.00\n", script
