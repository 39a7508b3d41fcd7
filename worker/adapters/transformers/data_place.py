"""Keeps a resumed Trainer at its place in the data if the number of ranks, the batch size or the data set has changed.

The Trainer computes that place from its step and the current batch size. After a change, this module adds an *offset*
to the step. A job that counts epochs also gets the number of steps that its remaining data needs.
"""

from __future__ import annotations

import math
from collections.abc import Callable
from typing import Any

import transformers

from paramserver.errors import SpecMismatch
from paramserver.worker.adapters.pytorch.resume.loaders import LoaderState
from paramserver.worker.adapters.pytorch.run.job.job import Job
from paramserver.worker.adapters.pytorch.run.state.state import ACCEPT


class DataPlace:
    def __init__(self, trainer: transformers.Trainer, job: Job) -> None:
        self._trainer, self._job = trainer, job
        self.stored: dict[str, int] = {}
        """The steps per epoch, the samples per step, and the offset."""
        self._moved = False

    def totals(self, compute: Callable[..., Any], args: Any, loader: Any) -> tuple[Any, ...]:
        """Wrap `Trainer.set_initial_training_values`."""
        epochs, per_epoch, examples, samples, batch, batches, steps = compute(args, loader)
        job, before = self._job, self._job.position.get("data")
        self.stored = {"steps": per_epoch, "samples": batch, "offset": before["offset"] if before else 0}
        if before and before["samples"] != batch and not (job.resized or job.accepts_changes):
            cause = f"it had {before['samples']} samples per step, but now has {batch}"
            raise SpecMismatch(f"run {job.name!r} cannot resume: {cause}", ACCEPT)
        if not transformers.trainer_utils.has_length(loader):
            return epochs, per_epoch, examples, samples, batch, batches, steps
        if before and before != self.stored:
            epoch, done = divmod(job.first_step + before["offset"], before["steps"])
            self._move(epoch, min(done * before["samples"] // batch, per_epoch - 1))
        elif job.resized and not before:  # 0.5.0 stored only the epoch.
            self._move(job.position["epoch"] or 0, 0)
        if offset := self.stored["offset"]:
            steps -= offset if args.max_steps < 0 else 0
            epochs = math.ceil((steps + offset) / per_epoch)
        return epochs, per_epoch, examples, samples, batch, batches, steps

    def _move(self, epoch: int, steps: int) -> None:
        self.stored["offset"], self._moved = epoch * self.stored["steps"] + steps - self._job.first_step, True

    def _place(self) -> tuple[int, int]:
        epoch, steps = divmod(self._job.first_step + self.stored["offset"], self.stored["steps"])
        return epoch, steps * self._trainer.args.gradient_accumulation_steps

    def first_batch(self, compute: Callable[..., Any], *args: Any, **kwargs: Any) -> Any:
        """Wrap `Trainer._init_training_state`, which returns the first epoch and the number of batches to skip."""
        found = compute(*args, **kwargs)
        return self._place() if self.stored["offset"] else found

    def move(self, loader: LoaderState | None) -> None:
        """Make the loader continue at the beginning of a step."""
        self._job.state.other_data |= self._moved
        if self._moved and loader is not None and loader.pending and loader.pending["position"] != loader.length:
            loader.pending |= {"position": self._place()[1], "state": None, "adapted": True}
