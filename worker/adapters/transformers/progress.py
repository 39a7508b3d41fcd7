"""Saves and restores the state of the Hugging Face Trainer's loop.

The servers store this state with every step, so a restarted worker can resume in the middle of an epoch.
"""

from __future__ import annotations

import json
from collections.abc import Mapping
from typing import TYPE_CHECKING, Any

from transformers.trainer_callback import ExportableState

from paramserver.errors import FailedPrecondition
from paramserver.worker.adapters.transformers.batches import data_seed

if TYPE_CHECKING:
    from transformers import Trainer

LOG_ENTRIES_KEPT = 200
"""The number of recent entries of `TrainerState.log_history` that are stored with each step and survive a restart."""

_STATE_FIELDS = (
    "epoch",
    "global_step",
    "num_input_tokens_seen",
    "total_flos",
    "best_metric",
    "best_global_step",
    "best_model_checkpoint",
)
_COUNTERS = ("_total_loss_scalar", "_globalstep_last_logged", "current_flos", "_first_step")


class TrainerProgress:
    """Provides the Trainer's `state_dict` and `load_state_dict` for `DistributedOptimizer.track`."""

    def __init__(self, trainer: Trainer, batches_per_epoch: int) -> None:
        self._trainer = trainer
        self._batches_per_epoch = batches_per_epoch
        self.epoch = 0
        self.batches = 0
        """The number of batches fetched so far in this epoch."""

    def _layout(self) -> dict[str, int]:
        args = self._trainer.args
        return {
            "batches per epoch": self._batches_per_epoch,
            "the batch size": args.train_batch_size,
            "gradient_accumulation_steps": args.gradient_accumulation_steps,
            "the data seed": data_seed(args),
        }

    def _callbacks(self) -> dict[str, Any]:
        found = [one for one in self._trainer.callback_handler.callbacks if isinstance(one, ExportableState)]
        return {f"{index} {type(one).__name__}": one for index, one in enumerate(found)}

    def state_dict(self) -> dict[str, Any]:
        trainer = self._trainer
        fields = {name: getattr(trainer.state, name) for name in _STATE_FIELDS}
        fields["log_history"] = trainer.state.log_history[-LOG_ENTRIES_KEPT:]
        return {
            "layout": self._layout(),
            "position": (self.epoch, self.batches),
            "state": json.dumps(
                fields, default=lambda value: value.tolist() if hasattr(value, "tolist") else str(value)
            ),
            "loss": trainer._tr_loss.item(),
            "counters": {name: getattr(trainer, name) for name in _COUNTERS},
            "attributes": trainer._changed_attributes(),
            "metrics": json.dumps(_metrics_of(trainer), default=float),
            "callbacks": {name: one.state().get("attributes", {}) for name, one in self._callbacks().items()},
        }

    def load_state_dict(self, stored: Mapping[str, Any]) -> None:
        trainer = self._trainer
        for what, value in self._layout().items():
            if stored["layout"][what] != value:
                raise FailedPrecondition(
                    f"model {trainer.name!r} cannot resume: {what} was {stored['layout'][what]} and is now {value}",
                    "use the same data and arguments, or pass another name= to start a new run",
                )
        self.epoch, self.batches = stored["position"]
        _set_attributes(trainer.state, json.loads(stored["state"]))
        _set_attributes(trainer, stored["counters"])
        _set_attributes(trainer, stored.get("attributes", {}))
        for mode, values in json.loads(stored.get("metrics", "{}")).items():
            trainer._metrics[mode].clear()
            trainer._metrics[mode].update(values)
        trainer._tr_loss.fill_(stored["loss"])
        for name, callback in self._callbacks().items():
            _set_attributes(callback, stored["callbacks"].get(name, {}))


def _metrics_of(trainer: Trainer) -> dict[str, Any]:
    """Return the metrics that a TRL trainer has collected since its last log entry, by mode and name."""
    from_trl = any(kind.__module__.startswith("trl.") for kind in type(trainer).__mro__)
    metrics = getattr(trainer, "_metrics", {}) if from_trl else {}
    return {mode: values for mode, values in metrics.items() if isinstance(values, dict)}


def _set_attributes(target: object, values: Mapping[str, Any]) -> None:
    for name, value in values.items():
        setattr(target, name, value)
