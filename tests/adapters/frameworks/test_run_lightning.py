"""`RunCallback`: a Lightning job that fails and resumes equals the same job without the callback."""

from __future__ import annotations

import contextlib
import copy
import signal
import uuid

import lightning as L
import pytest
import torch
from lightning.pytorch.callbacks import (
    EarlyStopping,
    ModelCheckpoint,
    StochasticWeightAveraging,
    Timer,
    WeightAveraging,
)
from lightning.pytorch.tuner import Tuner
from torch.utils.data import DataLoader
from torchdata.stateful_dataloader import StatefulDataLoader

import paramserver
from paramserver import errors
from paramserver.lab.cluster import Cluster
from paramserver.lightning import RunCallback
from tests.adapters.frameworks.grammar.cases import patient
from tests.adapters.frameworks.lightning_job import Classifier, History, Kill, Samples

pytestmark = pytest.mark.filterwarnings("ignore::UserWarning", "ignore::FutureWarning")

POINTS = ["on_train_batch_end:0:2", "on_train_epoch_end:0:3", "on_after_backward:0:3", "on_train_batch_start:0:7"]


class Crash(Exception):
    pass


def crash(_hook):
    raise Crash


@pytest.fixture(scope="module")
def servers():
    with Cluster(1) as cluster:
        yield cluster.endpoints


@pytest.fixture
def name():
    return uuid.uuid4().hex


class Stream(torch.utils.data.IterableDataset):
    def __iter__(self):
        return (Samples(20)[index] for index in torch.randperm(20).tolist())


class WithCheckpointHooks(Classifier):
    scale = 1.0

    def training_step(self, batch, batch_idx):
        self.scale *= 0.9
        return self.scale * super().training_step(batch, batch_idx)

    def on_save_checkpoint(self, checkpoint):
        checkpoint["scale"] = self.scale

    def on_load_checkpoint(self, checkpoint):
        self.scale = checkpoint["scale"]


class TwoOptimizers(Classifier):
    def __init__(self):
        super().__init__()
        self.automatic_optimization = False

    def training_step(self, batch, batch_idx):
        optimizer = self.optimizers()[batch_idx % 2]
        optimizer.zero_grad()
        self.manual_backward(self.loss(batch))
        optimizer.step()

    def configure_optimizers(self):
        return [torch.optim.Adam(part.parameters()) for part in (self.net[:2], self.net[2:])]


def fit(*callbacks, module=Classifier, loader=lambda: DataLoader(Samples(20), 4, shuffle=True), more=list, **settings):
    torch.manual_seed(1)
    net, history, ckpt_path = module(), History(), settings.pop("ckpt_path", None)
    quiet = dict.fromkeys(("logger", "enable_progress_bar", "enable_model_summary", "enable_checkpointing"), False)
    settings = {"max_epochs": 3, "accumulate_grad_batches": 2, "accelerator": "cpu"} | quiet | settings
    samples = []  # A run restores `net.seen`, so it also has the samples of earlier jobs.
    counter = L.pytorch.callbacks.LambdaCallback(on_train_batch_start=lambda *call: samples.extend(call[2][2]))
    trainer = L.Trainer(callbacks=[history, counter, *more(), *callbacks], **settings)
    trainer.fit(net, loader(), DataLoader(Samples(8), 4), ckpt_path=ckpt_path)
    result = {"weights": net.state_dict(), "history": history.epochs, "step": trainer.global_step}
    return result | {"val_loss": trainer.callback_metrics["val_loss"]}, len(samples)


JOBS = {
    "plain": {},
    "validation within an epoch": {"val_check_interval": 2, "gradient_clip_val": 0.1, "precision": "bf16-mixed"},
    "max_steps": {"max_steps": 8},
    "no length": {"loader": lambda: DataLoader(Stream(), 4), "max_steps": 9},
    "loader process": {"loader": lambda: DataLoader(Samples(20), 4, shuffle=True, num_workers=1)},
    "stateful loader": {"loader": lambda: StatefulDataLoader(Samples(20), 4, shuffle=True)},
    "checkpoint hooks": {"module": WithCheckpointHooks},
    "manual optimization": {"module": TwoOptimizers, "accumulate_grad_batches": 1, "limit_train_batches": 3},
    "early stopping": {"max_epochs": 9, "more": lambda: [EarlyStopping("val_loss", min_delta=9, patience=2)]},
    "weight averaging": {"more": lambda: [WeightAveraging(use_buffers=False)]},
}


@pytest.mark.parametrize("job", JOBS.values(), ids=JOBS)
@pytest.mark.rotating(3)
def test_a_job_that_fails_repeatedly_equals_plain_lightning(servers, name, tmp_path, job):
    """After four crashes, the job finishes with bit-identical results. A further start trains on no samples."""
    expected, _ = fit(**job)
    for _ in POINTS:
        with pytest.raises(Crash):
            fit(RunCallback(name, servers=servers, every=1), Kill(tmp_path, POINTS, crash), **job)
    for most_samples in (20, 0):  # The second start finds a finished run.
        result, samples = fit(RunCallback(name, servers=servers), **job)
        torch.testing.assert_close(result, expected, rtol=0, atol=0)
        assert samples <= most_samples


@pytest.mark.parametrize("point", ["on_after_backward:0:3", "on_validation_batch_end:0:3"])
@pytest.mark.rotating(1)
def test_sigterm_stores_the_current_step(servers, name, tmp_path, point):
    """On SIGTERM, the job stores its current step and exits with 143. A restart is bit-identical to plain Lightning."""
    with pytest.raises(SystemExit, match="143"):
        fit(RunCallback(name, servers=servers), Kill(tmp_path, [point], lambda _: signal.raise_signal(signal.SIGTERM)))
    with paramserver.connect(servers) as client:
        assert client.describe(name).published[-1].version == 3 + ("backward" in point)
    torch.testing.assert_close(fit(RunCallback(name, servers=servers))[0], fit()[0], rtol=0, atol=0)


def test_the_best_checkpoint_is_remembered_although_the_logger_has_a_new_directory(servers, name, tmp_path):
    """After a crash and restart, `best_model_path` still points to the first attempt's log directory."""
    for _ in range(2):
        kill, best = Kill(tmp_path, ["on_after_backward:0:5"], crash), ModelCheckpoint(monitor="step", mode="min")
        with contextlib.suppress(Crash):
            run = RunCallback(name, servers=servers, every=1)
            fit(run, kill, best, enable_checkpointing=True, logger=L.pytorch.loggers.CSVLogger(tmp_path))
    assert best.best_model_path.endswith("version_0/checkpoints/epoch=0-step=3.ckpt")


@pytest.mark.parametrize(("every", "step"), [(None, 3), (1, 4)], ids=["between epochs", "within an epoch"])
@pytest.mark.rotating(1)
def test_a_checkpoint_starts_a_run_and_is_ignored_after_a_restart(servers, name, tmp_path, every, step):
    """A job starts from `ckpt_path` and crashes. A restart with the same argument matches plain Lightning exactly."""
    fit(ModelCheckpoint(tmp_path, every_n_train_steps=every, save_top_k=-1), enable_checkpointing=True)
    (path,) = tmp_path.glob(f"*step={step}.ckpt")
    with pytest.raises(Crash):
        fit(
            RunCallback(name, servers=servers, every=1),
            Kill(tmp_path, ["on_after_backward:0:5"], crash),
            ckpt_path=path,
        )
    result, _ = fit(RunCallback(name, servers=servers), ckpt_path=path)
    torch.testing.assert_close(result, fit(ckpt_path=path)[0], rtol=0, atol=0)


def test_fast_dev_run_stores_nothing_and_an_unsupported_callback_raises(servers, name):
    fit(RunCallback(name, servers=servers), fast_dev_run=True)
    with pytest.raises(errors.InvalidArgument, match="StochasticWeightAveraging"):
        fit(RunCallback(name, servers=servers), StochasticWeightAveraging(0.1))
    with paramserver.connect(servers) as client, pytest.raises(errors.NotFound):
        client.describe(name)


def test_the_tuner_neither_takes_the_run_nor_makes_its_rate_a_change(servers, name, tmp_path):
    """Each start finds another rate. The second one continues the run with the stored rate."""

    class Tuned(L.LightningModule):
        def __init__(self):
            super().__init__()
            self.layer, self.lr = torch.nn.Linear(4, 1), 0.01

        def training_step(self, batch):
            return self.layer(batch).square().mean()

        def configure_optimizers(self):
            return torch.optim.SGD(self.parameters(), lr=self.lr)

    torch.manual_seed(0)
    rates, loader = [], DataLoader(torch.ones(20, 4))
    for epochs, largest in ((1, 0.1), (2, 0.001)):
        callbacks, net = [RunCallback(name, servers=servers)], Tuned()
        trainer = L.Trainer(max_epochs=epochs, accelerator="cpu", default_root_dir=tmp_path, callbacks=callbacks)
        Tuner(trainer).lr_find(net, loader, max_lr=largest, num_training=20)
        trainer.fit(net, loader)
        rates.append(trainer.optimizers[0].param_groups[0]["lr"])
    assert (trainer.global_step, rates[0]) == (40, rates[1])
    assert net.lr != rates[1]


def test_checkpoint_hooks_receive_the_documented_keys(servers, name):
    loaded = {}

    class Reading(Classifier):
        def __init__(self):
            super().__init__()
            self.save_hyperparameters({"width": 4})

        def on_save_checkpoint(self, checkpoint):
            checkpoint["architecture"] = f"linear-{checkpoint['hyper_parameters']['width']}"

        def on_load_checkpoint(self, checkpoint):
            loaded.update(checkpoint)

    for epochs in (1, 2):
        fit(RunCallback(name, servers=servers), module=Reading, max_epochs=epochs)
    assert (loaded["architecture"], list(loaded["callbacks"])) == ("linear-4", ["History"])
    assert loaded["loops"]["fit_loop"]["epoch_loop.batch_progress"]["total"]["completed"] == 5


def test_each_job_with_a_time_limit_makes_progress(servers, name):
    """The limit has passed after the first batch. A last job without it finishes exactly."""
    job = {"accumulate_grad_batches": 1, "val_check_interval": 1}
    steps = [
        fit(RunCallback(name, servers=servers), max_time={"hours": 1}, more=lambda: [Hurry()], **job)[0]["step"]
        for _ in range(2)
    ]
    assert steps == [1, 2]
    torch.testing.assert_close(fit(RunCallback(name, servers=servers), **job)[0], fit(**job)[0], rtol=0, atol=0)


class Hurry(L.Callback):
    def on_train_batch_start(self, trainer, *_):
        next(one for one in trainer.callbacks if isinstance(one, Timer))._offset += 3600


def test_a_stream_that_is_cut_into_epochs_continues_through_its_state_dict(servers, name, tmp_path):
    class Endless(torch.utils.data.IterableDataset):
        position = 0

        def __iter__(self):
            while True:
                self.position += 1
                loaded.append(self.position)
                yield Samples(20)[self.position % 20]

        def state_dict(self):
            return {"position": self.position}

        def load_state_dict(self, state):
            self.position = state["position"]

    loaded, job = [], {"loader": lambda: StatefulDataLoader(Endless(), 2), "limit_train_batches": 6}
    with patient(), pytest.raises(Crash):
        fit(RunCallback(name, servers=servers, every=1), Kill(tmp_path, ["on_after_backward:0:5"], crash), **job)
    loaded.clear()
    result, _ = fit(RunCallback(name, servers=servers), **job)
    assert min(loaded) == 21  # Five steps have used two batches of two samples each.
    torch.testing.assert_close(result, fit(**job)[0], rtol=0, atol=0)


def test_a_fit_starts_from_an_older_version_in_files(servers, name, tmp_path):
    expected, all_samples = fit(RunCallback(name, servers=servers, every=4, storage=tmp_path, keep=3))
    result, samples = fit(RunCallback(f"{name}-fork", servers=servers, start_from=f"{name}@4"))
    torch.testing.assert_close(result["weights"], expected["weights"], rtol=0, atol=0)
    assert (0 < samples < all_samples, len(list(tmp_path.glob("*/*/manifest")))) == (True, 3)


class Validations(L.Callback):
    """Records the loss and the weights of each validation."""

    def __init__(self):
        self.seen = {}

    def on_validation_end(self, trainer, module):
        if not trainer.sanity_checking:
            self.seen[trainer.global_step] = (
                trainer.callback_metrics["val_loss"].item(),
                copy.deepcopy(module.state_dict()),
            )


class CrashAfterValidation(L.Callback):
    def on_validation_end(self, trainer, module):
        if not trainer.sanity_checking:
            raise Crash


@pytest.mark.parametrize(("mode", "settings"), [("min", {}), ("max", {"val_check_interval": 2})])
@pytest.mark.rotating(1)
def test_the_best_validation_is_kept_across_a_crash_and_can_be_forked(tmp_path, mode, settings):
    validations, options = Validations(), {"storage": tmp_path, "every": 100, "keep_best": "val_loss"}

    def check_best():
        step, (loss, weights) = {"min": min, "max": max}[mode](validations.seen.items(), key=lambda item: item[1][0])
        with paramserver.torch.Versions("job", storage=tmp_path) as versions:
            assert [(one.step, one.metric) for one in versions.list() if one.names] == [(step, loss)]
            torch.testing.assert_close(dict(versions.read("best")["net"]), dict(weights), rtol=0, atol=0)

    with pytest.raises(Crash):
        fit(validations, RunCallback("job", keep_best_mode=mode, **options), CrashAfterValidation(), **settings)
    check_best()
    assert fit(RunCallback("early", storage=tmp_path, start_from="job@best"), **settings)[0]["step"] == 9
    result = fit(validations, RunCallback("job", keep_best_mode=mode, **options), **settings)[0]
    check_best()
    forked = fit(RunCallback("fork", storage=tmp_path, start_from="job@best"), **settings)[0]
    for one in (result, forked):
        torch.testing.assert_close(one["weights"], fit(**settings)[0]["weights"], rtol=0, atol=0)


def test_keep_best_names_the_logged_metrics(tmp_path):
    with pytest.raises(errors.InvalidArgument, match="'accuracy' is not logged") as raised:
        fit(RunCallback("job", storage=tmp_path, keep_best="accuracy"))
    assert "val_loss" in raised.value.hint


class Halving(L.Callback):
    """Like a home-made average, it replaces the weights only during a validation."""

    def on_validation_start(self, trainer, module):
        module.net[0].weight.data /= 2

    def on_validation_end(self, trainer, module):
        module.net[0].weight.data *= 2


@pytest.mark.parametrize("swap", [lambda: WeightAveraging(use_buffers=False), Halving], ids=["average", "home-made"])
@pytest.mark.rotating(1)
def test_the_best_milestone_has_the_weights_that_were_validated(tmp_path, swap):
    seen = {}

    def note(trainer, module, *_):
        seen[trainer.global_step] = copy.deepcopy(dict(module.state_dict()))

    watcher = L.pytorch.callbacks.LambdaCallback(on_validation_batch_end=note)
    result, _ = fit(swap(), watcher, RunCallback("job", storage=tmp_path, keep_best="val_loss"))
    with paramserver.torch.Versions("job", storage=tmp_path) as versions:
        (step,) = (one.step for one in versions.list() if one.names)
        torch.testing.assert_close(dict(versions.read("best")["net"]), seen[step], rtol=0, atol=0)
    torch.testing.assert_close(result, fit(swap())[0], rtol=0, atol=0)


def test_a_fit_without_a_best_version_warns(tmp_path, caplog):
    class Diverging(Classifier):
        def validation_step(self, *_):
            self.log("val_loss", float("nan"))

    fit(RunCallback("job", storage=tmp_path, keep_best="val_loss"), module=Diverging, max_epochs=1)
    assert "keep_best='val_loss' kept nothing" in caplog.text


def test_a_restart_uses_the_patience_of_the_script(tmp_path):
    for patience in (1, 3):
        stopping = EarlyStopping("val_loss", min_delta=9, patience=patience)
        assert fit(stopping, RunCallback("job", storage=tmp_path), max_epochs=9)[0]["step"] == 3 * (patience + 1)


@pytest.mark.parametrize("hooks", ["on_train_start", "on_train_epoch_start", "on_train_start setup"])
@pytest.mark.rotating(1)
def test_a_restored_attribute_that_replaces_the_value_of_a_hook_is_reported(servers, name, caplog, hooks):
    """A hook notes `max_steps`, and the run is extended within an epoch. The last script has moved that line."""

    def fit_with(hook, steps):
        module = Classifier()
        setattr(module, hook, lambda **_: setattr(module, "horizon", module.trainer.max_steps))
        quiet = dict.fromkeys(("logger", "enable_checkpointing", "enable_progress_bar", "enable_model_summary"), False)
        trainer = L.Trainer(accelerator="cpu", max_steps=steps, callbacks=[RunCallback(name, servers=servers)], **quiet)
        trainer.fit(module, DataLoader(Samples(20), batch_size=4))
        return [message for message in caplog.messages if "horizon" in message]

    assert not fit_with(hooks.split()[0], 2)
    (message,) = fit_with(hooks.split()[-1], 3)
    assert "net.horizon=2 instead of 3" in message or "now has horizon=3; the stored value is restored" in message


def test_a_fit_whose_last_step_is_not_stored_returns_and_makes_the_process_fail(tmp_path, monkeypatch, exit_failures):
    def fail(*_, **__):
        run._fit.job._timeout = 0
        raise errors.CheckpointError("the storage is gone")

    monkeypatch.setattr("paramserver.worker.publish.runs.file_store.FileStore.commit", fail)
    fit(run := RunCallback("job", storage=tmp_path, every=1), max_epochs=1)
    assert ["did not store its final step, 3" in one for one in exit_failures()] == [True]
