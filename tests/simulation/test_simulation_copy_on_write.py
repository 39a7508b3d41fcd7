"""Full disks on which overwriting needs space too, in the simulator (W5 disk-reserve)."""

import pytest

from tests.simulation.single_fault import SMALL_SNAPSHOTS, prepare


@pytest.mark.parametrize(("seed", "nodes"), [(1, 3), (2, 3), (3, 1)])
def test_no_server_ends_and_writes_continue_when_there_is_space(seed: int, nodes: int) -> None:
    """First spare files can be given up. Then another program takes all the space that becomes free."""
    run = prepare(seed=seed, nodes=nodes, options=SMALL_SNAPSHOTS, load_ms=3500)
    hosts = list(run.cluster.nodes.values())
    lives = [host.life for host in hosts]

    def fill(share: int) -> None:
        for host in hosts:
            faults = host.filesystem.faults
            faults.copy_on_write, faults.capacity_bytes = True, share * host.filesystem.used_bytes()

    def check() -> None:
        assert all(host.running and host.filesystem.faults.fired for host in hosts)
        assert [host.life for host in hosts] == lives

    run.at(900, lambda: fill(1))
    run.at(1100, lambda: fill(0))
    run.at(1999, check)
    run.at(2000, lambda: fill(1 << 20))
    run.run((1200, 2000), during=False)
    assert not run.acknowledged(1200, 2000)
