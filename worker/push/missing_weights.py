"""Pulls the weights that a step's replies did not carry, and then finishes the step. It runs on the event loop.

A leader omits the weights if the worker reads them from a follower on its own machine, if a block that the worker
keeps has changed, or if the worker reads its replies too slowly. A local update can fail too. In elastic training, the
other ranks may even finish the step without this rank (E1 elastic-ranks).
"""

from __future__ import annotations

import asyncio
import contextlib
from collections.abc import Awaitable, Callable, Collection
from typing import TypeAlias

from paramserver.errors import ParameterServerError
from paramserver.model.spec import Mode
from paramserver.worker.pull.puller import PullTarget
from paramserver.worker.push.shard_push import ShardPush
from paramserver.worker.push.step_in_flight import StepInFlight
from paramserver.worker.reader import Reader
from paramserver.worker.transport.retry import TRANSFERRED

Fetch: TypeAlias = Callable[[StepInFlight, Collection[int] | None], Awaitable[None]]
"""Pulls these blocks of a step's result, or all blocks for None."""

_REST = "the remaining weights"


class MissingWeights:
    """Completes the steps of one engine, which then gets a call of `finish` or `fail`."""

    nearby_bytes_min = 2 << 20
    """A shard of at least this many bytes is read from a follower on this machine, if there is one. A follower learns
    of a commit a few milliseconds after the leader. For a smaller shard, that delay outweighs the faster transfer.
    The shards that one server leads count together, because they share its link and their delays overlap.
    """

    def __init__(
        self,
        reader: Reader,
        fetch: Fetch,
        finish: Callable[[StepInFlight], None],
        fail: Callable[[ParameterServerError], None],
    ) -> None:
        self._reader, self._fetch, self._finish, self._fail = reader, fetch, finish, fail
        model, self._shard_bytes = reader.model, dict[int, float]()
        if reader.replicas is not None and model.spec.mode in (Mode.FIXED, Mode.ELASTIC):
            per_server = max(1.0, len(model.shards) / max(1, len(reader.cluster.nodes)))
            self._shard_bytes = {one.group: per_server * one.count * model.spec.block_bytes for one in model.shards}
        self._largest_bytes = max(self._shard_bytes.values(), default=-1)

    def may_be_nearby(self, flight: StepInFlight) -> bool:
        """Return whether `choose_nearby` must run before the step is sent. Any thread may call this."""
        return self._largest_bytes >= self.nearby_bytes_min and flight.local is None and flight.tensors is not None

    def choose_nearby(self, flight: StepInFlight) -> None:
        """Mark the shards whose new weights are read from a follower on this machine.

        The follower already receives the sums through replication, so this read adds no network traffic.
        """
        reader = self._reader
        for group, size in self._shard_bytes.items():
            if size >= self.nearby_bytes_min and reader.replicas and (route := reader.routes.get(group)) is not None:
                reachable = filter(reader.network.reachable, reader.cluster.addresses(group))
                flight.shards[group].is_nearby = reader.replicas.has_local_follower(reachable, route.address)

    def advance(self, flight: StepInFlight) -> None:
        """Start the pulls that the acknowledgements so far allow."""
        if flight.is_over or flight.is_dropped:
            return
        for group, shard in flight.shards.items():
            if shard.is_nearby and shard.missing and not shard.unacknowledged and group not in flight.tasks:
                flight.tasks[group] = asyncio.create_task(self._pull_nearby(flight, shard))
        if not flight.pending and _REST not in flight.tasks:
            flight.tasks[_REST] = asyncio.create_task(self._pull_rest(flight))

    def pass_over(self, flight: StepInFlight, version: int) -> None:
        """Abandon a step that the other ranks have finished without this rank, and pull their weights."""
        flight.drop()
        flight.cancel_tasks()  # They were pulling a version that is now out of date.
        flight.version = version
        flight.tasks[_REST] = asyncio.create_task(self._pull(flight, None))

    async def _pull_nearby(self, flight: StepInFlight, shard: ShardPush) -> None:
        assert flight.tensors is not None
        TRANSFERRED.set(flight.pulled)
        # Ignore errors here. The blocks then remain missing, so `_pull_rest` pulls them again and reports any error.
        with contextlib.suppress(ParameterServerError):
            await self._reader.puller.pull(PullTarget(flight.version), flight.tensors.flat, sorted(shard.missing))
            shard.missing.clear()

    async def _pull_rest(self, flight: StepInFlight) -> None:
        await asyncio.gather(*(flight.tasks[group] for group in flight.shards if group in flight.tasks))
        await self._pull(flight, [block for shard in flight.shards.values() for block in sorted(shard.missing)])

    async def _pull(self, flight: StepInFlight, missing: Collection[int] | None) -> None:
        TRANSFERRED.set(flight.pulled)
        try:
            if flight.local is not None and missing:
                missing = await flight.local.restore(missing)
            if flight.tensors is not None and (missing is None or missing):
                await self._fetch(flight, missing)
        except ParameterServerError as error:
            self._fail(error)
        else:
            self._finish(flight)
