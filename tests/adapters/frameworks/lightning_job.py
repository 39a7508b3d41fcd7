"""An ordinary Lightning script. Usage: lightning_job.py DIRECTORY RUN...

Each run is a name. "ddp" uses Lightning's own strategy, and "killed" kills workers at the points in KILLS.
"""

from __future__ import annotations

import os
import signal
import sys
from pathlib import Path

import lightning as L
import torch
import torchmetrics
from lightning.pytorch.callbacks import EarlyStopping, LearningRateMonitor
from torch.optim import lr_scheduler
from torch.utils.data import DataLoader, Dataset

from benchmarks.common.gloo import exit_without_teardown
from paramserver.lightning import ParamServerStrategy

SAMPLES = 40
"""Five batches per rank and epoch. They make three steps, of which the last has a single batch."""
MAX_EPOCHS = 8


class Samples(Dataset):
    def __init__(self, size=SAMPLES, noise=0.1):
        self.x, self.noise = torch.randn(size, 8, generator=torch.Generator().manual_seed(size)), noise

    def __len__(self):
        return len(self.x)

    def __getitem__(self, index):
        return self.x[index] + self.noise * torch.randn(8), int(self.x[index].sum() > 0), index


class Classifier(L.LightningModule):
    def __init__(self):
        super().__init__()
        layers = torch.nn.Linear(8, 16, bias=False), torch.nn.BatchNorm1d(16), torch.nn.Dropout(0.3)
        self.net = torch.nn.Sequential(*layers, torch.nn.Tanh(), torch.nn.Linear(16, 2))
        self.accuracy = torchmetrics.Accuracy("multiclass", num_classes=2)
        self.seen = []

    def loss(self, batch):
        return torch.nn.functional.cross_entropy(self.net(batch[0]), batch[1])

    def training_step(self, batch, batch_idx):
        self.seen += batch[2].tolist()
        logits = self.net(batch[0])
        loss = torch.nn.functional.cross_entropy(logits, batch[1])
        self.accuracy(logits, batch[1])
        self.log("accuracy", self.accuracy, on_step=False, on_epoch=True)
        self.log("loss", loss, on_step=True, on_epoch=True, sync_dist=True, prog_bar=True)
        return loss

    def validation_step(self, batch, batch_idx):
        self.log("val_loss", self.loss(batch), sync_dist=True)

    def test_step(self, batch, batch_idx):
        self.log("test_loss", self.loss(batch), sync_dist=True)

    def predict_step(self, batch, batch_idx):
        return batch[2]

    def configure_optimizers(self):
        optimizer = torch.optim.AdamW(self.parameters(), lr=0.02)
        per_step = lr_scheduler.CosineAnnealingLR(optimizer, self.trainer.estimated_stepping_batches)
        plateau = lr_scheduler.ReduceLROnPlateau(optimizer, factor=0.5, patience=1, threshold=0.9)
        return [optimizer], [
            {"scheduler": per_step, "interval": "step"},
            {"scheduler": lr_scheduler.ExponentialLR(optimizer, 0.9)},
            {"scheduler": plateau, "monitor": "loss_epoch"},
        ]


class Data(L.LightningDataModule):
    def __init__(self, directory):
        super().__init__()
        self.file = directory / "size"

    def prepare_data(self):
        if not self.file.exists():
            self.file.write_text(str(SAMPLES))

    def setup(self, stage):
        self.size = int(self.file.read_text())

    def train_dataloader(self):
        return DataLoader(Samples(self.size), batch_size=4, shuffle=True)

    def val_dataloader(self):
        return DataLoader(Samples(16, noise=0), batch_size=4)

    test_dataloader = predict_dataloader = val_dataloader


class History(L.Callback):
    def __init__(self):
        self.epochs = []

    def on_train_epoch_start(self, trainer, module):
        assert trainer.strategy.broadcast(trainer.current_epoch) == trainer.current_epoch

    def on_train_epoch_end(self, trainer, module):
        metrics = {name: value.item() for name, value in trainer.callback_metrics.items()}
        self.epochs.append(metrics | {"lr": trainer.optimizers[0].param_groups[0]["lr"]})

    def state_dict(self):
        return {"epochs": self.epochs}

    def load_state_dict(self, state):
        self.epochs = state["epochs"]


class Kill(L.Callback):
    """Calls `action` at each of the points, given as HOOK:RANK:STEP, once per directory."""

    def __init__(self, directory, points, action):
        self.directory, self.points, self.action = directory, points, action
        for hook in {point.split(":")[0] for point in points}:
            setattr(self, hook, lambda trainer, *_, hook=hook, **__: self.reach(hook, trainer))

    def reach(self, hook, trainer):
        point = f"{hook}:{trainer.global_rank}:{trainer.global_step}"
        if point in self.points and not (self.directory / point).exists():
            (self.directory / point).touch()
            self.action(hook)


def kill_worker(hook):
    os.kill(os.getpid(), signal.SIGTERM if hook == "on_test_batch_end" else signal.SIGKILL)


def run(directory: Path, name: str) -> None:
    directory.mkdir(exist_ok=True)
    L.seed_everything(1)
    module, data, history = Classifier(), Data(directory), History()
    points = os.environ["KILLS"].split() if name == "killed" else []
    kill = Kill(directory, points, kill_worker)
    trainer = L.Trainer(
        strategy="ddp" if name == "ddp" else ParamServerStrategy(name=f"{directory.parent.name}-{name}"),
        accelerator="cpu",
        devices=2,
        default_root_dir=directory,
        max_epochs=MAX_EPOCHS,
        gradient_clip_val=0.5,
        accumulate_grad_batches=2,
        callbacks=[history, kill, EarlyStopping("val_loss", min_delta=10, patience=3), LearningRateMonitor()],
    )
    trainer.fit(module, data)
    result = {"weights": {key: value.clone() for key, value in module.state_dict().items()}, "seen": module.seen}
    result |= {"history": history.epochs, "step": trainer.global_step}
    result["best"] = str(Path(trainer.checkpoint_callback.best_model_path).relative_to(directory))
    result["test"] = trainer.test(datamodule=data, ckpt_path="best", verbose=False)
    result["validate"] = trainer.validate(module, data, verbose=False)
    result["predicted"] = torch.cat(trainer.predict(module, data)).tolist()
    trainer.save_checkpoint(directory / "final.ckpt")
    torch.save(result, directory / f"result{trainer.global_rank}.pt")


if __name__ == "__main__":
    for scenario in sys.argv[2:]:
        run(Path(sys.argv[1]).resolve() / scenario, scenario)
    if "ddp" in sys.argv[2:]:
        exit_without_teardown()
