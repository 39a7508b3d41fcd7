"""A simulated node restarts with an empty disk (I1 replica-identity, I2 node-identity).

Its old replicas must never run again. The administrator replaces them, and no acknowledged command is lost.
"""

import pytest

from paramserver.consensus.runtime import NodeRuntime
from paramserver.consensus.simulation.bare_node import BareNode
from paramserver.consensus.simulation.cluster import Cluster
from paramserver.consensus.simulation.faults import Fault, FaultKind
from paramserver.consensus.simulation.node import SimulatedNode
from paramserver.consensus.simulation.report import Report
from paramserver.consensus.simulation.roster import GroupSpec
from paramserver.consensus.simulation.run import run_seed
from paramserver.consensus.storage.interface import Recovery
from paramserver.server.membership import states
from tests.simulation.seeds import find_failure, new_seeds, run_until
from tests.simulation.wiping import ScriptedLoad


def run(seed: int) -> Report:
    wipes = [Fault(at_ms=at_ms, kind=FaultKind.WIPE, nodes=(1 + at_ms // 900 % 3,), for_ms=50) for at_ms in (900, 3600)]
    kills = [Fault(at_ms=at_ms, kind=FaultKind.KILL, leader_of=1, for_ms=400) for at_ms in (940, 3640)]
    return run_seed(seed, plan=[*wipes, *kills], size=(4, 1, 3))


def test_a_wiped_node_never_runs_its_old_replicas(monkeypatch: pytest.MonkeyPatch) -> None:
    """Disks are wiped just before the leader is killed. A wiped node restarts without any of its old replica IDs."""
    restarted: list[int] = []
    running = Cluster.running

    def observe(self: Cluster, node: SimulatedNode) -> None:
        running(self, node)
        if node.wipes:
            old = {spec.replica_on(node.node) for spec in self.groups}
            restarted.append(node.node)
            assert not {handle.replica for handle in node.handles.values()} & old

    monkeypatch.setattr(Cluster, "running", observe)
    run_until(run, "wiped disk", times=4)
    assert restarted


@pytest.mark.parametrize("seed", new_seeds("wipes"))
def test_a_new_seed_passes(seed: int) -> None:
    run(seed).raise_if_failed()


def test_simulation_fails_if_wiped_node_reuses_replica_id(monkeypatch: pytest.MonkeyPatch) -> None:
    """Wiped nodes are patched to run their old replicas."""
    add = BareNode._add_group

    def under_its_old_identity(self: BareNode, runtime: NodeRuntime, recovery: Recovery, spec: GroupSpec) -> None:
        wipes, self.wipes = self.wipes, 0
        add(self, runtime, recovery, spec)
        self.wipes = wipes

    monkeypatch.setattr(BareNode, "_add_group", under_its_old_identity)
    find_failure(run)


class WipedServer(ScriptedLoad):
    """A complete server returns with its flags and an empty disk, and no operator replaces it."""

    def __init__(self) -> None:
        super().__init__(0, nodes=3, founders=3, groups=1)

    async def script(self) -> None:
        self.wipe(1)
        await self.until(lambda: self._servers[1].parts.waiting, "the wiped server's decision to join")
        await self.train()
        assert not self.cluster.nodes[1].handles


def test_a_wiped_server_waits_to_be_admitted() -> None:
    WipedServer().run().raise_if_failed()


def test_simulation_fails_if_start_up_lets_a_wiped_server_run_its_old_replicas(monkeypatch: pytest.MonkeyPatch) -> None:
    """The start-up is patched to treat the empty directory as admitted."""
    load, stored_state = WipedServer(), states.stored_state

    def admitted_at_once(**identity: bool) -> states.State:
        return states.State.ADMITTED if load.cluster.nodes[1].wipes else stored_state(**identity)

    monkeypatch.setattr(states, "stored_state", admitted_at_once)
    assert "came back in term 0" in load.run().failure
