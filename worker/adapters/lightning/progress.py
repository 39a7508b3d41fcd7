"""Saves and restores the state that a Lightning Trainer has at the beginning of a step.

`DistributedOptimizer.track` stores this state on the servers with every step. Lightning's own mechanism is not used,
because it resumes exactly only at the end of an epoch.

A restarted Trainer resumes in two stages. It first begins the stored epoch normally, which runs the
`on_train_epoch_start` hooks. It then skips ahead to the stored batch.
"""

from __future__ import annotations

import copy
from typing import Any

import lightning.pytorch as pl
from lightning.pytorch.callbacks import ModelCheckpoint

from paramserver.errors import FailedPrecondition
from paramserver.worker.adapters.lightning import metrics
from paramserver.worker.adapters.lightning.position import DataPosition

_CHECKPOINT_FIELDS = ("_last_global_step_saved", "_last_checkpoint_saved", "_defer_save_until_validation")
"""The attributes of ModelCheckpoint that are missing from its state dict. They must be restored too, because they
affect which collective calls the callback makes.
"""


class FitProgress:
    def __init__(self, trainer: pl.Trainer, *, brief: bool = True) -> None:
        self._trainer = trainer
        self.position = DataPosition(trainer, brief=brief)
        self._stored: dict[str, Any] | None = None

    def state_dict(self) -> dict[str, Any]:
        trainer, module = self._trainer, self._trainer.lightning_module
        return {
            "objects": {name: state for name, one in self._objects().items() if (state := one.state_dict())},
            "fields": {name: getattr(*place) for name, place in self._fields().items()},
            "frozen": [index for index, one in enumerate(module.parameters()) if not one.requires_grad],
            "evaluating": [name for name, one in module.named_modules() if not one.training],
            "metrics": metrics.capture(trainer),
            "position": self.position.state(),
        }

    def load_state_dict(self, state: dict[str, Any]) -> None:
        """Remember the state. `enter_epoch` and `enter_step` apply it later."""
        self._stored = state

    @property
    def resumes(self) -> bool:
        return self._stored is not None

    def enter_epoch(self) -> None:
        """Make the Trainer begin the stored epoch. Do nothing if no state was loaded."""
        if self._stored is not None:
            self._restore(copy.deepcopy(self._stored))
            epochs = self._trainer.fit_loop.epoch_progress
            for counts in (epochs.total, epochs.current):
                counts.ready = counts.started = counts.processed
            self._trainer._logger_connector._first_loop_iter = None
            # Clear the logged results, because a hook that reads them would trigger a collective call.
            self._trainer.fit_loop.epoch_loop._results.clear()

    def enter_step(self, fetcher: Any) -> None:
        """Skip to the stored batch, and undo the changes that hooks made since `enter_epoch`.

        Do nothing if no state was loaded.
        """
        if self._stored is not None:
            batches = self._stored["objects"]["batches"]["current"]["ready"]
            if (moved := self.position.restore(self._stored["position"], fetcher, batches)) != batches:
                counts = self._stored["objects"]["batches"]["current"]
                counts.update(dict.fromkeys(counts, moved))
            self._restore(self._stored)
            self._trainer.fit_loop._last_train_dl_reload_epoch = self._stored["fields"]["reloaded"]

    def _restore(self, state: dict[str, Any]) -> None:
        objects, module = self._objects(), self._trainer.lightning_module
        if missing := state["objects"].keys() - objects.keys():
            raise FailedPrecondition(
                f"the run has stored the state of {', '.join(sorted(missing))}, which this Trainer does not have",
                "resume with the same callbacks and data module, or use a new model name",
            )
        for name, value in state["objects"].items():
            objects[name].load_state_dict(value)
        for name, place in self._fields().items():
            # `enter_step` restores "reloaded" later, because Lightning must first create the loader for this epoch.
            if name in state["fields"] and name != "reloaded":
                setattr(*place, state["fields"][name])
        frozen, evaluating = set(state["frozen"]), set(state["evaluating"])
        for index, parameter in enumerate(module.parameters()):
            parameter.requires_grad_(index not in frozen)
        for name, one in module.named_modules():
            one.training = name not in evaluating
        metrics.restore(self._trainer, state["metrics"])

    def _objects(self) -> dict[str, Any]:
        trainer, loop = self._trainer, self._trainer.fit_loop.epoch_loop
        objects = {
            "epochs": trainer.fit_loop.epoch_progress,
            "batches": loop.batch_progress,
            "scheduler steps": loop.scheduler_progress,
            "optimizer steps": loop.automatic_optimization.optim_progress,
            "validation batches": loop.val_loop.batch_progress,
        }
        if trainer.datamodule is not None:
            objects["the data module"] = trainer.datamodule
        return objects | {callback.state_key: callback for callback in trainer.callbacks}

    def _fields(self) -> dict[str, tuple[object, str]]:
        trainer, loop = self._trainer, self._trainer.fit_loop.epoch_loop
        fields = {
            "should_stop": (trainer, "should_stop"),
            "logged steps": (loop, "_batches_that_stepped"),
            "validated": (loop.val_loop, "_has_run"),
            "reloaded": (trainer.fit_loop, "_last_train_dl_reload_epoch"),
        }
        for callback in trainer.callbacks:
            for name in _CHECKPOINT_FIELDS if isinstance(callback, ModelCheckpoint) else ():
                if hasattr(callback, name):
                    fields[f"{callback.state_key}.{name}"] = callback, name
        return fields
