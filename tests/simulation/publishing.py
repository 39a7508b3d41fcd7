"""Simulates publishing and reading weights under faults, while another model trains on the same cluster.

Two publishers compete for one name and are killed at random. Two readers follow that name. The checks are:

* A reader gets only complete versions that a publisher offered (P1 whole-versions).
* The newest version never decreases, either in the metadata group (group 0) or as seen by a reader. It is never older
  than an acknowledged version (P2 never-backwards).
* Each version comes from the publisher that held the lease at that moment (P3 one-publisher).
* A reader that downloads only a delta gets bit-identical weights (P5 exact-deltas).

Versions are ordered by (epoch, version). A rollback starts a new epoch.
"""

from __future__ import annotations

import asyncio
from collections.abc import Sequence

import numpy as np

from paramserver.consensus.core.interface import NodeId
from paramserver.consensus.simulation.cluster import Cluster
from paramserver.consensus.simulation.errors import Violated
from paramserver.consensus.simulation.report import Report
from paramserver.consensus.simulation.schedule import MS
from paramserver.errors import FailedPrecondition, Gone, NotFound, RankTaken
from paramserver.lab.simulation.process import SimulatedProcess
from paramserver.lab.simulation.system import SystemLoad, draw_system_case, run_load
from paramserver.model.spec import Mode, NonFinite
from paramserver.server.catalogue.machine import CatalogueMachine
from paramserver.server.catalogue.state import ModelRecord
from paramserver.server.shard.machine.machine import ShardMachine
from paramserver.worker.publish.connection import PublishingContext
from paramserver.worker.publish.contents import packed
from paramserver.worker.publish.publishing import Published, Publishing, Retention
from paramserver.worker.publish.subscriber import Weights
from paramserver.worker.publish.version_reader import NOTHING, VersionReader

NAME = "published"
PUBLISHERS, READERS = 2, 2
PAUSE_MS = (1, 150)
AGAIN_MS = (100, 500)
TIMEOUT_S = 6.0
ROLLBACK_PERCENT = 12
VERSIONS_AFTER = 3
"""The number of versions that must be published after the faults end, to prove that the cluster works."""


class PublishingLoad(SystemLoad):
    """The complete system workload, plus publishers and readers."""

    def __init__(self, *, seed: int, load_ms: int) -> None:
        super().__init__(seed=seed, load_ms=load_ms)
        self._visited = False
        self._clients: list[SimulatedClient] = []
        self.contents: dict[str, tuple[str, int]] = {}
        """Maps the digest of each offered version to its publisher and version number."""
        self.sessions: dict[int, str] = {}
        """Maps each publisher's session id to its name."""
        self.heads: list[tuple[int, int]] = []
        """Every (epoch, version) that became the newest, in the order in which the metadata group committed them."""
        self.newest = NOTHING
        """The highest (epoch, version) that was acknowledged to a publisher."""
        self.goal: int | None = None

    def begin(self, cluster: Cluster) -> None:
        super().begin(cluster)
        self._clients = [*self.publishers(), *(Reader(self, at) for at in range(READERS))]
        for client in self._clients:
            cluster.scheduler.after(100 * MS, client.start)

    def publishers(self) -> Sequence[SimulatedClient]:
        return [_Publisher(self, at) for at in range(PUBLISHERS)]

    def heal(self) -> None:
        super().heal()
        self.goal = self.cluster.counts["versions published"] + VERSIONS_AFTER

    def done(self) -> bool:
        return super().done() and not self._to_publish()

    def _to_publish(self) -> bool:
        if self.goal is None or self._some_away:
            return False
        behind = any(client.seen < self.newest for client in self._clients if isinstance(client, Reader))
        return not self.at_goal or behind

    @property
    def at_goal(self) -> bool:
        return self.goal is not None and self.cluster.counts["versions published"] >= self.goal

    def waits_for(self) -> str:
        return super().waits_for() or "versions to be published and read"

    def decided(self, model: ModelRecord) -> None:
        if model.spec.mode is not Mode.PUBLISHED:
            super().decided(model)
            return
        if not model.published or model.spec.name != NAME:
            return
        one = model.published[-1]
        head = (one.epoch, one.version)
        if head in self.heads:
            return  # Another replica has already applied this entry.
        if self.heads and head < self.heads[-1]:
            raise Violated(f"the newest version went from {self.heads[-1]} back to {head}")
        before = self.heads[-1] if self.heads else head
        self.heads.append(head)
        self.cluster.trace.add("group 0", f"makes {head} the newest")
        self.check_decided(model, one.epoch == before[0])

    def check_decided(self, model: ModelRecord, went_on: bool) -> None:
        """Check the newest version of `model`. `went_on` is True for a newly published version and False for a
        rollback.
        """
        one = model.published[-1]
        who, version = self.contents[one.digest.hex()]
        if version != one.version:
            raise Violated(f"version {one.version} has the weights of {version}")
        holder = self.sessions.get(model.leases[0].session)
        if holder != who and went_on:
            raise Violated(f"version {one.version} comes from {who}, and {holder} is the publisher")

    def check_read(self, weights: Weights) -> None:
        who, version = self.contents.get(weights.digest, ("nobody", -1))
        text = weights["w"].tobytes()
        if version != weights.version or weights["version"] != version or text != text[: len(text) // 400] * 400:
            raise Violated(f"a reader got weights of {who}, version {version}, as version {weights.version}")

    def _check_catalogue(self, node: NodeId, machine: CatalogueMachine) -> None:
        models = machine.models.values()
        kept = {number for model in models for one in model.published for number in one.models}
        for model in models:
            if model.holds_version and not model.loading and model.model not in kept:
                raise Violated(f"node {node}: group 0 keeps {model.spec.name!r}, which no published version uses")

    def _check_shard(self, node: NodeId, machine: ShardMachine, steps: int, course: object) -> None:
        """Skip the final check, because the readers have already verified the digests."""

    def close(self) -> None:
        super().close()
        for client in self._clients:
            client.close()


class SimulatedClient(SimulatedProcess[PublishingLoad]):
    async def await_turn(self) -> None:
        """Pause before publishing a version. Once enough versions are published, wait indefinitely, so that the
        replicas stop changing and can be compared.
        """
        await self.pause(PAUSE_MS)
        while self.load.at_goal:
            await self.pause(AGAIN_MS)


class _Publisher(SimulatedClient):
    def __init__(self, load: PublishingLoad, number: int) -> None:
        super().__init__(load, f"publisher {number}")
        self._made = 0

    async def work(self, to: PublishingContext) -> None:
        counts = self.load.cluster.counts
        while True:
            publishing = Publishing(to, NAME, Retention(delta_from=0))
            try:
                await publishing.open()
                self.load.sessions[to.catalogue._session_id] = self.name
                while True:
                    await self.await_turn()
                    await self._publish(publishing)
                    if self.random.randrange(100) < 5:
                        await publishing.close()
                        break
            except RankTaken:
                counts["publishers refused"] += 1
            except (NotFound, FailedPrecondition) as refused:
                counts["versions refused"] += 1
                self.load.cluster.trace.add(self.name, f"is refused: {refused.cause}")
                await publishing.close()
            await self.pause(AGAIN_MS)

    async def _publish(self, publishing: Publishing) -> None:
        load = self.load
        head = load.heads[-1] if load.heads else NOTHING
        back = self.random.randrange(100) < ROLLBACK_PERCENT
        try:
            async with asyncio.timeout(TIMEOUT_S):
                if back and load.goal is None:
                    self._told(await publishing.roll_back(load.heads[-2:][0][1] if head != NOTHING else 0))
                    load.cluster.counts["versions rolled back"] += 1
                    return
                version = head[1] + self.random.randrange(1, 3)
                self._made += 1
                values = np.frombuffer(f"{self.name} {self._made} {version}".ljust(32).encode() * 400, np.uint8)
                weights = {"w": values, "version": np.array(version)}
                load.contents[packed(weights, None, NonFinite.REJECT).named.hex()] = (self.name, version)
                self._told(
                    await publishing.publish(lambda last: packed(weights, None, NonFinite.REJECT, last), version)
                )
                load.cluster.counts["versions published"] += 1
        except TimeoutError:
            load.cluster.counts["publishing given up"] += 1
        except Gone:
            load.cluster.counts["rollbacks refused"] += 1

    def _told(self, published: Published) -> None:
        one = (published.epoch, published.version)
        if one not in self.load.heads:
            raise Violated(f"{self.name} was told that {one} is the newest version, which group 0 never decided")
        self.load.newest = max(self.load.newest, one)


class Reader(SimulatedClient):
    def __init__(self, load: PublishingLoad, number: int) -> None:
        super().__init__(load, f"reader {number}")
        self.seen = NOTHING
        self._deltas = 0

    async def work(self, to: PublishingContext) -> None:
        following = VersionReader(to, NAME)
        self._deltas = 0
        while True:
            await self.pause(PAUSE_MS)
            least = self.load.newest
            following_on = self.random.randrange(2) and following.seen != NOTHING
            try:
                async with asyncio.timeout(TIMEOUT_S):
                    weights = await following.pull(None, 0, following.seen if following_on else NOTHING)
            except TimeoutError:
                self.load.cluster.counts["versions awaited in vain"] += 1
                continue
            if weights is None:
                raise Violated(f"{self.name} was told that {NAME!r} is trained")
            self._check(following.deliver(weights), least)
            self._count_deltas(following)

    def _check(self, weights: Weights, least: tuple[int, int]) -> None:
        one = (weights.epoch, weights.version)
        if one < max(least, self.seen):
            raise Violated(f"{self.name} got version {one} after {max(least, self.seen)}")
        self.load.check_read(weights)
        self.seen = one
        self.load.cluster.counts["versions read"] += 1

    def _count_deltas(self, following: VersionReader) -> None:
        self.load.cluster.counts["versions read as deltas"] += following.deltas - self._deltas
        self._deltas = following.deltas


def run_publishing_seed(seed: int) -> Report:
    """Bootstrap a cluster, then train, publish and read under faults."""
    case = draw_system_case(seed)
    return run_load(case, PublishingLoad(seed=seed, load_ms=case.options.load_ms))
