"""Runs a generated job with plain PyTorch, Lightning or the Trainer, with or without paramserver."""

from __future__ import annotations

import contextlib
import random
import signal
import tempfile

import numpy as np
import torch
from torch import nn
from torch.utils.data import DataLoader

from paramserver.torch import Run
from tests.adapters.frameworks.grammar import carried, data, loops
from tests.adapters.torch.runs import Crash, digest

OPTIMIZERS = ["SGD", "AdamW with a schedule", "within an object", "by hand", "accumulating", "two optimizers"]
EXTRAS = ["none", "none", "draws data", "peeks", "validates", "validates with workers", "decays the rate"]
RATE = 0.05


def new_net():
    for seed in (torch.manual_seed, random.seed, np.random.seed):
        seed(0)
    return nn.Sequential(nn.Linear(3, 4), nn.Dropout(0.3), nn.Tanh(), nn.Linear(4, 1))


class Both:
    def __init__(self, net, optimizer):
        self.net, self.optimizer = net, optimizer

    def state_dict(self):
        return {"net": self.net.state_dict(), "optimizer": self.optimizer.state_dict()}

    def load_state_dict(self, state):
        self.net.load_state_dict(state["net"])
        self.optimizer.load_state_dict(state["optimizer"])


class Job:
    """`before_batch` is called with the job, and may crash it or change it."""

    def __init__(self, case, before_batch, change=None):
        self.case, self.before_batch, self.net = case, before_batch, new_net()
        self.loader = data.new_loader(case, 2 if change == "batch size" else 3)
        self.state = {"batches": 0}
        self.net[0].bias.requires_grad_(change != "frozen layer")
        settings = {"lr": RATE / (5 if change == "rate" else 1), "weight_decay": 0.3 * (change == "weight decay")}
        parts = (
            self.net[::3] if case.optimizer == "two optimizers" else [] if case.optimizer == "by hand" else [self.net]
        )
        kind, more = (torch.optim.SGD, {"momentum": 0.9}) if case.optimizer == "SGD" else (torch.optim.AdamW, {})
        self.optimizers = [kind(part.parameters(), **settings, **more) for part in parts]
        self.scheduler = None
        if "schedule" in case.optimizer:
            self.scheduler = torch.optim.lr_scheduler.StepLR(
                self.optimizers[0], 3, 0.25 if change == "schedule" else 0.5
            )
        workers = {"num_workers": 1, "persistent_workers": True} if "workers" in case.extra else {}
        self.held_out = DataLoader(data.ROWS, 6, **workers)
        self.carried = carried.FORMS[case.carries](self.net)

    def objects(self):
        found = {"loader": None if self.case.forgets_loader else self.loader, "state": self.state} | self.carried.passed
        if self.case.optimizer == "within an object":
            return found | {"both": Both(self.net, self.optimizers[0])}
        optimizers = {f"optimizer{at}": one for at, one in enumerate(self.optimizers)}
        return found | {"net": self.net, "scheduler": self.scheduler, **optimizers}

    def begin_epoch(self, epoch):
        data.set_epoch(self.loader, epoch)
        if self.case.extra == "draws data" and isinstance(rows := getattr(self.loader, "dataset", None), data.Rows):
            rows.order = torch.randperm(data.SAMPLES).tolist()
        if self.case.extra == "peeks":
            next(iter(self.loader))
        if self.case.extra == "decays the rate":
            self.scale_rates(0.5)

    def scale_rates(self, factor):
        for optimizer in self.optimizers:
            optimizer.param_groups[0]["lr"] *= factor

    @torch.no_grad()
    def halve_weights(self):
        self.net[0].weight /= 2

    @torch.no_grad()
    def end_epoch(self):
        for batch in self.held_out if "validates" in self.case.extra else ():
            self.net.eval()(batch)
        self.net.train()

    def step(self, batch):
        self.before_batch(self)
        (self.net(batch) - self.carried.target(batch)).square().mean().backward()
        self.state["batches"] += 1
        for at, optimizer in enumerate(self.optimizers):
            if not self.state["batches"] % (3 if at or self.case.optimizer == "accumulating" else 1):
                optimizer.step()
                optimizer.zero_grad()
        for parameter in () if self.optimizers else filter(lambda one: one.requires_grad, self.net.parameters()):
            parameter.data -= RATE * parameter.grad
            parameter.grad = None
        if self.scheduler:
            self.scheduler.step()


def with_pytorch(case, options, *, epochs=3, crash=None, change=None, changed_at=None):
    """Return the digest of the weights, and the batch at which the job began.

    Without `options`, use plain PyTorch, and make the change before the batch `changed_at`.
    """

    def before_batch(job):
        if job.state["batches"] == crash and case.failure == "signal":
            signal.raise_signal(signal.SIGTERM)
        elif job.state["batches"] == crash:
            raise Crash
        if job.state["batches"] == changed_at:
            job.scale_rates(0.25 if change == "rate after Run" else 1)
            job.net[0].bias.requires_grad_(change != "frozen layer")
            for optimizer in job.optimizers if change == "weight decay" else ():
                optimizer.param_groups[0]["weight_decay"] = 0.3

    job = Job(case, before_batch, change if options else None)
    with Run(**options, **job.objects()) if options else contextlib.nullcontext(loops.WithoutRun()) as run:
        first = job.state["batches"]
        job.scale_rates(0.25 if options and change == "rate after Run" else 1)
        with contextlib.suppress(Crash, SystemExit):
            loops.LOOPS[case.loop](run, job, epochs)
    return digest(job.net.parameters()), first


def with_lightning(case, options, *, epochs=3, crash=None, change=None, changed_at=None):
    import lightning

    from paramserver.lightning import RunCallback

    class Module(lightning.LightningModule):
        def training_step(self, batch):
            if self.global_step == crash:
                if case.failure == "exception":
                    raise Crash
                self.trainer.should_stop = True
            return self.net(batch).square().mean()

        def configure_optimizers(self):
            optimizer = torch.optim.AdamW(self.parameters(), RATE / (5 if change == "rate" else 1))
            return [optimizer], [{"scheduler": torch.optim.lr_scheduler.StepLR(optimizer, 3), "interval": "step"}]

    module = Module()
    module.net = new_net()
    quiet = dict.fromkeys(("logger", "enable_progress_bar", "enable_model_summary", "enable_checkpointing"), False)
    limit = {"max_steps": 3 * epochs} if case.loop == "steps" else {"max_epochs": epochs}
    limit |= {"limit_train_batches": 3} if case.loop == "islice" else {}
    limit |= {"accumulate_grad_batches": 2 if case.optimizer == "accumulating" else 1}
    trainer = lightning.Trainer(
        accelerator="cpu", callbacks=[RunCallback(**options)] if options else [], **limit, **quiet
    )
    with contextlib.suppress(Crash):
        trainer.fit(module, data.new_loader(case, 2 if change == "batch size" else 3))
    return digest(module.parameters()), None


def with_trainer(case, options, *, epochs=3, crash=None, change=None, changed_at=None):
    import transformers

    import paramserver.transformers

    class Module(nn.Module):
        def forward(self, rows):
            return {"loss": self.net(rows).square().mean()}

    class Failure(transformers.TrainerCallback):
        def on_step_end(self, args, state, control, **_):
            if state.global_step == crash:
                if case.failure == "exception":
                    raise Crash
                control.should_training_stop = True

    module = Module()
    module.net = new_net()
    rows = data.new_loader(case, 3).dataset
    collate = data.stacked if "Hugging Face" in case.sampler else torch.stack
    with tempfile.TemporaryDirectory() as directory, contextlib.suppress(Crash):
        args = transformers.TrainingArguments(
            directory,
            **{"max_steps": 3 * epochs} if case.loop == "steps" else {"num_train_epochs": epochs},
            per_device_train_batch_size=2 if change == "batch size" else 3,
            gradient_accumulation_steps=2 if case.optimizer == "accumulating" else 1,
            learning_rate=RATE / (5 if change == "rate" else 1),
            lr_scheduler_type="constant",
            save_strategy="no",
            logging_strategy="no",
            use_cpu=True,
            remove_unused_columns=False,
            disable_tqdm=True,
        )
        trainer = transformers.Trainer(module, args, lambda some: {"rows": collate(some)}, rows, callbacks=[Failure()])
        trainer.remove_callback(transformers.PrinterCallback)
        paramserver.transformers.train(trainer, **options) if options else trainer.train()
    return digest(module.parameters()), None


FRAMEWORKS = {"PyTorch": with_pytorch, "Lightning": with_lightning, "Trainer": with_trainer}
