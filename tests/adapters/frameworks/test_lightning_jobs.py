"""A Lightning script with two worker processes, under torchrun and `paramserver launch`."""

from __future__ import annotations

import sys
from pathlib import Path

import pytest
import torch

from paramserver.lab.cluster import Cluster
from paramserver.processes.child import Child
from tests.adapters.forked.python import python
from tests.sampling import sample

ROOT = Path(__file__).parents[3]
JOB = str(Path(__file__).with_name("lightning_job.py"))
TIMEOUT_S = 600.0

pytestmark = pytest.mark.timeout(2 * TIMEOUT_S)

WITHOUT_STRATEGY = """
import lightning, torch, paramserver.torch

class Module(lightning.LightningModule):
    def __init__(self):
        super().__init__()
        self.net = torch.nn.Linear(4, 1)

    def training_step(self, batch, index):
        return (self.net(batch) - 1).square().mean()

    def configure_optimizers(self):
        return paramserver.torch.DistributedOptimizer(paramserver.adamw(1e-2), self.named_parameters(), name="plain")

lightning.seed_everything(0)
trainer = lightning.Trainer(max_steps=12, accelerator="cpu", logger=False, enable_checkpointing=False)
trainer.fit(Module(), torch.utils.data.DataLoader(torch.randn(64, 4), batch_size=2, shuffle=True))
"""


@pytest.fixture(scope="module")
def servers():
    with Cluster(1) as cluster:
        yield cluster.endpoints


def run(servers, directory, args, kills=""):
    environment = {"PARAMSERVER_SERVERS": servers, "PYTHONPATH": str(ROOT), "KILLS": kills}
    environment |= {"GLOO_SOCKET_IFNAME": "lo", "OMP_NUM_THREADS": "1"}
    program = python() if args[0] == "torch.distributed.run" else sys.executable
    job = Child("job", [program, "-m", *map(str, args)], directory / "job.log", environment=environment)
    job.start()
    try:
        assert job.wait(TIMEOUT_S) == 0, job.output()[-6000:]
    finally:
        job.terminate()
    return job.output()


def launch(restarts, warm=False):
    program = sys.executable if warm else python()
    return ["paramserver", "launch", "-n", 2, "--max-restarts", restarts, "--", program]


def results(directory):
    return [torch.load(directory / f"result{rank}.pt") for rank in range(2)]


@pytest.fixture(scope="module")
def reference(servers, tmp_path_factory):
    """The directory of two runs without faults under torchrun: one with our strategy and one with DDP."""
    directory = tmp_path_factory.mktemp("torchrun")
    args = ["torch.distributed.run", "--nnodes", 1, "--nproc-per-node", 2, "--local-addr", "127.0.0.1"]
    args += ["--rdzv-backend", "c10d", "--rdzv-endpoint", "127.0.0.1:0"]
    output = run(servers, directory, [*args, JOB, directory, "servers", "ddp"])
    assert "identical gradients" not in output
    assert "repeats a call" not in output
    return directory


def test_results_match_ddp(reference):
    """Each rank sees the same samples as under DDP, and gets matching weights, metrics and best checkpoint."""
    for ours, ddp in zip(results(reference / "servers"), results(reference / "ddp"), strict=True):
        assert ours["step"] == 12, "EarlyStopping ends the run after four epochs"
        for key in ("seen", "step", "best", "predicted"):
            assert ours[key] == ddp[key], key
        for key in ("weights", "history", "test", "validate"):
            torch.testing.assert_close(ours[key], ddp[key], rtol=1e-4, atol=1e-5)


def test_ranks_take_different_samples(reference):
    first, second = (result["seen"][:20] for result in results(reference / "servers"))
    assert sorted(first + second) == list(range(40))


@pytest.mark.parametrize("warm", sample([False, True], 1))
@pytest.mark.rotating(1, among="killed trainers")
def test_killed_workers_resume_with_bit_identical_results(servers, reference, tmp_path, warm):
    """A worker is killed during training, validation and testing. The weights and metrics equal a fault-free run."""
    kills = [
        "on_after_backward:1:4",  # within an epoch, with accumulated gradients
        "on_validation_batch_end:0:6",  # at the end of an epoch, while the other rank waits in a collective call
        "on_test_batch_end:1:12",  # after fit(), with SIGTERM, which Lightning handles
    ]
    run(servers, tmp_path, [*launch(len(kills), warm), JOB, tmp_path, "killed"], " ".join(kills))
    assert all((tmp_path / "killed" / point).exists() for point in kills)
    for killed, expected in zip(results(tmp_path / "killed"), results(reference / "servers"), strict=True):
        torch.testing.assert_close(killed["weights"], expected["weights"], rtol=0, atol=0)
        for key in ("history", "step", "best", "test", "validate", "predicted"):
            assert killed[key] == expected[key], key
    assert len(list(tmp_path.glob("killed/lightning_logs/*/checkpoints/*"))) == 1


@pytest.mark.long  # test_torch_recipe.py checks this warning in CI.
def test_a_script_without_the_strategy_is_warned_about_identical_batches(servers, tmp_path):
    (tmp_path / "plain.py").write_text(WITHOUT_STRATEGY)
    output = run(servers, tmp_path, [*launch(0), tmp_path / "plain.py"])
    assert "identical gradients" in output
    assert "ParamServerStrategy" in output
