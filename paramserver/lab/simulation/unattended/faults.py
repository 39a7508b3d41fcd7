"""Kills, wipes and returns servers, and waits for the cluster to restore its redundancy without an operator.

No fault takes a group's majority. A fault may come during the previous repair. However, two servers never die within
one repair, because healing treats that as a partition.
"""

from __future__ import annotations

from collections.abc import Callable

from paramserver.consensus.core.interface import NodeId
from paramserver.consensus.simulation.errors import Violated
from paramserver.consensus.simulation.schedule import stream
from paramserver.lab.simulation.unattended.programs import sleep, wait_until
from paramserver.lab.simulation.unattended.redundancy import Redundancy
from paramserver.lab.simulation.unattended.scenario import HEAL_AFTER_S
from paramserver.lab.simulation.unattended.servers import WipeableLoad
from paramserver.server.catalogue.bootstrap import DATA_REPLICAS

DIES, IS_WIPED = "a server dies", "a server is wiped"
RETURNS, RETURNS_EMPTY = "a server returns", "a server returns empty"
FAULT_KINDS = (DIES, IS_WIPED, RETURNS, RETURNS_EMPTY)
DURING_REPAIR = " during a repair"
TARGET_LOST = {DIES: "a repair's target dies", IS_WIPED: "a repair's target is wiped"}
HEALING_S = 30 * HEAL_AFTER_S
"""The limit for one repair. The delay of a node's repeated repair grows to eight times `HEAL_AFTER_S`."""
INTERRUPTED_SHARE = 0.4


class Faults:
    """`before_loss(node)` is called just before a server is killed or wiped."""

    def __init__(self, load: WipeableLoad, redundancy: Redundancy, before_loss: Callable[[NodeId], None]) -> None:
        self._load, self._cluster, self._redundancy = load, load.cluster, redundancy
        self._before_loss = before_loss
        self._random = stream(load.cluster.seed, "unattended faults")
        self._dead: list[NodeId] = []
        self._unrepaired_deaths: set[NodeId] = set()

    def run(self, count: int) -> None:
        for _ in range(count):
            sleep(self._random.uniform(0, 0.3))
            self._inject(*self._draw(during_repair=False))
            while self._random.random() < INTERRUPTED_SHARE and self._await_repair():
                self._inject(*self._draw(during_repair=True), during_repair=True)
            self._await_redundancy()
        if self._is_short():
            self._inject(self._random.choice((RETURNS, RETURNS_EMPTY)), self._random.choice(self._dead))
            self._await_redundancy()

    def return_all(self) -> None:
        """Start the dead servers, which must delete the replicas that have moved away."""
        for node in self._dead[:]:
            self._inject(RETURNS, node)
        self._await(lambda: self._redundancy.is_full() and not self._redundancy.strays(), "the return of all servers")

    def _is_short(self) -> bool:
        return len(self._redundancy.running) < DATA_REPLICAS

    def _draw(self, *, during_repair: bool) -> tuple[str, NodeId]:
        """Return a possible fault, preferably of a repair's target. The kind is empty if there is none."""
        hosts, redundancy = self._cluster.nodes, self._redundancy
        victims = [node for node in redundancy.running if hosts[node].handles]
        if during_repair or self._is_short():
            victims = [node for node in victims if redundancy.survives_loss_of(node)]
        victims += 3 * [node for node in victims if node in self._targets()]
        nodes = {DIES: [] if self._unrepaired_deaths else victims, IS_WIPED: victims}
        nodes |= {RETURNS: self._dead, RETURNS_EMPTY: self._dead}
        if not (possible := [kind for kind in (DIES, *FAULT_KINDS) if nodes[kind]]):
            return "", 0
        kind = self._random.choice(possible)
        return kind, self._random.choice(nodes[kind])

    def _targets(self) -> set[NodeId]:
        return {move.to_node for move in self._load.placement.moves.values()}

    def _inject(self, kind: str, node: NodeId, *, during_repair: bool = False) -> None:
        if not kind:
            return
        cluster, host = self._cluster, self._cluster.nodes[node]
        cluster.trace.add("fault", f"{kind}: node {node}")
        cluster.faults[kind] += 1
        cluster.counts[kind + DURING_REPAIR * during_repair] += 1
        if kind in TARGET_LOST and node in self._targets():
            cluster.counts[TARGET_LOST[kind]] += 1
        if node in self._dead:
            self._dead.remove(node)
            self._unrepaired_deaths.discard(node)
        else:
            self._before_loss(node)
        self._redundancy.note_change(node)
        if kind == DIES:
            self._dead.append(node)
            self._unrepaired_deaths.add(node)
            host.kill("a fault")
        elif kind == RETURNS:
            host.start()
        else:
            self._load.wipe(node)

    def _await_repair(self) -> bool:
        """Wait for a random moment of a repair. Return False if none is needed or possible."""
        if self._is_short():
            return False
        self._await(lambda: self._targets() or self._redundancy.is_full(), "the start of a repair", poll_s=0.02)
        sleep(self._random.uniform(0, 0.15))
        return bool(self._targets())

    def _await_redundancy(self) -> None:
        if self._is_short():
            self._await(self._load.reported, "reporting why healing waits")
            self._cluster.counts["too few servers"] += 1
            return
        self._await(self._redundancy.is_full, "restoring full redundancy")
        self._unrepaired_deaths.clear()
        self._cluster.counts["redundancy restored"] += 1

    def _await(self, condition: Callable[[], object], what: str, poll_s: float = 0.1) -> None:
        if not wait_until(condition, HEALING_S, poll_s):
            load = self._load
            voters = {spec.group: load.live_voters(spec.group) for spec in load.groups}
            raise Violated(
                f"{what} took more than {HEALING_S:g} s; dead nodes: {self._dead}; running voters: {voters}; "
                f"strays: {self._redundancy.strays()}; the leader reports: {load.reported()!r}"
            )
