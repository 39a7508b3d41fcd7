"""Publishes a version whose parts come from several processes (P1 whole-versions).

Each process publishes its part under a name of its own, and so holds a lease of its own. The process of part 0 waits
until all parts have the version, and then publishes a list of their digests: only with that command readers see it.
Invariants: what readers see names parts that are there; nobody goes on to the next version before. Must not know: how
bytes get there.
"""

from __future__ import annotations

import asyncio
from collections.abc import Callable, Sequence
from dataclasses import replace

import numpy as np

from paramserver.wire.checksum import digest
from paramserver.wire.spec import NonFinite
from paramserver.wire.versions import PARTS, part_name
from paramserver.worker.cluster.catalogue import PublishedVersion
from paramserver.worker.errors import InvalidArgument, NotFound
from paramserver.worker.publish.connection import Connection
from paramserver.worker.publish.contents import Packed, packed
from paramserver.worker.publish.publishing import Keep, Published, Publishing
from paramserver.worker.publish.subscriber import LOOK_S, LOOK_S_MAX, NEWS_WAIT_MS, NOTHING, Following


class PartPublishing:
    """As `Publishing`, of one part."""

    def __init__(self, to: Connection, name: str, keep: Keep, part: int, parts: int) -> None:
        self.name = name
        self.state = ""
        """What it waits for, for error messages."""
        self._to = to
        self._part = part
        self._parts = parts
        # One more than readers see, for a version that other parts do not have yet.
        self._own = Publishing(to, part_name(name, part), replace(keep, versions=keep.versions + 1))
        self._whole = Publishing(to, name, replace(keep, deltas=0)) if part == 0 else None
        self._layouts: list[bytes] = []

    async def open(self) -> None:
        await self._own.open()
        if self._whole is not None:
            try:
                await self._whole.open()
            except BaseException:
                await self._own.close()  # nobody else could publish this part
                raise

    async def publish(self, packing: Callable[[Packed | None], Packed], version: int) -> Published:
        """Returns when readers see all parts."""
        known = self._own.rollbacks
        mine = await self._own.publish(packing, version)
        if self._whole is None:
            whole = await self._there(self.name, version, known)
            return replace(mine, epoch=whole.epoch, digest=whole.digest.hex())
        found = [await self._there(part_name(self.name, part), version, known) for part in range(self._parts)]
        if (layouts := [one.layout for one in found]) != self._layouts:
            await self._check_names(version)
            self._layouts = layouts
        published = await self._whole.publish(lambda _: listing(found), version, self._parts)
        self.state = ""
        return replace(published, size=mine.size, new_layout=mine.new_layout or published.new_layout)

    async def _there(self, name: str, version: int, rollbacks: int) -> PublishedVersion:
        """That version of a part, or of the whole, once it is published. Raises FailedPrecondition if versions went
        back since there were so many `rollbacks`: it may never come then."""
        known, look_s = NOTHING, LOOK_S
        while True:
            self.state = f"{name!r} has no version {version} yet"
            try:
                published = (await self._to.catalogue.published(name, known, NEWS_WAIT_MS)).published
            except NotFound:
                published = ()
                await asyncio.sleep(look_s)
                look_s = min(2 * look_s, LOOK_S_MAX)
            if found := next((one for one in published if one.version == version), None):
                return found
            known = (published[-1].epoch, published[-1].version) if published else NOTHING
            await self._own.go_on(rollbacks)

    async def _check_names(self, version: int) -> None:
        """Raises InvalidArgument if a tensor is in two parts."""
        places: dict[str, int] = {}
        for part in range(self._parts):
            weights = await Following(self._to, part_name(self.name, part)).pull(version, 0, NOTHING)
            for name in weights or ():
                if places.setdefault(name, part) != part:
                    raise InvalidArgument(
                        f"tensor {name!r} is in part {places[name]} and in part {part}",
                        "each tensor belongs to one part; slices of one need names of their own",
                    )

    async def roll_back(self, to: int) -> Published:
        """The whole and all parts go back with the first call; each process makes one, to say that it knows."""
        rolled = None if self._whole is None else await self._whole.roll_back(to)
        mine = await self._own.roll_back(to)
        return rolled or mine

    async def close(self) -> None:
        await self._own.close()
        if self._whole is not None:
            await self._whole.close()


def listing(parts: Sequence[PublishedVersion]) -> Packed:
    """What is published as the whole. Its layout is that of all parts, so that another one of a part raises the epoch
    that readers see."""
    digests = np.frombuffer(b"".join(one.digest for one in parts), np.uint8).reshape(len(parts), -1)
    made = packed({PARTS: digests}, None, NonFinite.REJECT)
    return replace(made, layout=digest([one.layout for one in parts]))


def size_of(whole: PublishedVersion, parts: Sequence[Sequence[PublishedVersion]]) -> int:
    """Bytes of the weights of a version. `parts`: the versions of each part, in their order, if there are any."""
    found = [one for part in parts for one in part if one.version == whole.version]
    return sum(one.size for one in found) if found and listing(found).named == whole.digest else whole.size
