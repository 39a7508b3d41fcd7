"""State that all ranks share survives every kill, and is part of checkpoints and backups."""

from __future__ import annotations

import asyncio
import re
import threading
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path

import numpy as np
import pytest
import torch

import paramserver
from benchmarks.recipe.optimizers import Lion
from paramserver import errors
from paramserver.cli import entry
from paramserver.lab.cluster import Cluster
from paramserver.worker.api.model.shares import Shares
from paramserver.worker.checkpoint import shared_state
from paramserver.worker.checkpoint.blocks import BlockReader
from tests.adapters.forked.python import python
from tests.adapters.loop_warnings import loop_warnings
from tests.adapters.torch import own
from tests.adapters.torch.own import MUON, Average, Run, assert_same, reference
from tests.adapters.torch.ranks import Job, Net, step_once
from tests.unit.cli.launchers import ROOT, Launcher

PLACES = {
    "workers": {"make": MUON},
    "servers": {"make": lambda groups, lr: [torch.optim.AdamW(groups, lr=lr)], "max_grad_norm": 0.5},
}
STEPS = 6
everywhere = pytest.mark.parametrize("place", PLACES)


@pytest.fixture(scope="module")
def expected(servers):
    return {"workers": reference(MUON, STEPS), "servers": Run(servers, **PLACES["servers"]).train(STEPS)[0]}


@pytest.fixture(autouse=True)
def kills_during_uploads(monkeypatch):
    def start(self, *arguments):
        getattr(own.current, "reach", lambda _: None)("state" if ".state-" in self.model.name else "weights")
        original(self, *arguments)

    original = Shares.start
    monkeypatch.setattr(Shares, "start", start)
    monkeypatch.setattr(own, "current", threading.local())


@pytest.mark.parametrize(
    ("place", "marks", "ranks"),
    [
        ("workers", True, (1,)),
        ("workers", False, (0, 1)),
        ("servers", True, (0, 1)),
        pytest.param("servers", False, (1,), marks=pytest.mark.long),
    ],
)
@pytest.mark.each_value
def test_result_is_bit_identical_after_a_kill_at_every_stage(servers, expected, place, marks, ranks):
    """One or both ranks crash at each stage of a step and its uploads. The weights and the average are unchanged."""
    points = [(0, "stepped"), (1, "state"), (2, "begun"), (3, "averaged"), (4, "state"), (5, "stepped")]
    points += [(5, "weights")] if place == "workers" else []
    run = Run(servers, kills=[(rank, *point) for rank in ranks for point in points], **PLACES[place])
    run.marks = marks
    for actual in run.train(STEPS):
        assert_same(actual, expected[place])
    assert not run.kills


@pytest.mark.parametrize("marks", [True, False], ids=["steps()", "range()"])
@everywhere
@pytest.mark.each_value
def test_a_finished_run_is_extended_from_the_servers_or_a_checkpoint(servers, expected, tmp_path, place, marks):
    """A three-step run is extended to six steps, directly and from a checkpoint. Both results are bit-identical to
    one run, and deletion removes all its models.
    """
    run = Run(servers, **PLACES[place])
    run.marks = marks
    run.train(3)
    with paramserver.connect(servers, timeout=60) as client:
        assert client.save(run.name, tmp_path / "run.npz").step == 3
        assert_same(run.train(STEPS)[0], expected[place])
        client.load(tmp_path / "run.npz", replace=True)
        run.acknowledged.clear()
        assert_same(run.train(STEPS)[1], expected[place])
        assert sum(model.name.startswith(f"{run.name}.") for model in client.models()) == 1 + (place == "workers")
        client.delete(run.name)
        assert not [model for model in client.models() if model.name.partition(".")[0] == run.name]


def test_checkpoint_between_two_uploads_uses_the_last_complete_step(servers, expected, tmp_path):
    """The job dies with the weights at step 3 and the state at step 2. The checkpoint has step 2 and resumes
    exactly.
    """
    run = Run(servers, kills=[(0, 3, "state"), (1, 3, "state")])
    run.restarts = False

    def after_weights(run_):
        if run_.step == 2:
            update = run_.optimizer._participant
            update.shared.upload = lambda before_moving: (before_moving(), own.current.reach("state"))

    run.train(STEPS, after_weights)
    with paramserver.connect(servers, timeout=60) as client:
        assert client.model(run.name).pull(min_version=3).version == 3
        assert client.save(run.name, tmp_path / "run.npz").step == 2
        client.load(tmp_path / "run.npz", name=(copy := Run(servers)).name)
    assert_same(copy.train(STEPS)[0], expected["workers"])


@everywhere
@pytest.mark.rotating(1)
def test_checkpoint_saved_during_training_resumes_exactly(servers, tmp_path, place):
    """A checkpoint is saved while steps continue. A copy that starts from it reaches the same weights and average."""
    run, saving, last = Run(servers, ranks=1, **PLACES[place]), [], {}

    def until_saved(state):
        last[state.step + 1] = own.result_of(state.net, state.average) | {"average": state.average.values.clone()}
        if state.step == 2:
            saving.append(pool.submit(client.save, run.name, tmp_path / "run.npz"))
        if saving and saving[0].done() and state.step > saving[0].result().step:
            raise own.Killed

    run.restarts = False
    with paramserver.connect(servers, timeout=60) as client, ThreadPoolExecutor() as pool:
        run.train(10**6, until_saved)
        client.load(tmp_path / "run.npz", name=(copy := Run(servers, ranks=1, **PLACES[place])).name)
    assert_same(copy.train(max(last))[0], last[max(last)])


def test_a_save_that_reads_the_weights_before_the_ranks_store_their_state(servers, expected, tmp_path, monkeypatch):
    """The weights of step 3 are read with the records of step 2. The job finishes before the save reads the store."""

    async def read_and_train(*arguments):
        blocks = await read(*arguments)
        monkeypatch.setattr(BlockReader, "read", read)
        assert (blocks.step, {one.step for one in blocks.records}) == (3, {2})
        await asyncio.to_thread(run.train, STEPS)
        return blocks

    run, read = Run(servers, kills=[(0, 2, "stepped"), (1, 2, "stepped")], **PLACES["servers"]), BlockReader.read
    run.restarts = False
    run.train(STEPS)
    monkeypatch.setattr(BlockReader, "read", read_and_train)
    with paramserver.connect(servers, timeout=60) as client:
        assert client.save(run.name, tmp_path / "run.npz").step == 3
        client.load(tmp_path / "run.npz", name=(copy := Run(servers, **PLACES["servers"])).name)
    assert_same(copy.train(STEPS)[0], expected["servers"])


def test_a_save_whose_store_is_replaced_takes_a_later_step(servers, tmp_path, monkeypatch):
    """The state outgrows its store after the save has pinned the model at step 2."""

    def train(job, steps):
        with job.wrap(torch.optim.SGD((net := Net()).parameters()), net) as optimizer:
            optimizer.track(average=(average := Average(net)))
            for step in optimizer.model.steps(steps):
                step_once(net, optimizer, step)
                average.values = torch.ones(270_000 if step < 2 else 400_000)
        return len(average.values)

    async def train_and_pin(*arguments):
        monkeypatch.setattr(shared_state, "_pin_store", pin)
        await asyncio.to_thread(train, job, 4)
        return await pin(*arguments)

    job, pin = Job(servers), shared_state._pin_store
    train(job, 2)
    monkeypatch.setattr(shared_state, "_pin_store", train_and_pin)
    with paramserver.connect(servers, timeout=60) as client:
        assert client.save(job.name, tmp_path / "run.npz").step == 4
        client.load(tmp_path / "run.npz", name=(copy := Job(servers)).name)
    assert train(copy, 4) == 400_000


def test_all_servers_and_workers_die_and_a_backup_resumes_elsewhere(servers, expected, tmp_path):
    """A run survives the loss of all processes, moves to another cluster by backup, and finishes bit-identically."""
    with Cluster(1) as cluster, Cluster(1) as other:
        runs = {
            place: Run(cluster.endpoints, kills=[(0, 2, "stepped"), (1, 2, "stepped")], **PLACES[place])
            for place in PLACES
        }
        for run in runs.values():
            run.restarts = False
            run.train(STEPS)
        cluster.kill(1)
        cluster.start_server(1)
        for run in runs.values():
            run.train(4)
        for where, verb in ((cluster, "create"), (other, "restore")):
            result = where.command("backup", verb, str(tmp_path / "backup"), timeout_s=100)
            assert result.returncode == 0, result.stdout + result.stderr
        for place, run in runs.items():
            run.servers = other.endpoints
            assert_same(run.train(STEPS)[0], expected[place])


def test_readers_get_only_the_weights_of_each_step(servers, tmp_path):
    """Subscribers and weights-only files get the stored weights. A step outside the loop appears only after flush()."""
    net = Net()
    with (
        paramserver.connect(servers, timeout=60) as client,
        Job(servers).wrap(Lion(net.parameters(), 0.1), net) as optimizer,
    ):
        for step in optimizer.model.steps(2):
            step_once(net, optimizer, step)
        name, weights = optimizer.model.name, {key: tensor.cpu() for key, tensor in net.state_dict().items()}
        followed = paramserver.Subscriber(client, name).pull(min_version=2)
        assert followed.version == 2
        assert_same({key: followed.torch()[key] for key in weights}, weights)
        optimizer.model.save(tmp_path / "weights.npz", weights_only=True)
        with np.load(tmp_path / "weights.npz") as saved:
            assert_same({key: torch.from_numpy(saved[key]) for key in saved if "/" not in key}, weights)
        step_once(net, optimizer, 2)
        for read in (optimizer.model.pull, lambda: optimizer.model.save(tmp_path / "early.npz")):
            with pytest.raises(errors.FailedPrecondition, match=r"only the weights of step 2.*optimizer\.flush"):
                read()
        assert optimizer.model.pull(version=2).version == optimizer.model.save(tmp_path / "2.npz", step=2).step == 2
        with pytest.raises(errors.FailedPrecondition, match="upload it when step 3 begins"):
            optimizer.model.save(tmp_path / "early.npz", step=3)
        optimizer.flush()
        assert optimizer.model.pull().version == 3


@pytest.mark.parametrize(
    ("size", "message"), [(0, "has different values"), (10**6, r"is float32 \(\d+,\) and float32")]
)
def test_large_state_that_differs_between_ranks_is_rejected(servers, size, message):
    """Two ranks track a large tensor with different values or shapes. Both raise an error that names the tensor."""
    job = Job(servers, 2)

    def train(rank):
        net = Net()
        with job.wrap(torch.optim.SGD(net.parameters()), net, rank) as optimizer:
            average = Average(net)
            average.values = torch.full((270_000 + rank * size,), float(rank))
            optimizer.track(average=average)
            for step in optimizer.model.steps(2):
                step_once(net, optimizer, step, rank)

    def fail(rank):
        with pytest.raises(errors.FailedPrecondition, match=rf"tracked\['average'\]\['values'\] {message}"):
            train(rank)

    job.run(fail)


def test_large_state_is_rejected_in_asynchronous_training(servers):
    net = Net()
    with Job(servers).wrap(torch.optim.SGD(net.parameters()), net, mode=paramserver.asp()) as optimizer:
        with pytest.raises(errors.InvalidArgument, match=r"the state of average takes 1080000 bytes.*asynchronous"):
            optimizer.track(average=Average(net))


def test_a_stored_checkpoint_resumes(servers):
    with paramserver.connect(servers, timeout=60) as client:
        client.load(ROOT / "tests/compat/checkpoint-2-shared.npz", name=(job := Job(servers)).name)
    net = torch.nn.Linear(2, 1)
    with job.wrap(lion := Lion(net.parameters(), 0.5), net, block_bytes=None) as optimizer:
        assert (optimizer.model.step, net.weight.tolist()) == (1, [[-0.5, -0.5]])
        assert lion.state[net.weight]["exp_avg"].tolist() == [pytest.approx([0.01, 0.02])]


KILLING = """
import os, runpy, signal, sys
from paramserver.torch import DistributedOptimizer

def step(self, original=DistributedOptimizer.step):
    original(self)
    point = f"{self.model.name}-{self.model.rank}-{self.model.step}"
    if point in ("killed-1-2", "killed-0-4", "killed-1-4") and not os.path.exists(point):
        open(point, "w").close()
        os.kill(os.getpid(), signal.SIGKILL)

DistributedOptimizer.step = step
for name in ("calm", "killed"):
    sys.argv[1:] = ["--steps", "6", "--name", name]
    runpy.run_path(os.environ["EXAMPLE"], run_name="__main__")
"""


@pytest.mark.timeout(400)
@pytest.mark.long
def test_the_example_ends_with_the_same_weights_after_kills(servers, tmp_path):
    """The nanoGPT example is killed three times. Every printed digest equals the fault-free digest."""
    (tmp_path / "killing.py").write_text(KILLING)
    args = ("--servers", servers, "-n", 2, "--", python(), "killing.py")
    with Launcher(tmp_path, *args, EXAMPLE=str(Path(ROOT, "examples/pytorch_training/nanogpt_muon.py"))) as launcher:
        assert launcher.wait() == 0
        digests = re.findall(r"digest (\w+)", launcher.output)
        assert (len(list(tmp_path.glob("killed-*"))), len(digests), len(set(digests))) == (3, 7, 1)
        assert not loop_warnings(launcher.output)


@pytest.mark.long
@pytest.mark.parametrize("mixed", [False, True])
def test_a_rescued_directory_resumes(mixed, expected, tmp_path, monkeypatch):
    """The ranks die before an upload of their state, and the server is killed. `backup rescue` moves both runs.

    They resume exactly. If the rescue cannot return to the step of that state, the mixed models still train.
    """
    if mixed:
        monkeypatch.setattr("paramserver.admin.rescue.Rescue._problem", lambda *_: "its snapshots are too new")
    with Cluster(1) as cluster, Cluster(1) as other:
        kills = [(0, 4, "state"), (1, 4, "state")]
        runs = {place: Run(cluster.endpoints, kills=list(kills), **PLACES[place]) for place in PLACES}
        for run in runs.values():
            run.restarts = False
            run.train(STEPS)
        cluster.kill(1)
        flags = ["--data-dir", str(cluster.data_folder(1)), *["--mixed-steps"] * mixed]
        assert entry.run(["backup", "rescue", str(tmp_path), *flags]) == 0
        assert entry.run(["backup", "restore", str(tmp_path), "--servers", other.endpoints]) == 0
        for place, run in runs.items():
            run.servers = other.endpoints
            run.acknowledged.clear()
            result = run.train(STEPS)[0]
            if not mixed:
                assert_same(result, expected[place])
