"""Defines `Run`, the public class."""

from __future__ import annotations

from collections.abc import Iterator, Sequence
from functools import partial
from typing import Any

from paramserver.errors import FailedPrecondition, InvalidArgument
from paramserver.worker.adapters.pytorch.resume.loaders import Pass
from paramserver.worker.adapters.pytorch.run.job.job import Job
from paramserver.worker.adapters.pytorch.run.job.milestones import Request
from paramserver.worker.adapters.pytorch.run.job.options import TIMEOUT_S, separate
from paramserver.worker.adapters.pytorch.run.loop.leaving import Iterations
from paramserver.worker.adapters.pytorch.run.loop.progress import Progress
from paramserver.worker.api.client.client import Client


class _Sized(Iterator[Any]):
    def __init__(self, items: Iterator[Any], loader: Any) -> None:
        self._items, self._loader = items, loader

    def __next__(self) -> Any:
        return next(self._items)

    def __len__(self) -> int:
        return len(self._loader)

    def __bool__(self) -> bool:  # A stream has no length.
        return True


class Run:
    """Stores the state of a DDP, FSDP2 or single-process job in files or on the servers, while the job trains.

    After a failure, the job resumes from the last version or local copy, and repeats the steps since then. Every rank
    must create the run, after it has wrapped the module and created the other objects.

    Example:
        ```python
        run = paramserver.torch.Run("gpt", net=net, optimizer=optimizer, scheduler=scheduler)
        for step in run.steps(1000):
            train_one_step()
        ```
    """

    def __init__(
        self,
        name: str,
        *,
        every: int | None = None,
        servers: str | Sequence[str] | Client | None = None,
        timeout: float = TIMEOUT_S,
        accept_changes: bool = False,
        exact_resume: bool = True,
        storage: Any = None,
        keep: Any = None,
        start_from: Any = None,
        without: Any = None,
        **objects: Any,
    ) -> None:
        """Open the run, and restore the objects if it has a stored version.

        Args:
            name: The run's name. A job that uses an existing name and storage continues that run.
            every: Store a version every this many steps, and make no local copies. None stores as often as 2% of the
                job's time (up to 5% just after a restart) and 1 TB per machine or server and day allow.
            servers: Addresses or a client. None reads `PARAMSERVER_SERVERS`, which `paramserver launch` sets.
                A run with a storage needs no servers.
            timeout: Seconds to wait for a response from the servers or the storage, and to retry a version that must
                be stored.
            accept_changes: Continue a stored run although the script has other settings, data or objects.
            exact_resume: Raise if a restart is known to lack state, such as a scheduler that you have not passed, or to
                skip samples. False only warns.
            storage: A directory or an fsspec URL for the versions, which all ranks can reach, or "servers". None
                leaves an existing run where it is. A new run then uses `PARAMSERVER_STORAGE`, or else the servers.
            keep: The number of versions to keep, without milestones. None keeps 5 in files, and 1 on the servers.
            start_from: What a run without a version begins with: "RUN", "RUN@STEP", "RUN@MILESTONE", or the path of a
                file or directory from `paramserver model save`. The script's changed settings apply.
            without: The name or names of the objects that are not taken from `start_from`, such as "optimizer".
            **objects: Modules, optimizers, data loaders and their wrappers, other objects with `state_dict()` and
                `load_state_dict()`, tensors, random number generators, containers, and home-made objects whose
                changing attributes are such values. Readers receive the weights of the first module. None is ignored.

        Raises:
            InvalidArgument: An argument is invalid, or an object is not supported.
            SpecMismatch: The name belongs to another model, or the set-up has changed without `accept_changes`.
            FailedPrecondition: The stored version lacks state that the job needs.
            RankTaken: Another job with this name is alive.
            Unavailable: The servers are unreachable, so it is unknown whether the run exists.
            DeadlineExceeded: The servers did not respond in time.
        """
        options, objects = separate(objects, storage=storage, keep=keep, start_from=start_from, without=without)
        if all(one is None for one in objects.values()):
            raise InvalidArgument("Run was given nothing to store", "pass objects, such as net=net")
        self._job = job = Job(name, servers, every, timeout, accept_changes, options, exact_resume)
        try:
            job.track(objects)
            job.state.restore_objects()
            self._progress = Progress(job)
        except BaseException:
            job.close()
            raise
        job.before_close = self._progress.close

    @property
    def step(self) -> int:
        """The number of completed steps, including those before a restart."""
        return self._progress.step

    @step.setter
    def step(self, value: int) -> None:
        self._progress.step = value

    @property
    def durable_step(self) -> int:
        """The step of the newest durable version. A restart may resume from a newer local copy."""
        return self._job.durable_step

    def steps(self, count: int) -> Iterator[int]:
        """Replace `range(count)`, beginning at the restored step. The last step is stored before the loop ends.

        A `break` on all ranks stores the state too. If the last step cannot be stored, the script continues, and the
        process then exits with 1. Call `flush` after the loop to get an exception instead.

        Args:
            count: The total number of iterations, including those before a restart.

        Yields:
            The number of each iteration.

        Raises:
            NonFinite: A weight is NaN or infinite. The previous version is kept.
            FailedPrecondition: The ranks have diverged, or a restart would lack state, such as the loader's position.
            RankTaken: Another job has taken over the run.
        """
        return Iterations(partial(self._progress.steps, count))

    def epochs(self, count: int, stop: int | None = None) -> Iterator[int]:
        """Replace `range(count)` or `range(start, stop)` in a loop over epochs.

        Versions are also stored within an epoch, when the script asks the run's first loader for the batch that follows
        an optimizer step. `step` counts these steps, or the batches if the script has no optimizer. Without a loader,
        each epoch counts as one step. A loop that counts its batches is stored only between epochs.

        Args:
            count: The total number of epochs, including those before a restart. With `stop`, the first epoch's number.
            stop: The number after that of the last epoch.

        Yields:
            The number of each epoch.

        Raises:
            ParameterServerError: The same errors as `steps`.
        """
        start, stop = (0, count) if stop is None else (count, stop)
        return Iterations(partial(self._progress.epochs, start, stop))

    def boundary(self, *, last: bool = False) -> None:
        """Mark the beginning of a step, in a loop that `steps` and `epochs` cannot follow.

        Call it on every rank before each step fetches its data. Every call ends the previous step, and may store a
        version. After a restart, the loop itself must begin at the right place, for example at `run.step`. The call can
        be used within `epochs`, or without it.

        Args:
            last: End the previous step without beginning another. Outside `epochs`, wait until it is stored.

        Raises:
            ParameterServerError: The same errors as `steps`.
        """
        self._progress.mark(last=last)

    def enumerate(self, loader: Any, start: int = 0) -> Iterator[tuple[int, Any]]:
        """Replace the built-in `enumerate`, which would count from 0 in a resumed epoch.

        The result has the loader's length, for progress bars such as tqdm.

        Args:
            loader: One of the run's loaders.
            start: The index of an epoch's first batch.

        Returns:
            An iterator over the index of each batch in its epoch, and the batch.

        Raises:
            InvalidArgument: The loader was not passed to this run.
        """
        return _Sized(self._enumerate(loader, start), loader)

    def _enumerate(self, loader: Any, start: int) -> Iterator[tuple[int, Any]]:
        if not isinstance(batches := iter(loader), Pass):
            raise InvalidArgument(
                "run.enumerate() needs a loader that was passed to Run", "put wrappers around the call"
            )
        self._progress.enumerates = True
        for batch in batches:
            yield start + batches.position - 1, batch

    def flush(self) -> None:
        """Wait until the state is stored.

        The state is copied only between two iterations. Within a loop, this call therefore waits for the upload in
        progress, and the loop stores the current iteration before it begins the next one. If only some ranks call it,
        that happens one iteration later. After a loop, it raises if the last step is not stored. That failure then no
        longer changes the process's exit code.

        Raises:
            FailedPrecondition: An exception ended the loop, so the last iteration may be incomplete and is not stored.
            DeadlineExceeded: The servers did not store the version.
        """
        if self._progress.phase == "looping":
            self._job.flush_requested = True
        else:
            self._job.forget_failure()
        if self._progress.error is not None:
            raise self._progress.error
        self._job.wait()
        if self._progress.phase == "left" and self.durable_step < self.step + self._progress.stepped:
            raise FailedPrecondition(
                f"the loop was left within an iteration, and only step {self.durable_step} is stored",
                "to store the state, leave the loop with `break`",
            )

    def keep(self, name: str) -> None:
        """Store the current state as a milestone, which does not expire, and return when it is durable.

        Call this on every rank. With DDP, a call on rank 0 alone is enough.

        Args:
            name: The milestone's name. An older version with this name loses it.

        Raises:
            FailedPrecondition: The run is stored on the servers, or some ranks have not made the call.
            ParameterServerError: The storage is full, or has failed for `timeout` seconds.
        """
        self._progress.keep(Request.named(name))

    def keep_best(self, value: float, mode: str = "min") -> None:
        """Like `keep("best")`, but only if the metric is finite and better than that of the current best version.

        Args:
            value: The metric. Rank 0's value counts.
            mode: "min" if lower values are better, or "max".

        Raises:
            ParameterServerError: The same errors as `keep`.
        """
        self._progress.keep(Request.best(value, mode))

    def close(self) -> None:
        """Release the run's name and disconnect, without storing anything. This also happens when the process exits.

        It raises no error if the servers are unreachable, because the name's lease then expires.
        """
        self._job.close()

    def __enter__(self) -> Run:
        return self

    def __exit__(self, *_: object) -> None:
        self.close()
