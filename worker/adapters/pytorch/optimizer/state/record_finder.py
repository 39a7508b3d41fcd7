"""Finds and decodes the record from which a restarted rank resumes. `tracking.py` defines records."""

from __future__ import annotations

import logging
from typing import Any

from paramserver.wire.records import TRACKED_KEY, Record
from paramserver.worker import plain_data
from paramserver.worker.adapters.pytorch.optimizer.state.continuation import FIRST_STEP
from paramserver.worker.adapters.pytorch.optimizer.state.missing import Missing
from paramserver.worker.adapters.pytorch.optimizer.state.optimizer_state import OptimizerState
from paramserver.worker.adapters.pytorch.resume.random_state import (
    exists,
    moves_between,
)
from paramserver.worker.api.model.model import Model, steps_of
from paramserver.worker.api.model.steps import ModelSteps

log = logging.getLogger("paramserver")

KEY = TRACKED_KEY


class RecordFinder:
    def __init__(self, model: Model, state: OptimizerState, timeout: float | None) -> None:
        self.model, self.state, self._timeout = model, state, timeout
        self._old_ranks = 0
        """The earlier number of ranks, if that record precedes a `Change(ranks=)`."""
        self._moves: dict[str, str] = {}
        """Maps each device that the module used before the restart to the device that it uses now."""
        self.missing: list[Missing] = []
        """The tracked objects that this restart cannot restore, until the script has accepted that."""

    @property
    def _steps(self) -> ModelSteps:
        return steps_of(self.model)

    def find(self) -> tuple[int, dict[str, Any]] | None:
        """Return the step at which to resume and its decoded record, or None if there is no usable record.

        Raises:
            FailedPrecondition: The record has different object names from the objects tracked now.
        """
        return self._resumable(*self._newest())

    def _newest(self) -> tuple[Record | None, Record | None]:
        """Return the record to resume from, and this rank's own newest record. They differ only in elastic training."""
        return self._steps.result(self._steps.find_records(self._timeout))

    def _resumable(self, record: Record | None, own: Record | None) -> tuple[int, dict[str, Any]] | None:
        model, step = self.model, self.model.step
        if record is None or record.step < step - 1:
            cause = f"model {model.name!r} resumes at step {step}, which has no tracked state"
            if step and self.state.objects:
                hint = "load a checkpoint that has the tracked state, or use a new model name"
                self.missing.append(Missing(f"{cause}: {self.state.names} would start from the beginning", hint))
            elif step:
                log.warning("%s: the random state will start from the beginning", cause)
            return None
        value = record.value
        if "processes" in (state := plain_data.loads(value)):  # A process group stored this record.
            if record is own:
                self._resized_group(len(state["processes"]), 1)
            value, own = state["processes"][0], None
        self._moves = moves_between(plain_data.loads(value).get("devices", []), self.state.devices())
        state = self._decode(value)
        # At step 0 the script has just created the same state, so there is nothing to restore. A record with followers
        # is still restored, because the followers may already have made steps.
        if not step and not (state.get("followers") and state["objects"].keys() == self.state.objects.keys()):
            return None
        self.state.check_names(state, model.name)
        self._old_ranks = int(record.key.partition("/")[2] or 0)
        if self._old_ranks and not model.rank:
            names = ", ".join(["the random state", *self.state.of_one_rank])
            log.warning(
                "model %r had %d ranks, so %s will start from the beginning", model.name, self._old_ranks, names
            )
        if record is not own:
            mine = {} if own is None else self._decode(own.value)
            kept = {name: one for name, one in state["objects"].items() if not self.state.objects[name].is_source}
            sources = {name: value for name, value in mine.get("objects", {}).items() if name not in kept}
            state |= {"objects": kept | sources, "previous": None, "buffers": {}, "explicit": True}
            state |= {"random": mine.get("random"), "epoch": mine.get("epoch", 0)}
        return state.get(FIRST_STEP, record.step), state

    def _resized_group(self, before: int, now: int) -> None:
        cause = f"this group had {before} processes and now has {now}"
        if any(one.is_source for one in self.state.objects.values()):
            hint = f"restart it with {before} processes"
            self.missing.append(Missing(f"{cause}, so its data and random state start from the beginning", hint))
        else:
            log.warning("%s, so its random state starts from the beginning", cause)

    def _decode(self, value: bytes) -> dict[str, Any]:
        """Decode a record.

        If a tensor's device no longer exists and has no replacement, the tensor goes to the module's device.
        """

        def place(device: str) -> str:
            return self._moves.get(device) or (device if exists(device) else self.state.devices()[0])

        state: dict[str, Any] = plain_data.loads(value, place)
        return state

    def _get(self, step: int, rank: int) -> Record | None:
        return self._steps.get_record(step, KEY, rank, self._timeout)[0]
