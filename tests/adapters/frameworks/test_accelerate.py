"""Runs the Accelerate recipe of the guide on two ranks, with and without a worker that is killed.

This file is also the workers' script.
"""

from __future__ import annotations

import os
import re
import signal
import sys
from pathlib import Path
from typing import Any

import pytest
import torch
from safetensors.torch import load_file

import paramserver
from paramserver.errors import FailedPrecondition
from paramserver.processes.child import Child
from tests.adapters.forked.python import python

ROOT = Path(__file__).parents[3]
KILLED_AT = 6
"""A step in the middle of the second epoch."""


def recipe() -> str:
    blocks = re.findall(r"```python\n(.*?)```", (ROOT / "docs/guide/transformers.md").read_text(), re.DOTALL)
    (found,) = (block for block in blocks if "Accelerator()" in block)
    return found


def work(directory: Path) -> None:
    os.chdir(directory)
    rank = int(os.environ["RANK"])
    dies = rank == 1 and os.environ["TORCHELASTIC_RESTART_COUNT"] == "0"

    def after_step(optimizer: Any) -> None:
        if dies and optimizer.model.step == KILLED_AT:
            os.kill(os.getpid(), signal.SIGKILL)

    killed = recipe().replace("optimizer.step()", "optimizer.step(); after_step(optimizer)")
    exec(killed, {"after_step": after_step})
    intact: dict[str, Any] = {}
    exec(recipe().replace('"accelerate"', '"intact"').replace('"result"', '"intact"'), intact)

    accelerator, net = intact["accelerator"], intact["net"]
    torch.testing.assert_close(intact["errors"], net(intact["inputs"][64:]) - intact["targets"][64:])
    torch.distributed.init_process_group("paramserver")
    assert (accelerator.num_processes, accelerator.is_main_process) == (2, rank == 0)
    own = torch.tensor([rank + 1.0])
    assert accelerator.gather({"own": own})["own"].tolist() == [1, 2]
    assert (accelerator.reduce(own, "sum").item(), accelerator.reduce(own, "mean").item()) == (3, 1.5)
    assert accelerator.gather_for_metrics([f"rank {rank}"]) == ["rank 0", "rank 1"]
    paramserver.connect().close()  # the backend leaves the launcher's session file to the script
    with accelerator.main_process_first():
        assert Path("first").exists() == (rank == 1)
        Path("first").touch()
    with pytest.raises(FailedPrecondition, match="DistributedDataParallel is not supported"):
        accelerator.prepare(torch.nn.Linear(2, 2))


@pytest.mark.timeout(600)
def test_the_recipe_resumes_exactly_and_its_metrics_are_global(tmp_path: Path) -> None:
    """Rank 1 is killed in the second epoch. The printed metrics and saved weights equal those of a fault-free run."""
    command = [sys.executable, "-m", "paramserver", "launch", "-n", "2", "--local-servers", str(tmp_path / "servers")]
    command += ["--", python(), __file__, str(tmp_path)]
    job = Child("job", command, tmp_path / "job.log", environment={"PYTHONPATH": str(ROOT), "OMP_NUM_THREADS": "1"})
    job.start()
    try:
        assert job.wait(500) == 0, job.output()
    finally:
        job.terminate()
    assert "rank 1 was killed by SIGKILL" in job.output()
    assert "restart 2 of" not in job.output()
    assert "identical gradients" not in job.output()
    metrics = re.findall(r"^\[0\] ((?:loss|validation) .*)", job.output(), re.MULTILINE)
    assert len(metrics) == 30
    assert metrics[:15] == metrics[15:]
    resumed, intact = (load_file(tmp_path / name / "model.safetensors") for name in ("result", "intact"))
    torch.testing.assert_close(resumed, intact, rtol=0, atol=0)
    assert (resumed["2.weight"] @ resumed["0.weight"]).mean() > 0.25, "training moves this from about 0 toward 1"


if __name__ == "__main__":
    work(Path(sys.argv[1]))
