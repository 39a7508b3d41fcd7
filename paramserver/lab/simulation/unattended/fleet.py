"""Starts the cluster, injects faults into its machines, and waits for what healing must achieve.

Only a `Program` may call the methods that wait.
"""

from __future__ import annotations

import contextlib
from collections.abc import Callable, Collection, Iterator, Sequence
from dataclasses import replace
from functools import partial

from paramserver.admin import founding
from paramserver.admin.requests import RequestRejected
from paramserver.consensus.core.interface import GroupId, NodeId
from paramserver.consensus.simulation.errors import Violated
from paramserver.consensus.simulation.schedule import MS, stream
from paramserver.lab.simulation import replica_counts
from paramserver.lab.simulation.calls import address_of
from paramserver.lab.simulation.line import KEEPALIVE_US
from paramserver.lab.simulation.unattended.clients import SimulatedAdmin, SimulatedClient
from paramserver.lab.simulation.unattended.harm import Harm
from paramserver.lab.simulation.unattended.machines import Machine
from paramserver.lab.simulation.unattended.oracle import Conditions, Oracle
from paramserver.lab.simulation.unattended.programs import Program, sleep, wait_until
from paramserver.lab.simulation.unattended.scenario import HEAL_AFTER_S, Place
from paramserver.lab.simulation.unattended.world import World
from paramserver.server.catalogue.placement.records import Placement
from paramserver.server.observe.health import ClusterHealth, judge
from paramserver.server.observe.node_status import Answer, UnreachableNode, read_node
from paramserver.v1 import paramserver_pb2 as pb

HEALING_S = 10 * HEAL_AFTER_S
"""The limit for the repairs of one fault. A node that returns needs up to one delay before it receives replicas."""
START_SPREAD_US = 300 * MS


class Fleet:
    def __init__(self, world: World, places: Sequence[Place]) -> None:
        self.world = world
        self.random = stream(world.seed, "unattended faults")
        self.conditions = Conditions()
        self.oracle = Oracle(world, self.conditions)
        self.harm = Harm(world, self.conditions)
        self.places = {world.add_machine(place): place for place in places}
        """The machines that belong to the fleet. One that was replaced for good is not listed."""
        self.before_loss: Callable[[Machine], None] = lambda _: None
        self._is_stalling = False
        self._noticed_us: dict[Machine, int] = {}
        """When the clients' keepalives will have noticed that a machine has vanished."""
        self._unheard_until_us = 0
        self.restart_worker: Callable[[], None] = lambda: None
        self._operators = 0

    # --- the start

    def start_cluster(self) -> None:
        world = self.world
        founders = [world.nodes[number] for number in world.founders]
        for machine in founders:
            world.scheduler.after(self.random.randrange(START_SPREAD_US), machine.start)
        if self.places[founders[0]].joins_automatically:
            self._init([address_of(number) for number in world.founders])
        self.wait(lambda: all(one.server and one.server.is_ready for one in founders), "the first start")
        for machine in [machine for machine in self.places if machine not in founders]:
            world.scheduler.after(machine.node * MS, machine.start)
        sleep(0.1)
        for machine, place in self.places.items():
            if machine not in founders and not place.joins_automatically:
                self.request(add=pb.AddNode(node=machine.node, address=address_of(machine.node)))

    def _init(self, addresses: list[str]) -> None:
        """Run `cluster init` twice at once, and once more afterwards. Exactly one cluster must come of it."""
        results: list[founding.Founded] = []

        def init(name: str) -> None:
            results.append(founding.found(SimulatedAdmin(SimulatedClient(self.world, name, addresses), addresses)))

        other = Program(self.world.scheduler, "second init", partial(init, "second init"))
        init("first init")
        self.wait(lambda: other.finished, "the second cluster init")
        init("repeated init")
        if len({one.cluster for one in results}) != 1 or sum(bool(one.members) for one in results) != 1:
            raise Violated(f"three runs of cluster init gave {results}")
        self.world.counts["clusters founded by init"] += 1

    def request(self, **kind: pb.AddNode | pb.DrainNode | pb.MoveReplica | pb.TransferTo | pb.SetReplicas) -> None:
        """Send an operator's request. Raises `RequestRejected`."""
        self._operators += 1
        addresses = self.world.hosts()
        client = SimulatedClient(self.world, f"operator {self._operators}", addresses)
        try:
            SimulatedAdmin(client, addresses).change(pb.ReshapeRequest(**kind))
        finally:
            client.kill()

    def try_request(self, **kind: pb.MoveReplica | pb.TransferTo | pb.SetReplicas) -> bool:
        try:
            self.request(**kind)
        except RequestRejected:
            return False
        return True

    def set_replicas(self, replicas: int) -> bool:
        """Ask for this number of replicas, and return whether the cluster has accepted it."""
        if is_accepted := self.try_request(set_replicas=pb.SetReplicas(replicas=replicas)):
            self.conditions.replicas = replicas
            self.note(replica_counts.change_to(replicas))
        return is_accepted

    # --- choosing victims

    def holders(self) -> list[Machine]:
        """Return the sound machines that have replicas, in random order."""
        protected = self.conditions.in_maintenance.values()
        found = [machine for machine in self.oracle.sound() if machine.handles and machine not in protected]
        return self.random.sample(found, len(found))

    def expendable(self) -> Machine | None:
        """Return a machine with replicas that every group can lose."""
        return next((machine for machine in self.holders() if self.oracle.survives_loss_of([machine])), None)

    def leader(self, group: GroupId) -> Machine:
        self.placement()
        leader = self.world.leader(group)
        return next(machine for machine, server in self.world.servers().items() if server is leader)

    def stopped(self) -> list[Machine]:
        """Return the machines that are down, in the order in which they stopped."""
        return sorted((one for one in self.places if not one.running), key=lambda one: one.stopped_us)

    def number_of(self, machine: Machine) -> NodeId:
        assert machine.server is not None
        return machine.server.config.node

    # --- faults

    def note(self, fault: str, *machines: Machine) -> None:
        self.world.trace.add("fault", f"{fault}: machines {[machine.node for machine in machines]}")
        self.world.faults[fault] += 1
        self.world.counts[fault] += 1

    def stop(self, machine: Machine) -> None:
        """Kill the server, or let its machine vanish without closing its connections."""
        self.before_loss(machine)
        returned = [at_us for one, at_us in self._noticed_us.items() if one.running and one is not machine]
        self._unheard_until_us = max([self._unheard_until_us, *returned])
        if self.random.random() < 0.5:
            self.note("a server is killed", machine)
            machine.kill("a fault")
        else:
            self.note("a machine vanishes", machine)
            self.cut_power(machine)

    def cut_power(self, machine: Machine) -> None:
        machine.cut_power("a fault")
        self._noticed_us[machine] = self.world.scheduler.now_us + KEEPALIVE_US[1]

    def start_empty(self, machine: Machine) -> None:
        self.note("a server starts empty", machine)
        machine.mount()
        machine.start()

    def replace_machine(self, old: Machine) -> Machine:
        """Start a new machine with a new address, in place of a stopped one that never returns."""
        place = replace(self.places.pop(old), joins_automatically=True)
        self.places[new := self.world.add_machine(place)] = place
        self.note("a new machine joins", new)
        new.start()
        return new

    @contextlib.contextmanager
    def cut_off(self, machines: Collection[Machine]) -> Iterator[None]:
        """Cut every link between these machines and the others. Workers still reach both sides."""
        inside = {machine.node for machine in machines}
        links = [(a, b) for a in self.world.nodes for b in self.world.nodes if (a in inside) != (b in inside)]
        self.note("a partition", *machines)
        self.world.network.cut(links)
        yield
        self.world.network.heal(links)

    @contextlib.contextmanager
    def marked(self, group: set[Machine], machines: Collection[Machine]) -> Iterator[None]:
        """List the machines in one of the `Conditions` meanwhile."""
        group.update(machines)
        yield
        group.difference_update(machines)

    @contextlib.contextmanager
    def stalling(self) -> Iterator[None]:
        before, self._is_stalling = self._is_stalling, True
        yield
        self._is_stalling = before

    @property
    def may_stall(self) -> bool:
        """Whether the current faults may stop the job for long.

        A machine that has vanished and returned may succeed a lost leader. The job hears of that only after a keepalive
        has replaced its dead connection to that machine (C7 announced-leaders).
        """
        return self._is_stalling or self.world.scheduler.now_us < self._unheard_until_us

    # --- waiting

    def wait(
        self, condition: Callable[[], object], what: str, within_s: float = HEALING_S, poll_s: float = 0.1
    ) -> None:
        if not wait_until(condition, within_s, poll_s):
            raise Violated(f"{what} took more than {within_s:g} s; {self._situation()}")

    def _situation(self) -> str:
        exits = {machine.node: machine.last_words for machine in self.places if machine.last_words}
        return f"{self.oracle.shortfall() or 'nothing is missing'}; exits: {exits}; health: {self.health().problems}"

    def settle(self, within_s: float = HEALING_S) -> None:
        """Wait until healing has achieved all that it can, and `health` tells the truth about the result."""
        self.wait(lambda: not self.oracle.shortfall() and self._is_reported(), "healing", within_s, poll_s=0.25)
        is_short = any(map(self.oracle.lagging_nodes, self.world.groups))
        self.world.counts["too few servers" if is_short else "redundancy restored"] += 1

    def _is_reported(self) -> bool:
        """Each node that cannot be replaced must be named. Otherwise only a fault that persists may be a problem."""
        problems = self.health().problems
        if lagging := {node for group in self.world.groups for node in self.oracle.lagging_nodes(group)}:
            return all(any(f": node {node} " in one and "healing waits" in one for one in problems) for node in lagging)
        if any(len(self.oracle.healthy_voters(group)) < self.conditions.replicas for group in self.world.groups):
            return any("cannot grow" in problem for problem in problems)
        # Whether a zone or a machine may hold a majority is the oracle's judgment.
        others = [problem for problem in problems if not problem.startswith("the loss of")]
        return not others or bool(self.conditions.failing or self.conditions.doubtful or self.conditions.in_maintenance)

    def health(self) -> ClusterHealth:
        """Return what `paramserver health` would report."""
        request, placement = pb.StatusRequest(brief=True), self.world.placement()
        servers = self.world.servers().values()
        answers: list[Answer] = [read_node(server.parts.admin.status_now(request)) for server in servers]
        silent = (placement.nodes.keys() if placement else set()) - {server.config.node for server in servers}
        return judge([*answers, *(UnreachableNode(f"node {node}", "down", node) for node in sorted(silent))])

    def calm_down(self) -> None:
        """Wait until healing holds no recent fault against a running node."""

        def is_calm() -> bool:
            placement = self.world.placement()
            numbers = [server.config.node for server in self.world.servers().values()]
            return placement is not None and not any(placement.absences.of(number).lagging_ms for number in numbers)

        self.wait(is_calm, "forgetting the earlier faults")
        self.settle()

    def placement(self) -> Placement:
        """Wait until every group has a leader, and return the metadata group's records."""
        self.wait(lambda: self.world.placement() and all(map(self.world.leader, self.world.groups)), "an election")
        placement = self.world.placement()
        assert placement is not None
        return placement

    def changes(self) -> tuple[object, ...]:
        """Return a value that changes whenever healing moves or drops a voter, or admits a data directory."""
        world, placement = self.world, self.placement()
        uuids = {number: node.node_uuid for number, node in placement.nodes.items()}
        return placement.next_move, uuids, [world.configuration(group) for group in world.groups]

    @contextlib.contextmanager
    def changing_nothing(self, why: str) -> Iterator[None]:
        before = self.changes()
        yield
        if self.changes() != before:
            raise Violated(f"healing changed the cluster, although {why}")
