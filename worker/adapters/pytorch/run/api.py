"""Defines `Run`, and finds the boundaries between the iterations of a script's loop (J3 boundary-capture)."""

from __future__ import annotations

import contextlib
import logging
import operator
import threading
import time
from collections.abc import Iterator, Sequence
from typing import Any

import torch

from paramserver.worker.adapters.pytorch.resume.running_totals import loop_frame
from paramserver.worker.adapters.pytorch.run.job import TIMEOUT_S, Job
from paramserver.worker.adapters.pytorch.run.loaders import LoaderState, Pass
from paramserver.worker.adapters.pytorch.run.variables import warn_about_carried
from paramserver.worker.api.client import Client
from paramserver.worker.errors import Closed, FailedPrecondition, InvalidArgument

log = logging.getLogger("paramserver")


class Run:
    """Stores the state of a DDP, FSDP2 or single-process job on the servers, while the job trains at its own speed.

    After a failure, the job resumes from the last stored version, and repeats the steps since then. Every rank must
    create the run, after it has wrapped the module and created the other objects.

    Example:
        ```python
        run = paramserver.torch.Run("gpt", net=net, optimizer=optimizer, scheduler=scheduler)
        for step in run.steps(1000):
            train_one_step()
        ```

    Attributes:
        step: The number of completed steps, including those before a restart.
    """

    def __init__(
        self,
        name: str,
        *,
        every: int | None = None,
        servers: str | Sequence[str] | Client | None = None,
        timeout: float = TIMEOUT_S,
        **objects: Any,
    ) -> None:
        """Open the run, and restore the objects if it has a stored version.

        Args:
            name: The run's name on the servers. A job that uses an existing name continues that run.
            every: Store a version every this many steps. None stores as often as 2% of the job's time (up to 5% just
                after a restart) and 1 TB of versions per server and day allow.
            servers: Addresses or a client. None reads `PARAMSERVER_SERVERS`, which `paramserver launch` sets.
            timeout: Seconds to wait for the servers at the start, and for a version that must be stored.
            **objects: Modules, optimizers, data loaders, other objects with `state_dict()` and `load_state_dict()`,
                tensors, random number generators, and dicts, lists or namespaces of plain values. Readers receive the
                weights of the first module. None is ignored.

        Raises:
            InvalidArgument: An argument is invalid, or an object is not supported.
            SpecMismatch: The name belongs to other objects, another model or another optimizer.
            RankTaken: Another job with this name is alive.
            Unavailable: The servers are unreachable, so it is unknown whether the run exists.
            DeadlineExceeded: The servers did not respond in time.
        """
        if all(one is None for one in objects.values()):
            raise InvalidArgument("Run was given nothing to store", "pass objects, such as net=net")
        self._job = job = Job(name, servers, every, timeout)
        self.step: int = job.first_step
        self._epoch: int | None = job.position.get("epoch")
        """The current epoch, or None if the script uses `steps`."""
        self._mid_epoch: bool = job.position.get("mid_epoch", False)
        """Whether the run resumes within an epoch, and has not fetched its first batch yet."""
        self._stepped = False
        """Whether an optimizer has stepped since the last boundary. Otherwise, gradients may be accumulating."""
        self._read_elsewhere = False
        """Whether the script has already begun to read other data since that step."""
        self._phase = "idle"
        """One of "idle", "looping", "left" (by `break` or an exception) and "closed"."""
        self._thread = threading.current_thread()
        self._fetch_counts: list[int] = []
        self._enumerates = False
        self._objects, self._began_s = list(objects.values()), time.monotonic()
        self._checked_loops: set[bool] = set()
        try:
            job.track(objects)
            job.state.restore_objects(again=self._mid_epoch)
        except BaseException:
            job.close()
            raise
        for loader in job.state.loaders.values():
            loader.before_fetch = self._before_fetch

    @property
    def durable_step(self) -> int:
        """The step at which the job would resume if it failed now."""
        return self._job.durable_step

    def steps(self, count: int) -> Iterator[int]:
        """Replace `range(count)`, beginning at the restored step. The last step is stored before the loop ends.

        Args:
            count: The total number of iterations, including those before a restart.

        Yields:
            The number of each iteration.

        Raises:
            NonFinite: A weight is NaN or infinite. The previous version is kept.
            FailedPrecondition: The ranks have diverged, or the script uses its loader in a way that cannot resume.
            RankTaken: Another job has taken over the run.
        """
        with self._loop(count, epochs=False):
            while self.step < operator.index(count):
                yield self.step
                self.step += 1
                if self._stepped or self.step == count or not self._job.state.optimizers:
                    self._boundary(last=self.step == count)

    def epochs(self, count: int) -> Iterator[int]:
        """Replace `range(count)` in a loop over epochs.

        Versions are also stored within an epoch, when the script asks the run's first loader for the batch that follows
        an optimizer step. `step` counts these steps. Without a loader, each epoch counts as one step.

        Args:
            count: The total number of epochs, including those before a restart.

        Yields:
            The number of each epoch.

        Raises:
            ParameterServerError: The same errors as `steps`.
        """
        with self._loop(count, epochs=True):
            self._epoch = self._epoch or 0
            while self._epoch < operator.index(count):
                first = self.step
                yield self._epoch
                self._epoch += 1
                self.step += self._stepped or (self.step == first and not self._job.state.loaders)
                # After a restart, it would be unknown whether the next epoch continues a pass that is still open.
                if self._epoch == count or not any(one.within_pass for one in self._job.state.loaders.values()):
                    self._boundary(last=self._epoch == count)
                self._stepped = False

    def enumerate(self, loader: Any, start: int = 0) -> Iterator[tuple[int, Any]]:
        """Replace the built-in `enumerate`, which would count from 0 in a resumed epoch.

        Args:
            loader: One of the run's loaders.
            start: The index of an epoch's first batch.

        Yields:
            The index of each batch in its epoch, and the batch.

        Raises:
            InvalidArgument: The loader was not passed to this run.
        """
        if not isinstance(batches := iter(loader), Pass):
            raise InvalidArgument(
                "run.enumerate() needs a loader that was passed to Run", "put wrappers around the call"
            )
        self._enumerates = True
        for batch in batches:
            yield start + batches.position - 1, batch

    def flush(self) -> None:
        """Wait until the state is stored.

        The state is copied only between two iterations. Within a loop, this call therefore waits for the upload in
        progress, and the loop stores the current iteration before it begins the next one. If only some ranks call it,
        that happens one iteration later.

        Raises:
            FailedPrecondition: The loop was left early, so the last iteration may be incomplete and cannot be stored.
            DeadlineExceeded: The servers did not store the version.
        """
        if self._phase == "looping":
            self._job.flush_requested = True
        self._job.wait()
        if self._phase == "left" and self.durable_step < self.step + self._stepped:
            raise FailedPrecondition(
                f"the loop was left within an iteration, and only step {self.durable_step} is stored",
                "call flush() in the last complete iteration, and break at the start of the next one",
            )

    def close(self) -> None:
        """Release the run's name and disconnect, without storing anything. This also happens when the process exits.

        It raises no error if the servers are unreachable, because the name's lease then expires.
        """
        self._phase = "closed"
        self._job.close()

    def __enter__(self) -> Run:
        return self

    def __exit__(self, *_: object) -> None:
        self.close()

    @contextlib.contextmanager
    def _loop(self, count: int, *, epochs: bool) -> Iterator[None]:
        job, state = self._job, self._job.state
        if self._phase == "closed":
            raise Closed(f"run {job.name!r} is closed", "create a new Run")
        if self._phase == "looping" or (self.step and epochs != (self._epoch is not None)):
            raise FailedPrecondition(f"run {job.name!r} mixes or nests its loops", "use either steps() or epochs()")
        self._check_scheduler()
        if self.step and ((self._epoch or 0) if epochs else self.step) >= count and job.group.leads:
            log.warning("run %r has already finished this loop; give a new run another name", job.name)
        # Restore these only now, because the script may have looked at a batch since it created the run.
        state.restore_loaders()
        if not self._mid_epoch:
            state.restore_random_state()
        with contextlib.ExitStack() as stack:
            for one in state.optimizers.values():
                stack.enter_context(one.optimizer.register_step_post_hook(self._after_step))
            job.notices.install()
            stack.callback(job.notices.remove)
            self._phase, self._thread, ended = "looping", threading.current_thread(), "left"
            try:
                yield
                ended = "idle"
            finally:
                self._phase = ended if self._phase == "looping" else self._phase
                if self._phase == "left" and self.durable_step < self.step + self._stepped and job.group.leads:
                    message = "run %r left its loop early, which stores nothing; step %d is stored"
                    log.warning(message, job.name, self.durable_step)

    def _check_scheduler(self) -> None:
        for name, one in self._job.state.optimizers.items():
            if "initial_lr" in one.optimizer.param_groups[0] and not any(map(_is_scheduler, self._objects)):
                log.warning("%s has a scheduler that was not passed to Run, so a restart resets the schedule", name)

    def _after_step(self, *_: object) -> None:
        self._stepped, self._read_elsewhere = True, False

    def _before_fetch(self, loader: LoaderState, batches: Pass) -> None:
        if self._phase != "looping":
            return
        if threading.current_thread() is not self._thread:
            raise FailedPrecondition(
                f"another thread reads {loader.name}, so a restart would skip batches", "prefetch with num_workers="
            )
        state = self._job.state
        if self._epoch is None or loader is not next(iter(state.loaders.values())):
            self._read_elsewhere = True
        elif self._mid_epoch:
            # The code at the start of this epoch has now run a second time. Undo its effects.
            self._mid_epoch = self._stepped = False
            state.restore_objects()
            state.restore_random_state()
            counts = (frame := loop_frame()) is None or "enumerate" in frame.f_code.co_names
            if loader.pending and counts and not self._enumerates and self._job.group.leads:
                message = "%s resumes at batch %d; if the loop needs the batch's index, use run.enumerate(%s)"
                log.warning(message, loader.name, loader.pending["position"], loader.name)
        elif self._stepped:
            self.step, self._stepped = self.step + 1, False
            # A new pass may be an evaluation. After the last batch, the version at the end of the epoch is better.
            if not self._read_elsewhere and batches.position not in (0, loader.length):
                self._boundary(mid_epoch=True)

    def _boundary(self, *, last: bool = False, mid_epoch: bool = False) -> None:
        self._stepped = False
        if mid_epoch not in self._checked_loops and self._job.group.leads:
            self._checked_loops.add(mid_epoch)
            warn_about_carried(self._objects, self._began_s)
        if len(self._fetch_counts) < 2:
            self._check_loaders()
        self._job.boundary(self.step, {"epoch": self._epoch, "mid_epoch": mid_epoch}, last=last)

    def _check_loaders(self) -> None:
        """Compare the batches of the first two steps, to find loops whose position cannot be restored."""
        if (loader := next(iter(self._job.state.loaders.values()), None)) is None:
            return
        self._fetch_counts.append(loader.fetches)
        if not loader.passes:
            raise FailedPrecondition(
                f"the first step read no batch from {loader.name}, so a restart could not restore its position",
                f"call iter({loader.name}) only after Run, and pass the training loader before other loaders",
            )
        first, total = self._fetch_counts[0], self._fetch_counts[-1]
        if first > total - first > 0 and loader.passes == 1 and total != loader.length:
            message = "the script reads ahead in %s, so a restart would skip a batch; prefetch with num_workers="
            log.warning(message, loader.name)


def _is_scheduler(target: Any) -> bool:
    return not isinstance(target, torch.optim.Optimizer) and any(
        hasattr(target, key) for key in ("optimizer", "optimizers")
    )
