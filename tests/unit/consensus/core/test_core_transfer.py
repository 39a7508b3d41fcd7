"""Leadership transfer, both on request and when the leader's disk stalls.

The leader sends CampaignNow (TimeoutNow in the Raft dissertation) to its successor, the transferee.
"""

import random

import pytest

from paramserver.consensus.core.errors import Busy, NotLeader, TransferRefused
from paramserver.consensus.core.interface import AnyMessage, CampaignNow, Configuration, Role, VoteRequest, VoteResponse
from tests.protocols import raft_only
from tests.unit.consensus.core.harness import AppendResponse, Cluster, Disk, Host, entry, follower, leader, of, only

pytestmark = pytest.mark.usefixtures("scripted_protocol")

LEARNING = Configuration((1, 2, 3), (4,))


def settled(host: Host, *, match: int | None = None) -> Host:
    """A leader whose entries are durable everywhere and applied."""
    last = host.core.status().last_index if match is None else match
    for peer in (2, 3):
        host.match(peer, last)
    host.persist()
    host.sent.clear()
    return host


def campaign_requests(messages: list[AnyMessage]) -> list[tuple[int, int]]:
    """Return the (recipient, last index) of each CampaignNow message."""
    return [(request.to, request.last_index) for request in of(CampaignNow, messages)]


# --- eligible transferees -------------------------------------------------------------------------------------------


@pytest.mark.parametrize(
    ("to", "expected_text"),
    [(1, "already the leader"), (4, "learner"), (9, "not a member"), (0, "not a member"), (3, "not connected")],
)
def test_transfer_to_ineligible_replica_is_rejected_with_reason(to: int, expected_text: str) -> None:
    host = Host(1, LEARNING).lead()
    host.core.connection(3, closed=True)
    assert expected_text in host.core.transfer_problem(to)
    with pytest.raises(TransferRefused, match=expected_text):
        host.core.transfer(to)
    assert host.core.status().transferee == 0


def test_transfer_to_unresponsive_replica_is_rejected() -> None:
    """For 300 ms, only replica 3 responds. A transfer to replica 2 is rejected, and a transfer to replica 3 is
    accepted.
    """
    host = leader(1)
    for _ in range(6):
        host.tick(50)
        host.match(3, 2)
    with pytest.raises(TransferRefused, match="has not answered"):
        host.core.transfer(2)
    host.core.transfer(3)


def test_transfer_to_forgetful_replica_is_rejected() -> None:
    host = leader(1)
    host.step(host.message(AppendResponse, sender=2, rejected=False, match_index=0, forgetful=True))
    with pytest.raises(TransferRefused, match="may have lost"):
        host.core.transfer(2)


def test_follower_cannot_transfer_leadership() -> None:
    with pytest.raises(NotLeader):
        follower(1).core.transfer(1)


def test_pending_transfer_can_be_repeated_but_not_redirected() -> None:
    host = leader(1)
    host.core.transfer(2)
    host.core.transfer(2)
    with pytest.raises(TransferRefused, match="already being transferred to replica 2"):
        host.core.transfer(3)


# --- CampaignNow ----------------------------------------------------------------------------------------------------


def test_campaign_now_waits_until_transferee_has_flushed_log() -> None:
    """The leader sends CampaignNow only after the transferee acknowledges its last entry
    (bug: transferee_obeys_at_once).
    """
    host = settled(leader(1))
    host.propose(b"a", b"b")
    host.core.transfer(2)
    assert campaign_requests(host.persist()) == []
    assert campaign_requests(host.match(2, 3)) == []
    assert campaign_requests(host.match(2, 4) + host.drain()) == [(2, 4)]


def test_campaign_now_waits_briefly_for_leader_to_apply() -> None:
    """The leader waits about 150 ms to apply its pending entries, so that their clients can get results. Then it
    sends CampaignNow anyway.
    """
    host = settled(leader(1))
    host.propose(b"a")
    host.core.transfer(2)
    assert campaign_requests(host.match(2, 3)) == []  # The entry is not durable on the leader, so it cannot be applied.
    host.match(3, 3)
    assert campaign_requests(host.tick(140)) == []
    assert campaign_requests(host.tick(20)) == [(2, 3)]


def test_campaign_now_is_resent_periodically() -> None:
    host = settled(leader(1))
    host.core.transfer(2)
    assert campaign_requests(host.drain()) == [(2, 2)]
    assert campaign_requests(host.tick(40)) == []
    assert campaign_requests(host.tick(20)) == [(2, 2)]


@raft_only
def test_transferee_campaigns_at_once_without_a_pre_vote() -> None:
    host = follower(1, 1, term=1)
    host.append(after=(1, 2))
    sent = host.step(host.message(CampaignNow, sender=1, last_index=2)) + host.persist()
    requests = of(VoteRequest, sent)
    assert (host.role, host.term) == (Role.CANDIDATE, 2)
    assert [(request.to, request.pre, request.transfer) for request in requests] == [(1, False, True), (3, False, True)]


def test_transferee_ignores_campaign_now_until_log_is_durable() -> None:
    """A transferee whose last entry is only in memory stays a follower. After the write, the same message makes it
    campaign (bug: transferee_obeys_at_once).
    """
    host = follower(1, 1, term=1)
    host.append(entry(1, 3), after=(1, 2))
    order = host.message(CampaignNow, sender=1, last_index=3)
    host.step(order)
    assert host.role is Role.FOLLOWER
    host.persist()
    host.step(order)
    assert host.role is Role.CANDIDATE


def test_transferee_with_unverified_log_ignores_campaign_now() -> None:
    """The follower's log is long enough, but no append has confirmed that it matches the leader's."""
    host = follower(1, 1, term=3)
    host.heartbeat()
    host.step(host.message(CampaignNow, sender=1, last_index=2))
    assert host.role is Role.FOLLOWER


def test_learner_and_stalled_replica_ignore_campaign_now() -> None:
    """A learner and a voter with a stalled disk each receive CampaignNow. Both remain followers."""
    learner = Host(4, LEARNING, disk=Disk())
    stalled = follower(1)
    stalled.core.storage(stalled=True)
    for host in (learner, stalled):
        host.append(entry(1, 1), term=1)
        host.persist()
        host.step(host.message(CampaignNow, sender=1, last_index=1))
        assert host.role is Role.FOLLOWER


@raft_only
def test_voter_with_live_leader_grants_transfer_vote() -> None:
    """A follower with a live leader ignores a normal vote request, but grants one that has the transfer flag."""
    host = follower(1, term=1)
    host.heartbeat()
    request = host.message(VoteRequest, sender=3, term=2, pre=False, last_term=1, last_index=1)
    host.step(request)
    assert host.term == 1
    request = host.message(VoteRequest, sender=3, term=2, pre=False, last_term=1, last_index=1, transfer=True)
    assert only(VoteResponse, host.step(request) + host.persist()).granted


@raft_only
def test_transfer_flag_is_not_reused_in_later_election() -> None:
    """A transferee loses its election and later campaigns after a timeout. Its new requests have no transfer flag."""
    host = follower(1, term=1)
    host.append(after=(1, 1))
    host.step(host.message(CampaignNow, sender=1, last_index=1))
    host.persist()
    host.heartbeat(sender=1, term=3)
    host.tick(1000)
    host.step(host.message(VoteResponse, sender=3, term=host.term + 1, pre=True, granted=True))
    assert {request.transfer for request in of(VoteRequest, host.persist())} == {False}


# --- during a transfer ----------------------------------------------------------------------------------------------


def test_proposals_are_rejected_during_transfer() -> None:
    host = settled(leader(1))
    host.core.transfer(2)
    with pytest.raises(Busy, match="transferred to replica 2") as caught:
        host.core.propose(b"x", 1)
    assert caught.value.handing_over_to == 2
    assert host.core.status().last_index == 2


def test_transfer_is_aborted_after_one_election_timeout() -> None:
    """The transferee never catches up. After 300 ms, the leader cancels the transfer and accepts proposals again."""
    host = settled(leader(1))
    host.propose(b"a")
    host.core.transfer(2)
    for _ in range(29):
        host.tick(10)
        host.match(3, 3)
    assert host.core.status().transferee == 2
    host.tick(10)
    assert (host.core.status().transferee, host.role) == (0, Role.LEADER)
    host.propose(b"b")


def test_observable_state_changes_when_transfer_starts_and_ends() -> None:
    """Hosts read the full status only when `observable_state` changes, so it must reflect automatic transfers too."""
    host = settled(leader(1))
    before = host.core.observable_state()
    host.core.storage(stalled=True)
    assert host.core.status().transferee
    assert host.core.observable_state() != before
    host.core.storage(stalled=False)
    for peer in (2, 3):
        host.core.connection(peer, closed=True)
    host.tick(10)
    assert host.core.status().transferee == 0
    assert host.core.observable_state() == before


def test_transfer_is_aborted_when_transferee_disconnects() -> None:
    host = settled(leader(1))
    host.core.transfer(2)
    host.core.connection(2, closed=True)
    host.tick(10)
    assert (host.core.status().transferee, host.role) == (0, Role.LEADER)
    assert campaign_requests(host.tick(200)) == []


def test_transfer_completes_without_waiting_for_timers() -> None:
    """Message delivery alone makes replica 3 the leader and commits its no-op."""
    cluster = Cluster.of_size(3)
    first = cluster.elect()
    first.core.transfer(3)
    cluster.settle()
    assert [host.replica for host in cluster.leaders()] == [3]
    assert first.core.status().leader == 3
    assert cluster.hosts[3].core.status().commit_index == 2


def test_transfer_brings_the_transferee_up_to_date_first() -> None:
    """The transferee misses five entries during a partition. It becomes leader only after it has received them."""
    cluster = Cluster.of_size(3)
    first = cluster.elect()
    cluster.blocked = {(1, 3)}
    for number in range(5):
        first.propose(bytes([number]))
    cluster.settle()
    first.core.transfer(3)
    cluster.settle()
    assert first.role is Role.LEADER
    cluster.heal()
    cluster.run(200)
    assert [host.replica for host in cluster.leaders()] == [3]
    assert len(cluster.hosts[3].terms()) == 7


def test_group_recovers_when_transferee_dies_during_transfer() -> None:
    """The transferee dies after CampaignNow is sent. The group still has a leader that can commit entries."""
    cluster = Cluster.of_size(3)
    first = cluster.elect()
    first.core.transfer(3)
    first.drain()
    cluster.down.add(3)
    cluster.run(2000)
    leader_now = cluster.leader()
    leader_now.propose(b"on")
    cluster.settle()
    assert leader_now.core.status().commit_index == leader_now.core.status().last_index


def test_transfer_succeeds_with_two_voters_and_a_learner() -> None:
    configuration = Configuration((1, 2), (3,))
    cluster = Cluster(*(Host(replica, configuration) for replica in (1, 2, 3)))
    cluster.elect().core.transfer(2)
    cluster.settle()
    assert [host.replica for host in cluster.leaders()] == [2]


# --- stalled disks --------------------------------------------------------------------------------------------------


def test_stalled_leader_transfers_to_most_up_to_date_peer() -> None:
    """The leader's disk stalls. It chooses replica 3, which has the highest match index (bug: stalled_leader_stays)."""
    host = settled(leader(1))
    host.propose(b"a", b"b")
    host.match(2, 3)
    host.match(3, 4)
    host.core.storage(stalled=True)
    assert host.core.status().transferee == 3
    assert campaign_requests(host.drain()) == [(3, 4)]


def test_group_replaces_leader_with_stalled_disk() -> None:
    """The leader can send heartbeats but cannot write. Replica 2 takes over and commits the log
    (bug: stalled_leader_stays).
    """
    cluster = Cluster.of_size(3)
    first = cluster.elect()
    first.propose(b"a")
    first.core.storage(stalled=True)
    for _ in range(100):
        for host in cluster.up():
            host.core.tick(10)
            host.drain()
            if host is not first:
                host.persist()
            queue, host.sent = host.sent, []
            for message in queue:
                cluster.deliver(message)
    second = cluster.leader()
    assert second.replica == 2
    assert second.core.status().commit_index == second.core.status().last_index


def test_stalled_leader_steps_down_when_transfer_times_out() -> None:
    """The leader's disk stalls, and its peers keep responding but never take over. After 400 ms, it is a follower."""
    host = settled(leader(1))
    host.core.storage(stalled=True)
    for _ in range(40):
        host.tick(10)
        host.match(2, 2)
        host.match(3, 2)
    assert host.role is Role.FOLLOWER


def test_stalled_leader_without_connected_peers_steps_down() -> None:
    host = settled(leader(1))
    for peer in (2, 3):
        host.core.connection(peer, closed=True)
    host.core.storage(stalled=True)
    assert host.role is Role.FOLLOWER


@pytest.mark.parametrize("voters", [(1,), (1, 2)])
def test_stalled_leader_stays_when_every_quorum_needs_it(voters: tuple[int, ...]) -> None:
    """With one or two voters, no quorum exists without the stalled leader, so it starts no transfer."""
    host = Host(1, Configuration(voters)).lead()
    host.core.storage(stalled=True)
    for _ in range(20):
        host.tick(50)
        if 2 in voters:
            host.match(2, 1)
    assert (host.role, host.core.status().transferee) == (Role.LEADER, 0)


def test_stalled_replica_does_not_campaign_until_its_disk_is_back() -> None:
    host = follower(1)
    host.core.storage(stalled=True)
    assert of(VoteRequest, host.tick(3000)) == []
    assert host.core.status().storage_stalled
    host.core.storage(stalled=False)
    assert of(VoteRequest, host.tick(1000)) != []


def test_stalled_leader_stays_until_only_live_peer_catches_up() -> None:
    """Replica 3 is down and replica 2 lags, so no replica could win an election. The stalled leader stays, and
    transfers leadership once replica 2 has caught up.
    """
    host = settled(leader(1))
    host.propose(b"a", b"b")
    host.core.connection(3, closed=True)
    host.core.storage(stalled=True)
    for _ in range(200):
        host.tick(10)
        host.match(2, 2)
        assert host.role is Role.LEADER
    host.tick(10)
    host.match(2, 4)
    host.tick(100)
    assert host.core.status().transferee == 2
    assert campaign_requests(host.sent)[-1] == (2, 4)


def test_second_disk_stall_starts_new_transfer() -> None:
    """A brief stall starts a transfer that times out. When the disk stalls again, the leader starts another."""
    host = settled(leader(1))
    for stalled in (True, False):
        host.core.storage(stalled=stalled)
        assert host.core.status().transferee == 2
    while host.core.status().transferee:
        host.tick(10)
        host.match(2, 2)
        host.match(3, 2)
    host.core.storage(stalled=True)
    assert (host.role, host.core.status().transferee) == (Role.LEADER, 2)


def test_distrusted_leader_transfers_to_only_trusted_voter() -> None:
    """Replicas 1 and 2 are distrusted but ahead of replica 3, and the other two are down. Replica 3 receives their
    entries and becomes leader (X4 sound-log-is-usable).
    """
    five = Configuration((1, 2, 3, 4, 5))
    logs = {1: (1, 1), 2: (1, 1), 3: (1,)}
    cluster = Cluster(
        *(follower(*log, replica=at, configuration=five, random=random.Random(at)) for at, log in logs.items())
    )
    cluster.down = {4, 5}
    for replica in (1, 2):
        cluster.hosts[replica].core.distrust(distrusted=True)
    cluster.run(4000)
    assert cluster.leader().replica == 3
    assert cluster.leader().terms()[:2] == [1, 1]
