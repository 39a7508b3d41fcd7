"""Reads the weights and table rows of one generation of a model.

A handle without a rank needs only a `Reader`. A worker's engine (`push/engine.py`) has one too, and decides which
version its rank needs. A reader runs on the client's event loop, except for blocking lookups (`tables/`).
"""

from __future__ import annotations

import asyncio
from collections.abc import Collection, Sequence
from dataclasses import replace
from typing import Any

from paramserver.common.listing import listed
from paramserver.errors import InvalidArgument
from paramserver.model.layout import Layout
from paramserver.numerics.codecs import Codec
from paramserver.numerics.tables.keys import Hashes
from paramserver.worker.cluster.catalogue import Catalogue, Description
from paramserver.worker.cluster.discovery import Cluster, WatchStreams
from paramserver.worker.cluster.routing import Routes
from paramserver.worker.pull.destination import Target
from paramserver.worker.pull.newest import NewestPuller
from paramserver.worker.pull.puller import PulledBlock, Puller, PullTarget
from paramserver.worker.pull.recent import mark, pull_recent
from paramserver.worker.pull.replicas import ReplicaChooser
from paramserver.worker.tables.lookup import LookupResult
from paramserver.worker.tables.prepared_lookups import PreparedRowReader
from paramserver.worker.transport.network import Network
from paramserver.worker.types.consistency import ANY, LINEARIZABLE, Consistency

_NEWEST_ROWS = PullTarget(consistency=LINEARIZABLE)


class Reader:
    """The reads of one model handle, which never go back in time (R10 reads-never-go-back).

    `weights_codec` encodes the weights that the servers send.
    """

    def __init__(
        self,
        *,
        network: Network,
        cluster: Cluster,
        routes: Routes,
        watchers: WatchStreams,
        catalogue: Catalogue,
        model: Description,
        weights_codec: Codec = Codec.FP32,
        replicas: ReplicaChooser | None = None,
    ) -> None:
        self.network = network
        self.cluster = cluster
        self.routes = routes
        self.watchers = watchers
        self.catalogue = catalogue
        self.replicas = replicas
        self.model = model
        """The model's description. An engine replaces it when the placement epoch changes."""
        self.weights_codec = weights_codec
        self.layout = Layout(model.spec)
        self.seen = 0
        """A version that this handle has seen in all blocks."""
        self._seen_in_part = 0
        """The highest version of any block in a result whose blocks may differ."""
        self.puller = self.new_puller(weights_codec)
        self.rows = PreparedRowReader(**self._puller_arguments())
        self._newest = NewestPuller(self.puller)

    def new_puller(self, codec: Codec) -> Puller:
        return Puller(codec=codec, **self._puller_arguments())

    def _puller_arguments(self) -> dict[str, Any]:
        return {
            "network": self.network,
            "cluster": self.cluster,
            "routes": self.routes,
            "model": lambda: self.model,
            "layout": self.layout,
            "replicas": self.replicas,
            "unknown": lambda: self.catalogue.check_exists(self.model),
        }

    @property
    def servers(self) -> list[str]:
        """Addresses of the cluster's nodes."""
        return [node.address for node in self.cluster.nodes.values()]

    def close(self) -> None:
        self.rows.close()

    # --- for a handle without a rank

    async def pull[Arrived: Target](
        self,
        tensors: Arrived,
        *,
        version: int | None = None,
        min_version: int | None = None,
        consistency: Consistency = ANY,
        if_newer_than: int | None = None,
        blocks: Collection[int] | None = None,
    ) -> Arrived | None:
        """Pull all blocks, or those in `blocks`, into `tensors`, and return `tensors`.

        With `version`, every block has exactly that version. With `min_version` or `consistency`, every block is at
        least that new. Blocks may then differ by one version, or by more if training is faster than the pull.

        By default, the pull reads the newest version that all blocks have, which is also what `ALLOW_STALE` tries to
        read. The blocks of an asynchronous model share no version, so each is read as it is now.

        If the model is not newer than `if_newer_than`, write nothing and return None.
        """
        if version is not None:
            return await self.pull_version(tensors, version, blocks)
        wants_newest = min_version is None and (consistency is ANY or consistency.optional)
        if consistency is ANY and min_version is None:
            consistency = LINEARIZABLE
        elif consistency is ANY and if_newer_than is None:
            consistency = self.puller.floors.instead_of_any()
        want = PullTarget(None, min_version or 0, consistency, if_newer_than)
        if self.model.spec.mode.asynchronous:
            return tensors if await self.pull_current(tensors, want, blocks) else None
        if wants_newest:
            return await self._pull_newest(tensors, want, blocks)
        return await self.pull_recent(tensors, want, blocks)

    async def _pull_newest[Arrived: Target](
        self, tensors: Arrived, want: PullTarget, blocks: Collection[int] | None
    ) -> Arrived | None:
        least = max(self.seen, self._seen_in_part)
        got = await self._newest.pull(tensors.flat, least, want.consistency, want.newer_than, blocks)
        if got is None:
            return None
        self.seen = max(self.seen, max(got.values()).version)
        return self._returned(mark(tensors, got))

    async def read_rows(self, hashes: Sequence[Hashes], want: PullTarget | None) -> LookupResult:
        """Read table rows. If `want` is None, read the newest rows."""
        return await self.rows.read(hashes, self.rows_target(want))

    def rows_target(self, want: PullTarget | None) -> PullTarget:
        """Return what `read_rows` requests."""
        if want is None:
            return _NEWEST_ROWS
        if want.version is not None:
            self.check_version(want.version)
        elif want.consistency is ANY:
            return PullTarget(None, want.min_version, self.rows.floors.instead_of_any())
        return want

    # --- for any handle

    def check_version(self, version: int | None) -> None:
        """Raise InvalidArgument if a read names an exact version of an asynchronous model."""
        if version is not None and self.model.spec.mode.asynchronous:
            raise InvalidArgument(
                f"version={version}: model {self.model.spec.name!r} is asynchronous, so its blocks share no version",
                "omit version=, or pass min_version=",
            )

    async def pull_version[Arrived: Target](
        self, tensors: Arrived, version: int, blocks: Collection[int] | None
    ) -> Arrived:
        self.check_version(version)
        return mark(tensors, await self.puller.pull(PullTarget(version), tensors.flat, blocks))

    async def pull_recent[Arrived: Target](
        self, tensors: Arrived, want: PullTarget, blocks: Collection[int] | None
    ) -> Arrived | None:
        """Pull blocks of a synchronous model that satisfy `want`. Return None if none is above `want.newer_than`."""
        want = replace(want, min_version=max(want.min_version, self.seen))
        found = await pull_recent(self.puller, want, tensors, blocks)
        if found is None:
            return None
        self._seen_in_part = max(self._seen_in_part, *found.versions)
        return self._returned(found)

    async def pull_current[Arrived: Target](
        self, tensors: Arrived, want: PullTarget, blocks: Collection[int] | None
    ) -> dict[int, PulledBlock] | None:
        """Pull the current state of each block of an asynchronous model, and return the metadata of the blocks.

        Return None unless all blocks are above `want.newer_than`. One newer block is not enough, because an interrupted
        push can leave some blocks permanently ahead.
        """
        least = max(want.min_version, self.seen)
        if want.newer_than is not None:
            # Ask the replicas whether a newer version exists, unless this handle has already seen one. A lagging
            # replica could wrongly deny a version that the handle has seen.
            known = self.seen > want.newer_than
            if not known and min((await self.puller.versions(blocks, want.consistency)).values()) <= want.newer_than:
                return None
            least = max(least, want.newer_than + 1)
        got = await self.puller.pull(replace(want, min_version=least, newer_than=None), tensors.flat, blocks)
        self.note_seen(got)
        self._returned(mark(tensors, got))
        return got

    def note_seen(self, got: dict[int, PulledBlock]) -> None:
        """Raise `seen` to the lowest version in `got`, if it has all blocks."""
        if all(map(got.__contains__, range(self.layout.blocks or self.model.parts))):
            self.seen = max(self.seen, min(got.values()).version)

    def _returned[Arrived: Target](self, found: Arrived) -> Arrived:
        if found.confirmed:
            self.puller.floors.note_result(asyncio.get_running_loop().time())
        else:
            self.puller.floors.note_unconfirmed()
        return found

    async def block_states(self) -> dict[int, PulledBlock]:
        """Return the current version and clocks of every block, including the parts of tables."""
        found = await self.puller.states(consistency=LINEARIZABLE)
        if self.layout.blocks:
            found |= await self.puller.part_states(PullTarget(consistency=LINEARIZABLE))
        return found

    async def absent_ranks(self) -> list[int]:
        """Return the ranks that no worker holds. Every step waits for them."""
        described = await self.catalogue.describe_again(self.model)
        return [one.rank for one in described.ranks if not one.held]

    def why(self, problems: Sequence[str] | None = None) -> str:
        """Describe in one line what the reads are waiting for, or else a step's `problems`. Return "" if nothing."""
        if problems is None:
            by_group = self.puller.problems | self.rows.problems
            problems = [f"group {group}: {problem}" for group, problem in sorted(by_group.items())]
        if nodes := self.watchers.unreachable():
            problems = [*problems, f"node{'s' * (len(nodes) > 1)} {listed(nodes, ', ')} unreachable"]
        return "; ".join(problems)
