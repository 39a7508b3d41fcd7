"""Sends a version to the servers and makes it visible atomically (P1 whole-versions, P3 one-publisher).

The publisher uploads the full version, a delta from the previous version, or both. The bytes first go into staging
models, which readers cannot see (`staging.py`). One command then makes them the newest version.

The publisher's lease is the lease on rank 0 of the published model. A failed call changes nothing for readers, unless
its error states that a change is possible. This code runs on the client's event loop.
"""

from __future__ import annotations

import asyncio
import contextlib
from collections.abc import Awaitable, Callable
from dataclasses import dataclass, replace
from functools import partial
from typing import TypeVar

import numpy as np

from paramserver.errors import (
    FailedPrecondition,
    InvalidArgument,
    NotFound,
    ParameterServerError,
    RankTaken,
    SpecMismatch,
)
from paramserver.model.spec import BLOCK_BYTES_MIN, ModelSpec
from paramserver.model.versions import DELTA, NEXT, SEPARATOR, rests_on, whole_name
from paramserver.numerics.types import Flat
from paramserver.v1 import paramserver_pb2 as pb
from paramserver.worker.api.model.creation import ModelCreator
from paramserver.worker.cluster.catalogue import Description, PublishedVersion
from paramserver.worker.cluster.rank_lease import RankLease
from paramserver.worker.concurrency.tasks import all_of, with_background
from paramserver.worker.publish.connection import PublishingContext
from paramserver.worker.publish.contents import Packed
from paramserver.worker.publish.deltas import WORTH, DeltaBuilder
from paramserver.worker.publish.runs.manifest import is_run
from paramserver.worker.publish.staging import ROOM, PreparedBuffer, Staging, kept, weights_spec
from paramserver.worker.push.initial_values import Initializer
from paramserver.worker.transport.refusals import LeaseGone

T = TypeVar("T")

KEEP = 2
KEEP_DELTAS = 10


@dataclass(frozen=True, slots=True)
class Published:
    """The result of `Publisher.publish` or `Publisher.rollback`.

    Attributes:
        version: The version number.
        epoch: Increases after a rollback, and when tensor names, shapes or types change.
        digest: The xxh3-128 hash of the version, in hexadecimal.
        size: The size of the version, or of this publisher's part, in bytes.
        new_layout: Whether tensor names, shapes or types differ from the previous version.
        duplicate: Whether this version had already been published with identical weights.
    """

    version: int
    epoch: int
    digest: str
    size: int
    new_layout: bool = False
    duplicate: bool = False


@dataclass(frozen=True, slots=True)
class Retention:
    """How many full versions and deltas the servers keep.

    `size` limits their total bytes, and None means no limit. Versions below `delta_from` bytes are always sent in full,
    because a delta would not be faster.
    """

    versions: int = KEEP
    deltas: int = KEEP_DELTAS
    size: int | None = None
    delta_from: int = 1 << 20


class Publishing:
    """Publishes the versions of one name. All methods run on an event loop."""

    def __init__(self, to: PublishingContext, name: str, keep: Retention) -> None:
        self.name = name
        self._to = to
        self._keep = keep
        self._turn = asyncio.Lock()
        self.state = ""
        """Always empty. It exists to match `PartPublishing`, which reports here what it is waiting for."""
        self._lost: ParameterServerError | None = None
        self._model: Description
        self._lease: RankLease
        self.rollbacks = 0
        """The number of rollbacks of this name that this publisher knows about. If the servers report another number, a
        different publisher has rolled back.
        """
        self._last: Packed | None = None
        """The bytes from the last call to `publish`, even if it failed. The next version overwrites them."""
        self._published: tuple[int, tuple[PublishedVersion, ...]] | None = None
        """A cache of the versions that the servers keep, with the lease epoch under which it was filled.

        While this publisher holds that lease, no other client can change the versions, so the cache stays valid. None
        means that the servers must be asked.
        """
        self._ahead: PreparedBuffer | None = None
        self._later: tuple[int, PreparedBuffer] | None = None
        """Some versions that were published as a delta are also uploaded in full, in the background. This holds the
        version number and the upload, or None if there is no such upload.
        """

    async def open(self) -> None:
        """Take the lease. Raises RankTaken, SpecMismatch."""
        to = self._to
        asked = weights_spec(self.name, 1, BLOCK_BYTES_MIN)
        created = await self._create(asked)
        self._check_kind(created.published)
        initializer = Initializer(
            network=to.network, cluster=to.cluster, routes=to.routes, catalogue=to.catalogue, aside=to.aside
        )
        self._model = await initializer.run(created, {asked.tensors[0].name: np.zeros(1, np.float32)})
        self.rollbacks = self._model.rollbacks
        self._lease = RankLease(to.catalogue, self._model, 0, changed=lambda: None, lost=self._lose)
        try:
            await self._lease.claim()
        except RankTaken as taken:
            raise self._taken(taken) from None
        self._lease.start()

    def _check_kind(self, published: tuple[PublishedVersion, ...]) -> None:
        if is_run(published):
            raise SpecMismatch(f"{self.name!r} is a run, whose state a publisher would replace", "choose another name")

    async def _create(self, asked: ModelSpec) -> Description:
        """Create the model. If an uninitialized model was abandoned under the same name, replace it."""
        catalogue = self._to.catalogue
        while True:
            try:
                return await catalogue.create(asked)
            except NotFound:
                continue  # A client with another spec deleted the new, empty model.
            except SpecMismatch as mismatch:
                if not await ModelCreator(catalogue, servers=()).frees(self.name, asked):
                    raise SpecMismatch(
                        f"{self.name!r} is a model that is trained on the servers",
                        "publish under another name; subscribers can follow that model directly",
                        found=mismatch.found,
                        asked=asked,
                    ) from None

    @property
    def lease_epoch(self) -> int:
        return self._lease.lease_epoch

    async def publish(
        self, packing: Callable[[Packed | None], Packed], version: int, parts: int = 0, only_under: int = 0
    ) -> Published:
        """Publish a version.

        `packing(previous)` returns the bytes, and may reuse the memory of the previous version. `parts` is the number
        of parts, or 0 for an undivided version. If `only_under` is not 0, it is a lease epoch. The call then fails if
        the lease with that epoch has ended.
        """
        async with self._turn:
            self._check_lease()
            last, self._last = self._last, None
            try:
                contents = self._last = await self._to.aside(lambda: packing(last))
            except InvalidArgument:
                self._last = last  # Validation failed before anything was overwritten.
                raise
            return await self._under_lease(partial(self._put, contents, version, parts), only_under)

    async def _put(self, contents: Packed, version: int, parts: int, lease_epoch: int) -> Published:
        known, self._published = self._published, None
        if known is not None and known[0] == lease_epoch:
            published = known[1]
        else:
            published = await self.go_on(self.rollbacks)
            if self._later is not None and all(one.version != self._later[0] for one in published):
                await self._drop_later()
        head = published[-1] if published else None
        if head is not None and version <= head.version:
            self._published = lease_epoch, published
            if version == head.version and contents.named == head.digest:
                return _shown(head, duplicate=True)
            same = version == head.version
            raise FailedPrecondition(
                f"version {version} of {self.name!r} is "
                + ("already published with different weights" if same else f"below the newest, {head.version}"),
                "publish a higher version, or call rollback(to=) first",
            )
        self._published = lease_epoch, await self._send(contents, version, parts, published, lease_epoch)
        # Compute the new version's epoch from `head`, in the same way as the metadata group does.
        # `head` is certain to be the previous version: the command checked our lease, so no other client published in
        # between.
        new_layout = head is not None and head.layout != contents.layout
        epoch = head.epoch + new_layout if head is not None else 1
        return Published(version, epoch, contents.named.hex(), contents.size, new_layout)

    async def go_on(self, rollbacks: int) -> tuple[PublishedVersion, ...]:
        """Return the versions that the servers keep.

        `rollbacks` is the number of rollbacks that the caller knows about. If the servers report another number, a
        different publisher has rolled back. This method then raises FailedPrecondition, because this publisher's next
        version would build on deleted versions.
        """
        now = await self._to.catalogue.describe_again(self._model)
        if now.rollbacks != rollbacks:
            raise self._went_back(now.published)
        return now.published

    def forget(self) -> None:
        """Make the next call ask the servers which versions they keep."""
        self._published = None

    async def discard_parts(self) -> None:
        """Discard all parts that readers cannot see yet (see `Catalogue.discard_parts`)."""
        self.forget()
        await self._under_lease(partial(self._to.catalogue.discard_parts, self._model))

    def _went_back(self, published: tuple[PublishedVersion, ...]) -> FailedPrecondition:
        name = whole_name(self.name)
        if not published:
            return FailedPrecondition(f"{name!r} was rolled back by another publisher", "create a new Publisher")
        to = published[-1].version
        return FailedPrecondition(
            f"{name!r} was rolled back to version {to} by another publisher",
            f"call rollback(to={to}) in this process too, and continue from that version",
        )

    async def _under_lease(self, work: Callable[[int], Awaitable[T]], only_under: int = 0) -> T:
        """Run `work(lease_epoch)`.

        If the lease has expired, for example after this process was paused, take it again and repeat the work once. If
        `only_under` is set, the work is valid only under that lease epoch and is not repeated. Raises RankTaken if
        another publisher has taken over.
        """
        lease_epoch = only_under or self._lease.lease_epoch
        try:
            return await work(lease_epoch)
        except NotFound, LeaseGone:
            try:
                await self._lease.reclaim(lease_epoch)
            except RankTaken as taken:
                raise RankTaken(
                    f"another publisher has taken over {self.name!r}",
                    "this publisher's lease expired, and nothing was changed; stop one of the two",
                    holder=taken.holder,
                    holder_name=taken.holder_name,
                ) from None
            if only_under:
                raise
            return await work(self._lease.lease_epoch)

    async def _send(
        self,
        contents: Packed,
        version: int,
        parts: int,
        published: tuple[PublishedVersion, ...],
        lease_epoch: int,
    ) -> tuple[PublishedVersion, ...]:
        """Upload the full version, its delta, or both, and publish them with one command. Return the kept versions."""
        delta = self._delta(contents, published)
        later: Staging | None = None
        later_version, ahead = self._later or (0, None)
        if ahead is not None and delta is not None and (ahead.ready or not self._leads_on(delta[1], published)):
            self._later, later = None, await ahead.take()
        if later is not None:
            published = tuple(
                replace(one, weights=later.model) if one.version == later_version else one for one in published
            )
        whole = delta is None or not self._leads_on(delta[1], published)
        sent = ([contents.flat] if whole else []) + ([delta[0]] if delta is not None else [])
        names = ([""] if whole else []) + ([DELTA] if delta is not None else [])
        places: list[Staging] = []
        others = [later] if later is not None else []
        try:
            for flat, kind in zip(sent, names, strict=True):
                places.append(await self._place(f"{self.name}{SEPARATOR}{version}{kind}", version, flat.size))
            wish = pb.PublishVersion(
                model=self._model.model,
                generation=self._model.generation,
                lease_epoch=lease_epoch,
                version=version,
                digest=contents.named,
                layout=contents.layout,
                size=contents.size,
                keep=self._keep.versions,
                keep_deltas=self._keep.deltas,
                keep_bytes=self._keep.size or 0,
                parts=parts,
            )
            if whole:
                wish.weights, wish.weights_epoch = places[0].model, places[0].epoch
            if delta is not None:
                wish.delta, wish.delta_epoch, wish.delta_size = places[-1].model, places[-1].epoch, delta[1]
            if later is not None:
                wish.later_whole, wish.later_epoch, wish.later_version = later.model, later.epoch, later_version

            async def fill_and_publish() -> Description:
                await all_of(place.send(flat) for place, flat in zip(places, sent, strict=True))
                return await self._to.catalogue.publish(wish)

            described = await with_background(fill_and_publish(), kept([*places, *others]))
        except BaseException:
            for place in (*places, *others):
                await place.give_up()
            raise
        elements = sent[-1].size if delta is None else int(sent[-1].size * ROOM)
        self._ahead = PreparedBuffer(self._to, f"{self.name}{SEPARATOR}{version}{NEXT}", version, elements)
        if not whole and self._later is None and self._half_way(described.published):
            filled = await self._to.aside(contents.flat.copy)
            name = f"{self.name}{SEPARATOR}{version}"
            self._later = (version, PreparedBuffer(self._to, name, version, filled.size, filled))
        return described.published

    def _half_way(self, published: tuple[PublishedVersion, ...]) -> bool:
        """Return whether it is time to upload a full version in the background.

        The deltas since the last full version are limited in number and in total size. The upload is due when they
        reach half of either limit.
        """
        base = rests_on(published, len(published) - 1) or 0
        deltas = [one.delta_size for one in published[base + 1 :]]
        return len(deltas) * 2 >= self._keep.deltas or sum(deltas) * 2 >= WORTH * published[base].size

    def _delta(self, contents: Packed, published: tuple[PublishedVersion, ...]) -> tuple[Flat, int] | None:
        """Return the delta from the newest published version, or None if no useful delta is available."""
        if not published or not self._keep.deltas or contents.size < self._keep.delta_from:
            return None
        if published[-1].digest == contents.named:
            return DeltaBuilder(contents.flat).delta()  # Nothing changed, so the delta is empty.
        return contents.delta if published[-1].digest == contents.base else None

    def _leads_on(self, size: int, published: tuple[PublishedVersion, ...]) -> bool:
        """Return whether the next version can be published as only a delta of `size` bytes.

        This requires that the servers keep a full version. The chain of deltas from that full version must also stay
        within the limits on count and size.
        """
        base = rests_on(published, len(published) - 1)
        if base is None:
            return False
        deltas = [*(one.delta_size for one in published[base + 1 :]), size]
        all_bytes = published[base].size + sum(deltas)
        return (
            len(deltas) <= self._keep.deltas
            and sum(deltas) < WORTH * published[base].size
            and (not self._keep.size or all_bytes <= self._keep.size)
        )

    async def _place(self, name: str, version: int, elements: int) -> Staging:
        """Return a staging model with room for `elements`.

        Use the staging model that was created in advance if its size fits. Otherwise, create a new one.
        """
        ahead, self._ahead = self._ahead, None
        place = await ahead.take() if ahead is not None else None
        if place is not None and elements <= place.elements <= elements * ROOM * ROOM and not place.broken:
            return place
        if place is not None:
            await place.give_up()
        return await Staging.made(self._to, name, version, elements)

    async def roll_back(self, to: int) -> Published:
        async with self._turn:
            self._check_lease()
            await self._drop_later()
            return await self._under_lease(partial(self._roll_back, to))

    async def _roll_back(self, to: int, lease_epoch: int) -> Published:
        self._published = None
        rolled = await self._to.catalogue.roll_back(self._model, lease_epoch, to, self.rollbacks)
        if rolled.published[-1].version != to:  # Another publisher has since rolled back further.
            raise self._went_back(rolled.published)
        self._published, self.rollbacks = (lease_epoch, rolled.published), rolled.rollbacks
        return _shown(rolled.published[-1])

    async def _drop_later(self) -> None:
        later, self._later = self._later, None
        if later is not None:
            await later[1].close()

    async def close(self) -> None:
        ahead, self._ahead = self._ahead, None
        if ahead is not None:
            await ahead.close()
        await self._drop_later()
        await self._lease.close()
        if self._lost is None:
            # The lease may already have ended, for example because the publisher of another part rolled back.
            with contextlib.suppress(NotFound, LeaseGone):
                await self._lease.release()

    def _lose(self, error: ParameterServerError) -> None:
        self._lost = error

    def _taken(self, taken: RankTaken) -> RankTaken:
        return RankTaken(
            f"{self.name!r} is published by {taken.holder or 'another client'}",
            f"close that publisher; if it has died, its lease expires in {taken.lease_ends_ms / 1000:.1f} s",
            holder=taken.holder,
            holder_name=taken.holder_name,
            lease_ends_ms=taken.lease_ends_ms,
        )

    def _check_lease(self) -> None:
        if isinstance(self._lost, RankTaken):
            raise self._taken(self._lost)
        if self._lost is not None:
            raise self._lost


def _shown(one: PublishedVersion, *, duplicate: bool = False) -> Published:
    return Published(one.version, one.epoch, one.digest.hex(), one.size, duplicate=duplicate)
