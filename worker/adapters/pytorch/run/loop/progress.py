"""Follows the script's loops, and finds the boundaries between their iterations (J3 boundary-capture).

Every rank reports every boundary. A rank that cannot resume from one is not *ready*, and the version then waits.
"""

from __future__ import annotations

import contextlib
import logging
import operator
import sys
import threading
import time
from collections.abc import Iterator
from dataclasses import dataclass
from types import FrameType
from typing import Any

from torch.optim.lr_scheduler import LRScheduler

from paramserver.common.instances import instances_of
from paramserver.errors import Closed, FailedPrecondition, RankTaken
from paramserver.worker.adapters.pytorch.resume import frames
from paramserver.worker.adapters.pytorch.resume.loaders import LoaderState, Pass
from paramserver.worker.adapters.pytorch.resume.variables import LostVariables, contents
from paramserver.worker.adapters.pytorch.run.job.job import Job
from paramserver.worker.adapters.pytorch.run.job.milestones import Request
from paramserver.worker.adapters.pytorch.run.loop.leaving import Reader, Way
from paramserver.worker.tracking import missing

log = logging.getLogger("paramserver")

QUIET_S = 300.0
"""A run warns once if it finds no point at which it can store for this long."""
_OPTIMIZERS = ("optimizer", "optimizers")
_ACCUMULATION_MAX = 256
"""After this many iterations without an optimizer step, a version is stored with its gradients."""


@dataclass(slots=True)
class _Epoch:
    """What the script has done in the current epoch."""

    frame: FrameType
    offset: int
    """The frame and the instruction that run the loop over the epochs."""
    passes: int
    """The number of passes over the training loader that began before this epoch."""
    first_step: int
    is_resumed: bool
    fetched: bool = False
    trained_in: int | None = None
    """The number of the pass in which the epoch's first step was taken."""
    counting: set[str] | None = None
    resumed: Pass | None = None
    skipped: int = 0
    """The batches that the script's `enumerate` has missed, until that is reported."""
    batches: Pass | None = None
    """The pass that a `break` would interrupt. The script's inner loop drops it before the outer loop ends."""


class Progress:
    def __init__(self, job: Job) -> None:
        self._job, self._state, position = job, job.state, job.position
        self.step: int = job.first_step
        self.epoch: int | None = position.get("epoch")
        """The current epoch, or None if the script does not use `epochs`."""
        self.phase = "idle"
        """One of "idle", "looping", "left" (early, and without storing) and "closed"."""
        self.error: BaseException | None = None
        """Why the state could not be stored at a `break`."""
        self.enumerates = False
        self.stepped = False
        """Whether a step has been taken since the last boundary."""
        self._resuming, self._mid_epoch = bool(job.first_step), position.get("mid_epoch", False)
        self._marks: bool = position.get("marks", False)
        """Whether the script calls `Run.boundary`."""
        self._continues: bool | None = position.get("continues")
        """Whether an epoch continues a pass that the previous epoch left open, or None if that is not known yet."""
        self._left_open: Pass | None = None
        self._limits_epochs = False
        """Whether an epoch has ended before its pass, so that an unfinished pass implies no unfinished epoch."""
        self._fetches = 0
        """The number of batches that the script had fetched from the training loader at the last boundary."""
        self._others: set[LoaderState] = set()
        """The other loaders that the script has read since the last step."""
        self._current: _Epoch | None = None
        self._thread = threading.current_thread()
        self._marking: contextlib.ExitStack | None = None
        self._left_at: dict[str, Any] | None = None
        """The position at which the script has left its loop."""
        self._variables = LostVariables("Run", tensors=True)
        self._fetch_counts: list[int] = []
        self._skipped_loop = self._sets_rates = False
        self._rates: list[float] | None = self._current_rates()
        self._obstacle = "the script uses none of steps(), epochs() and boundary()"
        self._ready_at, self._waited, self._warned = time.monotonic(), 0, False
        job.needs_rates = job.exact and not job.accepts_changes
        self._state.gradients.on_step = self._after_step
        self._loader = next(iter(self._state.loaders.values()), None)
        for loader in self._state.loaders.values():
            loader.before_fetch = self._before_fetch

    def close(self) -> None:
        self._check_result()
        self._leave_marked_loop()
        if self._skipped_loop and self._job.group.leads:
            log.warning("run %r has already finished this loop; give a new run another name", self._job.name)
        self.phase, self._skipped_loop = "closed", False
        # This object is in a reference cycle. If the garbage collector frees a DataLoader's iterator, PyTorch blocks
        # the collecting thread for five seconds per worker process.
        self._left_open = None

    def _check_result(self) -> None:
        """Make the process fail if the script is about to succeed, although it has trained more than is stored."""
        job, error = self._job, sys.exception()
        exits = isinstance(error, SystemExit) and not error.code
        if job.replaced or (error is not None and not exits):
            return
        if self.phase == "idle" and self._waited and not self.step and not job.has_milestone:
            job.fail_at_exit(f"run {job.name!r} has stored nothing, because {self._obstacle}")
        elif self.phase == "looping" or (self.phase == "left" and exits):
            self._fail_if_unstored()

    def _fail_if_unstored(self) -> None:
        if self._job.durable_step < (step := self.step + self.stepped):
            remedy = "run.boundary(last=True)" if self._marking else "`break` in a `for` loop directly over the run"
            self._job.fail_at_exit(f"{self._job.unstored(step)}; to store it, end the loop with {remedy}")

    # --- loops

    def steps(self, count: int) -> Iterator[int]:
        with self._loop(count, epochs=False):
            self._check_counts(count)
            self._obstacle = "gradients are accumulating"
            while self.step < operator.index(count):
                self._resume()
                self._variables.check(self._state.targets.values())
                yield from self._iteration(self.step)
                self.step += 1
                last, overdue = self.step == count, self._waited >= _ACCUMULATION_MAX
                self._boundary(
                    last=last, ready=last or self.stepped or overdue or not self._state.gradients.accumulating()
                )

    def epochs(self, start: int, count: int) -> Iterator[int]:
        with self._loop(count, epochs=True):
            self.epoch = max(operator.index(start), start if self.epoch is None else self.epoch)
            while self.epoch < operator.index(count):
                self._check_previous_epoch()
                self._begin_epoch()
                self._variables.check(self._state.targets.values())
                yield from self._iteration(self.epoch)
                ready = self._end_epoch(last=(last := self.epoch + 1 == count))
                self._boundary(last=last, ready=ready)

    def _iteration(self, number: int) -> Iterator[int]:
        reader = Reader()
        try:
            yield number
        except GeneratorExit:
            way = reader.way_out() if self.phase == "looping" else Way.ERROR
            if way is Way.EXIT:
                self._fail_if_unstored()
            elif way is not Way.ERROR:
                self._store_at_break(way, within=reader.is_in_inner_loop())
            raise

    def _store_at_break(self, way: Way, *, within: bool) -> None:
        job = self._job
        try:
            with job.leaving(patient=way is not Way.WRAPPER):
                position = self._interrupt_epoch(way, within=within) if self._current else self._interrupt_step(way)
                job.boundary(self.step, position, last=True)
            self.phase, self._left_at = "idle", position
        except BaseException as error:  # Python ignores an exception from a generator that it is closing.
            self.error = error
            job.fail_at_exit(cause := f"run {job.name!r} could not store its state when it left its loop: {error}")
            log.warning("%s", cause)

    def _interrupt_step(self, way: Way) -> dict[str, Any]:
        """Count the current iteration if it has trained, and return the position."""
        gradients = self._state.gradients
        unseen = way is not Way.BREAK_FIRST and (not gradients.optimizers or gradients.accumulating())
        trained, self.stepped = self.stepped or unseen, False
        self.step += trained
        return self._position(None, mid_epoch=False) | {"unused": 0 if trained else self._unused()}

    def _interrupt_epoch(self, way: Way, *, within: bool) -> dict[str, Any]:
        """Return a position from which a restart continues the current epoch, repeats it, or begins the next one.

        `within` means that the script leaves from a loop within the epoch.
        """
        epoch, loader = self._current, self._loader
        assert epoch is not None
        unused = 0 if self.stepped or self._marks or self._state.gradients.accumulating() else self._unused()
        if self._mid_epoch or self._can_continue(epoch, unused) or (within and self._marks and self.stepped):
            self._resume()
            self.step, self.stepped = self.step + self.stepped, False
            return self._position(self.epoch, mid_epoch=True) | {"unused": unused}
        unseen = way is not Way.BREAK_FIRST and not self._state.gradients.optimizers and not self._marks
        if self.stepped or self._took_steps(epoch) or unseen:
            used_up = loader is not None and epoch.batches is not None and epoch.batches.position == loader.length
            self._end_epoch(last=True)
            self.stepped = False
            return self._position(self.epoch, mid_epoch=False) | {"cut": within and not used_up}
        if loader is not None and epoch.batches is not None:
            loader.between_passes()
        return self._position(self.epoch, mid_epoch=False) | {"unused": unused}

    def _can_continue(self, epoch: _Epoch, unused: int) -> bool:
        if (loader := self._loader) is None or self._state.buckets.joining:
            return False
        if self._marks:
            batches = loader.open_pass if self.stepped else None
        else:
            batches = epoch.batches if epoch.trained_in == loader.passes else None
        return batches is not None and not batches.finished and batches.position - unused != loader.length

    def _unused(self) -> int:
        return self._loader.fetches - self._fetches if self._loader else 0

    def _took_steps(self, epoch: _Epoch) -> bool:
        return epoch.is_resumed or self.step > epoch.first_step

    def _begin_epoch(self) -> None:
        frame = sys._getframe()
        while frame.f_back is not None and (frames.is_ours(frame) or frames.is_generator(frame)):
            frame = frame.f_back
        passes = self._loader.passes if self._loader else 0
        self._current = _Epoch(frame, frame.f_lasti, passes, self.step, self._mid_epoch)
        self._obstacle = "it sees no loader within an epoch; pass the loader, or call run.boundary() before each step"
        if not self._mid_epoch:
            self._resume()
            self._state.epoch.begin()
            return
        self._state.hold()
        self._state.epoch.repeat()
        if self._loader is not None and self._loader.pending:
            self._loader.peeks = self._job.position.get("peeks", 0)
            self._current.passes -= 1 + self._loader.peeks

    def _end_epoch(self, *, last: bool) -> bool:
        """Count the epoch, and return whether a restart could continue after it."""
        assert self._current is not None
        assert self.epoch is not None
        if self._mid_epoch:
            cause = f"run {self._job.name!r} resumes within epoch {self.epoch}, but the script did not continue it"
            raise FailedPrecondition(cause, "use the same loader and the same calls of boundary() as before")
        self.epoch += 1
        self.step += self.stepped or not (self._took_steps(self._current) or self._current.fetched)
        self._limits_epochs |= self._can_continue(self._current, 0)
        self._current.batches = None
        if self._state.buckets.joining:
            self.step = self._job.ballots.largest(self.step)
        if (
            (resumed := self._current.resumed)
            and not resumed.finished
            and self._loader
            and resumed.position != self._loader.length
        ):
            if not (self.enumerates or self._marks) and self._job.group.leads:
                message = "the loop left %s early in a resumed epoch; if it counts its batches, it has taken too many"
                log.warning(message + ", so use run.enumerate()", self._loader.name)
        self._left_open = batches = self._loader.open_pass if self._loader else None
        used_up = (
            last and self._continues is None and self._loader and batches and batches.position == self._loader.length
        )
        if self._loader and batches is not None and (self._continues is False or used_up):
            self._loader.between_passes()
        self._obstacle = "it is unknown whether the next epoch continues the loader's pass"
        self._current = None
        return last or batches is None or self._continues is not None

    def mark(self, *, last: bool) -> None:
        """End the current step, if one has begun, and begin the next one."""
        if self.phase == "looping" and self._marking is None and self._current is None:
            raise FailedPrecondition("run.boundary() was called within run.steps()", "use only one of the two")
        self.stepped, self._marks = self.stepped and self._marks, True
        if self._current is not None:
            self._current.batches = None
        if self.phase != "looping":
            self._marking = contextlib.ExitStack()
            self._marking.enter_context(self._loop(sys.maxsize, epochs=False))
            self.stepped = False
        self._resume()
        self._variables.check(self._state.targets.values())
        if self.stepped:
            self.step += 1
            try:
                self._boundary(mid_epoch=self._current is not None, last=last and self._marking is not None)
            except BaseException:
                self._leave_marked_loop()
                raise
        self.stepped = not last
        if last and self._marking is not None:
            self._marking.close()
            self._marking = None

    def _leave_marked_loop(self) -> None:
        marking, self._marking = self._marking, None
        if marking is not None:
            marking.__exit__(GeneratorExit, GeneratorExit(), None)

    @contextlib.contextmanager
    def _loop(self, count: int, *, epochs: bool) -> Iterator[None]:
        job, self._left_at, self.error = self._job, None, None
        self._check_open()
        if self.phase == "looping" or (self.step and epochs != (self.epoch is not None)):
            raise FailedPrecondition(f"run {job.name!r} mixes or nests its loops", "use either steps() or epochs()")
        self._check_scheduler()
        if self._rates is not None:
            # New rates between `Run()` and the loop are deliberate, unless the stored job has also set them there.
            self._sets_rates, self._rates = self._rates != self._current_rates(), None
            job.expects_rates = not self._sets_rates or job.position.get("sets_rates", False)
        self._enter_stage(beyond := ((self.epoch or 0) + self._mid_epoch / 2 if epochs else self.step) - count)
        job.enter_loop(trains=beyond < 0)
        self.phase, self._thread, ended = "looping", threading.current_thread(), "left"
        self._ready_at, self._waited, self.stepped = time.monotonic(), 0, False
        self._fetches = self._loader.fetches if self._loader else 0
        try:
            yield
            ended = "idle"
        finally:
            self._left_at = self._left_at or self._expected_position()
            self.phase, self._current = ended if self.phase == "looping" else self.phase, None
            self._obstacle = ""
            job.leave_loop()
            unstored = job.durable_step < (job.signalled or self.step + self.stepped)
            if self.phase == "left" and unstored and self.error is None and job.group.leads:
                message = "run %r left its loop without `break`, which stores nothing; step %d is stored"
                log.warning(message, job.name, job.durable_step)

    def _check_open(self) -> None:
        if self._job.replaced:
            raise RankTaken(f"another job in this process has taken over run {self._job.name!r}", "use the newer Run")
        if self.phase == "closed":
            raise Closed(f"run {self._job.name!r} is closed", "create a new Run")

    def _current_rates(self) -> list[float]:
        return [float(group.get("lr") or 0) for one in self._state.gradients.optimizers for group in one.param_groups]

    def _enter_stage(self, beyond: float) -> None:
        """Begin a loop whose end the run has passed by `beyond`, which is negative if iterations remain."""
        self._skipped_loop = self._resuming and beyond >= 0
        if not self._resuming:
            if self.step and beyond >= 0 and self._job.group.leads:
                log.warning("run %r has already finished this loop; give a new run another name", self._job.name)
        elif beyond > 0:
            self._state.hold()  # The code after this loop has run before the version was stored.
        else:
            self._state.undo(again=self._mid_epoch)
            # Restore these only now, because the script may have looked at a batch since it created the run.
            self._state.restore_loaders()
            if self._loader is not None:
                self._loader.repeat_last(self._job.position.pop("unused", 0))
            if beyond == 0:
                self._resume()

    def _resume(self) -> None:
        if self._resuming:
            self._resuming = self._mid_epoch = self.stepped = False
            self._job.resume()

    # --- steps

    def _after_step(self) -> None:
        self._job.pulse.beat()  # Some loops have no boundary within an epoch.
        if self.phase == "looping" and not self._marks:
            self.stepped = True
            self._others.clear()
            if self._current is not None and self._current.trained_in is None and self._loader:
                self._current.trained_in = self._loader.passes
        self._note_waiting()

    def _before_fetch(self, loader: LoaderState, batches: Pass) -> None:
        if self.phase != "looping":
            return
        if threading.current_thread() is not self._thread:
            raise FailedPrecondition(
                f"another thread reads {loader.name}, so a restart would skip batches", "prefetch with num_workers="
            )
        if self._left_open is not None and loader is self._loader:
            self._continues, self._left_open = batches is self._left_open, None
        if (epoch := self._current) is None or self._marks:
            return
        if loader is not self._loader:
            self._others.add(loader)
            return
        if epoch.skipped and batches is epoch.resumed and self._job.group.leads:
            message = "%s resumed at batch %d; if the loop needs the batch's index, use run.enumerate(%s)"
            log.warning(message, loader.name, epoch.skipped, loader.name)
        epoch.skipped = 0
        if self._mid_epoch:
            self._resume()  # This undoes the code at the start of this epoch, which has now run a second time.
            epoch.resumed, epoch.trained_in = batches, loader.passes
            if loader.pending and "index" in frames.counting(epoch.frame, epoch.offset) and not self.enumerates:
                epoch.skipped = loader.pending["position"]
        elif self.stepped:
            self.step += 1
            self._variables.check(self._state.targets.values())
            if self._state.buckets.joining:  # The other ranks may already be waiting within `join()`.
                self.stepped, self._obstacle = False, "the ranks use join(), so only the end of an epoch can be stored"
            else:
                self._obstacle = self._find_obstacle(loader, batches, epoch)
                self._boundary(mid_epoch=True, ready=not self._obstacle)
        if not batches.position and not self._limits_epochs:
            epoch.batches = None if "count" in frames.counting(epoch.frame, epoch.offset) else batches
        epoch.fetched = True
        if not self._state.gradients.optimizers and batches.position != loader.length:
            self.stepped, epoch.trained_in = True, epoch.trained_in or loader.passes  # Each batch counts as a step.

    def _find_obstacle(self, loader: LoaderState, batches: Pass, epoch: _Epoch) -> str:
        """Return why a restart could not continue the epoch with this fetch, or an empty string."""
        if epoch.counting is None:
            epoch.counting = frames.counting(epoch.frame, epoch.offset)
        if "count" in epoch.counting:
            return f"the loop counts the batches of {loader.name}; use run.enumerate() and break, or run.steps()"
        if loader.passes != epoch.trained_in or not batches.position or epoch.trained_in == epoch.passes:
            return f"the epoch is not one pass over {loader.name}; use run.steps(), or call run.boundary()"
        if batches.position == loader.length:  # The version at the end of the epoch is better.
            return "the epoch has ended"
        if waiting := [one.name for one in self._others if one.open_pass is not None]:
            return f"the script reads {waiting[0]} between a step and the next batch of {loader.name}"
        return ""

    def _boundary(self, *, last: bool = False, mid_epoch: bool = False, ready: bool = True) -> None:
        if self.stepped and len(self._fetch_counts) < 2:
            self._check_loader()
        self.stepped, self._fetches = False, self._loader.fetches if self._loader else 0
        self._job.boundary(self.step, self._position(self.epoch, mid_epoch=mid_epoch), last=last, ready=ready)
        if ready:
            self._ready_at, self._waited = time.monotonic(), 0
        else:
            self._note_waiting()

    def _position(self, epoch: int | None, *, mid_epoch: bool) -> dict[str, Any]:
        position = {"epoch": epoch, "mid_epoch": mid_epoch, "marks": self._marks, "continues": self._continues}
        position["sets_rates"] = self._sets_rates
        if mid_epoch and self._loader and self._current:
            position["peeks"] = max(0, self._loader.passes - self._current.passes - 1)
        return position

    def _expected_position(self) -> dict[str, Any]:
        if (current := self._current) is None or self.epoch is None or self._mid_epoch:
            return self._position(self.epoch, mid_epoch=self._mid_epoch)
        trained = self.stepped or current.fetched or self.step > current.first_step
        within = trained and (self._marks or bool(current.fetched and self._loader and self._loader.open_pass))
        return self._position(self.epoch + (trained and not within), mid_epoch=within)

    def keep(self, request: Request) -> None:
        """Store a milestone, with the step and the position that the next boundary will probably have."""
        self._check_open()
        # Before its first loop, a restarted job may still find a better value for the weights that it has restored.
        repeated = self._resuming and (request.metric is None or self._rates is None)
        self._job.keep(request, self.step + self.stepped, self._left_at or self._expected_position(), repeated=repeated)

    def _note_waiting(self) -> None:
        self._waited += 1
        signalled = bool(self._job.notices.received) and self._waited > 4
        if self._obstacle and not self._warned and (signalled or time.monotonic() - self._ready_at > QUIET_S):
            if self._waited > 4 and self._job.group.leads:
                self._warned, message = True, "run %r cannot store its progress since step %d, because %s"
                log.warning(message, self._job.name, self._job.durable_step, self._obstacle)

    # --- checks of the first steps

    def _check_counts(self, count: int) -> None:
        if self._state.buckets.joining and self._job.ballots.largest(count) != -self._job.ballots.largest(-count):
            raise FailedPrecondition(
                f"the ranks of run {self._job.name!r} pass different numbers of steps to steps()",
                "with DDP's join(), use run.epochs(), and enter join() within each epoch",
            )

    def _check_previous_epoch(self) -> None:
        if (job := self._job).position.pop("cut", False):
            cause = f"run {job.name!r} stopped within an epoch that it cannot continue, so it would skip the rest of it"
            remedy = "roll back to an earlier version, and call run.boundary() before each step"
            missing.report(cause, remedy, exact=job.exact and not job.accepts_changes)

    def _check_scheduler(self) -> None:
        passed = contents(self._state.targets.values(), depth=4)
        scheduled = any(hasattr(one, key) for one in passed if not hasattr(one, "zero_grad") for key in _OPTIMIZERS)
        if scheduled or not self._state.optimizers:
            return
        driven = [getattr(one, "optimizer", None) for one in instances_of(LRScheduler)]
        for name, one in self._state.optimizers.items():
            certain = any(own is one.optimizer or own is self._state.targets[name] for own in driven)
            if certain or "initial_lr" in one.optimizer.param_groups[0]:  # A script may set that key itself.
                cause = f"{name} has a scheduler that was not passed to Run, so a restart resets the schedule"
                missing.report(cause, "create it before Run, and pass it", exact=certain and self._job.exact)

    def _check_loader(self) -> None:
        """Compare the batches of the first two steps, to find loops whose position cannot be restored."""
        if (loader := self._loader) is None or loader.base is None:
            return
        self._fetch_counts.append(loader.fetches)
        if not loader.passes:
            raise FailedPrecondition(
                f"the first step read no batch from {loader.name}, so a restart could not restore its position",
                f"call iter({loader.name}) only after Run, and pass the training loader before other loaders",
            )
        first, total = self._fetch_counts[0], self._fetch_counts[-1]
        if first > total - first > 0 and loader.passes == 1 and total != loader.length:
            message = (
                "the script reads ahead in %s, so a restart would skip a batch; pass the prefetcher to Run instead"
            )
            log.warning(message, loader.name)
