"""The volumes that `benchmarks.real_size` tries, and the commands that it prints."""

from benchmarks import real_size
from paramserver.consensus.runtime.policies.disk_budget import volume_bytes_min


def test_the_first_volume_is_the_smallest_that_the_servers_accept():
    needed_bytes = volume_bytes_min(4 * 30 << 20)
    assert needed_bytes <= real_size.volume_mb(30, real_size.MULTIPLES[0]) * 10**6 < needed_bytes + 10**6


def test_the_commands_repeat_each_rows_size_and_steps():
    cases = {
        "steady": {"mib": 100, "steps": 100},
        "slow-leader": {"mib": 100, "steps": 15},
        "written-3": {"mib": 4, "steps": 70},
        "volume": {"mib": 30, "steps": 100},
    }
    assert real_size.commands(cases) == [
        "python -m benchmarks.real_size --only steady --only volume",
        "python -m benchmarks.real_size --only slow-leader --steps 15",
        "python -m benchmarks.real_size --only written-3 --mib 4",
    ]
