"""Forgetful replicas, which may have lost acknowledged entries (W7 forgetful-replicas).

Such a replica counts toward no quorum until the leader has resynchronized it.
"""

import pytest

from paramserver.consensus.core.errors import InvariantViolated, MembershipRefused
from paramserver.consensus.core.interface import (
    AppendResponse,
    Configuration,
    HardState,
    HeartbeatResponse,
    MembershipChange,
    RejoinRequest,
    RejoinResponse,
    Role,
    VoteRequest,
    VoteResponse,
)
from tests.protocols import raft_only
from tests.unit.consensus.core.harness import THREE, Cluster, Disk, Host, entry, leader, log_of, meta, of, offer, only

pytestmark = pytest.mark.usefixtures("scripted_protocol")


def forgetful(*terms: int, term: int = 3, vote: int = 0, commit: int = 4, replica: int = 2) -> Host:
    """Return a forgetful replica whose surviving log entries have the given terms."""
    return Host(replica, disk=Disk(HardState(term, vote, commit), list(log_of(*terms)), forgetful=True))


def deliver_rejoin_response(host: Host, last_index: int, **changes) -> list:  # type: ignore[no-untyped-def]
    fields = {"sender": 1, "last_index": last_index, "for_incarnation": host.disk.incarnation, **changes}
    return host.step(host.message(RejoinResponse, **fields))


def is_clearing_flag(host: Host) -> bool:
    """Return whether a pending batch clears the forgetful flag."""
    host.drain()
    return any(ready.clear_forgetful for ready in host.writing)


# --- restrictions ---------------------------------------------------------------------------------------------------


def test_forgetful_replica_starts_with_log_shorter_than_commit_index() -> None:
    """Two of four committed entries survive. A forgetful replica starts, whereas a normal one raises
    InvariantViolated.
    """
    host = forgetful(1, 1)
    assert host.core.status().forgetful
    # No entry counts as committed until a leader confirms it.
    assert host.core.status().commit_index == 0
    assert host.persist() == []
    assert host.applied == []
    with pytest.raises(InvariantViolated, match="4 entries were committed"):
        Host(2, disk=Disk(HardState(3, 0, 4), list(log_of(1, 1))))


@raft_only
def test_forgetful_replica_does_not_vote() -> None:
    host = forgetful()
    for pre in (True, False):
        sent = host.step(host.message(VoteRequest, sender=1, term=4, pre=pre, last_index=9, last_term=3))
        assert not only(VoteResponse, sent + host.persist()).granted
    assert host.core.status().vote == 0


def test_forgetful_replica_does_not_campaign() -> None:
    assert forgetful().tick(5000) == []
    host = forgetful()
    host.heartbeat(sender=1)
    host.core.connection(1, closed=True)
    assert of(VoteRequest, host.tick(5000)) == []


def test_forgetful_replica_rejects_reads() -> None:
    host = forgetful()
    host.heartbeat(sender=1)
    host.core.read(7)
    assert [(read.token, read.refused) for read in host.core.ready().reads] == [(7, True)]


def test_forgetful_replica_flags_every_response() -> None:
    """All append and heartbeat responses carry the forgetful flag, including rejections."""
    host = forgetful()
    sent = host.append(*log_of(1, 2, 3, 3), sender=1) + host.heartbeat(sender=1) + host.persist()
    sent += host.heartbeat(sender=3, term=1)
    sent += host.append(entry(3, 9), after=(3, 8), sender=1)
    responses = of(AppendResponse, sent) + of(HeartbeatResponse, sent)
    assert len(responses) == 4
    assert all(response.forgetful for response in responses)


# --- rejoining ------------------------------------------------------------------------------------------------------


def test_empty_replica_stays_forgetful_without_leader() -> None:
    """A replica with an empty log in term 0 stays forgetful and denies pre-votes. In simulator seed 550696, it
    mistook the absence of a rejoin response for a match.
    """
    host = forgetful(term=0, commit=0)
    host.tick(1000)
    assert not is_clearing_flag(host)
    sent = host.step(host.message(VoteRequest, sender=1, term=1, pre=True, last_index=0, last_term=0))
    assert not only(VoteResponse, sent + host.persist()).granted
    assert host.core.status().forgetful


def test_replica_rejoins_once_leaders_last_index_is_durable() -> None:
    """The leader reports last index 4. The replica persists entries up to 4, then durably clears its forgetful flag."""
    host = forgetful(1, 2)
    (request,) = of(RejoinRequest, host.heartbeat(sender=1))
    assert (request.to, request.term, request.incarnation) == (1, 3, host.disk.incarnation)
    deliver_rejoin_response(host, 4)
    assert not is_clearing_flag(host)
    host.append(entry(3, 3), entry(3, 4), after=(2, 2), sender=1)
    assert not is_clearing_flag(host)  # The entries are not durable yet.
    host.persist_one()
    assert is_clearing_flag(host)
    assert host.core.status().forgetful  # The cleared flag is not durable yet.
    sent = host.persist()
    assert not host.core.status().forgetful
    # The replica notifies the leader immediately.
    assert [(response.match_index, response.forgetful) for response in of(AppendResponse, sent)] == [(4, False)]
    assert not host.disk.forgetful
    host.start()
    assert not host.core.status().forgetful


def test_rejoin_does_not_require_entries_to_be_committed() -> None:
    """A replica that holds the leader's three entries rejoins although only the first is committed."""
    host = forgetful()
    host.heartbeat(sender=1)
    host.append(*log_of(1, 2, 3), sender=1, commit=1)
    deliver_rejoin_response(host, 3)
    host.persist()
    assert not host.core.status().forgetful
    assert host.core.status().commit_index == 1


def test_replica_rejoins_from_snapshot() -> None:
    """A snapshot at index 5 and one entry reach the leader's last index. The replica rejoins once they are durable."""
    host = forgetful()
    host.heartbeat(sender=1)
    deliver_rejoin_response(host, 6)
    host.step(offer(host, meta(5, 3)))
    host.append(entry(3, 6), after=(3, 5), sender=1)
    assert not is_clearing_flag(host)
    host.persist()
    assert not host.core.status().forgetful


def test_rejoin_request_is_repeated_until_leader_responds() -> None:
    host = forgetful()
    for _ in range(2):
        assert of(RejoinRequest, host.heartbeat(sender=1))
    deliver_rejoin_response(host, 4)
    assert of(RejoinRequest, host.heartbeat(sender=1)) == []


def test_surviving_entries_count_for_rejoin_only_once_verified() -> None:
    """The surviving log is long enough, but the replica rejoins only after an append confirms that it matches."""
    host = forgetful(1, 2, 3, 3)
    host.heartbeat(sender=1)
    deliver_rejoin_response(host, 4)
    assert not is_clearing_flag(host)
    host.append(after=(3, 4), sender=1)
    assert is_clearing_flag(host)


def test_stale_rejoin_responses_are_ignored() -> None:
    """A response for an earlier incarnation, from a non-leader or from an earlier term does not clear the flag."""
    host = forgetful()
    host.heartbeat(sender=1)
    host.append(*log_of(1, 2, 3, 3), sender=1)
    host.persist()
    deliver_rejoin_response(host, 4, for_incarnation=host.disk.incarnation - 1)
    deliver_rejoin_response(host, 4, sender=3)
    deliver_rejoin_response(host, 4, term=2)
    assert not is_clearing_flag(host)
    assert host.core.dropped["stale_rejoin"] == 2


def test_rejoin_restarts_when_leader_changes() -> None:
    """A new leader has a different log, so the replica requests its last index and catches up to that instead."""
    host = forgetful()
    host.heartbeat(sender=1)
    deliver_rejoin_response(host, 4)
    host.heartbeat(sender=3, term=4)
    sent = host.persist()
    assert of(RejoinRequest, sent, to=3)
    host.append(*log_of(1, 2, 3, 3), sender=3, term=4)
    host.persist()
    assert not is_clearing_flag(host)
    deliver_rejoin_response(host, 5, sender=3)
    host.append(entry(4, 5), after=(3, 4), sender=3, term=4)
    host.persist()
    assert not host.core.status().forgetful


def test_rejoin_request_waits_until_term_is_durable() -> None:
    host = forgetful()
    assert of(RejoinRequest, host.heartbeat(sender=1, term=5)) == []
    assert only(RejoinRequest, host.persist()).term == 5


# --- at the leader --------------------------------------------------------------------------------------------------


def test_only_leader_responds_to_rejoin_request() -> None:
    host = leader(1, replica=1)
    (response,) = of(RejoinResponse, host.step(host.message(RejoinRequest, sender=2, incarnation=7)))
    assert (response.last_index, response.for_incarnation) == (2, 7)
    host = forgetful(replica=3)
    assert host.step(host.message(RejoinRequest, sender=2)) == []


def deliver_heartbeat_response(host: Host, sender: int, match: int, *, forgetful: bool, incarnation: int = 1) -> list:
    return host.step(
        host.message(
            HeartbeatResponse,
            sender=sender,
            round=1,
            match_index=match,
            forgetful=forgetful,
            incarnation=incarnation,
        )
    )


def test_forgetful_acknowledgement_does_not_count_for_commit() -> None:
    """An entry commits only when the peer that holds it reports that it is no longer forgetful."""
    host = leader(1, replica=1)
    deliver_heartbeat_response(host, 2, 2, forgetful=True)
    assert host.core.status().commit_index == 0
    deliver_heartbeat_response(host, 2, 2, forgetful=False)
    assert host.core.status().commit_index == 2
    # A delayed forgetful flag from the same incarnation is ignored.
    host.propose(b"x")
    host.persist()
    deliver_heartbeat_response(host, 2, 2, forgetful=True)
    deliver_heartbeat_response(host, 2, 3, forgetful=True)
    assert host.core.status().commit_index == 3


def test_restarted_peer_can_become_forgetful_again() -> None:
    """A healthy peer restarts as forgetful. Its acknowledgements no longer advance the commit index."""
    host = leader(1, replica=1)
    deliver_heartbeat_response(host, 2, 2, forgetful=False)
    deliver_heartbeat_response(host, 2, 0, forgetful=True, incarnation=2)
    host.propose(b"x")
    host.persist()
    deliver_heartbeat_response(host, 2, 3, forgetful=True, incarnation=2)
    assert host.core.status().commit_index == 2


def test_forgetful_replica_does_not_count_for_check_quorum() -> None:
    host = leader(1, replica=1)
    for _ in range(14):
        host.tick(50)
        deliver_heartbeat_response(host, 2, 1, forgetful=True)
    assert host.role is not Role.LEADER


def test_a_forgetful_learner_is_not_promoted() -> None:
    """Learner 4 reports that it may have lost entries. The leader rejects a change that would make it a voter."""
    host = Host(1, Configuration((1, 2, 3), learners=(4,), next_replica=5)).lead()
    for peer in (2, 3):
        deliver_heartbeat_response(host, peer, 1, forgetful=False)
    deliver_heartbeat_response(host, 4, 1, forgetful=True)
    host.persist()
    with pytest.raises(MembershipRefused, match="learner 4 may have lost"):
        host.core.propose_membership(MembershipChange((1, 2, 3, 4)))


# --- complete groups ------------------------------------------------------------------------------------------------


def test_corrupted_follower_is_resynchronized() -> None:
    """One follower loses its log while the other is down, so a new entry stays uncommitted. Once all replicas run,
    the follower rejoins and the entry commits.
    """
    cluster = Cluster.of_size(3)
    first = cluster.elect()
    first.propose(b"a", b"b")
    cluster.settle()
    (corrupted, other) = [host for host in cluster.up() if host is not first]
    corrupted.disk.corrupt()
    corrupted.start()
    cluster.down.add(other.replica)
    first.propose(b"c")
    cluster.settle()
    # The leader and a forgetful follower are not a majority.
    assert first.core.status().commit_index == first.core.status().last_index - 1
    cluster.down.clear()
    cluster.run(300)
    assert not corrupted.core.status().forgetful
    assert corrupted.core.status().commit_index == first.core.status().last_index


def test_forgetful_majority_elects_no_leader() -> None:
    """Two of three replicas lose their logs, and all restart. No leader is elected, and both stay forgetful."""
    cluster = Cluster.of_size(3)
    first = cluster.elect()
    first.propose(b"a")
    cluster.settle()
    for host in cluster.up():
        if host is not first:
            host.disk.corrupt()
        host.start()
    cluster.run(5000)
    assert cluster.leaders() == []
    assert sum(host.core.status().forgetful for host in cluster.up()) == 2


def test_committed_entry_survives_loss_of_one_of_two_copies() -> None:
    """Replicas 1 and 2 hold an entry, then 1 goes down and 2 loses its log. Replica 3 cannot win an election, and
    all replicas get the entry when replica 1 returns.
    """
    cluster = Cluster(*(Host(replica, THREE) for replica in (1, 2, 3)))
    cluster.hosts[1].core.tick(300)
    cluster.settle()
    first = cluster.leader()
    cluster.down.add(3)
    first.propose(b"kept")
    cluster.settle()
    index = first.core.status().commit_index
    cluster.down = {1}
    cluster.hosts[2].disk.corrupt()
    cluster.hosts[2].start()
    cluster.run(3000)
    assert cluster.leaders() == []
    cluster.down.clear()
    cluster.run(3000)
    for host in cluster.up():
        kept = host.entry(index)
        assert kept is not None
        assert kept.payload == b"kept"
        assert not host.core.status().forgetful
