"""Reads a complete model at one step while training continues (R4 pinned-step).

The saver first pins a version, which makes the servers keep it. Every block is then returned at that version, however
far training advances. If training stalls before it reaches the pinned version, the saver returns the last complete step
instead (see `blocks.py`). The pin is always released, at the latest when its lease expires.
"""

from __future__ import annotations

import asyncio
import contextlib
from collections.abc import AsyncIterator, Awaitable, Callable, Collection, Coroutine
from dataclasses import dataclass
from functools import partial
from pathlib import Path
from typing import Any, TypeVar

from paramserver.errors import FailedPrecondition, Gone, NotFound, ParameterServerError
from paramserver.model.layout import Layout
from paramserver.numerics.types import Flat
from paramserver.wire.records import Record
from paramserver.worker.checkpoint.blocks import BlockReader, Blocks, ReadTable
from paramserver.worker.checkpoint.contents import Checkpoint, padded, per_tensor_in
from paramserver.worker.checkpoint.tables import COUNTS
from paramserver.worker.cluster.catalogue import Catalogue, Description, PinGrant
from paramserver.worker.cluster.discovery import Cluster
from paramserver.worker.cluster.rank_values import RankValueCalls
from paramserver.worker.cluster.routing import Routes
from paramserver.worker.concurrency.callbacks import Progress
from paramserver.worker.concurrency.tasks import first_of, with_background
from paramserver.worker.pull.puller import Puller
from paramserver.worker.pull.replicas import ReplicaChooser
from paramserver.worker.tables.pages import PageReader
from paramserver.worker.transport.network import Network
from paramserver.worker.transport.retry import DefaultLimit
from paramserver.worker.types.spec import check_trained

P = TypeVar("P", bound=Puller)

SAVE_TIMEOUT_S: float = DefaultLimit(600.0)
"""The default timeout of a save."""
RENEWALS_A_LEASE = 4
RELEASE_TIMEOUT_S = 5.0
"""The timeout for releasing the pin. If the call times out, the servers release the pin when its lease expires."""
SMALLEST_LEASE_MS = 100
STALL_S = 3.0
"""If no block arrives for this long, a save checks whether training has stopped before the pinned version."""


@dataclass(frozen=True, slots=True)
class Saved:
    """The result of saving a checkpoint.

    Attributes:
        path: The file that was written.
        step: The version of the weights in the file.
        size: The size of the file in bytes.
    """

    path: str
    step: int
    size: int


class PinnedTooFar(Exception):
    """Training stopped more than one step before the pinned version."""


class Saver:
    """Saves one model. Each instance is used for a single save.

    If `stall_s` is None, the saver keeps waiting for the pinned version even if training stalls.
    """

    def __init__(
        self,
        *,
        network: Network,
        cluster: Cluster,
        routes: Routes,
        catalogue: Catalogue,
        replicas: ReplicaChooser | None,
        stall_s: float | None = STALL_S,
    ) -> None:
        self._stall_s = stall_s
        self._arrivals = 0
        self._network = network
        self._cluster = cluster
        self._routes = routes
        self._catalogue = catalogue
        self._replicas = replicas
        self._puller: Puller | None = None
        self.weights_only = False
        """Whether to leave out the state of the optimizer and of the ranks."""
        self.directory = Path()
        """The directory that holds table rows and the arrays of a large model until the checkpoint is written."""
        self.read_table: ReadTable | None = None
        """An optional function that reads each table, for callers that do not want the rows in temporary files."""
        self.step: int | None = None
        self.model: Description | None = None
        """The model that is saved."""

    def why(self) -> str:
        if self._puller is None:
            takes_turns = self.step is None and self.model is not None
            return self._catalogue.problem or ("waiting for another save or copy of the model" if takes_turns else "")
        problems = [f"group {group}: {problem}" for group, problem in sorted(self._puller.problems.items())]
        return "; ".join([f"waiting for all blocks to reach version {self.step}", *problems])

    async def run(self, name: str, step: int | None, progress: Progress) -> Checkpoint:
        """Read the model with this name.

        `progress(done_bytes, total_bytes)` is called on the event loop, first with 0 when the version is pinned. There
        is no timeout, so the caller must cancel the call. Raises FailedPrecondition if the pin's lease expired.
        """
        return await self.run_model(await self._catalogue.describe(name), step, progress)

    async def run_model(self, model: Description, step: int | None, progress: Progress) -> Checkpoint:
        """Read a specific generation of a model, like `run`."""
        self.model, name = model, model.spec.name
        check_trained(model.spec)
        if not model.open:
            raise FailedPrecondition(f"model {name!r} has no values yet", "wait until a worker has initialized it")

        async def rates() -> tuple[tuple[int, float], ...]:
            # Fetch the learning rates again after the blocks have been read. The servers report a rate change only once
            # its step is final, so the earlier description may lack a change that took effect before the saved step.
            return (await self._catalogue.describe_again(model)).rates

        while True:
            try:
                pin = await self._catalogue.pin(model, step)
            except FailedPrecondition:
                # The servers refuse to pin `step` once some blocks have moved past it. But if the other blocks are
                # still at `step`, then `step` is the last complete step and can still be read. To read it, pin again
                # and let the servers choose the version.
                if step is None or not await self._is_unfinished(model, step):
                    raise
                pin = await self._catalogue.pin(model, None)
            with contextlib.suppress(PinnedTooFar):
                return await self.read(model, pin, progress, rates, exact=pin.step == step)

    async def _is_unfinished(self, model: Description, step: int) -> bool:
        """Return whether some blocks are at version `step` and the others at `step + 1`."""
        return self._stall_s is not None and set(await self._reader(model).versions()) == {step, step + 1}

    async def read(
        self,
        model: Description,
        pin: PinGrant,
        progress: Progress,
        rates: Callable[[], Awaitable[tuple[tuple[int, float], ...]]],
        *,
        exact: bool = False,
        release: bool = True,
    ) -> Checkpoint:
        """Read a version that is already pinned, like `run`. Release the pin unless `release` is False.

        `rates()` is called after the read to get the learning rates. With `exact`, wait for the pinned version even if
        training stalls.
        """
        self.model = model
        async with self.released(model, pin) if release else contextlib.nullcontext():
            self.step = pin.step
            pulling = self._pull(model, pin, progress, exact=exact)
            blocks = await with_background(pulling, self.keep(model, pin))
            if not self.weights_only:
                # The ranks' records are requested by step. Without the pin, they may be missing instead of failing.
                await self._renew(model, pin)
            known = await rates()
            if model.spec.tables and self.read_table is None:
                await self._check_not_grown(model, blocks)
        return Checkpoint(
            spec=model.spec,
            step=blocks.step,
            weights=blocks.weights,
            slots=blocks.slots,
            scalars=padded(blocks.scalars),
            per_tensor=per_tensor_in(Layout(model.spec), blocks.scalars),
            unfinished=blocks.unfinished,
            records=blocks.records,
            tables=blocks.tables,
            part_clocks=blocks.part_clocks,
            rates=needed_rates(known, blocks.step),
            origin=f"cluster {self._cluster.identity.hex()}, model {model.model}, generation {model.generation}",
        )

    async def lowest_version(self, model: Description) -> int:
        return min(await self._reader(model).versions())

    async def read_unpinned(self, model: Description, version: int) -> Flat:
        """Return the weights of `version` without a pin. Training must be stalled at that version or the next.

        Raises Gone if the servers no longer keep that version.
        """
        return await self._reader(model).weights(version)

    async def records(self, model: Description, step: int) -> tuple[Record, ...]:
        """Return the ranks' state from `track()`: the newest record up to `step` for every key and rank."""
        values = RankValueCalls(self._network, self._cluster, self._routes, self._catalogue, model)
        return await values.all((step,) * model.spec.ranks)

    async def _check_not_grown(self, model: Description, blocks: Blocks) -> None:
        """Raise if a table's max_rows grew during the save.

        The checkpoint's spec would have the old max_rows, and the saved rows and admission counts would not fit it.
        """
        counted = (one for one in blocks.tables if COUNTS in one.columns)
        grown = any(len(one.columns[COUNTS]) != one.spec.filter_blocks for one in counted)
        with contextlib.suppress(NotFound, FailedPrecondition):  # The model was deleted or replaced after the read.
            grown |= (await self._catalogue.describe_again(model)).spec.tables != model.spec.tables
        if grown:
            raise FailedPrecondition(f"max_rows of model {model.spec.name!r} was raised during the save", "save again")

    async def _pull(self, model: Description, pin: PinGrant, progress: Progress, *, exact: bool) -> Blocks:
        reader, reported = self._reader(model, pin.pin), 0
        progress(0, reader.total_bytes)

        def read(step: int, updated: Collection[int] = ()) -> Coroutine[Any, Any, Blocks]:
            done = 0

            def arrived(size: int) -> None:
                nonlocal done, reported
                self._arrivals += 1
                done += size
                reported = min(max(reported, done), reader.total_bytes)
                progress(reported, reader.total_bytes)

            return reader.read(step, arrived, updated)

        if self._stall_s is None or exact or model.spec.mode.asynchronous:
            return await read(pin.step)
        return await first_of(read(pin.step), self._when_stalled(reader, pin.step, read, self._stall_s))

    async def _when_stalled(
        self,
        reader: BlockReader,
        pinned: int,
        read: Callable[[int, Collection[int]], Coroutine[Any, Any, Blocks]],
        stall_s: float,
    ) -> Blocks:
        """Read the last complete step, if training stops before all blocks have reached the pinned version."""

        async def changed(versions: list[int]) -> None:
            while await reader.versions() == versions:  # noqa: ASYNC110 (servers announce no versions)
                await asyncio.sleep(stall_s)

        while True:
            arrivals = self._arrivals
            await asyncio.sleep(stall_s)
            if self._arrivals != arrivals:
                continue
            versions = await reader.versions()
            if min(versions) < pinned - 1:
                raise PinnedTooFar
            if min(versions) < pinned:
                updated = {block for block, version in enumerate(versions) if version == pinned}
                with contextlib.suppress(Gone):  # training has resumed
                    blocks = await first_of(read(pinned - 1, updated), changed(versions))
                    # The pin does not cover step `pinned - 1`. If training resumed during the read, the servers may
                    # have dropped the state that the ranks saved for that step, so check the versions again.
                    if blocks is not None and await reader.versions() == versions:
                        return blocks

    def _reader(self, model: Description, pin: int = 0) -> BlockReader:
        layout = Layout(model.spec)

        def made(kind: type[P], arrived: Callable[[int], None]) -> P:
            self._puller = puller = kind(
                network=self._network,
                cluster=self._cluster,
                routes=self._routes,
                model=lambda: model,
                layout=layout,
                replicas=self._replicas,
                arrived=arrived,
                unknown=lambda: self._catalogue.check_exists(model),
            )
            return puller

        values = RankValueCalls(self._network, self._cluster, self._routes, self._catalogue, model)
        return BlockReader(
            layout,
            partial(made, Puller),
            values,
            weights_only=self.weights_only,
            pin=pin,
            pages=made(PageReader, lambda _: None),
            directory=self.directory,
            read_table=self.read_table,
        )

    @contextlib.asynccontextmanager
    async def released(self, model: Description, pin: PinGrant) -> AsyncIterator[None]:
        try:
            yield
        finally:
            with contextlib.suppress(TimeoutError, ParameterServerError):
                async with asyncio.timeout(RELEASE_TIMEOUT_S):
                    await self._catalogue.release_pin(model, pin.pin)

    async def keep(self, model: Description, pin: PinGrant) -> None:
        while True:
            await asyncio.sleep(max(pin.lease_ms, SMALLEST_LEASE_MS) / RENEWALS_A_LEASE / 1000)
            try:
                await self._renew(model, pin)
            except NotFound, FailedPrecondition:
                raise
            except ParameterServerError:
                continue

    async def _renew(self, model: Description, pin: PinGrant) -> None:
        """Renew the pin. If that succeeds, the servers have kept it without interruption."""
        try:
            await self._catalogue.renew(model, pin=pin.pin)
        except NotFound:
            raise
        except FailedPrecondition as error:
            raise FailedPrecondition(
                f"the servers no longer keep version {pin.step}: {error.cause}",
                "this process was paused or disconnected for longer than its lease, or the save took over 30 "
                "minutes; save again",
            ) from None


def needed_rates(rates: tuple[tuple[int, float], ...], step: int) -> tuple[tuple[int, float], ...]:
    """Return the learning rate changes that a checkpoint needs: the last one up to `step`, and all later ones.

    `rates` holds (step, rate) pairs in the order in which the changes were made. The result is sorted by step.
    """
    latest = sorted(dict(rates).items())
    begun = [one for one in latest if one[0] <= step]
    return (*begun[-1:], *(one for one in latest if one[0] > step))
