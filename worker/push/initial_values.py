"""Uploads the initial values of a new model exactly once (M3 initial-values-once).

A model is "open" once it has all its initial values. One client at a time holds the initialization lease, which is the
right to upload them. Each grant of the lease has a new number, called its epoch. The invariants are:

- A client sends the values only while it holds the lease.
- The model opens only after every block has been stored under the same epoch.
- No initial values are sent to an open model, so a restarted worker never resets it.
"""

from __future__ import annotations

import asyncio
import logging
import math
from collections.abc import Awaitable, Callable, Mapping, Sequence
from dataclasses import dataclass
from itertools import islice
from typing import Any, Protocol, TypeAlias, TypeVar

import numpy as np
import numpy.typing as npt

from paramserver.common.checksum import crc32c
from paramserver.common.errors import Reason, Refusal
from paramserver.common.listing import listed
from paramserver.errors import FailedPrecondition, InvalidArgument, NotFound, ParameterServerError
from paramserver.model.companions import internal
from paramserver.model.layout import Layout
from paramserver.model.spec import Mode, ModelSpec
from paramserver.model.table_limits import with_limits_of
from paramserver.numerics.codecs import Codec, encode
from paramserver.numerics.types import FLOAT, Flat
from paramserver.wire.block_runs import below
from paramserver.wire.frames import Hello, PushKind
from paramserver.wire.runs import Contribution, Run
from paramserver.worker.cluster.catalogue import Catalogue, Description
from paramserver.worker.cluster.discovery import Cluster
from paramserver.worker.cluster.routing import Routes
from paramserver.worker.concurrency.tasks import all_of, with_background
from paramserver.worker.concurrency.user_threads import run_in_thread
from paramserver.worker.device.arrays import on_host
from paramserver.worker.pull.puller import Puller, PullTarget
from paramserver.worker.push.initial_push import InitialPush
from paramserver.worker.push.pusher import GroupPusher
from paramserver.worker.tables.edits import RowEditor
from paramserver.worker.tables.loading import InitialRows, RowLoader
from paramserver.worker.tables.lookup import RowReader
from paramserver.worker.tables.missing_rows import check_rows_loaded
from paramserver.worker.transport.network import Network, PushMethod
from paramserver.worker.transport.refusals import LeaseGone, to_error
from paramserver.worker.transport.retry import BUDGET, Backoff, BackoffOptions, note_transfer
from paramserver.worker.types.consistency import LINEARIZABLE

log = logging.getLogger("paramserver")

Initial: TypeAlias = "Mapping[str, Any] | Callable[[], Mapping[str, Any]]"
"""Values by tensor name, or a function that returns them. Only the sending client and rank 0 call the function."""

OTHERS_BACKOFF = BackoffOptions(first_ms=20, most_ms=200)
"""How often to check whether another client has finished sending initial values."""
REPLACEMENT_S = 5.0
"""How long an empty model may be missing. A client that replaces it deletes it first, and then creates its own."""
RENEWALS_A_LEASE = 4
SMALLEST_LEASE_MS = 100
AHEAD_BLOCKS = 10
"""How many blocks per group may be read but not yet stored. A leader stores eight at a time."""

ScalarRows: TypeAlias = Sequence[tuple[float, ...]] | npt.NDArray[np.float64]
"""The optimizer's scalars of each block, without padding."""

T = TypeVar("T")


class RunInThread(Protocol):
    """Runs a slow or user-supplied function without blocking the event loop."""

    def __call__(self, function: Callable[[], T], /) -> Awaitable[T]: ...


@dataclass(frozen=True, slots=True)
class SentByCaller:
    """Initial values that the caller uploads itself, because they are spread over several processes.

    `send` must store all blocks under the given lease epoch, or raise LeaseGone.
    """

    send: Callable[[Description, int], Awaitable[None]]
    gather: Callable[[], Mapping[str, Any]]

    def __call__(self) -> Mapping[str, Any]:
        """Gather all values in this process, as a change of the model needs them. This blocks."""
        return self.gather()


class Replaced(FailedPrecondition):
    """The model was deleted and replaced by a model of the same name, whose spec is `found`."""

    def __init__(self, name: str, found: ModelSpec) -> None:
        super().__init__(f"model {name!r} was deleted, and there is another one of that name", "open it again")
        self.found = found


class Initializer:
    """Uploads a new model's initial values, or waits for another client to do so."""

    def __init__(
        self,
        *,
        network: Network,
        cluster: Cluster,
        routes: Routes,
        catalogue: Catalogue,
        aside: RunInThread = run_in_thread,
        rows: InitialRows | None = None,
    ) -> None:
        self._rows = RowLoader(network, cluster, routes, aside, rows or {})
        self._network = network
        self._cluster = cluster
        self._routes = routes
        self._catalogue = catalogue
        self._aside = aside
        self._values: Flat | None = None
        """The computed initial values. They are kept if the lease is lost, so that they need not be computed again."""
        self.state = ""
        """A description of the current activity, for timeout messages."""
        self.alive_s = -math.inf
        """When another client was last seen to hold the initialization lease (`retry.Peers`)."""
        self._unsent_rows = rows
        self._sent = False

    async def run(self, model: Description, initial: Initial | None) -> Description:
        """Return the model once it is open. Without `initial`, wait until another client has sent the values.

        This call has no timeout, and propagates any error from `initial`. It raises Replaced if the model is recreated
        with another spec, and FailedPrecondition if the initial table rows were not loaded.
        """
        backoff = Backoff(OTHERS_BACKOFF)
        while not model.open:
            if initial is None:
                self.state = (
                    f"model {model.spec.name!r} has no values yet; they come from a client that was given `initial`, "
                    "which is usually rank 0"
                )
            elif await self._fill(model, initial):
                backoff.reset()
            model = await self._described(model)
            if not model.open:
                await asyncio.sleep(backoff.next_s())
        self.state, self._values = "", None
        editor = RowEditor(self._network, self._cluster, self._routes, self._catalogue)
        if self._unsent_rows and not any(await editor.counts(model)):  # An edit may have deleted any of the rows.
            reader = RowReader(
                model=lambda: model,
                layout=Layout(model.spec),
                network=self._network,
                cluster=self._cluster,
                routes=self._routes,
                unknown=lambda: self._catalogue.check_exists(model),
            )
            await check_rows_loaded(model.spec, self._unsent_rows, reader, self._aside, loaded=model.generation > 1)
        return model

    async def warn_if_ignored(self, model: Description, initial: Initial | None, rank: int) -> None:
        """Warn if a new synchronous model got other values from a rank that arrived first. Call it before the claim.

        A function may be expensive, so only rank 0 calls it. Without a warning, the model has the values of rank 0.
        """
        spec = model.spec
        shared = spec.mode is Mode.FIXED and spec.ranks > 1 and spec.tensors and not internal(spec.name, spec.mode)
        # No step can have been applied while this rank has never been claimed.
        new = model.generation == 1 and not any(one.lease_epoch for one in model.ranks if one.rank == rank)
        if not (shared and new) or self._sent or initial is None or isinstance(initial, SentByCaller):
            return
        if callable(initial) and rank != 0:
            return
        layout = Layout(spec)
        try:
            own = await self._aside(lambda: _laid_out(initial, layout))
        except InvalidArgument:  # Unused values need not be valid.
            return
        stored = np.empty(layout.elements, FLOAT)
        puller = Puller(
            network=self._network,
            cluster=self._cluster,
            routes=self._routes,
            model=lambda: model,
            layout=layout,
            unknown=lambda: self._catalogue.check_exists(model),
        )
        if any(one.version for one in (await puller.pull(PullTarget(consistency=LINEARIZABLE), stored)).values()):
            return  # The model was loaded from a checkpoint.
        places = {one.name: layout.tensor_slice(at) for at, one in enumerate(spec.tensors)}
        if different := [repr(name) for name, at in places.items() if not np.array_equal(own[at], stored[at])]:
            log.warning(
                "model %r ignores the initial values of rank %d, because another client sent other values for %s "
                "first; for a reproducible result, use the same seed on all ranks, or pass initial= only on rank 0",
                spec.name,
                rank,
                listed(different, ", "),
            )

    async def _described(self, model: Description) -> Description:
        """Look the model up by name instead of by ID, because a checkpoint may have been loaded under that name."""
        backoff, waited_s = Backoff(OTHERS_BACKOFF), 0.0
        while True:
            try:
                found = await self._catalogue.describe(model.spec.name)
                break
            except NotFound:
                if waited_s >= REPLACEMENT_S:
                    raise
            self.state = f"model {model.spec.name!r} was deleted before it had its values"
            await asyncio.sleep(pause_s := backoff.next_s())
            waited_s += pause_s
        if found.spec != with_limits_of(found.spec, model.spec):
            raise Replaced(model.spec.name, found.spec)
        return found

    async def _fill(self, model: Description, initial: Initial) -> bool:
        """Claim the initialization lease, send the values if it is granted, and return whether it was granted.

        The caller must still check that the model is open, because the lease may be lost or the model deleted.
        """
        try:
            claim = await self._catalogue.claim_initialization(model)
        except NotFound as error:
            self.state = error.cause
            return False
        if claim.granted:
            await with_background(self._send_and_open(model, initial, claim.epoch), self._renew(model, claim.epoch))
        elif not claim.open:
            self.state = f"model {model.spec.name!r} is being initialized by {claim.holder}"
            self.alive_s = asyncio.get_running_loop().time()
            if (budget := BUDGET.get(None)) is not None:
                budget.peers = self
        return claim.granted

    async def _send_and_open(self, model: Description, initial: Initial, epoch: int) -> None:
        layout = Layout(model.spec)
        if self._values is None and not isinstance(initial, SentByCaller):
            self.state = f"the initial values of model {model.spec.name!r} are being computed"
            self._values = await self._aside(lambda: _laid_out(initial, layout))
        self.state = f"the initial values of model {model.spec.name!r} are being sent"
        try:
            if isinstance(initial, SentByCaller):
                await initial.send(model, epoch)
            elif self._values is not None:
                sender = Sender(self._cluster, model, epoch, self._catalogue)
                await sender.send(self._network, self._routes, self._values, layout)
            await self._rows.load(model, epoch)
            await self._catalogue.open(model, epoch)
            self._unsent_rows, self._sent = None, True
        except (LeaseGone, NotFound) as error:
            self.state = error.cause

    async def _renew(self, model: Description, epoch: int) -> None:
        """Renew the lease until it is lost. Renewal starts immediately, because computing the values may be slow.

        `_send_and_open` detects a lost lease separately, when a server rejects its request.
        """
        lease_ms = 0
        while True:
            try:
                lease_ms, _ = await self._catalogue.renew(model, initialization_epoch=epoch)
            except FailedPrecondition, NotFound:
                return
            except ParameterServerError:
                pass
            await asyncio.sleep(max(lease_ms, SMALLEST_LEASE_MS) / RENEWALS_A_LEASE / 1000)


def _laid_out(initial: Initial, layout: Layout) -> Flat:
    """Compute the initial values and copy them into one flat array.

    Raises InvalidArgument for invalid values, and propagates any error from `initial`.
    """
    values = initial() if callable(initial) else initial
    if isinstance(values, Mapping):
        values = dict(values)  # Read each value only once, because the mapping may load it from a file.
    try:
        with np.errstate(all="ignore"):  # Values that overflow float32 become infinite, and the servers reject them.
            return layout.flatten(on_host(values, "initial"))
    except Refusal as refusal:
        raise InvalidArgument(f"initial: {refusal.message}", refusal.hint) from None
    except InvalidArgument as error:
        if not isinstance(values, Mapping):  # This error already names the argument.
            raise
        raise InvalidArgument(f"initial: {error.cause}", error.hint) from None


class Sender:
    """Sends every block to its group's leader, using one Initialize stream per group."""

    def __init__(
        self,
        cluster: Cluster,
        model: Description,
        epoch: int,
        catalogue: Catalogue,
        *,
        part: int = 0,
        scalars: ScalarRows | None = None,
        stored: Callable[[int], None] = lambda _: None,
        blocks: range | None = None,
    ) -> None:
        """Prepare to send under the initialization lease `epoch`.

        Args:
            part: Which array of a checkpoint is sent: 0 for the weights, or n for the optimizer's n-th array.
            scalars: The optimizer's scalar state from a checkpoint, with one row per block.
            stored: Called with the size in bytes of each stored block.
            blocks: If given, only these blocks are sent.
        """
        self._blocks = blocks
        self._catalogue = catalogue
        self._part = part
        self._scalars = scalars
        self._told = stored
        self._pushers: dict[int, GroupPusher] = {}
        self._cluster = cluster
        self._model = model
        self._epoch = epoch
        self._failures: dict[int, asyncio.Future[ParameterServerError]] = {}

    def connect(self, network: Network, routes: Routes) -> None:
        """Open the streams in advance. The caller must then call either `send` or `close`."""
        for shard in self._model.shards:
            self._pusher(network, routes, shard.group).start()

    async def close(self) -> None:
        for pusher in self._pushers.values():
            await pusher.close()

    @property
    def broken(self) -> bool:
        """Whether a stream that `connect` opened has failed."""
        return any(one.done() for one in self._failures.values())

    async def send(self, network: Network, routes: Routes, values: Flat, layout: Layout) -> None:
        """Send all blocks and wait until they are stored. Raises FailedPrecondition if the lease is lost."""
        await all_of(self._group(network, routes, values, layout, shard) for shard in self._model.shards)

    def _pusher(self, network: Network, routes: Routes, group: int) -> GroupPusher:
        self._failures[group] = asyncio.get_running_loop().create_future()
        self._pushers[group] = GroupPusher(
            group, network=network, routes=routes, owner=self, method=PushMethod.INITIALIZE
        )
        return self._pushers[group]

    async def _group(self, network: Network, routes: Routes, values: Flat, layout: Layout, shard: Any) -> None:
        # A nonzero `_part` is an array of optimizer state. The model's buffers have no optimizer state, so such an
        # array is sent only for the blocks of trainable tensors.
        blocks = self._blocks or range(layout.trained_blocks if self._part else layout.blocks)
        here = below(shard.numbers, blocks.stop)[len(below(shard.numbers, blocks.start)) :]
        if not here:
            return
        ahead = self._pushers.get(shard.group)
        pusher = ahead or self._pusher(network, routes, shard.group)
        if ahead is None:
            pusher.start()
        try:
            await with_background(self._feed(pusher, here, values, layout), self._raise_failure(shard.group))
        finally:
            await pusher.close()

    async def _feed(self, pusher: GroupPusher, blocks: range, values: Flat, layout: Layout) -> None:
        pusher.submit(push := InitialPush(blocks))
        unread = iter(blocks)
        for count in range(len(blocks)):
            for block in islice(unread, 1 if count else AHEAD_BLOCKS):
                push.add(self._run_of(block, values[layout.block_slice(block)]))
                pusher.wake()
                await asyncio.sleep(0)  # Reading a block from a file takes time.
            stored = await push.stored.get()
            note_transfer(("stored", stored, self._part))
            self._told(4 * layout.block_elements(stored))

    def _run_of(self, block: int, values: Flat) -> Run:
        payload, scalars = encode(Codec.FP32, values), () if self._scalars is None else tuple(self._scalars[block])
        contribution = Contribution(PushKind.INITIAL, Codec.FP32, crc32c(payload), payload)
        return Run(block=block, blocks=(contribution,), part=self._part, scalars=scalars)

    async def _raise_failure(self, group: int) -> None:
        await asyncio.wait([self._failures[group]])
        raise self._failures[group].result()

    # --- the `Owner` protocol of pusher.py

    def hello(self, group: int) -> Hello:
        return Hello(
            cluster=self._cluster.identity,
            group=group,
            model=self._model.model,
            generation=self._model.generation,
            placement_epoch=self._model.placement_epoch,
            initialization_epoch=self._epoch,
        )

    def acknowledged(self) -> None:
        """`_feed` follows the acknowledgements block by block."""

    async def resolve(self, hello: Hello, refusal: Refusal) -> bool:
        if refusal.reason in (Reason.SUPERSEDED, Reason.STALE_LEASE, Reason.STALE_EPOCH, Reason.ALREADY_OPEN):
            raise LeaseGone(f"the initialization lease is gone: {refusal.message}")
        if refusal.reason is Reason.NOT_FOUND:
            if refusal.field != "hello.model":
                raise to_error(refusal)
            await self._catalogue.check_exists(self._model)
        return False

    @property
    def problems(self) -> list[str]:
        """The reasons why groups are rejecting their blocks, if any are."""
        return [f"group {group}: {one.problem}" for group, one in sorted(self._pushers.items()) if one.problem]

    def failed(self, group: int, error: ParameterServerError) -> None:
        self._failures[group].set_result(error)
