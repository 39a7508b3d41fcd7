"""`ParamServerStrategy` with one rank in this process: resuming at many points, and rejected settings."""

from __future__ import annotations

import itertools
from collections import Counter

import lightning as L
import numpy as np
import pytest
import torch
from lightning.pytorch.callbacks import ModelCheckpoint, StochasticWeightAveraging
from lightning.pytorch.plugins import MixedPrecision
from torch.utils.data import DataLoader, IterableDataset, WeightedRandomSampler

import paramserver
from paramserver import errors
from paramserver.lab.cluster import Cluster, ServerOptions
from paramserver.lightning import ParamServerStrategy
from paramserver.worker.adapters.lightning.checks import check_checkpoint
from tests.adapters import devices
from tests.adapters.frameworks.lightning_job import Classifier, History, Kill, Samples
from tests.adapters.new_process import new_process
from tests.process.raw_client import caught_up
from tests.process.small import SMALL
from tests.process.timeouts import CALM

pytestmark = pytest.mark.filterwarnings("ignore::UserWarning", "ignore::FutureWarning")

_names = itertools.count()


class Interrupted(Exception):
    pass


def interrupt(_hook):
    raise Interrupted


class Module(Classifier):
    """Its schedule does not depend on the length of the run, and it freezes a parameter in one epoch's hook."""

    def configure_optimizers(self):
        optimizer = torch.optim.AdamW(self.parameters(), lr=0.02)
        per_step = torch.optim.lr_scheduler.OneCycleLR(optimizer, 0.05, total_steps=30)
        return [optimizer], [{"scheduler": per_step, "interval": "step"}]

    def on_train_epoch_start(self):
        if self.current_epoch == 1:
            self.net[0].weight.requires_grad_(False)


class Stream(IterableDataset):
    def __iter__(self):
        samples = Samples(20)
        return (samples[index] for index in torch.randperm(20).tolist())


@pytest.fixture(scope="module")
def servers():
    with Cluster(1) as cluster:
        yield cluster.endpoints


@pytest.fixture(autouse=True)
def seed_variables(monkeypatch):
    """Removes the variables that `seed_everything` sets."""
    monkeypatch.setenv("PL_GLOBAL_SEED", "1")
    monkeypatch.setenv("PL_SEED_WORKERS", "0")


def shuffled():
    return DataLoader(Samples(20), batch_size=4, shuffle=True)


class Run:
    """One model on the servers. Each `fit` creates all objects again, as a restarted script does."""

    def __init__(self, servers, directory, loader=shuffled, **settings):
        self.servers, self.loader, self.settings = servers, loader, settings
        self.name = f"run{next(_names)}"
        self.directory = directory / self.name
        self.directory.mkdir()

    def fit(self, *callbacks, module=Module, ckpt_path=None, local_update=False, exact_resume=True, **settings):
        L.seed_everything(1, verbose=False)
        net, history = module(), History()
        L.seed_everything(1, verbose=False)  # DDP and our strategy do this, but the default strategy does not.
        self.trainer = L.Trainer(
            **{"max_epochs": 3, "logger": False, "enable_progress_bar": False} | self.settings | settings,
            strategy=ParamServerStrategy(
                name=self.name, servers=self.servers, local_update=local_update, exact_resume=exact_resume
            )
            if self.servers
            else "auto",
            accelerator=devices.TYPE,
            devices=[torch.device(devices.DEVICE).index] if devices.CUDA else "auto",
            enable_model_summary=False,
            callbacks=[history, ModelCheckpoint(self.directory, save_top_k=-1), *callbacks],
        )
        self.trainer.fit(net, self.loader(), DataLoader(Samples(8), batch_size=4), ckpt_path=ckpt_path)
        return {"weights": net.state_dict(), "history": history.epochs, "step": self.trainer.global_step}


def assert_identical(result, expected):
    torch.testing.assert_close(result, expected, rtol=0, atol=0)


POINTS = [
    "on_after_backward:0:0",
    "on_train_batch_end:0:1",
    "on_train_batch_start:0:2",
    "on_validation_batch_end:0:3",
    "on_train_epoch_start:0:3",
    "on_before_optimizer_step:0:3",
    "on_train_batch_end:0:5",
    "on_train_epoch_end:0:6",
    "on_after_backward:0:7",
    "on_train_end:0:9",
]
SETTINGS = {
    "distributed sampler": {},
    "own shuffling": {"use_distributed_sampler": False, "val_check_interval": 1, "num_sanity_val_steps": 0},
    "own generator": {
        "use_distributed_sampler": False,
        "loader": lambda: DataLoader(Samples(20), 4, shuffle=True, generator=torch.Generator().manual_seed(2)),
    },
    "weighted sampler": {
        "reload_dataloaders_every_n_epochs": 1,
        "loader": lambda: DataLoader(Samples(20), 4, sampler=WeightedRandomSampler(range(1, 21), 20)),
    },
    "no length": {"loader": lambda: DataLoader(Stream(), 4)},
    "loader process": {"loader": lambda: DataLoader(Samples(20), 4, shuffle=True, num_workers=1)},
}


@pytest.mark.parametrize("settings", SETTINGS.values(), ids=SETTINGS)
@pytest.mark.rotating(2)
def test_a_run_resumes_exactly_from_any_point(servers, tmp_path, settings, monkeypatch):
    """A run is interrupted at ten points. It finishes with bit-identical results and no duplicate checkpoints."""
    new_process(monkeypatch)
    expected = Run(servers, tmp_path, accumulate_grad_batches=2, **settings).fit()
    run = Run(servers, tmp_path, accumulate_grad_batches=2, **settings)
    for _ in POINTS:
        with pytest.raises(Interrupted):
            run.fit(Kill(run.directory, POINTS, interrupt))
    new_process(monkeypatch)  # Reopening a finished run in one process would look like a new fold.
    assert_identical(run.fit(), expected)
    assert len(list(run.directory.glob("*.ckpt"))) >= 3
    assert not list(run.directory.glob("*-v1.ckpt"))


@pytest.mark.cuda
def test_local_updates_give_the_same_run_after_interruptions(servers, tmp_path):
    """A run with `local_update=True` is interrupted ten times. It is bit-identical to a fault-free default run."""
    settings = {"accumulate_grad_batches": 2, "gradient_clip_val": 0.5}
    expected = Run(servers, tmp_path, **settings).fit()
    run = Run(servers, tmp_path, **settings)
    for _ in POINTS:
        with pytest.raises(Interrupted):
            run.fit(Kill(run.directory, POINTS, interrupt), local_update=True)
    assert_identical(run.fit(local_update=True), expected)


def test_a_gradient_scaler_resumes_and_works_with_clipping(servers, tmp_path):
    """A mixed-precision run overflows at first and is interrupted later. It resumes with the same weights and scale."""

    def fit(run, *callbacks):
        scaler = torch.amp.GradScaler("cpu", init_scale=2.0**19, growth_interval=3)  # overflows at first
        result = run.fit(*callbacks, plugins=[MixedPrecision("16-mixed", "cpu", scaler)], gradient_clip_val=0.5)
        return result | {"scale": scaler.get_scale()}

    expected, run = fit(Run(servers, tmp_path)), Run(servers, tmp_path)
    with pytest.raises(Interrupted):
        fit(run, Kill(run.directory, ["on_train_batch_end:0:7"], interrupt))
    assert_identical(fit(run), expected)
    assert expected["scale"] < 2.0**19
    assert expected["history"][-1]["val_loss"] < expected["history"][0]["val_loss"]


@pytest.mark.cuda(only=True)
def test_a_finished_run_is_unchanged_by_fit_and_can_be_extended(servers, tmp_path):
    """Repeating fit() changes nothing. Raising the limit matches one longer run, and lowering it raises."""
    run = Run(servers, tmp_path)
    run.fit(max_steps=3)
    assert_identical(run.fit(max_epochs=2)["weights"], run.fit(max_epochs=2)["weights"])
    extended, expected = run.fit(), Run(servers, tmp_path).fit()
    assert_identical(extended, expected)
    with pytest.raises(errors.FailedPrecondition, match="beyond max_steps or max_epochs"):
        run.fit(max_epochs=2)


def test_a_fold_or_trial_does_not_inherit_an_earlier_run(servers, tmp_path, monkeypatch):
    """Reusing a name raises in the same process, or with different hyperparameters or data. A plain restart works."""

    class Unseeded(Module):
        def __init__(self, smoothing=0.0):
            torch.seed()
            super().__init__()
            self.save_hyperparameters({"smoothing": smoothing})

    run = Run(servers, tmp_path, max_epochs=1)
    new_process(monkeypatch)
    expected = run.fit(module=Unseeded)["weights"]
    with pytest.raises(errors.FailedPrecondition, match="this process has opened it before"):
        run.fit(module=Unseeded)
    new_process(monkeypatch)
    with pytest.raises(errors.FailedPrecondition, match=r"hparams\.smoothing was 0\.0 and is now 0\.1"):
        run.fit(module=lambda: Unseeded(0.1))
    new_process(monkeypatch)
    assert_identical(run.fit(module=Unseeded)["weights"], expected)
    run.loader = lambda: DataLoader(Samples(19), batch_size=4, shuffle=True)
    with pytest.raises(errors.FailedPrecondition, match="the training data differs"):
        run.fit(module=Unseeded, max_epochs=2)


def test_an_older_ckpt_path_must_belong_to_the_run(servers, tmp_path):
    """A run accepts its own older checkpoint, but rejects older and newer checkpoints of another run."""
    run, other = Run(servers, tmp_path), Run(servers, tmp_path)
    run.fit(max_epochs=2)
    first, last = sorted(run.directory.glob("*.ckpt"))
    other.fit(max_epochs=1)
    with pytest.raises(errors.FailedPrecondition, match=r"step 10, which is newer than .* at step 5"):
        other.fit(ckpt_path=last)
    assert_identical(run.fit(ckpt_path=first), other.fit())
    with pytest.raises(errors.FailedPrecondition, match=r"step 5, which is older than .* at step 15"):
        other.fit(ckpt_path=first)
    run.trainer.save_checkpoint(tmp_path / "after.ckpt")
    assert torch.load(tmp_path / "after.ckpt")["optimizer_states"][0]["state"][1]["step"] == 15


@pytest.mark.parametrize(("file", "step"), [("epoch=0-step=5", 5), ("step=5", 5), ("step=7", 7)])
@pytest.mark.rotating(1)
def test_a_job_moves_from_plain_lightning_and_back(servers, tmp_path, file, step):
    """A run starts from a plain Lightning checkpoint and is interrupted twice. Its weights and saved optimizer state
    match plain Lightning.
    """
    plain, calm, moved = (
        Run(endpoints, tmp_path, use_distributed_sampler=False) for endpoints in (None, servers, servers)
    )
    plain.fit(ModelCheckpoint(plain.directory, "{step}", every_n_train_steps=1, save_top_k=-1), max_epochs=2)
    path = plain.directory / f"{file}.ckpt"
    stock, expected = (run.fit(ckpt_path=path)["weights"] for run in (plain, calm))
    for name in ("net.0.weight", "net.1.weight"):  # Adam amplifies rounding errors in the bias before the BatchNorm.
        torch.testing.assert_close(expected[name], stock[name], rtol=1e-3, atol=1e-4)
    kill = Kill(moved.directory, [f"on_after_backward:0:{at}" for at in (step, step + 2)], interrupt)
    for _ in kill.points:
        with pytest.raises(Interrupted):
            moved.fit(kill, ckpt_path=path)
    assert_identical(moved.fit(ckpt_path=path)["weights"], expected)
    ours, theirs = (torch.load(run.directory / "epoch=2-step=15.ckpt")["optimizer_states"][0] for run in (moved, plain))
    torch.testing.assert_close(ours["state"], theirs["state"], rtol=1e-3, atol=1e-4)


def test_a_moved_job_with_loader_workers_resumes_in_the_same_order(servers, tmp_path):
    """A run with a DataLoader worker starts from a plain checkpoint. An interruption does not change its weights."""

    def loader():
        return DataLoader(Samples(20), batch_size=4, shuffle=True, num_workers=1)

    plain, calm, moved = (Run(endpoints, tmp_path, loader, max_epochs=2) for endpoints in (None, servers, servers))
    plain.fit(max_epochs=1)
    (path,) = plain.directory.glob("*.ckpt")
    with pytest.raises(Interrupted):
        moved.fit(Kill(moved.directory, ["on_after_backward:0:7"], interrupt), ckpt_path=path)
    assert_identical(*(run.fit(ckpt_path=path)["weights"] for run in (moved, calm)))


def test_ckpt_path_is_not_compared_with_a_replica_that_is_behind():
    """One replica is isolated at step 0. The check still compares the checkpoint with the committed step 1."""
    options = ServerOptions(flags=(*SMALL.flags, *CALM, "--groups", "1", "--prefer-after-ms", "0"))
    weights = {"w": np.zeros(3, np.float32)}
    with (
        Cluster(options=options, links=True) as cluster,
        paramserver.connect(cluster.endpoints, pull_policy="round_robin", timeout=60) as client,
    ):
        model = client.model("m", weights, optimizer=paramserver.sgd(1.0), initial=weights, rank=0)
        caught_up(cluster)
        cluster.links.isolate(min(cluster.addresses.keys() - set(cluster.await_leaders([0, 1]).values())))
        model.push(weights).result()
        for _ in range(6):  # Every replica gets a turn.
            with pytest.raises(errors.FailedPrecondition, match=r"step 0, which is older than .* at step 1"):
                check_checkpoint(client, "m", "old.ckpt", 0)


def test_stored_results_are_not_reported_for_other_test_data(servers, monkeypatch):
    """A restarted evaluation returns the same results for the same data, and raises for different data."""

    def test(size):
        monkeypatch.setattr(
            "paramserver.worker.adapters.lightning.collectives._calls", Counter()
        )  # as in a new process
        L.seed_everything(1, verbose=False)
        strategy = ParamServerStrategy(name="evaluation", servers=servers)
        trainer = L.Trainer(strategy=strategy, accelerator="cpu", logger=False, enable_progress_bar=False)
        return trainer.test(Module(), DataLoader(Samples(size), 4), verbose=False)

    assert test(8) == test(8)
    with pytest.raises(errors.FailedPrecondition, match="repeats a call of an earlier run"):
        test(12)


class TwoOptimizers(Module):
    def __init__(self):
        super().__init__()
        self.automatic_optimization = False

    def configure_optimizers(self):
        return [torch.optim.SGD(self.net[index].parameters(), lr=0.1) for index in (0, 1)]


class OtherOptimizer(Module):
    def configure_optimizers(self):
        return torch.optim.LBFGS(self.parameters())


class OwnClipping(Module):
    def on_before_optimizer_step(self, optimizer):
        self.clip_gradients(optimizer, gradient_clip_val=0.1)


class ChangedGradients(Module):
    def on_before_optimizer_step(self, optimizer):
        torch.nn.utils.clip_grad_norm_(self.parameters(), 0.1)


class SkippedStep(Module):
    def optimizer_step(self, epoch, batch_idx, optimizer, optimizer_closure):
        optimizer_closure()


@pytest.mark.parametrize(
    ("callbacks", "settings", "cause"),
    [
        ([], {"module": TwoOptimizers}, "several optimizers"),
        ([], {"module": OtherOptimizer}, "LBFGS"),
        ([], {"module": OwnClipping}, "clip_gradients"),
        ([], {"module": ChangedGradients}, "gradient was changed"),
        ([], {"module": SkippedStep}, "exactly once"),
        ([], {"gradient_clip_val": 1, "gradient_clip_algorithm": "value"}, "gradient_clip_algorithm='value'"),
        ([], {"sync_batchnorm": True}, "sync_batchnorm"),
        ([], {"fast_dev_run": True}, "fast_dev_run"),
        ([], {"val_check_interval": {"minutes": 1}}, "val_check_interval"),
        ([StochasticWeightAveraging(0.1)], {}, "StochasticWeightAveraging"),
    ],
)
def test_unsupported_feature_raises_an_error_that_names_it(servers, tmp_path, callbacks, settings, cause):
    with pytest.raises(errors.ParameterServerError, match=cause):
        Run(servers, tmp_path).fit(*callbacks, **settings)


def test_state_in_checkpoint_hooks_is_rejected_at_the_first_start(servers, tmp_path):
    """A restart would lose that state. A hook that only loads is allowed, and exact_resume=False accepts the loss."""

    class Loads(Module):
        def on_load_checkpoint(self, checkpoint):
            self.seen = checkpoint.get("seen")

    class Saves(Loads):
        def on_save_checkpoint(self, checkpoint):
            checkpoint["seen"] = 1

    with pytest.raises(errors.FailedPrecondition, match=r"Saves\.on_load_checkpoint.*exact_resume=False"):
        Run(servers, tmp_path).fit(module=Saves)
    assert Run(servers, tmp_path, max_steps=1).fit(module=Saves, exact_resume=False)["step"] == 1
    assert Run(servers, tmp_path, max_steps=1).fit(module=Loads)["step"] == 1


def test_requeued_slurm_job_resumes_despite_lightnings_own_checkpoint(servers, tmp_path, monkeypatch):
    """Before a requeue, Lightning writes hpc_ckpt_1.ckpt. It loads that file unasked, but the servers' state wins."""

    class Requeue(L.Callback):
        def on_train_batch_end(self, trainer, *_):
            if trainer.global_step == 3:
                trainer.save_checkpoint(tmp_path / "hpc_ckpt_1.ckpt")
            if trainer.global_step == 7:
                raise Interrupted

    expected = Run(servers, tmp_path).fit()
    monkeypatch.setattr("lightning.pytorch.plugins.environments.SLURMEnvironment.detect", lambda: True)
    monkeypatch.setenv("SLURM_NTASKS", "1")
    run = Run(servers, tmp_path, default_root_dir=tmp_path)
    with pytest.raises(Interrupted):
        run.fit(Requeue())
    assert_identical(run.fit(), expected)
    assert str(run.trainer.ckpt_path).endswith("hpc_ckpt_1.ckpt")
