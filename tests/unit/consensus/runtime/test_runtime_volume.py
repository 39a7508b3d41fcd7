"""The space that a node may use, under limits that the file system does and does not report."""

import pytest

from paramserver.consensus.runtime import RuntimeOptions
from tests.unit.consensus.runtime.cluster import SEGMENT_BYTES, Cluster

LIMIT = 40 * SEGMENT_BYTES


def volume_of(**options):
    cluster = Cluster(nodes=1, options=RuntimeOptions(**options))
    return cluster.nodes[1].runtime.budget.volume, cluster.disks[1]


def test_a_hidden_quota_is_found_before_it_is_reached_and_forgotten_when_it_is_raised():
    volume, disk = volume_of()
    disk.quota_bytes, used = LIMIT, disk.used_bytes()
    volume.check_quota(LIMIT // 2, again=False)
    assert volume.usable_bytes() > 1000 * LIMIT
    volume.check_quota(LIMIT, again=False)
    assert volume.usable_bytes() == pytest.approx(LIMIT, abs=SEGMENT_BYTES // 16)
    assert disk.used_bytes() == used
    disk.quota_bytes *= 10
    volume.check_quota(0, again=True)
    assert volume.usable_bytes() > 1000 * LIMIT


def test_a_reported_limit_is_no_quota():
    volume, disk = volume_of()
    disk.volume_bytes = LIMIT
    volume.check_quota(2 * LIMIT, again=True)
    assert (volume.quota_bytes, volume.usable_bytes(), volume.size_bytes()) == (0, LIMIT, LIMIT)


def test_the_setting_limits_a_larger_volume():
    volume, _ = volume_of(volume_bytes=LIMIT)
    assert volume.usable_bytes() == volume.size_bytes() == LIMIT
