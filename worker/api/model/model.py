"""Defines `Model`, the public handle to a model on the servers.

`Model` documents each call and delegates it to a component in one of the `model_*.py` modules. Framework adapters use
its public methods and the interface that `steps_of` returns, but never its private members.
"""

from __future__ import annotations

import os
import sys
from collections.abc import Callable, Collection, Iterator, Mapping
from types import TracebackType
from typing import Any, Literal, NamedTuple, overload

from paramserver.model.spec import ModelSpec
from paramserver.numerics.types import Codec, GradientCodec
from paramserver.wire.job_reports import StepTimes as StepTimes
from paramserver.worker.api.model.gather import Gathered, Gathers
from paramserver.worker.api.model.handle import Handle
from paramserver.worker.api.model.handover import Handover
from paramserver.worker.api.model.loop import finish_pushes, is_script
from paramserver.worker.api.model.pull import Pulls
from paramserver.worker.api.model.rounds import ModelRounds
from paramserver.worker.api.model.steps import ModelSteps
from paramserver.worker.api.model.tables import Tables
from paramserver.worker.api.model.totals import Totals, start_totals
from paramserver.worker.api.model.tracking import Tracker
from paramserver.worker.api.streams.loop import Batch, StreamLoop, blocking
from paramserver.worker.api.streams.source import Source
from paramserver.worker.checkpoint.save import SAVE_TIMEOUT_S, Saved
from paramserver.worker.concurrency.callbacks import Progress
from paramserver.worker.concurrency.futures import Future
from paramserver.worker.push.engine import Engine
from paramserver.worker.push.gradients import Counts
from paramserver.worker.push.positions import Position
from paramserver.worker.reader import Reader
from paramserver.worker.tables.gradient import Rows
from paramserver.worker.types.consistency import Consistency
from paramserver.worker.types.param_groups import Hyperparameters
from paramserver.worker.types.tensors import Contributed, Pushed, Tensors


class Components(NamedTuple):
    """The parts of a `Model`. Their calls return futures, so the asyncio client shares them."""

    handle: Handle
    pulls: Pulls
    steps: ModelSteps
    rounds: ModelRounds
    gathers: Gathers


def components(model: Model) -> Components:
    return Components(model._handle, model._pulls, model._steps, model._rounds, model._gathers)


def steps_of(model: Model) -> ModelSteps:
    """Return the model's step interface, which framework adapters use."""
    return model._steps


class Model:
    """A handle to a model on the servers, as returned by `Client.model`. It is also a context manager.

    Only one thread at a time may use it. Calls raise `Closed` after `close()`, and `Forked` in a forked child process.

    Examples:
        ```python
        weights = model.pull()
        for step in model.steps(500):
            gradients = compute_gradients(weights, batch(model.rank, step))
            weights = model.push_pull(gradients, step=step).result()
        ```
    """

    def __init__(self, handle: Handle, closed: Callable[[Model], None]) -> None:
        self.name = handle.name
        self._handle = handle
        self._calls = handle.calls
        self._pulls = Pulls(handle)
        self._steps = ModelSteps(handle, self._pulls)
        self._rounds = ModelRounds(handle, self._steps)
        self._gathers = Gathers(handle, self._steps)
        self._tell_closed = closed

    @property
    def _engine(self) -> Engine:
        return self._handle.engine

    @property
    def _reader(self) -> Reader:
        return self._handle.reader

    # --- properties

    @property
    def spec(self) -> ModelSpec:
        """The model's tensors, optimizer, number of ranks and policies."""
        return self._reader.model.spec

    @property
    def rank(self) -> int | None:
        """The rank that this handle pushes as, or None if it only pulls."""
        return self._handle.rank

    @property
    def groups(self) -> tuple[int, ...]:
        """The Raft groups that store this model's blocks."""
        return tuple(shard.group for shard in self._reader.model.shards)

    @property
    def tables(self) -> Tables:
        """The model's embedding tables, by name."""
        return Tables(self._handle, lambda: self._steps.in_flight)

    @property
    def codec(self) -> Codec | GradientCodec:
        """The encoding of the gradients that this handle pushes."""
        return self._handle.codec

    @property
    def weights_codec(self) -> Codec:
        """The encoding of the weights that this handle receives."""
        return self._reader.weights_codec

    @property
    def counts(self) -> Counts:
        """How many gradients of this handle were `rejected`, `skipped` and `clipped`."""
        return self._handle.preparer.counts

    def why(self) -> str:
        """Describe in one line what the step in flight is waiting for.

        Returns:
            The description, or an empty string if no problem is known.

        Raises:
            Closed: The handle is closed.
        """
        self._handle.check()
        return self._handle.why()

    def absent_ranks(self, timeout: float | None = None) -> Future[list[int]]:
        """List the ranks that no worker holds. A step waits for them.

        Args:
            timeout: Seconds. The default is the client's timeout.

        Returns:
            A future of the list. It may raise `Unavailable` or `DeadlineExceeded`.
        """
        self._handle.check()
        return self._calls.start(self._reader.absent_ranks(), timeout, f"absent ranks of {self.name!r}")

    # --- reading

    @overload
    def pull(
        self,
        tensors: Collection[str] | None = None,
        *,
        version: int | None = None,
        min_version: int | None = None,
        consistency: Consistency | None = None,
        if_newer_than: None = None,
        timeout: float | None = None,
        out: Mapping[str, Any] | None = None,
    ) -> Tensors: ...

    @overload
    def pull(
        self,
        tensors: Collection[str] | None = None,
        *,
        version: int | None = None,
        min_version: int | None = None,
        consistency: Consistency | None = None,
        if_newer_than: int,
        timeout: float | None = None,
        out: Mapping[str, Any] | None = None,
    ) -> Tensors | None: ...

    def pull(
        self,
        tensors: Collection[str] | None = None,
        *,
        version: int | None = None,
        min_version: int | None = None,
        consistency: Consistency | None = None,
        if_newer_than: int | None = None,
        timeout: float | None = None,
        out: Mapping[str, Any] | None = None,
    ) -> Tensors | None:
        """Read the weights.

        The weights are stored in fixed-size blocks, and a block's version is the number of steps applied to it.

        By default, all returned blocks have the same version. A handle with a rank reads version `step`. Any other
        handle reads the newest version that all blocks have. That version includes every acknowledged step. Without a
        quorum, the call retries until it times out, unless you pass `consistency=ALLOW_STALE`.

        With `min_version`, `LINEARIZABLE` or `bounded`, each block is read separately. Versions may then differ by one
        during training, or by more if steps are faster than the pull. `Tensors.versions` lists them.

        In asynchronous training, each block is read in its current state, which includes all steps of this handle's
        rank, so the call waits for a push in flight. You cannot pass `version`, and `if_newer_than` returns None unless
        all blocks have a higher version.

        Args:
            tensors: The names of the tensors to read. The default is all. Only their blocks are sent.
            version: Read exactly this version, and wait for it if necessary. The servers keep the last two versions.
                You cannot combine it with `min_version`, `consistency` or `if_newer_than`.
            min_version: Read at least this version of every block.
            consistency: `LINEARIZABLE`, `bounded(age_ms)` or `ALLOW_STALE`. The default is the level that you passed
                to `Client.model`, if any.
            if_newer_than: Return None unless some block has a higher version. This check costs a few bytes per block.
            timeout: Seconds. The default is the client's timeout.
            out: Arrays to fill with the weights. A `Tensors` with the same names is filled and returned. If you pass a
                mapping from names to your own float arrays (NumPy, CuPy or DLPack), the call fills them and also
                returns the weights in a separate `Tensors`. `out` changes only after all weights have arrived, which
                needs memory for one more copy of the model.

        Returns:
            A float32 array of each tensor's shape, by name.

        Raises:
            Gone: The servers no longer keep the version.
            InvalidArgument: An argument is invalid.
            DeadlineExceeded: The call timed out.
            DeviceFailed: Copying to a GPU failed. Only this error leaves `out` partly overwritten.
        """
        self._steps.settle(min_version if version is None else version)
        future = self._pulls.start(tensors, version, min_version, consistency, if_newer_than, timeout, out)
        return self._calls.result(future)

    @overload
    def pull_later(
        self,
        tensors: Collection[str] | None = None,
        *,
        version: int | None = None,
        min_version: int | None = None,
        consistency: Consistency | None = None,
        if_newer_than: None = None,
        timeout: float | None = None,
        out: Mapping[str, Any] | None = None,
    ) -> Future[Tensors]: ...

    @overload
    def pull_later(
        self,
        tensors: Collection[str] | None = None,
        *,
        version: int | None = None,
        min_version: int | None = None,
        consistency: Consistency | None = None,
        if_newer_than: int,
        timeout: float | None = None,
        out: Mapping[str, Any] | None = None,
    ) -> Future[Tensors | None]: ...

    def pull_later(
        self,
        tensors: Collection[str] | None = None,
        *,
        version: int | None = None,
        min_version: int | None = None,
        consistency: Consistency | None = None,
        if_newer_than: int | None = None,
        timeout: float | None = None,
        out: Mapping[str, Any] | None = None,
    ) -> Future[Tensors] | Future[Tensors | None]:
        """Start a `pull` in the background. Do not read `out` until it is done.

        Returns:
            A future of the result of `pull`.

        Raises:
            InvalidArgument: An argument is invalid. The future raises the other errors of `pull`.
        """
        return self._pulls.start(tensors, version, min_version, consistency, if_newer_than, timeout, out)

    # --- steps

    @property
    def step(self) -> int:
        """The next step to compute and push. After a restart, it is the model's current step. In asynchronous training
        each rank counts its own steps."""
        self._steps.step_was_read = self._steps.step_was_read or is_script(sys._getframe(1))
        return self._steps.step

    @property
    def position(self) -> Position:
        """The `position` of this rank's last push that had one, also from before a restart, or else None.

        The next batch starts here. A push in flight counts, so only its result shows that this position is durable.

        Raises:
            FailedPrecondition: The handle holds no rank, or the model trains in rounds.
        """
        return self._steps.position

    @property
    def pending_position(self) -> Position:
        """The `position` of an interrupted push, or None. A push in flight is not interrupted.

        After a restart, some blocks may have that push. The next push must then have the same batch, from `position` to
        `pending_position`. Only the other blocks apply it. This property raises the same error as `position`.
        """
        return self._steps.pending_position

    @property
    def grad_norm(self) -> float | None:
        """The norm of the last step's mean gradient before clipping, the same on every rank. It is NaN if the step was
        skipped, and None without `max_grad_norm` or before the first step."""
        return self._steps.grad_norm

    @property
    def step_times(self) -> StepTimes | None:
        """Where this rank's steps of the last 15 seconds spent their time. It is None for the first two seconds of
        training, and in rounds."""
        return self._steps.meter.times

    @property
    def skipped(self) -> bool:
        """Whether the last step was skipped on all ranks because a gradient was not finite.

        Only a model with parameter groups reports this.
        """
        return self._steps.skipped

    def track(self, *, exact_resume: bool = True, **objects: Any) -> None:
        """Store the script's own state with each step, and restore it in place if this worker was restarted.

        Call this once, before `pull`. Then push once per iteration of a loop over `steps` or `stream`. The global
        random number generators of Python and NumPy are always included.

        A restarted worker may repeat its last iteration, in which case this call decreases `step` by one. The servers
        do not apply that push again, and `gather` returns the stored values.

        Args:
            exact_resume: Whether to raise an error if the model lacks the stored state of an object. Otherwise, that
                object keeps its initial value.
            **objects: NumPy or CuPy arrays, random number generators of NumPy or Python, dicts, lists, namespaces,
                objects with `state_dict()` and `load_state_dict()`, or objects whose attributes hold such values.

        Raises:
            InvalidArgument: An object cannot be restored in place, such as a number, or the state exceeds 16 MiB.
            FailedPrecondition: The handle has no rank or has begun training, or the stored state does not match.
            DeadlineExceeded: The call timed out.

        Examples:
            ```python
            rng, progress = np.random.default_rng(model.rank), {"best": math.inf}
            model.track(rng=rng, progress=progress)
            weights = model.pull()
            ```
        """
        tracker = Tracker(self._handle, self._pulls, self._steps, objects, exact_resume)
        tracker.start(self._calls.result(tracker.find()))

    def steps(self, until: int) -> Iterator[int]:
        """Iterate over the remaining steps, for a loop that pushes each of them.

        Only a push advances the step, so push zeros to skip a batch. If you have not waited for a push, the next
        iteration does, and raises its error. The `paramserver` logger warns if no step remains or a step keeps
        repeating.

        After a `break`, a restarted worker does not train on, but a new run of the script does. All ranks must leave
        the loop at the same step, or else the next push of the others raises `FailedPrecondition`.

        Args:
            until: The total number of steps, including those of earlier runs.

        Raises:
            Forked: The process was forked.
        """
        self._steps.step_was_read = True
        return self._steps.until(until, "step")

    def stream(
        self,
        source: Source,
        *,
        batch_size: int = 256,
        max_wait: float = 0.1,
        follow: bool = True,
        skip_expired: bool = False,
        start: Literal["earliest", "latest"] = "earliest",
    ) -> Iterator[Batch]:
        """Iterate over the batches of a partitioned stream, so that the model trains on each event exactly once.

        Push once per batch, or call `batch.skip()`. The push stores the batch's offsets, and a restarted worker
        continues after them. The next batch is read meanwhile. You need not wait for the push, because the next
        iteration does, and raises its error.

        Each partition belongs to one rank, so every rank needs a worker. In BSP and SSP with several ranks, a
        rank without events gets empty batches while others have work. You may push those or pass over them.

        Args:
            source: A `FileSource`, a `KafkaSource`, or your own `Source`.
            batch_size: The most events in a batch.
            max_wait: The most seconds to wait for a batch to fill.
            follow: Whether to wait for more events at the end of the stream, instead of ending the loop.
            skip_expired: Whether to log a warning and continue if events expired before they were read.
            start: Where a model without offsets starts. With `"latest"`, it passes the events that already exist. A
                restarted worker continues at its offsets either way.

        Raises:
            Gone: Events expired before they were read, or a partition was truncated or recreated.
            Unavailable: The source cannot be reached.
            RankTaken: Another worker has taken over this rank.
            FailedPrecondition: A batch was not pushed, the model has the offsets of another source, the source denies
                the permission to read, the handle has no rank, or the model is elastic.

        Examples:
            ```python
            for batch in model.stream(paramserver.FileSource("clicks")):
                model.push(compute_gradients(model.pull(), batch))
            ```
        """
        loop = StreamLoop(self._handle, self._steps, source, batch_size, max_wait, follow, skip_expired, start)
        return blocking(loop)

    def buffer(self) -> Tensors:
        """Allocate gradient arrays that `push_pull` sends without a copy. Do not change them while a step is in flight.

        Returns:
            An uninitialized float32 array of each tensor's shape, by name.

        Raises:
            Closed: The handle is closed.
        """
        self._handle.check()
        return Tensors(self._reader.layout)

    def push_pull(
        self,
        gradients: Mapping[str, Any] | None = None,
        *,
        step: int | None = None,
        partial: bool = False,
        timeout: float | None = None,
        out: Mapping[str, Any] | None = None,
        hyperparameters: Hyperparameters | None = None,
        buffers: Mapping[str, Any] | None = None,
        rows: Rows | None = None,
        table_rates: Mapping[str, float] | None = None,
        position: Position = None,
        scalars: Mapping[str, Any] | None = None,
    ) -> Future[Tensors]:
        """Push this rank's gradient for the current step, and request the updated weights.

        Args:
            gradients: A float array of each tensor's shape, by name: NumPy, CuPy or DLPack, with any strides. They are
                copied, unless they are `Tensors` such as those of `buffer()`, which must not change until the step is
                done. If None, the sum from `accumulate` is pushed.
            step: If given, it must equal `self.step`.
            partial: Allow missing tensors. A tensor and its optimizer state stay unchanged if no rank pushes a gradient
                for it, as in PyTorch.
            timeout: Seconds until the future raises `DeadlineExceeded`. The default is the client's timeout. After a
                timeout, `wait()` continues the step.
            out: As in `pull`. Do not read it until the step is done.
            hyperparameters: Values for this step only, such as `{"learning_rate": 0.01}`, or a list with one dictionary
                per parameter group. A single dictionary overrides the own values of every group. All ranks must pass
                the same values.
            buffers: The new values of changed buffers, by name. The servers keep those of the lowest rank.
            rows: For each table, a pair of integer keys of any shape and their gradients of shape
                `keys.shape + (dim,)`. They are copied, and the gradients of a repeated key are added. The distinct rows
                of all tables may take at most 256 MiB. With `partial`, you may omit tables, or push rows without any
                tensor gradients.
            table_rates: The learning rate of some tables for this step only, by name. All ranks must pass the same
                values. The other tables' rates change in proportion to the model's rate.
            position: Where this push's batch ends in your stream, such as a dictionary of offsets. It may be at most
                128 KiB of numbers, strings, lists and dictionaries. A restarted worker reads it from `position` or
                `pending_position`. Storing it costs one more round trip.
            scalars: Numbers to monitor, such as `{"loss": loss}`, or arrays with one element. `paramserver status`, the
                page and Prometheus show their means over the ranks. A model has at most 16 names.

        Returns:
            A future of the weights after the step. It completes when the update is applied and on the disks of a
            majority. It may raise `RankTaken`, `StepPassed`, `OutcomeUnknown` or `DeadlineExceeded`.

        Raises:
            InvalidArgument: A gradient has the wrong name, shape or type. Like the following errors, it is raised
                before anything is sent.
            NonFinite: A gradient is not finite or would overflow the optimizer, and the model's policy rejects it.
            NormTooLarge: The norm exceeds `reject_norm`.
            FailedPrecondition: A step is in flight, `step` is not the current step, the handle has no rank, or
                `position` differs from a `pending_position`.
        """
        if scalars is not None:
            self._steps.carry(scalars)
        with self._steps.naming_batch():
            return self._steps.push_pull(
                gradients,
                step=step,
                partial=partial,
                timeout=timeout,
                out=out,
                hyperparameters=hyperparameters,
                buffers=buffers,
                rows=rows,
                table_rates=table_rates,
                position=position,
            )

    def begin(
        self,
        *,
        step: int | None = None,
        out: Mapping[str, Any] | None = None,
        hyperparameters: Hyperparameters | None = None,
        table_rates: Mapping[str, float] | None = None,
        position: Position = None,
        scalars: Mapping[str, Any] | None = None,
    ) -> Handover:
        """Begin the current step, to submit its gradients tensor by tensor during the backward pass.

        Blocks are sent in the model's tensor order, so list the last layer first when you create the model. Each tensor
        is checked before it is sent, because a partly sent step cannot be withdrawn. `clip_norm`, `reject_norm` and
        `NonFinite.SKIP` need the complete gradient. If you use any of them, nothing is sent before `finish`.

        Args:
            step: As in `push_pull`.
            out: As in `push_pull`.
            hyperparameters: As in `push_pull`.
            table_rates: As in `push_pull`.
            position: As in `push_pull`.
            scalars: As in `push_pull`.

        Returns:
            The open step. No other step can be pushed until it is finished.

        Raises:
            InvalidArgument: An argument is invalid, or gradients were accumulated.
            FailedPrecondition: A step is in flight, `step` is not the current step, or the handle has no rank.
            ParameterServerError: The handle's previous step failed with this error.
        """
        if scalars is not None:
            self._steps.carry(scalars)
        return self._calls.result(self._steps.begin(step, out, hyperparameters, table_rates, position=position))

    def push(
        self,
        gradients: Mapping[str, Any] | None = None,
        *,
        step: int | None = None,
        partial: bool = False,
        timeout: float | None = None,
        hyperparameters: Hyperparameters | None = None,
        buffers: Mapping[str, Any] | None = None,
        rows: Rows | None = None,
        table_rates: Mapping[str, float] | None = None,
        position: Position = None,
        scalars: Mapping[str, Any] | None = None,
    ) -> Future[Pushed]:
        """Push this rank's gradient without requesting the weights.

        It takes the same arguments and raises the same errors as `push_pull`. In addition, `step` may be an earlier
        step. Nothing is sent then, and the result reports a duplicate.

        Returns:
            A future that completes when every block is applied. `pull()` then returns the new weights.
        """
        if scalars is not None:
            self._steps.carry(scalars)
        with self._steps.naming_batch():
            return self._steps.push(
                gradients,
                step=step,
                partial=partial,
                timeout=timeout,
                hyperparameters=hyperparameters,
                buffers=buffers,
                rows=rows,
                table_rates=table_rates,
                position=position,
            )

    def accumulate(self, gradients: Mapping[str, Any], *, weight: float = 1.0) -> int:
        """Add `weight * gradients` to a local sum, for gradient accumulation.

        `push_pull()` or `push()` without gradients pushes the sum. It is computed in float32 in the order of the calls,
        so the same calls give bit-identical results. CuPy arrays on one GPU are added there, with the same result.

        Args:
            gradients: A float array of each tensor's shape, by name. They are not modified.
            weight: Pass `1 / n` to average `n` micro-batches.

        Returns:
            The number of gradients in the sum.

        Raises:
            InvalidArgument: A gradient has the wrong name, shape or type.
            FailedPrecondition: A step is in flight.
            DeviceFailed: The GPU failed. Call `discard`, and accumulate the step's gradients again.
        """
        return self._steps.accumulate(gradients, weight=weight)

    def discard(self) -> None:
        """Discard the accumulated gradients.

        Raises:
            Closed: The handle is closed.
        """
        self._handle.check()
        self._handle.preparer.discard()

    def wait(self, timeout: float | None = None) -> Tensors:
        """Wait for the last pushed step, and continue it if it timed out.

        Args:
            timeout: Seconds. The default is the client's timeout.

        Returns:
            The weights after the step. If the step was sent with `push`, this call pulls them.

        Raises:
            FailedPrecondition: No step was pushed.
            ParameterServerError: Any error of the future of `push_pull`.
        """
        return self.resume(timeout=timeout).result()

    def resume(self, *, timeout: float | None = None) -> Future[Tensors]:
        """Like `wait`, but return a future with a new timeout of `timeout` seconds.

        Raises:
            FailedPrecondition: No step was pushed.
        """
        return self._steps.resume(timeout)

    def gather(self, value: Any, *, step: int, key: str = "", timeout: float | None = None) -> Gathered:
        """Exchange a small value with the other ranks, such as a loss or the decision to stop early.

        Every rank must make the same call between the same two steps, and every rank receives the same list. A
        restarted rank that repeats the call receives the stored list. A rank may fail before sending its value, and
        resume further on in the script without making this call. The list then lacks that rank's value.
        `track` prevents this.

        Args:
            value: At most 64 KiB of numbers, strings, lists, dictionaries, NumPy arrays or PyTorch tensors. CuPy
                arrays arrive as NumPy arrays.
            step: The step of the training loop that the value belongs to.
            key: A name for this call. If you gather more than once for a step before pushing that step, pass a
                different key each time.
            timeout: Seconds. The default is the client's timeout.

        Returns:
            A list of the values in the order of the ranks. Its attribute `ranks` lists those ranks.

        Raises:
            InvalidArgument: The value is too large or has an unsupported type.
            FailedPrecondition: The handle holds no rank, or a key is needed.
            DeadlineExceeded: A rank did not make the call. The message names that rank.
        """
        return self._calls.result(self._gathers.start(value, step, key, timeout))

    # --- rounds

    @property
    def round(self) -> int:
        """The round that this handle contributes to next. It is the version of the weights it received last."""
        return self.step

    def rounds(self, until: int) -> Iterator[int]:
        """Yield the number of each round until the model has completed `until` rounds.

        Call `join` first, and contribute once per iteration. A warning is logged if no round is left.

        Raises:
            Forked: The handle is used in a forked child process.
        """
        return self._steps.until(until, "round")

    def join(self, *, timeout: float | None = None) -> Tensors:
        """Become a member of a model with `mode=paramserver.rounds()`.

        Args:
            timeout: Seconds. The default is the client's timeout.

        Returns:
            The newest weights, from which the local steps start.

        Raises:
            FailedPrecondition: The model is not trained in rounds, or this handle has already joined.
            ResourceExhausted: The model already has the maximum number of members.
            Unavailable: No server responds.
            DeadlineExceeded: The call timed out.
        """
        return self._calls.result(self._rounds.join(timeout))

    def contribute(
        self,
        delta: Mapping[str, Any],
        *,
        weight: int = 1,
        of_round: int | None = None,
        timeout: float | None = None,
        buffers: Mapping[str, Any] | None = None,
    ) -> Future[Contributed]:
        """Contribute a pseudo-gradient to the current round.

        The servers' optimizer uses the weighted mean of the members' contributions as its gradient. With
        `NonFinite.SKIP`, a contribution that contains NaN or infinity excludes only this member from the round.

        Args:
            delta: For every trained tensor, the weights before the local steps minus the weights after them. The arrays
                are copied, unless they come from `buffer()`.
            weight: The weight in the mean, an integer from 1 to 2^24. It is usually the number of local steps.
            of_round: If given, it must equal `self.round`.
            timeout: Seconds. The default is the client's timeout. Allow more than the duration of a round, because a
                member waits for slower ones, and a late member for the next round. If you have set no timeout, the wait
                for live members does not count. After a timeout you can repeat the call.
            buffers: The current values of the model's buffers. The servers take the weighted mean of float arrays. They
                take integer and boolean arrays from the member with the lowest number.

        Returns:
            A future that completes when the updated weights have arrived. If the round began without this member, the
            contribution changes nothing, `counted` is False, and the weights are the newest ones.

        Raises:
            InvalidArgument: A tensor or `weight` is invalid.
            FailedPrecondition: The handle has not joined, `of_round` is wrong, or a contribution is in flight.
            NonFinite: The contribution is not finite, and the model's policy is to reject it.
            NormTooLarge: The contribution exceeds `reject_norm`.
        """
        return self._rounds.contribute(delta, weight=weight, of_round=of_round, timeout=timeout, buffers=buffers)

    def leave(self, *, timeout: float | None = None) -> None:
        """Stop being a member, so that rounds no longer wait for this handle. It can `join` again.

        Args:
            timeout: Seconds. The default is the client's timeout.

        Raises:
            FailedPrecondition: A contribution is in flight.
            Unavailable: No server responds.
            DeadlineExceeded: The call timed out.
        """
        self._calls.result(self._rounds.leave(timeout))

    # --- the model as a whole

    def totals(self, *, timeout: float | None = None) -> Totals:
        """Read the number of pushes, and each table's number of rows and optimizer. The handle needs no rank.

        Args:
            timeout: Seconds. The default is the client's timeout.

        Returns:
            The totals, which include every push that was acknowledged before this call.

        Raises:
            Unavailable: No server reported the rows of some part of a table.
            DeadlineExceeded: The call timed out.
        """
        return self._calls.result(start_totals(self._handle, timeout))

    def set_learning_rate(self, value: float, from_step: int | None = None, *, timeout: float | None = None) -> int:
        """Change the learning rate for all ranks, from a given step until the next change.

        The rates of parameter groups and tables change in proportion. A push that has a rate in `hyperparameters`,
        as those of a PyTorch optimizer do, uses that rate instead.

        Any handle may call this. No block advances past the given step until the servers have agreed on the change, so
        training pauses briefly if that step is near. A second change for the same step replaces the first.
        Repeating a change with `from_step` does nothing, even after that step, so a script can always restart.

        In asynchronous training, omit `from_step`. The rate then applies to every later push, and this call returns 0.

        Args:
            value: The learning rate, which is rounded to float32.
            from_step: The first step that uses the rate. It may be far ahead. The default is this rank's next step,
                if none of it is applied or in flight. Otherwise, and in rounds, it is the step after the current one.
            timeout: Seconds. The default is the client's timeout.

        Returns:
            The first step that uses the new rate. It is later than `from_step` if training passed that step meanwhile.

        Raises:
            InvalidArgument: The value is NaN, negative or too large for float32.
            FailedPrecondition: A new change is in the past. The message names the earliest possible step.
            NotFound: The model was deleted.
            DeadlineExceeded: The call timed out. The change may still take effect.
        """
        return self._calls.result(self._handle.set_learning_rate(value, from_step, timeout))

    def save(
        self,
        path: str | os.PathLike[str],
        *,
        step: int | None = None,
        timeout: float = SAVE_TIMEOUT_S,
        progress: Progress | None = None,
        weights_only: bool = False,
    ) -> Saved:
        """Save a checkpoint of this model within `timeout` seconds.

        It takes the same arguments and raises the same errors as [`Client.save`][paramserver.Client.save].
        """
        self._steps.settle(step)
        return self._calls.result(self._handle.save(path, step, timeout, progress, weights_only))

    def close(self, *, release: bool = True) -> None:
        """Close the handle. Other threads that wait for a step get `OutcomeUnknown`.

        It first waits up to 10 s for a push that you have not waited for, unless an exception is being handled.
        It frees the GPU memory and the page-locked memory of the handle and of its links. If there is any, the call
        waits for all work on that GPU. A second call does nothing, and neither does a call in a forked child.

        Args:
            release: Release the rank now. Otherwise it becomes free when its lease expires, and a push that you have
                not waited for is abandoned.

        Raises:
            OutcomeUnknown: That push has failed or is unfinished. The handle is closed nevertheless.
        """
        self._close(release, sys.exception())

    def _close(self, release: bool, error: BaseException | None) -> None:
        if self._handle.closed or not self._calls.own_process:
            return
        try:
            if release:
                finish_pushes([self._steps], error)
        finally:
            self._tell_closed(self)
            self._steps.close(release)

    def __enter__(self) -> Model:
        return self

    def __exit__(
        self, kind: type[BaseException] | None, error: BaseException | None, trace: TracebackType | None
    ) -> None:
        self._close(True, error)
