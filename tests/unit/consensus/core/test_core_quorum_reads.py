"""Quorum reads: which reports of two replicas confirm a read, and at which index."""

import struct

import pytest

from paramserver.consensus.core.interface import Configuration, HardState, ReplicaReport
from paramserver.consensus.core.quorum_read import NO_REPORT
from paramserver.wire import quorum_read
from paramserver.wire.quorum_read import confirms, required_index
from tests.unit.consensus.core.harness import Cluster, Disk, Host, follower, leader, log_of, meta

pytestmark = pytest.mark.usefixtures("scripted_protocol")


def required(reader: Host, witness: Host) -> int | None:
    return required_index(reader.core.report(), witness.core.report())


def test_uncommitted_entries_do_not_delay_read_at_leader() -> None:
    cluster = Cluster.of_size(3)
    first, second = cluster.elect(), cluster.hosts[2]
    second.step(*(message for message in first.propose(b"a", b"b") if message.to == 2))
    assert (first.core.report().last_index, second.core.report().last_index) == (3, 3)
    assert required(first, second) == required(second, first) == 1
    assert confirms(first.core.report(), second.core.report(), applied=1)
    assert not confirms(first.core.report(), second.core.report(), applied=0)


def test_followers_need_end_of_longer_log() -> None:
    shorter, longer = follower(1, replica=2), follower(1, 1, 1, replica=3)
    assert required(shorter, longer) == required(longer, shorter) == 3


def test_deposed_leader_needs_end_of_longer_log() -> None:
    cluster = Cluster.of_size(3)
    deposed = cluster.elect()
    cluster.down.add(deposed.replica)
    successor = cluster.elect()
    assert deposed.core.report().leader_commit == 1
    assert successor.core.report().leader_commit == 2
    assert required(deposed, cluster.hosts[3]) == required(deposed, successor) == 2


def test_new_leader_needs_end_of_its_log_until_its_first_commit() -> None:
    """The leader knows commit index 1, but its predecessor may have committed entries 2 and 3."""
    assert required(leader(1, 1, 1, commit=1), follower(1)) == 4


def test_sole_voter_needs_no_witness() -> None:
    sole = Cluster.of_size(1).elect()
    assert required_index(sole.core.report(), NO_REPORT) == 1


def test_leader_of_three_needs_another_voter_of_its_group() -> None:
    cluster = Cluster.of_size(3)
    report, witness = cluster.elect().core.report(), cluster.hosts[2].core.report()
    assert required_index(report, witness) == 1
    for unfit in (NO_REPORT, report, witness._replace(replica=4), witness._replace(group=2)):
        assert required_index(report, unfit) is None


def test_forgetful_or_distrusted_replica_takes_no_part() -> None:
    forgetful = Host(3, disk=Disk(HardState(1), list(log_of(1)), forgetful=True))
    distrusted = follower(1, replica=3)
    distrusted.core.distrust(distrusted=True)
    for unfit in (forgetful, distrusted):
        assert required(follower(1), unfit) is None
        assert required(unfit, follower(1)) is None


def test_replicas_with_different_snapshots_confirm_each_other() -> None:
    restarted = Host(3, disk=Disk(HardState(1, 0, 2), snapshot=meta(2, 1)))
    assert required(follower(1), restarted) == 2


def test_both_followers_must_regard_pair_as_quorum() -> None:
    """Replica 3 knows that replica 2 is being replaced, so later entries may commit without both of them."""
    joint = Configuration((1, 3, 4), outgoing=(1, 2, 3))
    informed = Host(3, disk=Disk(HardState(1, 0, 2), snapshot=meta(2, 1, joint)))
    assert required(follower(1), informed) is None
    assert required(informed, follower(1)) is None


@pytest.mark.parametrize(
    ("configuration", "partners"),
    [
        (Configuration((1,), (2,)), (1, 0)),
        (Configuration((1, 2)), (2, 0)),
        (Configuration((1, 2, 3), (4,)), (2, 3)),
        (Configuration((2,), (1,)), (0, 0)),
        (Configuration((1, 2, 3, 4)), (0, 0)),
        (Configuration((1, 2, 3, 4, 5)), (0, 0)),
        (Configuration((1, 2, 4), outgoing=(1, 2, 3)), (2, 0)),
        (Configuration((1,), outgoing=(1, 2, 3)), (2, 3)),
        (Configuration((1, 4, 5), outgoing=(1, 2, 3)), (0, 0)),
    ],
)
def test_partners_form_quorum_of_every_electorate(configuration: Configuration, partners: tuple[int, int]) -> None:
    report = Host(1, configuration).core.report()
    assert (report.partner, report.second_partner) == partners


def test_report_survives_packing() -> None:
    report, layout = Cluster.of_size(3).elect().core.report(), struct.Struct(f"<{len(ReplicaReport._fields)}Q")
    assert quorum_read.ReplicaReport._fields == ReplicaReport._fields
    assert ReplicaReport(*layout.unpack(layout.pack(*report))) == report
