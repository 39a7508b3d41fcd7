"""Rejects Trainer settings that would give different results than DDP, or that could not be resumed after a restart."""

from __future__ import annotations

from typing import Any

import lightning.pytorch as pl
from lightning.pytorch.utilities.model_helpers import is_overridden
from lightning.pytorch.utilities.signature_utils import is_param_in_hook_signature

from paramserver.errors import FailedPrecondition, InvalidArgument, NotFound
from paramserver.worker.adapters.pytorch.optimizer.weights.loading import first_step
from paramserver.worker.adapters.run_identity import lacks_state
from paramserver.worker.api.client.client import Client
from paramserver.worker.types.consistency import LINEARIZABLE

_CLIP = "set Trainer(gradient_clip_val=...), which clips the mean gradient by its norm"
_TUNE = "run the Tuner with another strategy first"
_AVERAGE = "average saved checkpoints after training"
_CALLBACKS = {
    "BatchSizeFinder": _TUNE,
    "LearningRateFinder": _TUNE,
    "StochasticWeightAveraging": _AVERAGE,
    "WeightAveraging": _AVERAGE,
    "ModelPruning": "prune the module before or after fit()",
}
"""The unsupported callbacks, each with the hint for its error message.

The keys are names instead of classes, because older versions of Lightning lack some of these classes.
"""


def unsupported(what: str, hint: str) -> InvalidArgument:
    return InvalidArgument(f"ParamServerStrategy does not support {what}", hint)


def check_fit(trainer: pl.Trainer) -> None:
    """Raise InvalidArgument for an unsupported setting."""
    module = trainer.lightning_module
    if not module.automatic_optimization:
        hint = "return one optimizer, with several parameter groups if needed, and use automatic optimization"
        raise unsupported("manual optimization or several optimizers", hint)
    if is_overridden("configure_gradient_clipping", module):
        raise unsupported("configure_gradient_clipping(), because no rank has the mean gradient", _CLIP)
    check_clipping(trainer, trainer.gradient_clip_val or 0, trainer.gradient_clip_algorithm)
    if trainer.strategy._layer_sync is not None:
        raise unsupported("sync_batchnorm=True", "remove it; all ranks receive the statistics of rank 0")
    if getattr(trainer, "_val_check_time_interval", None) is not None:
        raise unsupported("a val_check_interval in units of time", "pass a number of batches")
    if is_param_in_hook_signature(module.training_step, "dataloader_iter", explicit=True):
        raise unsupported("training_step(dataloader_iter)", "take the batch as the argument")
    if trainer.fast_dev_run:
        raise unsupported("fast_dev_run, because its steps would remain on the servers", "use another strategy for it")
    for callback in trainer.callbacks:
        for kind in type(callback).__mro__:
            if kind.__name__ in _CALLBACKS:
                raise unsupported(f"the callback {type(callback).__name__}", _CALLBACKS[kind.__name__])


def check_checkpoint_hooks(trainer: pl.Trainer, *, exact_resume: bool) -> None:
    """Raise FailedPrecondition if the module or a callback saves and loads state in hooks that a restart omits."""
    owners = (trainer.lightning_module, pl.LightningModule), *((one, pl.Callback) for one in trainer.callbacks)
    for owner, parent in owners:
        if is_overridden("on_load_checkpoint", owner, parent):
            lacks_state(
                f"a restart does not call {type(owner).__name__}.on_load_checkpoint()",
                "keep the state that training depends on in a buffer or in the state_dict() of a callback",
                # A hook that only loads, such as one that renames keys, has no state of its own.
                accepted=not (exact_resume and is_overridden("on_save_checkpoint", owner, parent)),
            )


def check_clipping(trainer: pl.Trainer, value: float, algorithm: Any) -> None:
    """Raise InvalidArgument for clipping that the servers cannot do. They only clip the norm to `gradient_clip_val`."""
    if value > 0 and algorithm == "value":
        raise unsupported("gradient_clip_algorithm='value'", _CLIP)
    if value != (trainer.gradient_clip_val or 0):
        raise unsupported(f"clip_gradients(gradient_clip_val={value})", _CLIP)


def check_checkpoint(client: Client, name: str, path: object, step: int, *, own: bool = False) -> bool:
    """Return whether the run may have to start from the checkpoint. `own` is True if this run wrote it.

    Raises FailedPrecondition if a trained model is behind the checkpoint, or belongs to another run.
    """
    try:
        with client.model(name) as reader:
            current = min(reader.pull(consistency=LINEARIZABLE).versions)
            first = first_step(reader, None)
    except NotFound:
        return True
    if current and step != current and not (step < current and (own or 0 < step == first)):
        raise FailedPrecondition(
            f"ckpt_path {str(path)!r} is from step {step}, which is {'older' if step < current else 'newer'} than "
            f"model {name!r} at step {current} on the servers",
            "remove ckpt_path to resume from the servers; to start from the file, use a new model name",
        )
    return current == first
