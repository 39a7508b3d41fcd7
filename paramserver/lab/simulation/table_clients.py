"""Simulated clients of a model with embedding tables.

They extend the simulated clients of a model without tables, and also push and look up rows.
"""

from __future__ import annotations

import asyncio
import contextlib
import random
from collections.abc import Collection, Sequence
from typing import Any, Protocol, cast

from paramserver.consensus.simulation.errors import Violated
from paramserver.consensus.simulation.schedule import stream
from paramserver.errors import FailedPrecondition, Gone, TableFull
from paramserver.lab.simulation.changer import SimulatedChanger
from paramserver.lab.simulation.course import Course
from paramserver.lab.simulation.interface import System
from paramserver.lab.simulation.recipe_worker import RecipeWorker
from paramserver.lab.simulation.table_run import HASHES, TableRun
from paramserver.lab.simulation.worker import SimulatedWorker
from paramserver.model.layout import Layout
from paramserver.model.spec import Mode
from paramserver.model.table_limits import grown, limits_of
from paramserver.numerics.tables.keys import Hashes
from paramserver.numerics.types import Flat
from paramserver.wire.frames import PushKind
from paramserver.worker.checkpoint.save import Saver
from paramserver.worker.cluster.catalogue import Catalogue, Description
from paramserver.worker.cluster.discovery import Cluster, WatchStreams
from paramserver.worker.cluster.routing import Routes
from paramserver.worker.pull.puller import PullTarget
from paramserver.worker.push.control import StepControl
from paramserver.worker.push.engine import Engine
from paramserver.worker.push.step_in_flight import StepInFlight
from paramserver.worker.tables.gradient import Payloads, summed_rows
from paramserver.worker.tables.lookup import LookupResult, RowReader
from paramserver.worker.transport.network import Network
from paramserver.worker.transport.retry import Budget
from paramserver.worker.types.consistency import ANY, LINEARIZABLE
from paramserver.worker.types.tensors import Tensors

READ_S = 2.0


class TableSystem(System, Protocol):
    tables: TableRun


async def checked_lookup(
    reader: RowReader, run: TableRun, source: random.Random, want: PullTarget, who: str
) -> LookupResult:
    """Look up some keys of every table, and compare the rows with the reference run's."""
    hashes: list[Hashes] = [HASHES[source.randrange(3) :: source.randrange(1, 4)].copy() for _ in run.tables]
    found = await reader.read(hashes, want)
    for position, (keys, rows) in enumerate(zip(hashes, found.rows, strict=True)):
        if rows.tobytes() != run.rows(position, keys, found.version).tobytes():
            raise Violated(f"{who} got rows that differ from version {found.version} (T3 lookups-change-nothing)")
    return found


class TableWorker(SimulatedWorker):
    """A worker that wraps the engine's methods so that the inherited training loop also looks up and pushes rows."""

    async def _open_and_train(
        self, network: Network, cluster: Cluster, routes: Routes, watchers: WatchStreams, catalogue: Catalogue
    ) -> None:
        """Whenever the wide table is full, raise its limit a little and open the model again."""
        while True:
            try:
                await super()._open_and_train(network, cluster, routes, watchers, catalogue)
            except TableFull:
                self.training = False
                self._system.cluster.counts["steps rejected by a full table"] += 1
                spec = (await catalogue.create(self._system.training.spec)).spec
                wide, narrow = limits_of(spec)
                await catalogue.create(grown(spec, (wide + wide // 4, narrow)))

    async def _train(self, engine: Engine, tensors: Tensors, course: Course) -> None:
        self._tables = cast(TableSystem, self._system).tables
        begin, wait, pull = engine.begin, engine.wait, engine.pull

        def begin_with_rows(*arguments: Any) -> StepInFlight:
            padded: tuple[Any, ...] = (*arguments, None, None)
            step, kind, gradient, target, empty, ready, control = padded[:7]
            script_submits, control = control is not None, control or StepControl(engine.layout)
            submit = control.submit

            def submit_with_rows(absent: Collection[int] = (), buffers: Flat | None = None) -> None:
                submit(absent, buffers, () if kind is PushKind.SKIP else self._payloads(engine.model, step))

            control.submit = submit_with_rows  # type: ignore[method-assign]
            if not script_submits:
                control.submit()
            return begin(step, kind, gradient, target, empty, ready, control)

        async def wait_and_look_up(budget: Budget) -> StepInFlight:
            flight = await wait(budget)
            await self._look_up(engine, flight.version)
            return flight

        async def pull_and_look_up(target: Tensors, **options: Any) -> None:
            await pull(target, **options)
            await self._look_up(engine, target.version)

        vars(engine).update(begin=begin_with_rows, wait=wait_and_look_up, pull=pull_and_look_up)
        await self._look_up(engine, engine.step)
        reading = asyncio.create_task(self._read_rows(engine, course), name=f"lookups of {self.name}")
        reading.add_done_callback(self._ended)
        try:
            await super()._train(engine, tensors, course)
        except TableFull:
            reading.remove_done_callback(self._ended)
            reading.cancel()
            raise

    def _payloads(self, model: Description, step: int) -> Sequence[Payloads]:
        given = zip(model.spec.tables, self._tables.given(self.rank, step), strict=True)
        rows = {table.name: pair for table, pair in given if pair is not None}
        payloads = summed_rows(model.spec, rows, partial=True, step=step).payloads(model)
        self._system.cluster.counts["contributions in several frames"] += sum(len(one) > 1 for one in payloads)
        return payloads

    async def _look_up(self, engine: Engine, version: int) -> None:
        """Look up and check rows at `version`.

        Some data groups may already have applied the next step to their rows. With fixed ranks, the lookup must succeed
        even then.
        """
        ahead = any(self._tables.version_of(part) > version for part in range(engine.model.parts))
        with contextlib.suppress(*([] if engine.model.spec.mode is Mode.FIXED else [Gone])):
            await checked_lookup(engine.reader.rows, self._tables, self._random, PullTarget(version), self.name)
            self._system.cluster.counts["lookups of the version before"] += ahead

    async def _read_rows(self, engine: Engine, course: Course) -> None:
        """Repeatedly look up the newest rows, as a reader without a rank would."""
        source, seen = stream(course.cluster.seed, f"lookups of {self.name}, life {self.life}"), 0
        while True:
            await asyncio.sleep(source.randrange(10, 200) / 1000)
            consistency = source.choice((ANY, LINEARIZABLE))
            least = max(seen, course.steps if consistency is LINEARIZABLE else 0)
            with contextlib.suppress(TimeoutError):
                async with asyncio.timeout(READ_S):
                    want = PullTarget(consistency=consistency)
                    seen = (await checked_lookup(engine.reader.rows, self._tables, source, want, self.name)).version
                if seen < least:
                    raise Violated(f"{self.name}: a lookup gave version {seen} after version {least} was seen")
                course.cluster.counts["lookups of the newest version"] += 1


class RecipeTableWorker(TableWorker, RecipeWorker):
    pass


class TableChanger(SimulatedChanger):
    """A client that pins a version instead of saving it, so that the servers keep that version readable. After training
    has continued, the client looks up the rows of the pinned version. Before that lookup, it sometimes increases the
    tables' row limits.
    """

    async def _save(self, saver: Saver, model: Description) -> None:
        system, catalogue = cast(TableSystem, self._system), saver._catalogue
        reader = RowReader(
            network=saver._network,
            cluster=saver._cluster,
            routes=saver._routes,
            model=lambda: model,
            layout=Layout(model.spec),
        )
        try:
            pin = await catalogue.pin(model, None)
        except FailedPrecondition:
            return
        await asyncio.sleep(self._random.randrange(400) / 1000)
        if self._random.random() < 0.3:
            await catalogue.create(grown(model.spec, [rows + 7 for rows in limits_of(model.spec)]))
        # The version may be gone if the pin has expired, or if all replicas have been restored from snapshots.
        with contextlib.suppress(TimeoutError, Gone):
            async with asyncio.timeout(READ_S):
                old = system.course(model.model).steps > pin.step + 1
                await checked_lookup(reader, system.tables, self._random, PullTarget(pin.step), self.name)
                system.cluster.counts["lookups of an old pinned version"] += old
        with contextlib.suppress(FailedPrecondition):
            await catalogue.release_pin(model, pin.pin)
