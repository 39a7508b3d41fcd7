"""Implements `Model.track`, which stores a script's own state at the beginning of each step (S17 tracked-state).

The record of a step is captured when its iteration begins, and is stored while the script computes. The engine sends
the step only when that record is durable. A restarted rank therefore finds the record of the model's step, or of the
step before. In the second case it repeats that iteration with the weights of that time. The servers do not apply the
push again, but the code after it runs again, including a `break`.
"""

from __future__ import annotations

import asyncio
import logging
import sys
from collections.abc import Mapping
from types import FrameType
from typing import Any

from paramserver.errors import FailedPrecondition, Gone, InvalidArgument
from paramserver.model.spec import Mode
from paramserver.wire.records import LARGE_STATE_BYTES_MAX, TRACKED_KEY, Record
from paramserver.worker import plain_data
from paramserver.worker.api.model.handle import Handle
from paramserver.worker.api.model.loop import is_script
from paramserver.worker.api.model.pull import Pulls
from paramserver.worker.api.model.steps import ModelSteps
from paramserver.worker.concurrency.futures import Future, settled
from paramserver.worker.push.rounds import MemberEngine
from paramserver.worker.tracking import missing, records
from paramserver.worker.tracking.arrays import fits, is_array
from paramserver.worker.tracking.generators import global_state, set_global_state
from paramserver.worker.tracking.objects import ObjectState, State
from paramserver.worker.tracking.values import existing
from paramserver.worker.transport.retry import TIMEOUT_S, TIMEOUT_S_MAX
from paramserver.worker.types.tensors import Tensors

log = logging.getLogger("paramserver")

POLL_S = 0.005
OTHERS_WAIT_S = 300.0
"""How long a checkpoint waits for the last record of a live rank. This is half of its default timeout."""
WEIGHTS_GONE = (
    "model %r repeats iteration %d to restore its tracked state, but with the weights of the next step, because a "
    "checkpoint has only those. State that is computed from the weights may differ from the original run"
)


class Tracker:
    """The tracked state of one handle. Call `find`, wait for its result, and pass that to `start`."""

    def __init__(self, handle: Handle, pulls: Pulls, steps: ModelSteps, objects: Mapping[str, Any], exact: bool):
        _check_handle(handle, steps)
        self._handle, self._pulls, self._steps, self._exact = handle, pulls, steps, exact
        self._objects = {name: ObjectState(name, one, cupy=True) for name, one in sorted(objects.items())}
        self._capture()  # This raises now if the state cannot be stored.
        self._variables = _Variables(objects)
        self._pulls_before = pulls.started
        self._resumed: records.Found | None = None
        """The restored records, until the loop reaches their step."""
        self._stored_step = -1
        """The step whose record is durable, or is being stored."""
        self._last_step = -1
        """The step at which a loop last ran out."""
        self.storing: Future[None] | None = None

    # --- resuming

    def find(self) -> Future[records.Found]:
        """Find the record to resume from, and take the handle back to its step."""
        engine, name = self._handle.engine, self._handle.name
        spec, step = engine.model.spec, engine.step

        async def work() -> records.Found:
            found = await records.newest(engine.values, spec, engine.lease.rank, step)
            if not step or not self._is_usable(found.record, step):  # At step 0, the script has created the state.
                return records.Found(None, None)
            if found.record is not None and found.record.step < step:
                await self._go_back(step - 1)
            return found

        return self._handle.calls.start(work(), None, f"tracked state of {name!r}", engine.values.why)

    def _is_usable(self, record: Record | None, step: int) -> bool:
        """Return whether the record can be restored. Raises FailedPrecondition if an exact restart is impossible."""
        name, tracked = self._handle.name, ", ".join(self._objects) or "the random state"
        if record is None or record.step < step - 1:
            cause = f"model {name!r} resumes at step {step}, which has no tracked state, so {tracked} would be reset"
            remedy = "load a checkpoint that has the tracked state, or use a new model name"
            missing.report(cause, remedy, exact=self._exact and bool(self._objects))
            return False
        if (stored := plain_data.loads(record.value).get("objects", {})).keys() != self._objects.keys():
            cause = f"track() was given {tracked}, but model {name!r} has stored {', '.join(stored) or 'no object'}"
            missing.report(cause, "pass the same objects under the same names as before", exact=self._exact)
        for key, one in self._objects.items():
            if key in stored and is_array(one.target) and not _same_form(one.target, stored[key]):
                cause = f"the tracked array {key} has another shape or type than the one that model {name!r} has stored"
                missing.report(cause, "create it as before", exact=self._exact)
        return True

    async def _go_back(self, step: int) -> None:
        engine = self._handle.engine
        if not engine.model.spec.mode.asynchronous:  # Otherwise the blocks have no common earlier version.
            try:
                await engine.pull(Tensors(engine.layout), version=step)
            except Gone:
                log.warning(WEIGHTS_GONE, self._handle.name, step)
                engine.oldest_version = step + 1
        if engine.positions.applied is not None:
            await engine.positions.restore(step)
        engine.step = step

    def start(self, found: records.Found) -> None:
        """Restore the objects. Call this on the script's thread, which may have selected a GPU."""
        self._steps.tracker, self._handle.before_saving = self, self._until_stored
        if found.record is None:
            return
        self._resumed = found
        self._restore(found)
        if ranks := records.earlier_ranks(found.record):
            names = ", ".join(["the random state", *filter(self._is_of_one_rank, self._objects)])
            log.warning("model %r had %d ranks, so %s will start from the beginning", self._handle.name, ranks, names)

    def _is_of_one_rank(self, name: str) -> bool:
        return self._objects[name].is_source and not self._objects[name].is_counters

    def _restore(self, found: records.Found) -> None:
        record, own = found
        assert record is not None
        is_own = record is own and not records.earlier_ranks(record)
        self._load(record, [name for name in self._objects if is_own or not self._is_of_one_rank(name)], is_own)
        if own is not None and own is not record:
            self._load(own, list(filter(self._is_of_one_rank, self._objects)), True)

    def _load(self, record: Record, names: list[str], with_generators: bool) -> None:
        state = plain_data.loads(record.value, existing)
        for name, values in state.get("objects", {}).items():
            if name in names:
                self._objects[name].set(State(values, state["kept"].get(name)))
        if with_generators:
            set_global_state(state.get("random") or {})

    # --- the loop

    def begin(self, until: int | None) -> None:
        """Start storing the record of the next step, when an iteration begins or a loop of `until` steps ends.

        A step keeps its first record. A restart thus also repeats the code between two loops, and all micro-batches.
        """
        step = self._steps.step
        if until == step:
            self._last_step = step
        if step == self._stored_step or (until is not None and until < step):
            return
        resumed, self._resumed = self._resumed, None
        if resumed is not None:
            self._restore(resumed)  # Undo the changes that the script made between track() and the loop.
        if self._stored_step >= 0:
            self._variables.check_once()
        if resumed is None or resumed.own is None or (resumed.own.key, resumed.own.step) != (TRACKED_KEY, step):
            # The step that needs this record has the timeout.
            self.storing = self._steps.put_record(TRACKED_KEY, self._capture(), TIMEOUT_S_MAX)
        self._stored_step = step

    def before_push(self) -> Future[None] | None:
        """Return the call for which the step must wait, if any. Raises FailedPrecondition if no restart is exact."""
        if self._stored_step != self._steps.step:
            raise FailedPrecondition(
                f"step {self._steps.step} has no iteration of its own, so a restart could not repeat it",
                "with track(), push once per iteration of a loop over model.steps() or model.stream()",
            )
        if 0 < self._pulls_before == self._pulls.started:
            raise FailedPrecondition(
                "the weights were pulled before track(), which may take a restarted worker back by one step",
                "call pull() after track()",
            )
        if self.storing is not None and self.storing.done():
            self.storing.result()
            self.storing = None
        return self.storing

    async def _until_stored(self) -> None:
        """Wait for this rank's record, and after a loop's last step for those of all ranks, which a checkpoint needs.

        The weights matter more, so the wait for other ranks ends early if they have failed.
        """
        engine, clock = self._handle.engine, asyncio.get_running_loop().time
        if (storing := self.storing) is not None:
            # The next step needs the record, so a cancelled save must not cancel that call.
            await asyncio.wait([stored := asyncio.create_task(settled(storing))])
            stored.result()
        if engine.model.spec.mode is not Mode.FIXED or engine.step != self._last_step:
            return
        began_s = alive_s = clock()
        while clock() < min(alive_s + TIMEOUT_S, began_s + OTHERS_WAIT_S):
            _, index = await engine.values.get(engine.step)
            late = {one.rank for one in index if one.key == TRACKED_KEY and one.step == engine.step - 1}
            if not late:
                return
            if late.difference(await engine.reader.absent_ranks()):
                alive_s = clock()
            await asyncio.sleep(min(1.0, POLL_S + (clock() - began_s) / 4))

    def _capture(self) -> bytes:
        states = {name: one.get() for name, one in self._objects.items()}
        state = {
            "objects": {name: one.values for name, one in states.items()},
            "kept": {name: one.facts for name, one in states.items() if one.facts},
            "random": global_state(),
        }
        return plain_data.dumps(state, "the tracked state", LARGE_STATE_BYTES_MAX, devices=True)


class _Variables:
    """The variables that held the tracked objects in the function that called `track()`."""

    def __init__(self, objects: Mapping[str, Any]) -> None:
        frame: FrameType | None = sys._getframe()
        while frame is not None and not is_script(frame):
            frame = frame.f_back
        self._frame, self._objects = frame, objects
        variables = {} if frame is None else frame.f_locals
        self._names = {key: [name for name in variables if variables[name] is one] for key, one in objects.items()}

    def check_once(self) -> None:
        """Raise InvalidArgument if the first iteration has put a new object in the place of a tracked one."""
        frame, self._frame = self._frame, None
        for key, names in self._names.items() if frame is not None else ():
            now, target = [frame.f_locals.get(name) for name in names], self._objects[key]  # type: ignore[union-attr]
            if now and all(one is not target and type(one) is type(target) for one in now):
                raise InvalidArgument(
                    f"the loop assigns a new object to the variable {names[0]}, so track() no longer sees its state",
                    f"change it in place, as in `{names[0]}[...] = values`, or keep it in a tracked dict",
                )


def _same_form(array: Any, stored: Any) -> bool:
    return is_array(stored) and fits(array, stored)


def _check_handle(handle: Handle, steps: ModelSteps) -> None:
    handle.check()
    if handle.rank is None or isinstance(handle.engine, MemberEngine):
        cause = f"this handle of model {handle.name!r} cannot track state"
        raise FailedPrecondition(cause, "open a model that is trained in steps, with rank=...")
    if steps.has_adapter:
        raise FailedPrecondition(f"an optimizer makes the steps of model {handle.name!r}", "use its track(), if any")
    if steps.tracker is not None or steps.pushed or steps.has_looped:
        raise FailedPrecondition("track() was called again, or after training began", "call it once, before the loop")
