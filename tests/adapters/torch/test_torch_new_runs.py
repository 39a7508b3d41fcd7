"""A fold or a trial that reuses a name is rejected, and a restart is not. No network in this file is seeded."""

import subprocess

import numpy as np
import pytest
import torch
from torch.utils.data import DataLoader, Subset, SubsetRandomSampler, TensorDataset
from torchdata.stateful_dataloader import StatefulDataLoader

import paramserver
from paramserver.errors import FailedPrecondition
from paramserver.torch import DiLoCo, DistributedOptimizer
from paramserver.worker.adapters.pytorch.common.run_facts import data_digest
from tests.adapters.forked.python import python
from tests.adapters.new_process import new_process

DATA = TensorDataset(torch.arange(64.0).view(16, 4) / 64)


@pytest.fixture(scope="module")
def client(servers):
    with paramserver.connect(servers, timeout=100) as connected:
        yield connected


@pytest.fixture
def run(client, request):
    return {"servers": client, "name": f"new-{request.node.name}"}


def step(net, optimizer, x=DATA.tensors[0]):
    optimizer.zero_grad()
    net(x).square().mean().backward()
    optimizer.step()


def counted(run, lr=0.1, steps=2, net=None):
    net = net or torch.nn.Linear(4, 1)
    with DistributedOptimizer(torch.optim.SGD(net.parameters(), lr=lr), net, **run) as optimizer:
        for _ in optimizer.model.steps(steps):
            step(net, optimizer)
    return net


def plain(run, lr=0.1):
    net = torch.nn.Linear(4, 1)
    with DistributedOptimizer(torch.optim.SGD(net.parameters(), lr=lr), net, exact_resume=False, **run) as optimizer:
        step(net, optimizer)


def tracked(run, lr=0.1, epochs=1, fold=0):
    net = torch.nn.Linear(4, 1)
    loader = StatefulDataLoader(Subset(DATA, range(fold, 16, 2)), batch_size=4)
    with DistributedOptimizer(torch.optim.SGD(net.parameters(), lr=lr), net, **run) as optimizer:
        optimizer.track(loader=loader)
        for _ in optimizer.epochs(epochs):
            for (x,) in loader:
                step(net, optimizer, x)
        return optimizer.model.step


def rounds(run, lr=0.1, count=1):
    net = torch.nn.Linear(4, 1)
    inner = torch.optim.SGD(net.parameters(), lr=lr)
    with DiLoCo(net, inner, sync_every=2, **run) as diloco:
        for _ in diloco.steps(rounds=count):
            step(net, inner)


def plain_rounds(run, lr=0.1):
    net = torch.nn.Linear(4, 1)
    inner = torch.optim.SGD(net.parameters(), lr=lr)
    with DiLoCo(net, inner, sync_every=2, **run):
        for _ in range(2):
            step(net, inner)


LOOPS = [counted, plain, tracked, rounds, plain_rounds]


@pytest.mark.parametrize("loop", LOOPS)
@pytest.mark.rotating(2)
def test_a_second_fold_in_one_process_is_rejected(run, loop):
    loop(run)
    with pytest.raises(FailedPrecondition, match=r"this process has opened it before(.|\n)*name="):
        loop(run)


@pytest.mark.parametrize("loop", LOOPS)
@pytest.mark.rotating(2)
def test_a_trial_in_a_later_process_is_rejected_and_a_restart_is_not(run, loop, monkeypatch):
    """A new process with a different learning rate raises on every attempt. The original rate resumes the run."""
    new_process(monkeypatch)
    loop(run)
    for _ in range(2):  # a launcher restarts the rejected trial
        new_process(monkeypatch)
        with pytest.raises(FailedPrecondition, match=r"lr of parameter group 0 was 0\.1 and is now 0\.2"):
            loop(run, lr=0.2)
    new_process(monkeypatch)
    loop(run)


@pytest.mark.parametrize("loop", [counted, plain, tracked, rounds])
@pytest.mark.rotating(2)
def test_different_command_line_is_rejected_unless_resume_is_forced(run, loop, monkeypatch):
    """A run started with `--fold 0` is restarted with `--fold 1`. It raises, but resumes with PARAMSERVER_RESUME=1."""
    new_process(monkeypatch, "--fold", "0")
    loop(run)
    new_process(monkeypatch, "--fold", "1")
    with pytest.raises(FailedPrecondition, match="the command line differs"):
        loop(run)
    monkeypatch.setenv("PARAMSERVER_RESUME", "1")
    loop(run)


@pytest.mark.parametrize(("loop", "option"), [(counted, "steps"), (tracked, "epochs"), (rounds, "count")])
def test_a_run_is_extended_with_other_arguments_and_then_restarted(run, loop, option, monkeypatch):
    for length in (1, 2, 2):
        new_process(monkeypatch, "--length", str(length))
        loop(run, **{option: length})


def test_other_data_for_an_unfinished_run_is_accepted_only_from_a_restart(run, monkeypatch, caplog):
    """Changed data raises in the same process or with new arguments. A plain restart resumes with a warning."""
    new_process(monkeypatch)
    tracked(run)
    with pytest.raises(FailedPrecondition, match="the training data differs"):
        tracked(run, epochs=2, fold=1)
    new_process(monkeypatch, "--fold", "1")
    with pytest.raises(FailedPrecondition, match="the training data differs"):
        tracked(run, epochs=2, fold=1)
    new_process(monkeypatch)
    assert tracked(run, epochs=2, fold=1) == 4
    assert "resumes although the training data differs" in caplog.text


def test_a_module_that_has_the_weights_of_the_run_may_open_it_again(run):
    counted(run, net=counted(run))


def test_deleted_or_loaded_model_accepts_new_hyperparameters(run, client, tmp_path):
    """A script can use a different learning rate after its model is deleted, and again after the model is loaded
    from a checkpoint.
    """
    counted(run)
    client.save(run["name"], tmp_path / "run.npz")
    client.delete(run["name"])
    counted(run, lr=0.2)
    client.delete(run["name"])
    client.load(tmp_path / "run.npz")
    plain(run, lr=0.3)


class Files(torch.utils.data.Dataset):
    def __init__(self, paths):
        self.paths, self.reads = paths, 0

    def __len__(self):
        return len(self.paths)

    def __getitem__(self, index):
        raise AssertionError("the digest must not load a sample")


@pytest.mark.parametrize(
    "fold",
    [
        lambda k: Subset(DATA, np.delete(np.arange(16), k)),
        lambda k: DataLoader(DATA, sampler=SubsetRandomSampler([k, 5, 6])),
        lambda k: TensorDataset(DATA.tensors[0][k::2]),
        lambda k: Files([f"fold{k}/a.png", "b.png"]),
        lambda k: [{"x": 1.0, "labels": k}] * 4,
    ],
)
def test_data_digest_distinguishes_folds(fold):
    assert data_digest(fold(0)) == data_digest(fold(0)) != data_digest(fold(1))


SCRIPT = """
import sys, torch, paramserver.torch
net = torch.nn.Linear(4, 1)
sgd = torch.optim.SGD(net.parameters(), lr=0.1)
with paramserver.torch.DistributedOptimizer(sgd, net, name="real-folds", servers=sys.argv[1]) as optimizer:
    for _ in optimizer.model.steps(2):
        net(torch.ones(4)).sum().backward()
        optimizer.step()
print(net.weight.tolist())
"""


def test_real_process_resumes_its_own_fold_and_rejects_another(servers, tmp_path):
    """A script runs with folds 0, 0 and 1. The second run prints the same weights, and the third exits with 1."""
    (tmp_path / "train.py").write_text(SCRIPT)
    first, restart, other = (
        subprocess.run([python(), tmp_path / "train.py", servers, fold], capture_output=True, text=True)
        for fold in "001"
    )
    assert (first.returncode, restart.returncode, restart.stdout) == (0, 0, first.stdout), first.stderr + restart.stderr
    assert other.returncode == 1
    assert "the command line differs" in other.stderr
