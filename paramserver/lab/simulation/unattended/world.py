"""The machines and the network of one run, and the facts about them that no single server knows."""

from __future__ import annotations

from dataclasses import replace

from paramserver.consensus.core.interface import Configuration, GroupId, NodeId, ReplicaId, Role
from paramserver.consensus.simulation.case import Case
from paramserver.consensus.simulation.errors import Violated
from paramserver.lab.simulation.calls import address_of
from paramserver.lab.simulation.server import Process, Server
from paramserver.lab.simulation.unattended.machines import Machine
from paramserver.lab.simulation.unattended.pool import Pool
from paramserver.lab.simulation.unattended.scenario import HEAL_AFTER_S, LEASE_MS, SEGMENT_BYTES, Place
from paramserver.server.catalogue.bootstrap import CATALOGUE_GROUP
from paramserver.server.catalogue.models.footprint import PROCESS_BYTES
from paramserver.server.catalogue.placement.records import Placement
from paramserver.server.config import NodeConfig

DATA_DIRECTORY = "/data"
DNS_NAME = "cluster:7000"


class World(Pool):
    """The first `founders` machines found the cluster. Any later cluster on this network is an *impostor*."""

    def __init__(self, case: Case, founders: int) -> None:
        super().__init__(case)
        self.founders = range(1, founders + 1)
        self._flags = NodeConfig(
            data_dir=DATA_DIRECTORY,
            groups=case.groups,
            protocol=case.options.runtime.protocol,
            heal_after=HEAL_AFTER_S,
            lease_ms=LEASE_MS,
            segment_bytes=SEGMENT_BYTES,
        )
        self._first_directories: dict[NodeId, bytes] = {}
        self._leaders: dict[tuple[GroupId, int], NodeId] = {}

    def add_machine(self, place: Place) -> Machine:
        """Create a stopped machine with the next address."""
        number = len(self.nodes) + 1
        address, flags = address_of(number), replace(self._flags, zone=place.zone, machine=place.machine)
        if place.joins_automatically:
            flags = replace(flags, join_cluster=(DNS_NAME,), listen=address)
        else:
            members = {founder: address_of(founder) for founder in self.founders}
            flags = replace(flags, node=number, members=members, join="" if number in members else address)
        machine = self.nodes[number] = Machine(self, number, flags, memory=(PROCESS_BYTES + 1) * place.is_small)
        self.network.join(machine)
        return machine

    def records(self, name: str) -> list[str]:
        return self.hosts() if name == DNS_NAME else []

    def hosts(self) -> list[str]:
        """Return the hosts of `DNS_NAME`, which are the machines that run."""
        return [address_of(number) for number, machine in self.nodes.items() if machine.running]

    def started(self, machine: Machine, process: Process) -> None:
        super().started(machine, process)
        if isinstance(process, Server) and not process.disk.identity.joined:
            self._first_directories.setdefault(process.config.node, process.disk.identity.uuid)

    def leading(self, server: Server, group: GroupId, term: int) -> None:
        node = server.config.node
        if not self.is_impostor(server) and self._leaders.setdefault((group, term), node) != node:
            raise Violated(f"group {group} has two leaders in term {term}")

    # --- what is really so

    @property
    def terms(self) -> int:
        return len(self._leaders)

    def is_impostor(self, server: Server) -> bool:
        identity = server.disk.identity
        is_founder = identity.activated and not identity.joined
        return is_founder and self._first_directories.get(identity.node) != identity.uuid

    def servers(self) -> dict[Machine, Server]:
        """Return the running servers, except impostors."""
        found = {machine: machine.server for machine in self.nodes.values()}
        return {machine: server for machine, server in found.items() if server and not self.is_impostor(server)}

    def leader(self, group: GroupId) -> Server | None:
        """Return the server that leads the group in the highest term."""
        leading = []
        for server in self.servers().values():
            handle = server.runtime.groups.get(group)
            if handle is not None and (core := handle.status().core) is not None and core.role is Role.LEADER:
                leading.append((core.term, server))
        return max(leading, key=lambda pair: pair[0])[1] if leading else None

    def configuration(self, group: GroupId) -> Configuration | None:
        leader = self.leader(group)
        return None if leader is None else leader.runtime.groups[group].configuration

    def machine_of(self, group: GroupId, replica: ReplicaId) -> Machine | None:
        """Return the machine on which the replica runs."""
        for machine, server in self.servers().items():
            if (handle := server.runtime.groups.get(group)) is not None and handle.replica == replica:
                return machine
        return None

    def placement(self) -> Placement | None:
        """Return the records of the metadata group's leader, once it has applied them."""
        leader = self.leader(CATALOGUE_GROUP)
        return leader.parts.catalogue.placement if leader and leader.parts.catalogue_leader.leads else None
