"""Scripts of situations in which the simulator once reported a violation although the servers were right."""

import asyncio
from dataclasses import replace

from paramserver.consensus.simulation.profile import Profile
from paramserver.consensus.simulation.schedule import MS
from paramserver.lab.simulation.line import KEEPALIVE_US
from paramserver.lab.simulation.operator import SimulatedOperator
from paramserver.lab.simulation.system import SystemLoad, draw_reshaped_case, run_load
from paramserver.lab.simulation.unattended import oracle
from paramserver.lab.simulation.unattended.load import ProgramLoad
from paramserver.lab.simulation.unattended.programs import sleep, wait_until
from paramserver.lab.simulation.unattended.scenario import draw_unattended_case
from paramserver.server import disk
from paramserver.v1 import paramserver_pb2 as pb
from tests.simulation.scripted_faults import in_zones, servers
from tests.simulation.seeds import find_failure

SPARE = 4
FEW_SEEDS = range(5)


def check_waiver(run, waiver, without_it, message, monkeypatch):
    """Find a run that fails with `message` if the simulator lacks the `waiver`. That run must otherwise pass."""
    with monkeypatch.context() as patch:
        patch.setattr(*waiver, without_it)
        failed = find_failure(run, message, seeds=FEW_SEEDS)
    run(failed.seed).raise_if_failed()


def test_a_move_may_wait_for_a_node_with_a_corrupt_disk(monkeypatch):
    """The spare node is to replace node 1, but it rejects new replicas."""
    open_log = disk.open_log

    def corrupt_on_the_spare(filesystem, directory, identity, *arguments, **options):
        wal, recovery = open_log(filesystem, directory, identity, *arguments, **options)
        return wal, replace(recovery, damage="a segment is corrupt") if identity.node == SPARE else recovery

    async def replace_node(operator):
        await operator.admit_nodes()
        await asyncio.sleep(0.5)
        await operator._ask("replace", pb.ReshapeRequest(replace=pb.ReplaceNode(node=1, by=SPARE)))

    def run(seed):
        case = replace(draw_reshaped_case(seed, nodes=SPARE), plan=(), profile=Profile())
        case = replace(case, options=replace(case.options, load_ms=2000, heal_ms_max=2000, heal_some=False))
        return run_load(case, SystemLoad(seed=seed, load_ms=2000, reshaped=True), spare=True)

    monkeypatch.setattr(disk, "open_log", corrupt_on_the_spare)
    monkeypatch.setattr(SimulatedOperator, "_run", replace_node)
    check_waiver(run, (SystemLoad, "_is_kept_out"), lambda *_: False, f"to node {SPARE}", monkeypatch)


def test_a_move_that_only_reduces_crowding_precedes_the_rest(monkeypatch):
    """The spare takes a voter of the metadata group from the fuller zone, which still keeps a majority."""

    class TwoZones(ProgramLoad):
        def main(self):
            wait_until(lambda: not self.fleet.oracle.shortfall(), 60)
            zones = sorted(machine.config.zone for machine in self.fleet.oracle.healthy_voters(0))
            assert zones == list("aabbb"), "healing is not at rest"

    def run(seed):
        return TwoZones(draw_unattended_case(seed, nodes=6), in_zones("abbbba"), founders=5).run()

    check_waiver(run, (oracle, "crowding_of"), lambda _: (), "healing is not at rest", monkeypatch)


def test_a_step_may_await_a_keepalive_if_the_new_leader_has_just_vanished():
    class TwoQuickLosses(ProgramLoad):
        def main(self):
            fleet, (first, second, _) = self.fleet, self.world.servers()
            fleet.random.random = lambda: 1  # Each stopped machine vanishes without closing its connections.
            fleet.stop(first)
            assert not fleet.may_stall
            first.start()
            fleet.stop(second)
            assert fleet.may_stall
            second.start()
            sleep(KEEPALIVE_US[1] / (1000 * MS))
            assert not fleet.may_stall

    TwoQuickLosses(draw_unattended_case(0, nodes=3), servers(3), founders=3).run().raise_if_failed()
