"""Loads a checkpoint into a cluster, either under a new name or as a replacement for an existing model.

The loader sends all values to a new, unnamed model while it holds a lease. When that model is complete, the loader
*opens* it with a single command, which gives it the name and deletes the previous model. Until then, the name refers to
the previous model. If the load fails or its process dies, the servers delete the new model when the lease expires.
"""

from __future__ import annotations

import asyncio
import contextlib
from collections.abc import AsyncIterator, Awaitable, Callable, Coroutine, Iterator
from dataclasses import dataclass, replace
from functools import partial
from typing import Any, TypeAlias

from paramserver.errors import FailedPrecondition, InvalidArgument, NotFound, ParameterServerError
from paramserver.model import clocks
from paramserver.model.layout import Layout
from paramserver.model.replacement import Replacement
from paramserver.numerics.tables.pages import Page
from paramserver.numerics.types import Flat
from paramserver.wire.frames import NEXT_WEIGHTS_PART
from paramserver.wire.records import Record
from paramserver.worker.checkpoint import shared_state
from paramserver.worker.checkpoint.contents import Checkpoint, PartialStep
from paramserver.worker.checkpoint.half_pushes import fitted
from paramserver.worker.checkpoint.tables import SavedTable
from paramserver.worker.cluster.catalogue import Catalogue, Description, LoadGrant
from paramserver.worker.cluster.discovery import Cluster
from paramserver.worker.cluster.rank_values import RankValueCalls
from paramserver.worker.cluster.routing import Routes
from paramserver.worker.concurrency.callbacks import Progress
from paramserver.worker.push.initial_values import Sender, SentByCaller
from paramserver.worker.tables.loading import RowLoader
from paramserver.worker.transport.network import Network
from paramserver.worker.transport.retry import DefaultLimit

Open: TypeAlias = Callable[[Description, int], Awaitable[Description]]
"""A function that opens a fully loaded model for training.

Its arguments are the model and the epoch of the lease that the loader held while it sent the values.
"""

LOAD_TIMEOUT_S: float = DefaultLimit(600.0)
"""The default timeout of a load."""
RENEWALS_A_LEASE = 4
GIVE_UP_TIMEOUT_S = 5.0
"""The timeout for deleting the new model after a failed load.

If the deletion times out, the servers delete that model when the lease expires.
"""
SMALLEST_LEASE_MS = 100


@dataclass(frozen=True, slots=True)
class Loaded:
    """The result of loading a checkpoint.

    Attributes:
        name: The model's name.
        model: The model's new id.
        generation: The model's generation, which each load increases.
        step: The step from which training resumes.
        size: The size of the file in bytes.
    """

    name: str
    model: int
    generation: int
    step: int
    size: int


class Loader:
    """Loads checkpoints over one client's connections."""

    def __init__(self, *, network: Network, cluster: Cluster, routes: Routes, catalogue: Catalogue) -> None:
        self._network = network
        self._cluster = cluster
        self._routes = routes
        self._catalogue = catalogue
        self._sender: Sender | None = None

    def why(self) -> str:
        problems = self._sender.problems if self._sender is not None else []
        return "; ".join([*([self._catalogue.problem] if self._catalogue.problem else []), *problems])

    async def run(
        self,
        checkpoint: Checkpoint,
        name: str,
        progress: Progress,
        open_: Open | None = None,
        changes: bool = False,
        replacement: Replacement = Replacement.UNUSED,
    ) -> Description:
        """Load the checkpoint under `name`, and return the new model.

        `progress(done_bytes, total_bytes)` is called on the event loop. `open_`, if given, replaces `Catalogue.open`.
        There is no timeout, so the caller must cancel the call. Raises SpecMismatch, or FailedPrecondition if another
        load is in progress, the lease expired, or `replacement` does not allow replacing the existing model.
        """
        spec, parts = replace(checkpoint.spec, name=name), clocks.parts_to_keep(checkpoint.part_clocks)
        grant = await self._catalogue.load(spec, checkpoint.step, checkpoint.rates, changes, parts, replacement)
        checkpoint = fitted(checkpoint, grant.model.spec.tables, grant.model.parts)
        open_ = open_ or partial(self._catalogue.open, replacement=replacement)
        filling = self._send_and_open(grant, checkpoint, Layout(spec), progress, open_)
        return await self._under_lease(grant, filling)

    async def start_over(self, model: Description, values: SentByCaller, record: Record) -> Description:
        """Replace a model that has made no step, and in which this client holds a rank, with a new one at step 0.

        This works like `run`, but there is no checkpoint. The weights and the optimizer state are sent by `values`.
        """
        rates = tuple(sorted(dict(model.rates).items()))
        grant = await self._catalogue.load(model.spec, 0, rates, replacement=Replacement.OWN)

        async def fill() -> Description:
            await values.send(grant.model, grant.epoch)
            await RankValueCalls(self._network, self._cluster, self._routes, self._catalogue, grant.model).put(
                None, record
            )
            return await self._catalogue.open(grant.model, grant.epoch, replacement=Replacement.OWN)

        return await self._under_lease(grant, fill())

    async def _under_lease(self, grant: LoadGrant, filling: Coroutine[Any, Any, Description]) -> Description:
        async with self._given_up_unless_done(grant):
            sending = asyncio.create_task(filling)
            renewing = asyncio.create_task(self._renew(grant))
            both: list[asyncio.Task[Any]] = [sending, renewing]
            try:
                await asyncio.wait(both, return_when=asyncio.FIRST_COMPLETED)
                if not sending.done():
                    renewing.result()
                # The lease ends when the model gets the name. The load ends later, when the data groups have dropped
                # the previous model (M4 one-model-per-name).
                return await sending
            finally:
                for task in both:
                    task.cancel()
                await asyncio.gather(*both, return_exceptions=True)

    async def _send_and_open(
        self, grant: LoadGrant, checkpoint: Checkpoint, layout: Layout, progress: Progress, open_: Open
    ) -> Description:
        parts: tuple[Flat, ...] = (checkpoint.weights, *checkpoint.slots)
        total, done = 4 * (layout.elements + len(checkpoint.slots) * layout.trained_elements), 0
        total += sum(table.nbytes for table in checkpoint.tables)
        progress(done, total)

        def stored(blocks: int) -> None:
            nonlocal done
            done = min(done + blocks, total)
            progress(done, total)

        for place, part in enumerate(parts):
            scalars = checkpoint.scalar_rows() if place == 0 else None
            self._sender = Sender(
                self._cluster, grant.model, grant.epoch, self._catalogue, part=place, scalars=scalars, stored=stored
            )
            await self._sender.send(self._network, self._routes, part, layout)
        if checkpoint.unfinished is not None:
            await self._send_unfinished(grant, checkpoint.unfinished, layout)
        if checkpoint.tables:
            loop = asyncio.get_running_loop()

            def pages(table: SavedTable) -> Iterator[Page]:
                # A table's admission filter counts keys that have no row yet. If max_rows has changed the filter's
                # size, the saved counts are not sent and the new filter starts empty.
                blocks = next(one.filter_blocks for one in grant.model.spec.tables if one.name == table.spec.name)
                for page in table.pages(counts=blocks == table.spec.filter_blocks):
                    yield page
                    loop.call_soon_threadsafe(stored, 16 * len(page.hashes) + page.values.nbytes + page.blocks.nbytes)

            rows = {table.spec.name: partial(pages, table) for table in checkpoint.tables}
            loader = RowLoader(
                self._network, self._cluster, self._routes, asyncio.to_thread, rows, checkpoint.part_clocks
            )
            await loader.load(grant.model, grant.epoch)
        values = RankValueCalls(self._network, self._cluster, self._routes, self._catalogue, grant.model)
        for record in checkpoint.records:
            if record.key == shared_state.KEY:
                # This record holds the state that all ranks share, which is stored in a separate model. Load that model
                # before the main model opens, so that workers never find the main model without its shared state.
                store = shared_state.store_in(record, grant.model)
                await self.run(store, store.spec.name, lambda _done, _total: None)
            else:
                await values.put(None, record)
        return await open_(grant.model, grant.epoch)

    async def _send_unfinished(self, grant: LoadGrant, unfinished: PartialStep, layout: Layout) -> None:
        for first, count in unfinished.blocks:
            blocks = range(first, first + count)
            self._sender = Sender(
                self._cluster, grant.model, grant.epoch, self._catalogue, part=NEXT_WEIGHTS_PART, blocks=blocks
            )
            try:
                await self._sender.send(self._network, self._routes, unfinished.weights, layout)
            except InvalidArgument as error:
                if error.field != "part":
                    raise
                raise FailedPrecondition(
                    "the checkpoint contains an unfinished step, which servers of this version cannot load",
                    "upgrade all servers first",
                ) from None

    async def _renew(self, grant: LoadGrant) -> None:
        """Renew the lease until the model is open.

        Raises FailedPrecondition if the lease expired. The servers have then deleted everything that was sent.
        """
        while True:
            await asyncio.sleep(max(grant.lease_ms, SMALLEST_LEASE_MS) / RENEWALS_A_LEASE / 1000)
            try:
                await self._catalogue.renew(grant.model, initialization_epoch=grant.epoch)
            except (FailedPrecondition, NotFound) as error:
                with contextlib.suppress(NotFound):
                    described = await self._catalogue.describe(model=grant.model.model)
                    if described.open:
                        # The renewal failed only because the load has finished. Opening the model ends the lease.
                        return
                raise FailedPrecondition(
                    f"the lease of this load expired: {error.cause}",
                    "this process was paused or disconnected for longer than its lease; load the checkpoint again",
                ) from None
            except ParameterServerError:
                continue

    @contextlib.asynccontextmanager
    async def _given_up_unless_done(self, grant: LoadGrant) -> AsyncIterator[None]:
        try:
            yield
        except BaseException:
            with contextlib.suppress(TimeoutError, ParameterServerError):
                async with asyncio.timeout(GIVE_UP_TIMEOUT_S):
                    await self._catalogue.give_up_load(grant.model)
            raise
