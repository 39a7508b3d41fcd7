"""Simulated full disks on a copy-on-write file system, where overwriting also needs space (W5 disk-reserve)."""

import pytest

from tests.simulation.single_fault import SMALL_SNAPSHOTS, prepare


@pytest.mark.parametrize(("seed", "nodes"), [(1, 3), (2, 3), (3, 1)])
def test_servers_survive_full_disk_and_resume_writes(seed: int, nodes: int) -> None:
    """The disks fill up, and then another program takes any space that is freed. No server exits, and writes pause
    until space returns.
    """
    run = prepare(seed=seed, nodes=nodes, options=SMALL_SNAPSHOTS, load_ms=3500)
    hosts = list(run.cluster.nodes.values())
    incarnations = [host.life for host in hosts]

    def fill(share: int) -> None:
        for host in hosts:
            faults = host.filesystem.faults
            faults.copy_on_write, faults.capacity_bytes = True, share * host.filesystem.used_bytes()

    def check() -> None:
        assert all(host.running and host.filesystem.faults.fired for host in hosts)
        assert [host.life for host in hosts] == incarnations

    run.at(900, lambda: fill(1))
    run.at(1100, lambda: fill(0))
    run.at(1999, check)
    run.at(2000, lambda: fill(1 << 20))
    run.run((1200, 2000), during=False)
    assert not run.acknowledged(1200, 2000)
