"""The asyncio client. It has the same names and parameters as the blocking client.

    async with aio.connect("127.0.0.1:7101") as client:
        model = await client.model("demo", {"w": (10,)}, optimizer=paramserver.sgd(0.1), rank=0, initial=zeros)
        weights = await model.pull()
        weights = await model.push_pull(gradients, step=model.step)

The client's own thread does the work, so any event loop can await its calls. The calling thread checks and copies
gradients and allocates arrays, as it does in the blocking client.

A cancelled call returns only after its work has stopped, so you can reuse its buffers. Calls that push a step are the
exception. If you cancel `push` or `push_pull` after the step has begun, the step pauses, as it does after a timeout.
Call `await model.wait()` to continue it. The gradient is then applied exactly once. Do not change the gradient buffer
until the step is done.
"""

from __future__ import annotations

import asyncio
import os
import sys
from collections.abc import AsyncIterator, Callable, Collection, Generator, Iterator, Mapping, Sequence
from types import TracebackType
from typing import Any, Literal, TypeVar, overload

from paramserver.model.spec import ModelSpec, NonFinite, Reduction
from paramserver.net.tls import Tls
from paramserver.numerics.optimizers import OptimizerSpec
from paramserver.numerics.tables.spec import TableSpec
from paramserver.numerics.types import Codec, GradientCodec
from paramserver.wire.job_reports import StepTimes
from paramserver.worker.api.aio_tables import Table, Tables
from paramserver.worker.api.arguments import given_fields
from paramserver.worker.api.client import client as blocking
from paramserver.worker.api.client.client import SessionPlace
from paramserver.worker.api.client.locks import AsyncLock
from paramserver.worker.api.model.gather import Gathered
from paramserver.worker.api.model.handover import Handover as BlockingHandover
from paramserver.worker.api.model.model import Model as BlockingModel
from paramserver.worker.api.model.model import components
from paramserver.worker.api.model.totals import Totals, start_totals
from paramserver.worker.api.model.tracking import Tracker
from paramserver.worker.api.streams.loop import AsyncBatches, Batch, StreamLoop
from paramserver.worker.api.streams.source import Source
from paramserver.worker.checkpoint.change import Change
from paramserver.worker.checkpoint.load import LOAD_TIMEOUT_S, Loaded
from paramserver.worker.checkpoint.save import SAVE_TIMEOUT_S, Saved
from paramserver.worker.cluster.catalogue import Description, ModelSummary, Round
from paramserver.worker.cluster.routing import Route
from paramserver.worker.concurrency.callbacks import Progress
from paramserver.worker.concurrency.futures import settled
from paramserver.worker.environment import from_environment
from paramserver.worker.pull.replicas import PullPolicy
from paramserver.worker.push.gradients import Counts, Norms
from paramserver.worker.push.initial_values import Initial
from paramserver.worker.push.positions import Position
from paramserver.worker.tables.gradient import Rows
from paramserver.worker.tables.loading import InitialRows
from paramserver.worker.transport.channels import GrpcNetwork
from paramserver.worker.transport.network import Network
from paramserver.worker.transport.retry import TIMEOUT_S
from paramserver.worker.types.consistency import Consistency
from paramserver.worker.types.param_groups import Hyperparameters, ParamGroups
from paramserver.worker.types.spec import Mode, Shapes, Spec
from paramserver.worker.types.tensors import Contributed, Pushed, Tensors

T = TypeVar("T")

__all__ = ["Client", "Connecting", "Handover", "Model", "Table", "Tables", "connect"]


def connect(
    servers: str | Sequence[str] | None = None,
    *,
    name: str | None = None,
    timeout: float = TIMEOUT_S,
    session_file: SessionPlace = None,
    pull_policy: str = PullPolicy.LEAST_OUTSTANDING,
    zone: str = "",
    transport: str | None = None,
    tls: Tls | None = None,
    cluster_name: str | None = None,
    network: Callable[[], Network] = GrpcNetwork,
) -> Connecting:
    """Connect to a cluster, with the arguments of [`paramserver.connect`][].

    Returns:
        An object to await, or to enter with `async with`.

    Raises:
        InvalidArgument: An argument is invalid. Awaiting the result raises the other errors of `paramserver.connect`.
    """
    servers, session_file = from_environment(servers, session_file)
    client = blocking.client_of(servers, name, timeout, pull_policy, zone, transport, tls, network, cluster_name)
    return Connecting(client, session_file)


class Connecting:
    """The result of `connect`. Await it or enter it with `async with`, once."""

    def __init__(self, client: blocking.Client, session_file: SessionPlace) -> None:
        self._client = client
        self._session_file = session_file
        self._made: Client | None = None

    def __await__(self) -> Generator[Any, None, Client]:
        return self._open().__await__()

    async def __aenter__(self) -> Client:
        self._made = await self._open()
        return self._made

    async def __aexit__(
        self, kind: type[BaseException] | None, error: BaseException | None, trace: TracebackType | None
    ) -> None:
        if self._made is not None:
            await self._made.__aexit__(kind, error, trace)

    async def _open(self) -> Client:
        try:
            await settled(self._client._start_open(self._session_file))
        except BaseException:
            await _in_thread(self._client.close)
            raise
        return Client(self._client)


class Client:
    """The asyncio version of [`paramserver.Client`][], as returned by `connect`.

    The client's own thread does the work, so any event loop can await its calls. Gradients are checked and copied on
    the calling thread.

    Examples:
        ```python
        async with paramserver.aio.connect("127.0.0.1:7101") as client:
            model = await client.model("demo", initial, optimizer=paramserver.sgd(0.1), rank=0, initial=initial)
            weights = await model.push_pull(gradients, step=model.step)
        ```
    """

    def __init__(self, client: blocking.Client) -> None:
        self._client = client

    @property
    def name(self) -> str:
        """The client's name in status output and errors."""
        return self._client.name

    @property
    def timeout(self) -> float:
        """The default timeout of every call, in seconds."""
        return self._client.timeout

    @property
    def cluster(self) -> str:
        """The cluster ID, in hexadecimal."""
        return self._client.cluster

    @property
    def nodes(self) -> dict[int, str]:
        """The address of each node, by node ID."""
        return self._client.nodes

    @property
    def zones(self) -> dict[int, str]:
        """The zone of each node that has reported one, by node ID."""
        return self._client.zones

    @property
    def session_file(self) -> str:
        """The path of the session file, or an empty string if there is none."""
        return self._client.session_file

    def leaders(self) -> dict[int, Route]:
        """Return the last known leader of each Raft group.

        It takes the same arguments and raises the same errors as [`paramserver.Client.leaders`][].
        """
        return self._client.leaders()

    async def unreachable(self) -> dict[int, str]:
        """Return the unreachable nodes, each with the reason.

        It takes the same arguments and raises the same errors as [`paramserver.Client.unreachable`][].
        """
        return await settled(self._client._start_unreachable())

    async def model(
        self,
        name: str,
        tensors: Shapes | Spec | None = None,
        *,
        optimizer: OptimizerSpec | None = None,
        ranks: int | None = None,
        rank: int | Literal["any"] | None = None,
        mode: Mode | None = None,
        initial: Initial | None = None,
        reduction: Reduction | None = None,
        non_finite: NonFinite | None = None,
        block_bytes: int | None = None,
        log_codec: str | Codec | None = None,
        codec: str | Codec | GradientCodec = "fp32",
        weights_codec: str | Codec = "fp32",
        clip_norm: float | None = None,
        reject_norm: float | None = None,
        frozen: Collection[str] = (),
        timeout: float | None = None,
        param_groups: ParamGroups | None = None,
        buffers: Collection[str] | None = None,
        max_grad_norm: float | None = None,
        tables: Mapping[str, TableSpec] | None = None,
        initial_rows: InitialRows | None = None,
        local_update: bool = False,
        change: Change | Sequence[Change] | None = None,
        consistency: Consistency | None = None,
    ) -> Model:
        """Open or create a model with tensors of the given shapes, and claim a rank.

        It takes the same arguments and raises the same errors as [`paramserver.Client.model`][].
        """
        given = given_fields(
            optimizer=optimizer,
            ranks=ranks,
            mode=mode,
            reduction=reduction,
            non_finite=non_finite,
            block_bytes=block_bytes,
            log_codec=log_codec,
            param_groups=param_groups,
            buffers=buffers,
            tables=tables,
        )
        norms = Norms(clip_norm, reject_norm)
        opening = self._client._start_model(
            name,
            tensors,
            given,
            rank,
            initial,
            codec,
            weights_codec,
            norms,
            frozen,
            timeout,
            max_grad_norm,
            initial_rows,
            local_update,
            change,
            consistency,
        )
        return Model(await settled(opening))

    async def models(self, *, timeout: float | None = None) -> list[ModelSummary]:
        """List the cluster's models.

        It takes the same arguments and raises the same errors as [`paramserver.Client.models`][].
        """
        return await settled(self._client._start_models(timeout))

    async def describe(self, name: str, *, timeout: float | None = None) -> Description:
        """Describe a model without opening it.

        It takes the same arguments and raises the same errors as [`paramserver.Client.describe`][].
        """
        return await settled(self._client._start_describe(name, timeout))

    async def fragments(self, name: str, *, timeout: float | None = None) -> list[Description]:
        """Describe the fragments of a DiLoCo run, or a single model.

        It takes the same arguments and raises the same errors as [`paramserver.Client.fragments`][].
        """
        return await settled(self._client._start_fragments(name, timeout))

    async def rounds(self, name: str, *, timeout: float | None = None) -> list[Round]:
        """List the latest rounds of a model.

        It takes the same arguments and raises the same errors as [`paramserver.Client.rounds`][].
        """
        return await settled(self._client._start_rounds(name, timeout))

    async def save(
        self,
        name: str,
        path: str | os.PathLike[str],
        *,
        step: int | None = None,
        timeout: float = SAVE_TIMEOUT_S,
        progress: Progress | None = None,
        weights_only: bool = False,
    ) -> Saved:
        """Save a checkpoint while training continues.

        It takes the same arguments and raises the same errors as [`paramserver.Client.save`][].
        """
        return await settled(self._client._start_save(name, path, step, timeout, progress, weights_only))

    async def load(
        self,
        path: str | os.PathLike[str],
        *,
        name: str | None = None,
        timeout: float = LOAD_TIMEOUT_S,
        progress: Progress | None = None,
        max_rows: Mapping[str, int] | None = None,
        replace: bool = False,
        force: bool = False,
    ) -> Loaded:
        """Load a checkpoint.

        It takes the same arguments and raises the same errors as [`paramserver.Client.load`][].
        """
        return await settled(self._client._start_load(path, name, timeout, progress, max_rows, replace, force))

    async def grow(self, name: str, max_rows: Mapping[str, int], *, timeout: float | None = None) -> Description:
        """Raise the row limits of a model's tables.

        It takes the same arguments and raises the same errors as [`paramserver.Client.grow`][].
        """
        return await settled(self._client._start_grow(name, max_rows, timeout))

    async def divide(self, name: str, *, timeout: float = LOAD_TIMEOUT_S) -> Description:
        """Divide a model's tables again, into as many parts as a new model would get.

        It takes the same arguments and raises the same errors as [`paramserver.Client.divide`][].
        """
        return await settled(self._client._start_divide(name, timeout))

    async def delete(self, name: str, *, force: bool = False, timeout: float | None = None) -> None:
        """Delete a model.

        It takes the same arguments and raises the same errors as [`paramserver.Client.delete`][].
        """
        await settled(self._client._start_delete(name, force, timeout))

    def lock(self, name: str, *, lease: float | None = None, timeout: float | None = None) -> AsyncLock:
        """Return a distributed lock. Acquire it with `async with` or `await lock.acquire()`.

        It takes the same arguments and raises the same errors as [`paramserver.Client.lock`][].
        """
        return AsyncLock(self._client, name, lease, timeout)

    async def barrier(self, name: str, *, parties: int, step: int, timeout: float | None = None) -> bool:
        """Wait until `parties` callers have reached this step of the barrier.

        It takes the same arguments and raises the same errors as [`paramserver.Client.barrier`][].
        """
        return await settled(self._client._start_barrier(name, parties, step, timeout))

    async def close(self, *, release: bool = True) -> None:
        """Close all models and the connection.

        It takes the same arguments and raises the same errors as [`paramserver.Client.close`][].
        """
        if release:  # The other thread cannot see the exception that this task is handling.
            await self.__aexit__(*sys.exc_info())
        else:
            await _in_thread(lambda: self._client.close(release=False))

    async def __aenter__(self) -> Client:
        return self

    async def __aexit__(
        self, kind: type[BaseException] | None, error: BaseException | None, trace: TracebackType | None
    ) -> None:
        await _in_thread(lambda: self._client.__exit__(kind, error, trace))


class Model:
    """The asyncio version of [`paramserver.Model`][]. Only one task at a time may use it.

    A cancelled call returns only after its work has stopped, so you can reuse its buffers. A cancelled `push` or
    `push_pull` is the exception, because it only pauses its step. Continue the step with `await model.wait()`, and do
    not change the gradient buffer until the step is done.
    """

    def __init__(self, model: BlockingModel) -> None:
        self._model = model
        self._handle, self._pulls, self._steps, self._rounds, self._gathers = components(model)

    @property
    def name(self) -> str:
        """The model's name."""
        return self._model.name

    @property
    def spec(self) -> ModelSpec:
        """The model's tensors, optimizer, number of ranks and policies."""
        return self._model.spec

    @property
    def rank(self) -> int | None:
        """The rank that this handle pushes as, or None if it only pulls."""
        return self._model.rank

    @property
    def step(self) -> int:
        """The next step to compute and push."""
        return self._model.step

    @property
    def position(self) -> Position:
        """The position of this rank's last complete push, as in [`paramserver.Model.position`][]."""
        return self._model.position

    @property
    def pending_position(self) -> Position:
        """The position of a push that is not complete, as in [`paramserver.Model.pending_position`][]."""
        return self._model.pending_position

    async def track(self, *, exact_resume: bool = True, **objects: Any) -> None:
        """Store the script's own state with each step, and restore it in place if this worker was restarted.

        It takes the same arguments and raises the same errors as [`paramserver.Model.track`][].
        """
        tracker = Tracker(self._handle, self._pulls, self._steps, objects, exact_resume)
        tracker.start(await settled(tracker.find()))

    def steps(self, until: int) -> Iterator[int]:
        """Iterate over the remaining steps with an ordinary `for`.

        It takes the same arguments and raises the same errors as [`paramserver.Model.steps`][].
        """
        return self._steps.until(until, "step", blocking=False)

    def stream(
        self,
        source: Source,
        *,
        batch_size: int = 256,
        max_wait: float = 0.1,
        follow: bool = True,
        skip_expired: bool = False,
        start: Literal["earliest", "latest"] = "earliest",
    ) -> AsyncIterator[Batch]:
        """Iterate over the batches of a stream with `async for`, and await one push per batch.

        The loop takes an empty step of its own if it has only a position to store. If you cancel the loop and then
        push outside of one, first await `wait`, as after any cancelled step.

        It takes the same arguments and raises the same errors as [`paramserver.Model.stream`][].
        """
        loop = StreamLoop(self._handle, self._steps, source, batch_size, max_wait, follow, skip_expired, start)
        return AsyncBatches(loop)

    @property
    def groups(self) -> tuple[int, ...]:
        """The Raft groups that store this model's blocks."""
        return self._model.groups

    @property
    def tables(self) -> Tables:
        """The model's embedding tables, by name."""
        return Tables(self._model.tables)

    @property
    def codec(self) -> Codec | GradientCodec:
        """The encoding of the gradients that this handle pushes."""
        return self._model.codec

    @property
    def weights_codec(self) -> Codec:
        """The encoding of the weights that this handle receives."""
        return self._model.weights_codec

    @property
    def counts(self) -> Counts:
        """How many gradients of this handle were `rejected`, `skipped` and `clipped`."""
        return self._model.counts

    @overload
    async def pull(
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
    async def pull(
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

    async def pull(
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
        """Read the weights, as a float32 array of each tensor's shape.

        It takes the same arguments and raises the same errors as [`paramserver.Model.pull`][].
        """
        return await settled(self._pulls.start(tensors, version, min_version, consistency, if_newer_than, timeout, out))

    def buffer(self) -> Tensors:
        """Allocate a gradient array of each tensor's shape.

        It takes the same arguments and raises the same errors as [`paramserver.Model.buffer`][].
        """
        return self._model.buffer()

    async def push_pull(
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
    ) -> Tensors:
        """Push this rank's gradient and return the updated weights. Each array must have its tensor's shape.

        It takes the same arguments and raises the same errors as [`paramserver.Model.push_pull`][].
        """
        return await settled(
            self._model.push_pull(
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
                scalars=scalars,
            )
        )

    async def push(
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
    ) -> Pushed:
        """Push a gradient without requesting the weights.

        It takes the same arguments and raises the same errors as [`paramserver.Model.push`][].
        """
        return await settled(
            self._model.push(
                gradients,
                step=step,
                partial=partial,
                timeout=timeout,
                hyperparameters=hyperparameters,
                buffers=buffers,
                rows=rows,
                table_rates=table_rates,
                position=position,
                scalars=scalars,
            )
        )

    async def begin(
        self,
        *,
        step: int | None = None,
        out: Mapping[str, Any] | None = None,
        hyperparameters: Hyperparameters | None = None,
        table_rates: Mapping[str, float] | None = None,
        position: Position = None,
        scalars: Mapping[str, Any] | None = None,
    ) -> Handover:
        """Begin a step that takes its gradients tensor by tensor.

        It takes the same arguments and raises the same errors as [`paramserver.Model.begin`][].
        """
        if scalars is not None:
            self._steps.carry(scalars)
        return Handover(await settled(self._steps.begin(step, out, hyperparameters, table_rates, position=position)))

    async def totals(self, *, timeout: float | None = None) -> Totals:
        """Read the number of pushes, and each table's number of rows and optimizer.

        It takes the same arguments and raises the same errors as [`paramserver.Model.totals`][].
        """
        return await settled(start_totals(components(self._model).handle, timeout))

    async def gather(self, value: Any, *, step: int, key: str = "", timeout: float | None = None) -> Gathered:
        """Exchange a small value with the other ranks.

        It takes the same arguments and raises the same errors as [`paramserver.Model.gather`][].
        """
        return await settled(self._gathers.start(value, step, key, timeout))

    @property
    def grad_norm(self) -> float | None:
        """The norm of the last step's mean gradient. See `paramserver.Model.grad_norm`."""
        return self._model.grad_norm

    @property
    def step_times(self) -> StepTimes | None:
        """Where this rank's recent steps spent their time. See `paramserver.Model.step_times`."""
        return self._model.step_times

    @property
    def skipped(self) -> bool:
        """Whether the last step was skipped on all ranks. See `paramserver.Model.skipped`."""
        return self._model.skipped

    def accumulate(self, gradients: Mapping[str, Any], *, weight: float = 1.0) -> int:
        """Add a gradient to a local sum, for gradient accumulation. Each array must have its tensor's shape.

        It takes the same arguments and raises the same errors as [`paramserver.Model.accumulate`][].
        """
        return self._model.accumulate(gradients, weight=weight)

    def discard(self) -> None:
        """Discard the accumulated gradients.

        It takes the same arguments and raises the same errors as [`paramserver.Model.discard`][].
        """
        self._model.discard()

    async def wait(self, timeout: float | None = None) -> Tensors:
        """Continue a cancelled or timed-out step, and return the new weights as an array of each tensor's shape.

        It takes the same arguments and raises the same errors as [`paramserver.Model.wait`][].
        """
        return await settled(self._model.resume(timeout=timeout))

    @property
    def round(self) -> int:
        """The round that the most recently returned weights belong to."""
        return self._model.round

    def rounds(self, until: int) -> Iterator[int]:
        """Iterate over the remaining rounds with an ordinary `for`.

        It takes the same arguments and raises the same errors as [`paramserver.Model.rounds`][].
        """
        return self._steps.until(until, "round", blocking=False)

    async def join(self, *, timeout: float | None = None) -> Tensors:
        """Join the rounds and return the newest weights.

        It takes the same arguments and raises the same errors as [`paramserver.Model.join`][].
        """
        return await settled(self._rounds.join(timeout))

    async def contribute(
        self,
        delta: Mapping[str, Any],
        *,
        weight: int = 1,
        of_round: int | None = None,
        timeout: float | None = None,
        buffers: Mapping[str, Any] | None = None,
    ) -> Contributed:
        """Contribute a pseudo-gradient to a round.

        It takes the same arguments and raises the same errors as [`paramserver.Model.contribute`][].
        """
        future = self._model.contribute(delta, weight=weight, of_round=of_round, timeout=timeout, buffers=buffers)
        return await settled(future)

    async def leave(self, *, timeout: float | None = None) -> None:
        """Leave the rounds.

        It takes the same arguments and raises the same errors as [`paramserver.Model.leave`][].
        """
        await settled(self._rounds.leave(timeout))

    def why(self) -> str:
        """Describe what the step in flight is waiting for.

        It takes the same arguments and raises the same errors as [`paramserver.Model.why`][].
        """
        return self._model.why()

    async def absent_ranks(self, timeout: float | None = None) -> list[int]:
        """List the ranks that no worker holds.

        It takes the same arguments and raises the same errors as [`paramserver.Model.absent_ranks`][].
        """
        return await settled(self._model.absent_ranks(timeout))

    async def set_learning_rate(
        self, value: float, from_step: int | None = None, *, timeout: float | None = None
    ) -> int:
        """Change the learning rate, and return the first step that uses it.

        It takes the same arguments and raises the same errors as [`paramserver.Model.set_learning_rate`][].
        """
        return await settled(self._handle.set_learning_rate(value, from_step, timeout))

    async def save(
        self,
        path: str | os.PathLike[str],
        *,
        step: int | None = None,
        timeout: float = SAVE_TIMEOUT_S,
        progress: Progress | None = None,
        weights_only: bool = False,
    ) -> Saved:
        """Save a checkpoint of this model.

        It takes the same arguments and raises the same errors as [`paramserver.Model.save`][].
        """
        return await settled(self._handle.save(path, step, timeout, progress, weights_only))

    async def close(self, *, release: bool = True) -> None:
        """Close the handle.

        It takes the same arguments and raises the same errors as [`paramserver.Model.close`][].
        """
        if release:  # The other thread cannot see the exception that this task is handling.
            await self.__aexit__(*sys.exc_info())
        else:
            await _in_thread(lambda: self._model.close(release=False))

    async def __aenter__(self) -> Model:
        return self

    async def __aexit__(
        self, kind: type[BaseException] | None, error: BaseException | None, trace: TracebackType | None
    ) -> None:
        await _in_thread(lambda: self._model.__exit__(kind, error, trace))


class Handover:
    """The asyncio version of [`paramserver.Handover`][], as returned by `Model.begin`."""

    def __init__(self, handover: BlockingHandover) -> None:
        self._handover = handover

    @property
    def step(self) -> int:
        """The step that is pushed."""
        return self._handover.step

    @property
    def buffer(self) -> Tensors:
        """A float32 array of each tensor's shape, by name. `put(name)` submits what you wrote here."""
        return self._handover.buffer

    @property
    def streamed(self) -> bool:
        """Whether each block is sent as soon as it is complete. Otherwise `finish` sends all blocks."""
        return self._handover.streamed

    @property
    def missing(self) -> tuple[str, ...]:
        """The tensors that have not been put yet, in the model's order."""
        return self._handover.missing

    def put(self, name: str, gradient: Any = None) -> None:
        """Submit one tensor's final gradient.

        It takes the same arguments and raises the same errors as [`paramserver.Handover.put`][].
        """
        self._handover.put(name, gradient)

    async def finish(
        self,
        *,
        partial: bool = False,
        timeout: float | None = None,
        buffers: Mapping[str, Any] | None = None,
        rows: Rows | None = None,
    ) -> Tensors:
        """Finish the step and return the updated weights. After a cancellation, `Model.wait` continues the step.

        It takes the same arguments and raises the same errors as [`paramserver.Handover.finish`][].
        """
        return await settled(self._handover.finish(partial=partial, timeout=timeout, buffers=buffers, rows=rows))


async def _in_thread(function: Callable[[], None]) -> None:
    """Run `function` on another thread, and wait for it to finish even if this call is cancelled."""
    running = asyncio.ensure_future(asyncio.to_thread(function))
    try:
        await asyncio.wait([running])
    except asyncio.CancelledError:
        await asyncio.wait([running])
        raise
    running.result()
