"""Simulates clients that compete for locks and meet at a barrier while faults are injected.

A *claim* is one client's request for a lock, whether it is waiting or granted. The clients are killed and paused at
random. The checks are:

* Two clients never believe that they hold the same lock (L1 one-holder).
* The servers never end a claim while its holder still relies on it (L2 holder-knows-first).
* Locks are granted in queue order, with increasing fencing tokens (L3 rising-tokens).
* No client leaves a barrier before all ranks have reached it (L4 live-parties).
"""

from __future__ import annotations

import asyncio
import math
from collections import defaultdict
from functools import partial

from paramserver.consensus.core.interface import Entry, GroupId, NodeId
from paramserver.consensus.runtime.interface import StateMachine
from paramserver.consensus.simulation.case import Case
from paramserver.consensus.simulation.cluster import Cluster
from paramserver.consensus.simulation.errors import Violated
from paramserver.consensus.simulation.profile import between
from paramserver.consensus.simulation.report import Report
from paramserver.consensus.simulation.schedule import MS
from paramserver.errors import DeadlineExceeded, FailedPrecondition
from paramserver.lab.simulation.process import SimulatedProcess
from paramserver.lab.simulation.system import SystemLoad, run_load
from paramserver.server.catalogue.bootstrap import CATALOGUE_GROUP
from paramserver.server.catalogue.locks.records import Locks
from paramserver.server.catalogue.machine import CatalogueMachine
from paramserver.server.catalogue.sessions import CommandResult
from paramserver.wire.locks import PARTY_BYTES
from paramserver.worker.cluster.locks import Claim, Party
from paramserver.worker.publish.connection import PublishingContext

NAMES = ("a", "a", "a", "b")
CONTENDERS, PARTIES = 4, 3
LEASES_MS = (200, 400, 1000)
HOLD_MS = ((1, 30), (1, 30), (100, 900))
PATIENCE_S = (0.01, 0.3, 5.0, 5.0)
PAUSE_MS = (100, 800)
GRANTS_AFTER = 2
"""After the faults end, each contender acquires a lock this many times, and the ranks pass the barrier this many more
times.
"""


class LocksLoad(SystemLoad):
    def __init__(self, *, seed: int, load_ms: int) -> None:
        super().__init__(seed=seed, load_ms=load_ms)
        self._visited = False
        self._clients: list[_Contender | _Rank] = []
        self._states: dict[int, Locks] = {}
        """The lock state after each log index, taken from the first replica that applied the entry."""
        self._newest = Locks()
        self._granted: dict[str, list[Claim]] = defaultdict(list)
        self.arrived = [-1] * PARTIES
        """The highest step at which each rank has called the barrier."""
        self.last_step: int | None = None

    def begin(self, cluster: Cluster) -> None:
        super().begin(cluster)
        self._clients += [_Contender(self, f"contender {number}") for number in range(CONTENDERS)]
        self._clients += [_Rank(self, rank) for rank in range(PARTIES)]
        for client in self._clients:
            cluster.scheduler.after(100 * MS, client.start)

    def watch_machine(self, node: NodeId, group: GroupId, machine: StateMachine) -> None:
        super().watch_machine(node, group, machine)
        if isinstance(machine, CatalogueMachine):

            def checked_apply(entry: Entry) -> CommandResult:
                answer = CatalogueMachine.apply(machine, entry)
                self._applied(node, entry.index, machine.locks)
                return answer

            machine.apply = checked_apply  # type: ignore[method-assign]

    def _applied(self, node: NodeId, index: int, locks: Locks) -> None:
        if index in self._states:
            if self._states[index] != locks:
                raise Violated(f"node {node}: the lock state differs between replicas after entry {index}")
            return
        self._states[index] = self._newest = locks
        for name, claims in self._granted.items():
            if claims and claims[-1].remaining_s() and locks.claim(name, claims[-1].token) is None:
                raise Violated(f"token {claims[-1].token} of lock {name} has ended, but its holder relies on it")

    def granted(self, client: str, name: str, claim: Claim) -> None:
        self.cluster.trace.add(client, f"holds lock {name} with token {claim.token}")
        earlier, first = self._granted[name], self._newest.holder(name)
        if any(one.remaining_s() for one in earlier):
            raise Violated(f"{client} holds lock {name} while another client does")
        if earlier and earlier[-1].token >= claim.token:
            raise Violated(f"the token of lock {name} went from {earlier[-1].token} to {claim.token}")
        if first is None or claim.token != first.token:
            raise Violated(f"{client} holds lock {name} with token {claim.token}, which is not first in the queue")
        if claim.token != min(one.token for one in self._newest.queues[name]):
            raise Violated(f"{client} holds lock {name} before an earlier waiter")
        earlier.append(claim)
        self.cluster.counts["locks granted"] += 1

    def kill_leader(self, for_ms: int) -> None:
        """Kill the leader of the metadata group, and restart it after `for_ms`."""
        cluster, leader = self.cluster, self.cluster.leader_of(CATALOGUE_GROUP)
        if leader is not None and cluster.nodes[leader].running and not self._healed:
            cluster.counts["leaders killed under a holder"] += 1
            cluster.nodes[leader].kill("killed while a lock is held")
            cluster.scheduler.after(for_ms * MS, lambda: None if self._healed else cluster.nodes[leader].start())

    def heal(self) -> None:
        super().heal()
        self.last_step = max(self.arrived) + GRANTS_AFTER

    def done(self) -> bool:
        return super().done() and not self._unfinished()

    def waits_for(self) -> str:
        return super().waits_for() or ", ".join(self._unfinished())

    def _unfinished(self) -> list[str]:
        if self._some_away:
            return []
        if self.cluster.leader_of(CATALOGUE_GROUP) is None:
            return ["a leader of group 0"]
        claims = [f"token {claim.token} to end" for claim in self._newest.claims()]
        return [client.name for client in self._clients if not client.finished] + claims

    def _check_catalogue(self, node: NodeId, machine: CatalogueMachine) -> None:
        """Skip the final check, because `_applied` compares the replicas after each entry."""

    def close(self) -> None:
        super().close()
        for client in self._clients:
            client.close()


class _Contender(SimulatedProcess[LocksLoad]):
    finished = False

    async def work(self, to: PublishingContext) -> None:
        load, grants = self.load, 0
        while grants < GRANTS_AFTER:
            await self.pause((1, 60))
            name = self.random.choice(NAMES)
            lease_ms, chance = self.random.choice(LEASES_MS), self.random.random()
            claim = Claim(to.catalogue, name, lease_ms, patience_s=0 if chance < 0.1 else math.inf)
            self._sometimes_stand_still(0.05)
            try:
                async with asyncio.timeout(self.random.choice(PATIENCE_S)):
                    await claim.granted()
            # FailedPrecondition means that the lease renewals were too slow.
            except TimeoutError, DeadlineExceeded, FailedPrecondition:
                load.cluster.counts["waits given up"] += 1
            else:
                # This process may have been paused since the grant, so its lease may already have expired.
                if claim.remaining_s():
                    load.granted(self.name, name, claim)
                self._sometimes_stand_still(0.25)
                if load.last_step is None and claim.lease_s >= 1 and self.random.random() < 0.3:
                    # Kill the leader and pause this holder. The next leader then hears nothing from the holder, but
                    # must still honor the holder's lease.
                    load.cluster.scheduler.after(0, partial(load.kill_leader, between(self.random, (20, 300))))
                    self.stand_still(700)
                await self.pause(self.random.choice(HOLD_MS))
                load.cluster.counts["locks lost"] += not claim.remaining_s()
                grants += load.last_step is not None
            await claim.release()
        self.finished = True
        await asyncio.Event().wait()

    def _sometimes_stand_still(self, probability: float) -> None:
        if self.load.last_step is None and self.random.random() < probability:
            self.stand_still(between(self.random, PAUSE_MS))


class _Rank(SimulatedProcess[LocksLoad]):
    """A barrier participant. After a restart, it resumes at its last step or an earlier one.

    Rank 0 is slow, so the other ranks spend most of their time waiting at the barrier, and are usually killed there.
    """

    finished = False

    def __init__(self, load: LocksLoad, rank: int) -> None:
        super().__init__(load, f"party {rank}")
        self._rank = rank

    async def work(self, to: PublishingContext) -> None:
        load = self.load
        step = max(0, load.arrived[self._rank] - self.random.choice((0, 0, 1, 2)))
        while load.last_step is None or step <= load.last_step:
            await self.pause((1, 50) if self._rank else (1, 1500))
            load.arrived[self._rank] = max(load.arrived[self._rank], step)
            party = Party(to.catalogue, "a", parties=PARTIES, step=step, party=self.random.randbytes(PARTY_BYTES))
            took_part = await party.wait()
            if min(load.arrived) < step:
                raise Violated(f"{self.name} passed step {step} of the barrier, but the ranks are at {load.arrived}")
            load.cluster.counts["barriers passed" if took_part else "barriers repeated"] += 1
            step += 1
        self.finished = True
        await asyncio.Event().wait()


def run_locks_case(case: Case) -> Report:
    """Run the locks workload. The same case always gives the same report and trace hash."""
    return run_load(case, LocksLoad(seed=case.seed, load_ms=case.options.load_ms))
