"""Runs the commands and the workers of a story, each as a program beside the later events."""

from __future__ import annotations

import contextlib
import random
from collections.abc import Callable, Iterator
from functools import partial
from pathlib import Path

import numpy as np

import paramserver
from paramserver.admin import founding
from paramserver.admin.requests import AdminError
from paramserver.consensus.core.interface import NodeId
from paramserver.consensus.simulation.errors import Violated
from paramserver.errors import ParameterServerError
from paramserver.lab.simulation import replica_counts
from paramserver.lab.simulation.server import Server
from paramserver.lab.simulation.stories.accidents import Scene
from paramserver.lab.simulation.stories.checks import Checks
from paramserver.lab.simulation.stories.stage import Site, Stage
from paramserver.lab.simulation.unattended.clients import SimulatedAdmin, SimulatedClient
from paramserver.lab.simulation.unattended.machines import Machine
from paramserver.lab.simulation.unattended.programs import Program, sleep
from paramserver.server.catalogue.state import NodeState
from paramserver.server.observe.health import OK
from paramserver.v1 import paramserver_pb2 as pb

TIMEOUT_S = 3.0
INIT_TIMEOUT_S = 6.0
RANKS, BLOCK_ELEMENTS = 32, 1024
ENOUGH_NOTICE_S = 6
NOTICES_S = (0.1, 0.5, 1, 2, 3.5, ENOUGH_NOTICE_S, ENOUGH_NOTICE_S)


class People:
    """`root` is a real directory for the workers' session files."""

    def __init__(self, stage: Stage, checks: Checks, root: Path) -> None:
        self._checks = checks
        self._stage, self._truth, self._root = stage, stage.truth, root
        self.programs: list[Program] = []
        self._clients: list[SimulatedClient] = []
        self._sessions: dict[Site, bytes] = {}
        """The cluster of each site's session file."""
        self._with_session: set[Site] = set()
        self._visits = 0
        self.checked = 0

    def close(self) -> None:
        for program in self.programs:
            program.stop()
        for client in self._clients:
            client.kill()

    def begin(self, name: str, work: Callable[[], object]) -> None:
        def run() -> None:
            work()

        self.programs.append(Program(self._stage.scheduler, name, run))

    @contextlib.contextmanager
    def client(self, site: Site) -> Iterator[SimulatedClient]:
        self._clients.append(
            client := SimulatedClient(self._stage, f"client {len(self._clients)}", [site.address], site.cluster_name)
        )
        client.timeout = TIMEOUT_S
        yield client
        client.kill()

    # --- commands

    def init(self, scene: Scene) -> None:
        if not self._stage.has_members(scene.site):
            self._stage.tell(f"{scene.site.name}: cluster init")
            self.begin("cluster init", partial(self.found, scene.site))

    def found(self, site: Site, timeout_s: float = INIT_TIMEOUT_S) -> str:
        """Run `cluster init`, and return its error."""
        with self.client(site) as client:
            admin = SimulatedAdmin(client, [site.address])
            admin.timeout_s = timeout_s
            try:
                made = founding.found(admin)
            except AdminError as error:
                return error.cause
        self._truth.watch()
        self._stage.counts["clusters founded by init"] += bool(made.members)
        led = [len(one.configurations) for one in self._truth.clusters.values() if one.printed_id == made.cluster]
        if len(self._stage.groups) not in led:
            raise Violated("no false pass: cluster init succeeded, although a group has never had a leader")
        return ""

    def ask(self, site: Site, what: str, servers: list[Server], request: Callable[[NodeId], pb.ReshapeRequest]) -> None:
        """Send a request about each server at once."""

        def send(node: NodeId) -> None:
            with self.client(site) as client, contextlib.suppress(AdminError):
                admin = SimulatedAdmin(client, [site.address])
                admin.timeout_s = TIMEOUT_S
                admin.change(request(node))
                self._stage.counts[f"accepted: {what}"] += 1

        for server in servers:
            self._stage.tell(f"{site.name}: {what} of node {server.config.node}")
            self.begin(what, partial(send, server.config.node))

    def change_replicas(self, scene: Scene) -> None:
        """Switch between three and five replicas."""
        known = [server.parts.groups.replicas for server in _servers(self._stage.running(scene.site))]
        self.begin("replicas", partial(self.set_replicas, scene.site, replica_counts.other(max(known, default=0))))

    def set_replicas(self, site: Site, replicas: int) -> None:
        self._stage.tell(f"{site.name}: cluster replicas {replicas}")
        with self.client(site) as client, contextlib.suppress(AdminError):
            admin = SimulatedAdmin(client, [site.address])
            admin.timeout_s = TIMEOUT_S
            admin.set_replicas(replicas)
            self._stage.counts[replica_counts.change_to(replicas)] += 1

    def drain(self, scene: Scene, machines: list[Machine] | None = None) -> None:
        servers = _servers(scene.victims() if machines is None else machines)
        self.ask(scene.site, "drain", servers, lambda node: pb.ReshapeRequest(drain=pb.DrainNode(node=node)))

    def leave(self, scene: Scene) -> None:
        """Drain machines at once, and take them away with their volumes when their notice ends."""
        machines, notice_s = scene.victims(), scene.random.choice(NOTICES_S)
        lives = [machine.life for machine in machines]
        had_room, upsets = self._has_room_without(scene.site, machines), self._stage.upsets
        self.drain(scene, machines)

        def take_away() -> None:
            sleep(notice_s)
            if had_room and notice_s >= ENOUGH_NOTICE_S and self._stage.upsets == upsets:
                self._stage.counts["machines that left in time"] += len(machines)
                if any(machine.handles for machine in machines):
                    raise Violated("no harm: a machine still has a replica after enough notice")
            for machine, life in zip(machines, lives, strict=True):
                if machine.life == life:
                    self._truth.lose(self._stage.stop(machine))

        self.begin("notice", take_away)

    def _has_room_without(self, site: Site, leaving: list[Machine]) -> bool:
        """Return whether the site is one flawless cluster, of which an active server per replica stays."""
        stage, running = self._stage, self._stage.running(site)
        keys, servers = {self._truth.mounted[machine].cluster for machine in running}, _servers(running)
        is_idle = all(program.finished for program in self.programs) and stage.is_calm()
        if len(keys) != 1 or not all(keys) or not is_idle or not site.resolves or set(site.hosts) != set(running):
            return False
        is_whole = len(servers) == len(running) and all(
            len(one.transport.connected) == len(running) - 1 for one in servers
        )
        staying = [one for one in _servers([one for one in running if one not in leaving]) if _is_active(one)]
        if not is_whole:
            return False
        health = self._checks.health(keys.pop())
        return len(staying) >= health.replicas and health.level == OK

    def maintenance(self, scene: Scene) -> None:
        def request(node: NodeId) -> pb.ReshapeRequest:
            return pb.ReshapeRequest(drain=pb.DrainNode(node=node, leaders_only=True))

        self.ask(scene.site, "maintenance", _servers(scene.victims()[:1]), request)

    def undo(self, scene: Scene) -> None:
        def request(node: NodeId) -> pb.ReshapeRequest:
            return pb.ReshapeRequest(drain=pb.DrainNode(node=node, undo=True))

        servers = [server for server in _servers(self._stage.running(scene.site)) if not _is_active(server)]
        self.ask(scene.site, "undo", scene.some(servers), request)

    def remove(self, scene: Scene) -> None:
        def request(node: NodeId) -> pb.ReshapeRequest:
            return pb.ReshapeRequest(remove=pb.RemoveNode(node=node))

        self.ask(scene.site, "removal", _servers(scene.victims()), request)

    # --- workers

    def work(self, scene: Scene) -> None:
        self.begin("worker", partial(self.visit, scene.site, scene.random))

    def visit(self, site: Site, source: random.Random | None = None) -> str:
        """Start a worker, which checks the ledger and adds one to it. Return its error."""
        has_session = source is not None and source.random() < 0.4 and site not in self._with_session
        self._stage.tell(f"{site.name}: a worker starts" + " with its session file" * has_session)
        self._with_session |= {site} if has_session else set()
        with self.client(site) as client:
            try:
                self._count(client, self._connect(site, client, has_session=has_session))
                problem = ""
            except ParameterServerError as error:
                problem = str(error)
        if site.cluster_name and "different clusters" in problem and self._has_one_cluster(site):
            raise Violated("no confusion: a host of another cluster stops a worker that states its cluster's name")
        self._with_session -= {site} if has_session else set()
        return problem

    def _has_one_cluster(self, site: Site) -> bool:
        """Founders that have just confirmed each other are a cluster too, although it has no id yet."""
        keys = {key for key, cluster in self._truth.clusters.items() if cluster.site == site.name}
        identities = [server.disk.identity for server in _servers(self._stage.running(site))]
        return len(keys) == 1 and not any(one.activated and not one.joined and not one.founding for one in identities)

    def _connect(self, site: Site, client: SimulatedClient, *, has_session: bool) -> bytes:
        """Connect, check that the worker had a reason to choose its cluster, and return that cluster."""
        before = self._reached_by(site)
        client.connect(self._root / f"{site.name}.session" if has_session else None)
        key, steady = client.founding, before.items() & self._reached_by(site).items()
        self._truth.watch()
        if not key or key not in self._truth.clusters:
            raise ParameterServerError("the cluster has no id yet")
        if has_session and site in self._sessions:
            if key != self._sessions[site]:
                raise Violated("no confusion: a worker with a session file has reached another cluster")
            return key
        if has_session:
            self._sessions[site] = key
        if site.cluster_name:
            if self._truth.clusters[key].site != site.name:
                raise Violated("no confusion: a worker with a cluster name has reached another cluster")
            steady = {(server, cluster) for server, cluster in steady if server.disk.identity.name == site.cluster_name}
        own = sum(cluster == key for _, cluster in steady)
        # A server that waits to be admitted already responds for the cluster that it has joined.
        identities = [server.disk.identity for server in _servers(site.hosts)]
        waiting = sum(one.joined and not one.activated and one.founding == key for one in identities)
        if own < len(steady) and 2 * (own + waiting) <= len(site.hosts):
            raise Violated("no confusion: a worker's name leads to two clusters, and it got no error")
        return key

    def _reached_by(self, site: Site) -> dict[Server, bytes]:
        """Return the cluster of each server that responds under the site's name."""
        servers = _servers([machine for machine in site.hosts if site.resolves and not machine.paused])
        identities = {server: server.disk.identity for server in servers}
        return {server: one.founding for server, one in identities.items() if one.activated and one.founding}

    def _count(self, client: SimulatedClient, key: bytes) -> None:
        cluster, size = self._truth.clusters[key], BLOCK_ELEMENTS * (len(self._stage.groups) - 1)
        initial, least = {"pushes": np.zeros(size, np.float32)}, cluster.acknowledged
        self._visits += 1
        ledger = client.model(
            "ledger",
            initial,
            optimizer=paramserver.sgd(1.0),
            mode=paramserver.asp(),
            ranks=RANKS,
            rank=self._visits % RANKS,
            initial=initial,
            block_bytes=4 * BLOCK_ELEMENTS,
        )
        cluster.attempted += 1
        pushes = ledger.push_pull({"pushes": -np.ones(size, np.float32)}).result()["pushes"]
        self._truth.watch()
        if not least < pushes.min() <= pushes.max() <= cluster.attempted:
            raise Violated(f"no loss: the ledger shows {pushes.min():g} pushes after {least + 1} were acknowledged")
        cluster.acknowledged += 1
        self.checked += 1


def _servers(machines: list[Machine]) -> list[Server]:
    return [machine.server for machine in machines if machine.server is not None]


def _is_active(server: Server) -> bool:
    record = server.parts.groups.nodes.get(server.config.node)
    return record is None or record.state is NodeState.ACTIVE
