"""A simulated cluster of six nodes in three zones, which loses one zone during a rebalance and must keep training."""

from __future__ import annotations

import asyncio
from dataclasses import replace

from paramserver.consensus.core.interface import Configuration, GroupId, NodeId
from paramserver.consensus.simulation.cluster import Cluster, SimulationOptions
from paramserver.consensus.simulation.errors import Violated
from paramserver.consensus.simulation.profile import Profile
from paramserver.consensus.simulation.report import Report
from paramserver.consensus.simulation.schedule import MS, stream
from paramserver.lab.simulation.operator import SimulatedOperator
from paramserver.lab.simulation.system import SystemLoad, lay_out
from paramserver.server.config import NodeConfig
from paramserver.v1 import paramserver_pb2 as pb

NODES = (1, 2, 3, 4, 5, 6)
ZONES = "abc"
GROUPS = 4
OUTAGE_MS = 2500
"""The minimum duration of the outage. It is long enough for elections, and for the workers to find the new leaders."""
CHANGES_MAX = 16
"""The zone fails after the n-th membership change, where n is random and at most CHANGES_MAX. Every rebalance makes
more than CHANGES_MAX changes, whether it grows or shrinks the cluster, so the failure always comes during the
rebalance.
"""


class Rebalancer(SimulatedOperator):
    """An operator that repeats the rebalance request until nothing is left to move, as `paramserver rebalance` does."""

    wanted = pb.Rebalance()
    settled = False

    async def _run(self) -> None:
        await asyncio.sleep(0.8)
        await self.admit_nodes()
        while not self.settled:
            response = await self._ask("rebalance", pb.ReshapeRequest(rebalance=self.wanted))
            self.settled = response is not None and response.settled
            await asyncio.sleep(0.2)


class ZoneLoad(SystemLoad):
    """A workload that shrinks the cluster from six nodes to three if `shrinks` is True, and otherwise grows it from
    three to six.
    """

    def __init__(self, seed: int, *, shrinks: bool) -> None:
        super().__init__(seed=seed, load_ms=1000, reshaped=True)
        self._deaths = []
        self._reshaped, self._shrinks = False, shrinks
        source = stream(seed, "zones")
        self._lost = [node for node in NODES if self.zone_of(node) == ZONES[seed % len(ZONES)]]
        self._changes_left, self._delay_us = source.randrange(1, CHANGES_MAX + 1), source.randrange(3 * MS)
        self._seen: set[tuple[GroupId, int]] = set()
        self._outage_over = False

    def zone_of(self, node: NodeId) -> str:
        return ZONES[(node - 1) % len(ZONES)]

    def flags_of(self, common: NodeConfig) -> NodeConfig:
        return replace(common, zone=self.zone_of(common.node))

    def begin(self, cluster: Cluster) -> None:
        super().begin(cluster)
        # The operator has a client session too. This flag makes the final check of the session count allow for it.
        self._reshaped = True
        self._rebalancer = Rebalancer(self, NODES, [spec.group for spec in cluster.groups])
        self._rebalancer.wanted = pb.Rebalance(drain=NODES[3:] if self._shrinks else ())
        self._rebalancer.start()
        record = cluster.roster.configured

        def configured(group: GroupId, index: int, term: int, configuration: Configuration, committed: int) -> None:
            record(group, index, term, configuration, committed)
            if index and (group, index) not in self._seen:
                self._seen.add((group, index))
                self._changed(group)

        cluster.roster.configured = configured  # type: ignore[method-assign]

    def _changed(self, group: GroupId) -> None:
        # A drain that cannot reach the lost zone moves its voters to the other two. `check` sees the final places.
        is_squeezed = self._shrinks and self.cluster.counts["zones lost"]
        for zone in [self.zone_of(self._lost[0])] if is_squeezed else ZONES:
            if not self.cluster.roster.can_decide([node for node in NODES if self.zone_of(node) != zone]):
                raise Violated(f"after a change of group {group}, a group needs zone {zone}")
        self.cluster.counts["changes of members"] += 1
        self._changes_left -= 1
        if not self._changes_left:
            self.cluster.scheduler.after(self._delay_us, self._fail)

    def _fail(self) -> None:
        for node in self._lost:
            self.cluster.nodes[node].kill("its zone is lost")
        self.cluster.counts["zones lost"] += 1
        self.cluster.scheduler.after(OUTAGE_MS * MS, lambda: self._await_step(self._steps_done(), OUTAGE_MS))

    def _steps_done(self) -> int:
        return sum(course.steps for course in self._courses.values())

    def _await_step(self, before: int, left_ms: int) -> None:
        """Restart the lost zone once every group has a leader and another step is complete."""
        stopped = [spec.group for spec in self.cluster.groups if self.cluster.leader_of(spec.group) is None]
        if not stopped and self._steps_done() > before:
            for node in self._lost:
                self.cluster.nodes[node].start()
            self._outage_over = True
        elif left_ms <= 0:
            raise Violated(f"training stopped without nodes {self._lost}; groups without a leader: {stopped}")
        else:
            self.cluster.scheduler.after(50 * MS, lambda: self._await_step(before, left_ms - 50))

    def is_rebalanced(self) -> bool:
        return self._outage_over and self._rebalancer.settled

    def check(self) -> None:
        super().check()
        if not self.is_rebalanced():
            raise Violated("the rebalance did not finish, or no zone was lost")
        held = [node for spec in self.cluster.groups if spec.group for node in self.cluster.roster.nodes_of(spec.group)]
        expected = [GROUPS] * 3 + [0] * 3 if self._shrinks else [GROUPS // 2] * 6
        if [held.count(node) for node in NODES] != expected:
            raise Violated(f"the data groups are on nodes {held}")

    def close(self) -> None:
        super().close()
        self._rebalancer.close()


class _UntilRebalanced(Cluster):
    def _begin(self) -> None:
        super()._begin()
        load = self.application
        assert isinstance(load, ZoneLoad)
        self._run_until(30_000 * MS, load.is_rebalanced)


def run_zone_seed(seed: int) -> Report:
    """Run one seed. Even seeds grow the cluster, and odd seeds shrink it. Six consecutive seeds cover every zone in
    both directions.
    """
    load = ZoneLoad(seed, shrinks=bool(seed % 2))
    groups = lay_out(NODES if seed % 2 else NODES[:3], GROUPS)
    options = replace(SimulationOptions(), load_ms=0, heal_some=False, events_max=2_000_000)
    profile = Profile(delay_us=(2 * MS, 8 * MS), sync_us=(2 * MS, 12 * MS))
    report = _UntilRebalanced(
        seed=seed, nodes=NODES, groups=groups, application=load, profile=profile, plan=(), options=options
    ).run()
    load.close()
    return report
