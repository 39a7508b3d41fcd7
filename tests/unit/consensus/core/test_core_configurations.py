"""How appends, truncation, snapshots and restarts determine a replica's active configuration.

Covers these bugs: configuration_effective_at_apply, snapshot_keeps_stale_configuration.
"""

import pytest

from paramserver.consensus.core.errors import InvariantViolated
from paramserver.consensus.core.interface import Configuration, EntryKind, HardState
from paramserver.consensus.core.replica.membership import Membership, MemberStatus
from tests.unit.consensus.core.harness import (
    THREE,
    Disk,
    Host,
    configuration_entry,
    entry,
    follower,
    log_of,
    meta,
    offer,
)

FOUR = Configuration((1, 2, 3), learners=(4,), next_replica=5)
JOINT = Configuration((1, 2, 4), outgoing=(1, 2, 3), next_replica=5)
LATER = Configuration((1, 2, 4), next_replica=5)


def active_configuration(host: Host) -> tuple[Configuration | None, int]:
    status = host.core.status()
    return status.configuration, status.configuration_index


def test_configuration_takes_effect_on_append() -> None:
    """A follower uses a new configuration before its entry is durable or committed."""
    host = follower(1, replica=2)
    host.append(configuration_entry(1, 2, FOUR), entry(1, 3), after=(1, 1))
    assert active_configuration(host) == (FOUR, 2)
    assert host.core.status().commit_index == 0


def test_truncation_restores_previous_configuration() -> None:
    """New leaders overwrite two configuration entries in turn. Each time, the follower reverts to the preceding one."""
    host = follower(1, replica=2)
    host.append(configuration_entry(1, 2, FOUR), configuration_entry(1, 3, JOINT), after=(1, 1))
    assert active_configuration(host) == (JOINT, 3)
    host.append(entry(2, 3), after=(1, 2), term=2, sender=3)
    assert active_configuration(host) == (FOUR, 2)
    host.append(entry(3, 1), term=3, sender=1)
    assert active_configuration(host) == (THREE, 0)


def test_one_append_can_replace_a_configuration() -> None:
    """One request overwrites a configuration entry and appends another. The new configuration takes effect."""
    host = follower(1, replica=2)
    host.append(configuration_entry(1, 2, FOUR), after=(1, 1))
    host.append(entry(2, 2), configuration_entry(2, 3, JOINT), after=(1, 1), term=2, sender=3)
    assert active_configuration(host) == (JOINT, 3)


def test_duplicate_of_older_configuration_entry_is_ignored() -> None:
    host = follower(1, replica=2)
    entries = (configuration_entry(1, 2, FOUR), configuration_entry(1, 3, JOINT))
    host.append(*entries, after=(1, 1))
    host.append(entries[0], after=(1, 1))
    assert active_configuration(host) == (JOINT, 3)


def test_installed_snapshot_replaces_uncommitted_configuration() -> None:
    host = follower(1, replica=2)
    host.append(configuration_entry(1, 2, FOUR), configuration_entry(1, 3, JOINT), after=(1, 1))
    host.step(offer(host, meta(5, 2, FOUR), term=2))
    assert active_configuration(host) == (FOUR, 5)


def test_snapshot_of_log_prefix_keeps_later_configuration() -> None:
    host = follower(1, 1, replica=2)
    host.append(configuration_entry(1, 3, FOUR), after=(1, 2))
    host.step(offer(host, meta(2, 1)))
    assert active_configuration(host) == (FOUR, 3)


def test_restart_recovers_configuration_from_log() -> None:
    """A restarted follower uses the uncommitted configuration in its log, and reverts it when the entry is
    truncated.
    """
    host = follower(1, replica=2)
    host.append(configuration_entry(1, 2, FOUR), entry(1, 3), after=(1, 1))
    host.persist()
    host.start()
    assert active_configuration(host) == (FOUR, 2)
    host.append(entry(2, 2), after=(1, 1), term=2, sender=3)
    assert active_configuration(host) == (THREE, 0)


def test_restart_prefers_log_configuration_after_snapshot() -> None:
    """The snapshot at index 3 and the entry at index 4 hold different configurations. The entry takes effect."""
    kept = [*log_of(1, 1), configuration_entry(1, 3, JOINT), configuration_entry(1, 4, LATER)]
    host = Host(2, disk=Disk(HardState(1, 0, 3), kept, meta(3, 1, JOINT)))
    assert active_configuration(host) == (LATER, 4)


def test_undecodable_recovered_configuration_is_fatal() -> None:
    disk = Disk(HardState(1), [entry(1, 1, b"garbage", kind=EntryKind.CONFIGURATION)])
    with pytest.raises(InvariantViolated, match="configuration entry 1"):
        Host(2, disk=disk)


def test_compaction_requires_configuration_at_snapshot_index() -> None:
    """A snapshot that holds an earlier or later configuration than the one at its index raises InvariantViolated."""
    host = follower(1, replica=2)
    host.append(configuration_entry(1, 2, FOUR), entry(1, 3), configuration_entry(1, 4, JOINT), after=(1, 1), commit=3)
    host.persist()
    for wrong in (THREE, JOINT):
        with pytest.raises(InvariantViolated, match="snapshot at 3"):
            host.core.compact(meta(3, 1, wrong), keep_from=2)
    host.core.compact(meta(3, 1, FOUR), keep_from=2)
    assert active_configuration(host) == (JOINT, 4)


def test_member_status_during_replacement() -> None:
    """Replica 4 replaces replica 3. Replica 3 counts as removed only once the final configuration is committed."""
    membership = Membership(1, THREE)
    assert membership.status_of(3, commit_index=0) is MemberStatus.MEMBER
    assert membership.status_of(4, commit_index=0) is MemberStatus.UNKNOWN
    for index, configuration in ((5, FOUR), (6, JOINT), (7, LATER)):
        membership.appended(configuration_entry(1, index, configuration))
    # The removal is uncommitted: it may be rolled back, and replica 3 may lead until it commits.
    assert membership.status_of(3, commit_index=6) is MemberStatus.MEMBER
    assert membership.status_of(3, commit_index=7) is MemberStatus.REMOVED
    assert membership.status_of(4, commit_index=7) is MemberStatus.MEMBER
    assert membership.status_of(5, commit_index=7) is MemberStatus.UNKNOWN


def test_configuration_lookup_below_snapshot_raises() -> None:
    membership = Membership(1, THREE)
    membership.appended(configuration_entry(1, 5, FOUR))
    membership.compacted(5)
    assert membership.at(5) == FOUR
    with pytest.raises(InvariantViolated, match="configuration at 4 is not known any more"):
        membership.at(4)
