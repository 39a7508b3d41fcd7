"""Tests for the Transformers Trainer and Lightning with optimizers that run on the workers."""

from __future__ import annotations

import lightning as L
import pytest
import torch
import transformers
from torch.utils.data import DataLoader, DistributedSampler

import paramserver
from benchmarks.recipe.optimizers import Lamb
from paramserver.lab.cluster import Cluster
from paramserver.lightning import ParamServerStrategy
from tests.adapters.frameworks.lightning_job import Classifier, Samples
from tests.adapters.frameworks.transformers_helpers import assert_close, history, make
from tests.adapters.new_process import new_process

pytestmark = pytest.mark.filterwarnings("ignore::UserWarning", "ignore::FutureWarning")


@pytest.fixture(scope="module")
def servers():
    with Cluster(1) as cluster:
        yield cluster.endpoints


class Interrupted(Exception):
    pass


def assert_same(found, expected):
    torch.testing.assert_close(found, expected, rtol=0, atol=0)


class Interrupt(transformers.TrainerCallback):
    def on_step_end(self, args, state, control, **_):
        if state.global_step == 4:
            raise Interrupted


def test_trainer_with_adafactor_matches_stock_and_resumes_exactly(servers, tmp_path, monkeypatch):
    """The logs match the stock Trainer. Restarting an interrupted or finished run gives bit-identical weights."""

    def trained(name, *callbacks):
        new_process(monkeypatch)
        settings = {"callbacks": list(callbacks)} | ({} if name == "stock" else {"servers": servers})
        trainer = make(tmp_path / name, stock=name == "stock", dropout=0.1, given=settings, optim="adafactor")
        trainer.train()
        return trainer

    with pytest.raises(Interrupted):
        trained("interrupted", Interrupt())
    stock, baseline, resumed, again = map(trained, ("stock", "calm", "interrupted", "calm"))
    assert_close(history(baseline), history(stock))
    assert history(resumed)[:-1] == history(baseline)[:-1]
    assert_same(resumed.model.state_dict(), baseline.model.state_dict())
    assert again.state.global_step == baseline.state.global_step
    assert_same(again.model.state_dict(), baseline.model.state_dict())


def test_the_servers_keep_the_last_weights_when_the_trainer_loads_the_best(servers, tmp_path):
    """`load_best_model_at_end` changes only the local model. The servers still have the last step's weights."""
    best = {"load_best_model_at_end": True, "save_strategy": "epoch"}
    last = make(tmp_path / "last", stock=True, optim="adafactor")
    ours = make(tmp_path / "best", given={"servers": servers}, optim="adafactor", **best)
    for trainer in (last, ours):
        trainer.train()
    name = "transformer.wpe.weight"
    with paramserver.connect(servers) as client:
        stored = torch.from_numpy(client.model("best").pull(min_version=last.state.global_step)[name])
    torch.testing.assert_close(stored, last.model.get_parameter(name).detach())
    assert not torch.equal(stored, ours.model.get_parameter(name))


class Module(Classifier):
    def configure_optimizers(self):
        optimizer = Lamb(self.parameters(), lr=0.02)
        return [optimizer], [{"scheduler": torch.optim.lr_scheduler.ExponentialLR(optimizer, 0.9), "interval": "step"}]


class Average(L.Callback):
    """A moving average that is too large for a tracked-state record."""

    def __init__(self, interrupt_at=None):
        self.values, self.interrupt_at = torch.zeros(2500, 128), interrupt_at

    def on_train_batch_end(self, trainer, module, *_):
        if trainer.global_step == self.interrupt_at:
            raise Interrupted
        self.values.lerp_(module.net[0].weight.detach().flatten(), 0.1)

    def state_dict(self):
        return {"values": self.values}

    def load_state_dict(self, state):
        self.values = state["values"]


def test_lightning_with_lamb_and_large_state_resumes_exactly(servers, monkeypatch):
    """The weights and a large moving average are bit-identical to plain Lightning, even after two restarts."""
    monkeypatch.setenv("PL_GLOBAL_SEED", "1")
    monkeypatch.setenv("PL_SEED_WORKERS", "0")

    def fit(name, interrupt_at=None, epochs=3):
        new_process(monkeypatch)
        L.seed_everything(1, verbose=False)
        module, average = Module(), Average(interrupt_at)
        L.seed_everything(1, verbose=False)  # as a distributed strategy does
        loader = DataLoader(samples := Samples(20), batch_size=4, sampler=DistributedSampler(samples, 1, 0))
        quiet = dict.fromkeys(("logger", "enable_progress_bar", "enable_model_summary", "enable_checkpointing"), False)
        L.Trainer(
            strategy="auto" if name == "stock" else ParamServerStrategy(name=f"lightning-{name}", servers=servers),
            accelerator="cpu",
            max_epochs=epochs,
            gradient_clip_val=0.5,
            accumulate_grad_batches=2,
            callbacks=[average],
            **quiet,
        ).fit(module, loader, DataLoader(Samples(8), batch_size=4))
        return {**module.state_dict(), "average": average.values}

    expected = fit("calm")
    assert_same(expected, fit("stock"))
    with pytest.raises(Interrupted):
        fit("interrupted", interrupt_at=4)
    fit("interrupted", epochs=2)
    assert_same(fit("interrupted"), expected)
