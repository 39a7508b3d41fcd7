"""A cluster stays itself (I8 one-founding) and keeps its groups safe (I6 healing) in each scripted situation.

Training continues in every run, and stays bit-identical to the reference run.
"""

import asyncio

import pytest

from paramserver.lab.simulation.unattended import episodes
from paramserver.lab.simulation.unattended.load import ProgramLoad
from paramserver.lab.simulation.unattended.programs import sleep
from paramserver.lab.simulation.unattended.scenario import draw_unattended_case
from paramserver.server.features import FULL_TABLES
from paramserver.server.membership.standing import Standing
from tests.simulation.scripted_faults import SCRIPTS, servers
from tests.simulation.seeds import run_until


def check(name, first_seed):
    script = SCRIPTS[name]
    run_until(script.run, (*script.episodes, *script.reaches), seeds=range(first_seed, first_seed + 20))


@pytest.mark.parametrize("name", SCRIPTS)
def test_script(name):
    check(name, first_seed=0)


@pytest.mark.long
@pytest.mark.parametrize("seed", [1, 2])
@pytest.mark.parametrize("name", SCRIPTS)
def test_script_with_other_timing(name, seed):
    check(name, seed)


def test_a_server_is_not_ready_while_its_peers_reject_its_replaced_directory(monkeypatch):
    """An old volume returns. Its server cannot consult the metadata group, so it does not set the volume aside."""

    class OldVolume(ProgramLoad):
        def main(self):
            machine, *_ = self.world.servers()
            machine.kill("its volume is lost")
            volume = machine.mount()
            machine.start()
            self.fleet.settle()
            machine.kill("its old volume returns")
            machine.mount(volume)
            monkeypatch.setattr(Standing, "run", lambda _: asyncio.Event().wait())
            machine.start()
            sleep(5)
            assert machine.server.transport.introductions.refusals
            assert not machine.server.is_ready

    OldVolume(draw_unattended_case(0, nodes=3), servers(3), founders=3).run().raise_if_failed()


def test_a_rebuilt_server_knows_a_dead_nodes_features():
    class DeathAndWipe(ProgramLoad):
        def main(self):
            self.fleet.settle()
            assert all(episodes.play(self.fleet, name) for name in SCRIPTS["death and wipe"].episodes)
            running = self.world.servers().values()
            assert [server.parts._network.nodes_without(FULL_TABLES) for server in running] == [[]] * 3

    DeathAndWipe(draw_unattended_case(0, nodes=4), servers(4), founders=3).run().raise_if_failed()
