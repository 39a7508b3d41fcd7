"""Gathers the findings of a server that has a number, and carries out what `states.decide` makes of them."""

from __future__ import annotations

import asyncio
import contextlib
import logging
from collections.abc import Callable, Set
from typing import NoReturn, Protocol

from paramserver.consensus.core.interface import NodeId
from paramserver.consensus.storage.errors import StorageFailed
from paramserver.consensus.transport.grpc.introduction import Introductions, Objection
from paramserver.server.assembly import Assembly
from paramserver.server.catalogue.placement.absences import REBUILD_AFTER_S
from paramserver.server.catalogue.placement.facts import Founding
from paramserver.server.config import NodeConfig
from paramserver.server.disk import Disk
from paramserver.server.growth import met_existing_cluster
from paramserver.server.hosting import Peers
from paramserver.server.membership import states
from paramserver.server.membership.set_aside import Excluded
from paramserver.server.membership.standing import Standing
from paramserver.server.membership.states import Action, Findings, Handshakes, Record, Rival, State
from paramserver.server.start_errors import CannotStart

log = logging.getLogger("paramserver")

CONNECT_CHECK_S = 0.005
CONNECT_S = 0.5
"""How long a starting node waits for connections to its peers before it continues without them."""
STARTING_CHECK_S, SERVING_CHECK_S = 0.05, 0.5
REMIND_S = {State.FOUNDING: 1.0, State.WAITING: 10.0}
"""The intervals at which a node logs what it is waiting for."""
FOUNDING_S = 20.0
"""How long a founder of `cluster init` waits for a first leader. That usually takes two seconds."""


class Transport(Peers, Protocol):
    """The part of `NodeTransport` that decides which nodes are connected."""

    introductions: Introductions

    @property
    def connected(self) -> Set[NodeId]: ...

    def start(self) -> None: ...


class Startup:
    def __init__(
        self, config: NodeConfig, disk: Disk, parts: Assembly, transport: Transport, standing: Standing
    ) -> None:
        self._config = config
        self._identity = disk.identity
        self._parts = parts
        self._transport = transport
        self._introductions = transport.introductions
        self._standing = standing
        self._progress: State | None = None
        """The state that this process has reached beyond the stored one."""
        self._recovered: dict[int, int] | None = None
        """The last log index of each replica when it started."""
        self._began_s: float | None = None
        self._remind_s: dict[State, float] = {}

    @property
    def state(self) -> State:
        identity, is_admitted = self._identity, self._parts.hosting.admitted.is_set()
        return self._progress or states.stored_state(
            outdated=bool(identity.outdated),
            activated=identity.activated and (is_admitted or not identity.joined),
            joined=identity.joined,
        )

    async def check_directory(self) -> None:
        """Raise `CannotStart` or `Excluded` if the directory alone shows that the server must not take part."""
        await self._stop_for(states.decide(self.state, found := self._findings()), found)

    async def run(self, *, begin: Callable[[], None], ready: Callable[[], None]) -> NoReturn:
        """Call `begin` when the replicas may start, and then `ready`. Raise `CannotStart` or `Excluded` to stop."""
        self._began_s = asyncio.get_running_loop().time()
        self._remind_s = {State.FOUNDING: self._began_s + REMIND_S[State.FOUNDING]}
        consulting = asyncio.create_task(self._standing.run(), name="standing")
        if self.state is State.FOUNDING:
            self._transport.start()
        try:
            while True:
                if consulting.done():
                    consulting.result()
                self._introductions.changed.clear()
                action = states.decide(self.state, found := self._findings())
                await self._stop_for(action, found)
                await self._proceed(action, begin, ready)
        finally:
            consulting.cancel()

    # --- findings

    def _findings(self) -> Findings:
        rival = self._standing.rival
        return Findings(
            handshakes=self._handshakes(),
            record=self._standing.record,
            rival=rival,
            is_unused_founder=rival is Rival.IN_USE and self._is_unused_founder(),
            is_stranded=self._is_stranded(),
            is_replaceable_ruin=bool(self._standing.leader) and self._standing.is_ruined,
        )

    def _handshakes(self) -> Handshakes:
        introductions = self._introductions
        objections = introductions.objections
        if Objection.OUTDATED in objections.values():
            return Handshakes.OUTDATED
        if objections.get(self._standing.leader) is Objection.INCOMPATIBLE:
            return Handshakes.INCOMPATIBLE
        is_accepted = bool(introductions.confirmed) or self._parts.catalogue_leader.leads
        if introductions.refusals and not (self._identity.activated and is_accepted):
            has_predecessor = Objection.OTHER_DIRECTORY in objections.values()
            if has_predecessor and not met_existing_cluster(self._config, introductions.reasons()):
                return Handshakes.HAS_PREDECESSOR
            return Handshakes.REJECTED
        if not introductions.missing():
            return Handshakes.ALL_ACCEPTED
        return Handshakes.ACCEPTED if is_accepted or self._peers() <= introductions.attempted else Handshakes.PENDING

    def _peers(self) -> set[NodeId]:
        return self._parts.groups.addresses.keys() - {self._config.node}

    def _last_indexes(self) -> dict[int, int] | None:
        """Return the end of each replica's log, or None if a replica cannot run."""
        cores = {group: hosted.handle.status().core for group, hosted in self._parts.groups.hosted.items()}
        return None if None in cores.values() else {group: core.last_index for group, core in cores.items() if core}

    def _is_unused_founder(self) -> bool:
        """A replica shows its models only once it has applied what it found on disk, and has loaded any snapshot."""
        if self._identity.joined or self._recovered is None or self._standing.has_models:
            return False
        cores = {group: hosted.handle.status().core for group, hosted in self._parts.groups.hosted.items()}
        return all(
            core is not None and not core.snapshot_index and core.applied_index >= self._recovered.get(group, 0)
            for group, core in cores.items()
        )

    def _is_stranded(self) -> bool:
        config, now_s = self._config, asyncio.get_running_loop().time()
        if not config.join_cluster or self._identity.joined or self._parts.groups.directory or self._began_s is None:
            return False
        is_overdue = now_s - self._began_s > FOUNDING_S * config.patience
        return is_overdue and (ends := self._last_indexes()) is not None and not any(ends.values())

    # --- actions

    async def _proceed(self, action: Action, begin: Callable[[], None], ready: Callable[[], None]) -> None:
        match action:
            case Action.FOUND:
                await self._introductions.introduced()
            case Action.JOIN:
                log.error("%s", self._introductions.reasons())
                await asyncio.to_thread(self._identity.join)
            case Action.CONNECT:
                if State.WAITING in self._remind_s:
                    log.info("admitted to the cluster")
                await self._connect()
                self._progress = State.CONNECTED
            case Action.START:
                begin()
                self._progress, self._recovered = State.STARTED, self._last_indexes()
            case Action.ANNOUNCE:
                ready()
                self._progress = State.SERVING
            case _:
                self._remind()
                with contextlib.suppress(TimeoutError):
                    async with asyncio.timeout(SERVING_CHECK_S if self.state is State.SERVING else STARTING_CHECK_S):
                        await self._introductions.changed.wait()

    async def _connect(self) -> None:
        """Wait briefly for connections to the peers.

        Without this wait, the node could start its first election before it can reach any peer. That election would
        fail, and the next attempt would be delayed. The group's preferred leader could then lose to another node.
        """
        self._transport.start()
        for _ in range(round(CONNECT_S / CONNECT_CHECK_S)):
            if self._peers() <= self._transport.connected:
                return
            await asyncio.sleep(CONNECT_CHECK_S)

    def _remind(self) -> None:
        state, now_s = self.state, asyncio.get_running_loop().time()
        if state not in REMIND_S or now_s < self._remind_s.get(state, 0):
            return
        self._remind_s[state] = now_s + REMIND_S[state]
        if state is State.WAITING:
            log.warning("waiting to be admitted to the cluster; %s", self._how_to_admit())
        else:
            addresses = self._parts.groups.addresses
            names = ", ".join(f"node {node} ({addresses.get(node)})" for node in self._introductions.missing())
            log.info("new data directory: all members must be up for the first start; waiting for %s", names)

    def _how_to_admit(self) -> str:
        config = self._config
        if config.join_cluster:
            return "that usually takes a moment, or else paramserver status reports the cause"
        if config.heal_after and not config.join:
            delay_s = min(REBUILD_AFTER_S, config.heal_after)
            return f"healing rebuilds this node after {delay_s:g} s, or paramserver status reports why it waits"
        what = f"replace {config.node}" if config.node in config.members else "add"
        others = ",".join(address for node, address in sorted(config.members.items()) if node != config.node)
        return f"run: paramserver node {what} {config.node}={config.address} --servers {others}"

    async def _stop_for(self, action: Action, found: Findings) -> None:
        """Raise the error that ends this run of the server, if the action is one of those."""
        if action is Action.RETIRE:
            cause = self._identity.outdated or self._introductions.reasons()
            with contextlib.suppress(StorageFailed):  # The witness would recognize the directory again.
                await asyncio.to_thread(self._identity.retire, cause)
            raise CannotStart(cause)
        if action is Action.SET_ASIDE:
            raise self._exclusion(found)
        if action is Action.EXIT:
            raise CannotStart(self._why_exit(found))

    def _exclusion(self, found: Findings) -> Excluded:
        identity = self._identity
        if found.record is Record.SUPERSEDED:
            return Excluded(self._standing.why_superseded, Founding(identity.founding, identity.founded_ms))
        if found.is_replaceable_ruin:
            cause = "the log is too corrupt to run any replica, so this server rejoins as an empty one and is rebuilt"
            return Excluded(cause, Founding(identity.founding, identity.founded_ms))
        if found.is_stranded:
            return Excluded("the cluster never got a leader, so this server waits for cluster init again", Founding())
        theirs = self._standing.rival_in_use
        return Excluded(
            f"this server's cluster, {identity.founding[:6].hex()}, has no model, and was founded while a cluster with "
            f"the same --members, {theirs.id[:6].hex()}, was still running; this server rejoins that cluster",
            theirs,
        )

    def _why_exit(self, found: Findings) -> str:
        config = self._config
        if found.rival is Rival.EVERYWHERE:
            return (
                f"the cluster was recreated: every other member of node {config.node} now belongs to another cluster, "
                "so this data directory is from the old one; move it away and restart the node, which then prints how "
                "to admit it"
            )
        if found.handshakes is Handshakes.INCOMPATIBLE:
            return self._introductions.refusals[self._standing.leader]
        if found.record is not Record.REMOVED:
            return self._introductions.reasons()
        add = f"--join {config.address}, then run: paramserver node add {config.node}={config.address} --servers ..."
        return (
            f"node {config.node} was removed from the cluster, and its data directory {self._identity.uuid.hex()} is "
            f"permanently excluded; to bring the node back, start it with an empty directory and "
            f"{'the same flags' if config.join_cluster else add}"
        )
