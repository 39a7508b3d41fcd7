"""Publishes a version whose parts come from several processes (P1 whole-versions).

Each process publishes its part under a separate internal name, with its own lease. The process of part 0 waits until
all parts have the version. It then publishes the list of their digests under the main name, which makes the version
visible to readers. The code calls this list the "whole".

When the publisher of part 0 starts, it discards all parts that are not visible yet, because they may be left over from
an earlier run of the trainer. Publishers that are still running notice this and send their parts again.

A visible version refers only to parts that exist. No publisher starts the next version until the current one is
visible.
"""

from __future__ import annotations

import asyncio
import contextlib
from collections.abc import Callable, Sequence
from dataclasses import replace

import numpy as np

from paramserver.common.checksum import digest
from paramserver.errors import FailedPrecondition, InvalidArgument, NotFound, RankTaken
from paramserver.model.spec import NonFinite
from paramserver.model.versions import PARTS, part_name
from paramserver.worker.cluster.catalogue import PublishedVersion
from paramserver.worker.publish.connection import PublishingContext
from paramserver.worker.publish.contents import Packed, packed
from paramserver.worker.publish.publishing import Published, Publishing, Retention
from paramserver.worker.publish.version_reader import LOOK_S, LOOK_S_MAX, NEWS_WAIT_MS, NOTHING, VersionReader


class _Discarded(Exception):
    """The servers no longer have the part that this publisher sent."""


class PartPublishing:
    """Publishes one part. It has the same interface as `Publishing`."""

    def __init__(self, to: PublishingContext, name: str, keep: Retention, part: int, parts: int) -> None:
        self.name = name
        self.state = ""
        """What this publisher is waiting for, as text for error messages."""
        self._to = to
        self._part = part
        self._parts = parts
        # Keep one extra version, because this part may be one version ahead of the other parts.
        self._own = Publishing(to, part_name(name, part), replace(keep, versions=keep.versions + 1))
        self._whole = Publishing(to, name, replace(keep, deltas=0)) if part == 0 else None
        self._layouts: list[bytes] = []
        self._has_sent = False

    async def open(self) -> None:
        await self._own.open()
        if self._whole is not None:
            # If a later step fails, release the leases that were already taken. They would block other publishers.
            async with contextlib.AsyncExitStack() as on_error:
                on_error.push_async_callback(self._own.close)
                await self._whole.open()
                on_error.push_async_callback(self._whole.close)
                await self._own.discard_parts()
                on_error.pop_all()

    async def _newest(self) -> int:
        """Return the newest complete version, or -1 if there is none."""
        try:
            found = await self._to.catalogue.describe(self.name)
        except NotFound:
            return -1
        return found.published[-1].version if found.published else -1

    async def publish(self, packing: Callable[[Packed | None], Packed], version: int) -> Published:
        """Publish this part, and return when the complete version is visible to readers."""
        rollbacks = self._own.rollbacks
        if self._whole is None and not self._has_sent:
            await self._outwait_leftover(version, rollbacks)
        while True:
            leases = self._lease_epochs()
            try:
                return await self._publish(packing, version, rollbacks)
            except RankTaken:
                raise
            except _Discarded:
                pass
            # Retry only if a lease expired and was reclaimed during the attempt. The expiry deleted the upload that was
            # in progress.
            except FailedPrecondition, NotFound:
                if self._lease_epochs() == leases:
                    raise
            self._own.forget()
            await self._own.go_on(rollbacks)

    def _lease_epochs(self) -> list[int]:
        return [one.lease_epoch for one in (self._own, self._whole) if one is not None]

    async def _outwait_leftover(self, version: int, rollbacks: int) -> None:
        """Wait until no leftover version of this part prevents publishing `version`.

        An earlier process may have uploaded a version of this part that never became visible. The number of that
        version may be `version` or higher. The publisher of part 0 will either discard that version or make it visible.
        """
        look_s = LOOK_S
        while (own := await self._own.go_on(rollbacks)) and own[-1].version >= version:
            if own[-1].version <= await self._newest():
                break
            self.state = (
                f"an earlier process left version {own[-1].version} of part {self._part}; "
                "start the publisher of part 0 again, which discards it"
            )
            await asyncio.sleep(look_s)
            look_s = min(2 * look_s, LOOK_S_MAX)
        self.state = ""
        self._own.forget()

    async def _publish(self, packing: Callable[[Packed | None], Packed], version: int, rollbacks: int) -> Published:
        mine = await self._own.publish(packing, version)
        self._has_sent = True
        if self._whole is None:
            whole = await self._there(self.name, mine, rollbacks)
            if _replaced(mine, (await self._to.catalogue.describe(self._own.name)).published):
                raise _Discarded
            self.state = ""
            return replace(mine, epoch=whole.epoch, digest=whole.digest.hex())
        # Only the publisher of part 0 can discard parts, and that publisher holds the lease on the main name. While we
        # hold that lease, no other process can discard parts, so the list of digests stays valid.
        lease_epoch = self._whole.lease_epoch
        found = [await self._there(part_name(self.name, part), mine, rollbacks) for part in range(self._parts)]
        if _replaced(mine, found[:1]):
            raise _Discarded
        if (layouts := [one.layout for one in found]) != self._layouts:
            await self._check_names(version)
            self._layouts = layouts
        published = await self._whole.publish(lambda _: listing(found), version, self._parts, lease_epoch)
        self.state = ""
        return replace(published, size=mine.size, new_layout=mine.new_layout or published.new_layout)

    async def _there(self, name: str, mine: Published, rollbacks: int) -> PublishedVersion:
        """Wait until a version with the number of `mine` is published under `name`, and return that version.

        Raises FailedPrecondition if the servers' rollback count no longer equals `rollbacks`, and _Discarded if our own
        part was discarded. In both cases the version might never appear.
        """
        known, look_s = NOTHING, LOOK_S
        while True:
            self.state = f"{name!r} has no version {mine.version} yet"
            try:
                published = (await self._to.catalogue.published(name, known, NEWS_WAIT_MS)).published
            except NotFound:
                published = ()
                await asyncio.sleep(look_s)
                look_s = min(2 * look_s, LOOK_S_MAX)
            if found := next((one for one in published if one.version == mine.version), None):
                return found
            known = (published[-1].epoch, published[-1].version) if published else NOTHING
            if all(one.version != mine.version for one in await self._own.go_on(rollbacks)):
                raise _Discarded

    async def _check_names(self, version: int) -> None:
        """Raise InvalidArgument if the same tensor name occurs in two parts."""
        places: dict[str, int] = {}
        for part in range(self._parts):
            weights = await VersionReader(self._to, part_name(self.name, part)).pull(version, 0, NOTHING)
            for name in weights or ():
                if places.setdefault(name, part) != part:
                    raise InvalidArgument(
                        f"tensor {name!r} is in part {places[name]} and in part {part}",
                        "publish each tensor in one part only, or give each slice its own name",
                    )

    async def roll_back(self, to: int) -> Published:
        """Roll back to version `to`.

        The first process to call this method rolls back all parts. The other processes must also call it, to
        acknowledge the rollback.
        """
        rolled = None if self._whole is None else await self._whole.roll_back(to)
        mine = await self._own.roll_back(to)
        return rolled or mine

    async def close(self) -> None:
        await self._own.close()
        if self._whole is not None:
            await self._whole.close()


def _replaced(mine: Published, published: Sequence[PublishedVersion]) -> bool:
    """Whether another process has published different weights as this version of the part."""
    return any(one.version == mine.version and one.digest.hex() != mine.digest for one in published)


def listing(parts: Sequence[PublishedVersion]) -> Packed:
    """Return the list of part digests that is published under the main name.

    Its layout digest covers the layouts of all parts, so a layout change in any part raises the epoch that readers see.
    """
    digests = np.frombuffer(b"".join(one.digest for one in parts), np.uint8).reshape(len(parts), -1)
    made = packed({PARTS: digests}, None, NonFinite.REJECT)
    return replace(made, layout=digest([one.layout for one in parts]))


def size_of(whole: PublishedVersion, parts: Sequence[Sequence[PublishedVersion]]) -> int:
    """Return the size of a version's weights in bytes. `parts` lists the kept versions of each part, in part order, and
    is empty if there are no parts.
    """
    found = [one for part in parts for one in part if one.version == whole.version]
    return sum(one.size for one in found) if found and listing(found).named == whole.digest else whole.size
