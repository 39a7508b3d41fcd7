"""Paxos phase 1, message by message (X1 durable-promises, X2 recover-before-leading, X3 one-donor).

Before it leads, a proposer fetches missing entries from the donor: the acceptor that promised the most up-to-date log.
"""

from dataclasses import replace
from typing import Any

import pytest

from paramserver.consensus.core.errors import NotLeader
from paramserver.consensus.core.interface import (
    AnyMessage,
    CampaignNow,
    Configuration,
    EntryKind,
    Fetch,
    HardState,
    Prepare,
    Promise,
    Role,
    Suffix,
    VoteRequest,
    VoteResponse,
)
from paramserver.consensus.core.raft import RaftConfig
from tests.unit.consensus.core.harness import (
    Cluster,
    Disk,
    Host,
    configuration_entry,
    entry,
    follower,
    log_of,
    meta,
    of,
    offer,
    only,
)

FIVE = Configuration((1, 2, 3, 4, 5))
EAGER = RaftConfig(recover_after_ms=0, append_bytes_max=8, probe_bytes_max=8)
"""Acceptors support any proposer immediately, and a response holds at most two entries."""


def replica(number: int, *terms: int, **rest: Any) -> Host:
    rest.setdefault("config", EAGER)
    rest.setdefault("term", 9)
    return follower(*terms, replica=number, protocol="paxos", **rest)


def prepare(proposer: Host, *acceptors: Host) -> list[AnyMessage]:
    """The proposer times out and passes its pre-vote. Returns the acceptors' promises, not yet delivered."""
    while not (requests := of(VoteRequest, proposer.tick(10))):
        pass
    prepares = relay(relay(requests, *acceptors), proposer)
    return relay(prepares, *acceptors)


def relay(messages: Any, *hosts: Host) -> list[AnyMessage]:
    """Deliver the messages that are for these hosts. Returns what they send once their disks have caught up."""
    return [
        sent for host in hosts for sent in host.step(*(m for m in messages if m.to == host.replica)) + host.persist()
    ]


def exchange(messages: list[AnyMessage], *hosts: Host) -> None:
    """Relay messages between `hosts` until none remain."""
    for _ in range(100):
        if not (messages := relay(messages, *hosts)):
            return
    raise AssertionError(f"the exchange does not end: {messages}")


def test_concurrent_proposers_use_distinct_ballots_and_higher_wins() -> None:
    """Replicas 1 and 2 prepare ballots 1001 and 1002 at the same time. Replica 2 leads, and replica 1 follows."""
    one, two, three = (replica(number, 1) for number in (1, 2, 3))
    first, second = (of(VoteRequest, host.tick(ms))[:2] for host, ms in ((one, 300), (two, 450)))
    prepares = relay(relay([*first, *second], three), one, two)
    assert {(each.sender, each.term) for each in of(Prepare, prepares)} == {(1, 1001), (2, 1002)}
    exchange(prepares, one, two, three)
    assert [(host.role, host.term) for host in (one, two)] == [(Role.FOLLOWER, 1002), (Role.LEADER, 1002)]


def test_an_acceptor_that_accepted_a_ballot_rejects_lower_ones() -> None:
    """An acceptor stores an entry of ballot 2003 and restarts. It rejects ballot 1001 and reports 2003."""
    acceptor = replica(2, 1)
    acceptor.append(entry(2003, 2), after=(1, 1), term=2003, sender=3)
    acceptor.persist()
    acceptor.start()
    promise = only(Promise, relay([acceptor.message(Prepare, sender=1, term=1001)], acceptor))
    assert (promise.granted, promise.term) == (False, 2003)


def test_a_promise_is_sent_only_when_it_is_durable() -> None:
    acceptor = replica(2, 1, 1)
    assert acceptor.step(acceptor.message(Prepare, sender=1, term=1001)) == []
    promise = only(Promise, acceptor.persist())
    assert (promise.granted, promise.last_term, promise.last_index) == (True, 1, 2)
    assert (acceptor.disk.hard_state.term, acceptor.disk.hard_state.vote) == (1001, 1)


def test_a_ballot_is_promised_to_one_proposer_even_if_two_share_it() -> None:
    acceptor = replica(2, 1, configuration=Configuration((1, 2, 1001)))
    prepares = [acceptor.message(Prepare, sender=sender, term=1001) for sender in (1, 1001)]
    assert [promise.granted for promise in of(Promise, relay(prepares, acceptor))] == [True, False]


def test_a_proposer_prepares_only_a_durable_ballot() -> None:
    proposer = replica(1, 1)
    assert proposer.step(*relay(proposer.tick(300), replica(2, 1))) + proposer.tick(200) == []
    assert len(of(Prepare, proposer.persist())) == 2


def test_a_restarted_proposer_uses_a_new_ballot() -> None:
    proposer = replica(1, 1)
    assert only(Promise, prepare(proposer, replica(2, 1))).term == 1001
    proposer.start()
    assert only(Promise, prepare(proposer, replica(2, 1))).term == 2001


def test_a_forgetful_acceptor_neither_promises_nor_serves_its_log() -> None:
    acceptor = Host(2, disk=Disk(HardState(1001, 1), list(log_of(1)), forgetful=True), protocol="paxos")
    fetch = acceptor.message(Fetch, sender=1, previous_index=0, previous_term=0)
    sent = relay([acceptor.message(Prepare, sender=1), fetch], acceptor)
    assert not only(Promise, sent).granted
    assert not of(Suffix, sent)


def test_promises_of_an_older_ballot_do_not_count() -> None:
    proposer, acceptor = replica(1, 1), replica(2, 1)
    old = prepare(proposer, acceptor)
    prepare(proposer, acceptor)
    relay(old, proposer)
    assert (proposer.role, proposer.term) == (Role.CANDIDATE, 2001)


def test_the_log_of_the_highest_ballot_wins_over_the_longest() -> None:
    """One acceptor has six entries of ballot 1, and another ends with ballot 3. All replicas adopt the latter log."""
    hosts = [replica(1, 1, configuration=FIVE), replica(2, *[1] * 6, configuration=FIVE)]
    hosts.append(replica(3, 1, 3, configuration=FIVE))
    exchange(prepare(*hosts), *hosts)
    assert [host.terms() for host in hosts] == [[1, 3, 1001]] * 3


def test_a_proposer_neither_leads_nor_reads_before_it_has_recovered_the_log() -> None:
    """A proposer needs three fetches to recover the log. It rejects proposals and reads until the last one
    completes.
    """
    proposer, donor = replica(1, 1), replica(2, *[1] * 7)
    messages = prepare(proposer, donor)
    for _ in range(3):
        fetch = only(Fetch, relay(messages, proposer))
        assert proposer.role is Role.CANDIDATE
        with pytest.raises(NotLeader):
            proposer.propose(b"early")
        proposer.core.read(fetch.previous_index)
        messages = relay([fetch], donor)
    exchange(messages, proposer, donor)
    assert [read.refused for read in proposer.reads] == [True] * 3
    assert proposer.core.status().ready_to_serve


def test_recovered_entries_keep_ballots_and_commit_with_no_op() -> None:
    """A majority holds the recovered entries, but they commit only when it also holds the new leader's no-op."""
    proposer, donor = replica(1, 1), replica(2, 1, 2, 3)
    relay(relay(relay(prepare(proposer, donor), proposer), donor), proposer)
    assert (proposer.role, proposer.terms()) == (Role.LEADER, [1, 2, 3, 1001])
    proposer.match(2, 3)
    assert proposer.core.status().commit_index == 0
    proposer.match(2, 4)
    assert [log_entry.payload for log_entry in proposer.applied if log_entry.kind is EntryKind.NORMAL] == [
        b"1.1",
        b"2.2",
        b"3.3",
    ]


@pytest.mark.parametrize(
    ("own", "best"),
    [
        ((), (1, 1, 2)),
        ((1, 1, 1, 1, 1, 1, 1), (1, 2)),
        ((1, 2, 2, 4, 4, 6), (1, 1, 3, 3, 5, 5, 7)),
        ((2, 2, 2), (1, 1, 1, 1, 1, 1, 3)),
    ],
)
def test_proposer_replaces_entries_that_conflict_with_donor(own: tuple[int, ...], best: tuple[int, ...]) -> None:
    proposer, donor = replica(1, *own), replica(2, *best)
    exchange(prepare(proposer, donor), proposer, donor)
    assert proposer.terms() == [*best, 1001]


def test_longer_log_of_late_acceptor_is_truncated() -> None:
    """A promise with a longer log arrives after the proposer has won. The leader overwrites the extra entries."""
    proposer, acceptor, late = replica(1, 1), replica(2, 1), replica(3, 1, 1, 1, 1)
    in_time, too_late = prepare(proposer, acceptor, late)
    exchange([in_time, too_late], proposer, acceptor, late)
    assert late.terms() == [1, 1001]


def compacted_donor() -> Host:
    return Host(
        2, disk=Disk(HardState(9, 0, 5), list(log_of(*[1] * 7))[5:], meta(5, 1)), config=EAGER, protocol="paxos"
    )


def test_a_compacted_prefix_is_recovered_from_the_donors_snapshot() -> None:
    """The donor has compacted the entries that the proposer needs. The proposer waits for a slow snapshot, then
    leads.
    """
    proposer, donor = replica(1, 1), compacted_donor()
    assert not of(Suffix, relay(relay(prepare(proposer, donor), proposer), donor))
    assert donor.snapshot_requests == [1]
    for _ in range(600):  # The transfer takes twice as long as a recovery may stall.
        exchange(proposer.tick(10) + donor.tick(10), proposer, donor)
    exchange([offer(proposer, meta(5, 1), sender=2)], proposer, donor)
    assert (proposer.role, proposer.terms()) == (Role.LEADER, [1, 1, 1001])


def test_a_long_recovery_does_not_keep_a_leader_without_a_quorum() -> None:
    """A new leader waits longer for its first responses, but not as long as its snapshot took."""
    proposer, donor = replica(1, 1), compacted_donor()
    exchange(prepare(proposer, donor), proposer, donor)
    for _ in range(600):
        exchange(proposer.tick(10) + donor.tick(10), proposer, donor)
    exchange([offer(proposer, meta(5, 1), sender=2)], proposer, donor)
    assert proposer.role is Role.LEADER
    proposer.tick(1500)
    assert proposer.role is not Role.LEADER


def test_proposer_yields_when_recovery_stalls() -> None:
    """The donor's snapshot transfer fails. The proposer abandons its recovery, and the donor becomes leader."""
    proposer, donor = replica(1, 1), compacted_donor()
    exchange(prepare(proposer, donor), proposer, donor)
    donor.core.snapshot_sent(1, None, ok=False)
    for _ in range(400):
        exchange(proposer.tick(10) + donor.tick(10), proposer, donor)
    assert (donor.role, proposer.core.dropped["recovery_stalled"]) == (Role.LEADER, 1)


def stalled_at_the_first_donor(*logs: tuple[int, ...]) -> tuple[Host, list[int]]:
    """Replica 2 has the best log, and never receives a `Fetch`. Returns the proposer and the donors that it tried."""
    proposer = replica(1, 1, configuration=FIVE)
    acceptors = [replica(number, *log, configuration=FIVE) for number, log in enumerate(logs, 2)]
    messages, donors = prepare(proposer, *acceptors), []
    while proposer.role is Role.CANDIDATE:
        messages = relay(messages, proposer, *acceptors) + proposer.tick(10)
        donors += [fetch.to for fetch in of(Fetch, messages)]
        messages = [message for message in messages if not (isinstance(message, Fetch) and message.to == 2)]
    return proposer, list(dict.fromkeys(donors))


def test_a_proposer_tries_another_donor_after_one_has_stalled() -> None:
    proposer, donors = stalled_at_the_first_donor((1, 1, 1), (1, 1, 1))
    assert (proposer.role, proposer.terms(), donors) == (Role.LEADER, [1, 1, 1, 1001], [2, 3])


def test_proposer_does_not_fall_back_to_outdated_donor() -> None:
    """The best donor stalls, and the other acceptor may lack a chosen entry. The proposer becomes a follower."""
    proposer, donors = stalled_at_the_first_donor((1, 1, 3), (1, 2))
    assert (proposer.role, proposer.terms(), donors) == (Role.FOLLOWER, [1], [2])


def test_a_proposer_tries_another_donor_after_one_has_restarted() -> None:
    proposer, first, second = replica(1, 1), replica(2, 1, 1), replica(3, 1, 1)
    assert only(Fetch, relay(prepare(proposer, first, second), proposer)).to == 2
    first.start()
    assert of(Fetch, relay(relay(of(Prepare, proposer.tick(50)), first), proposer))[-1].to == 3


def test_promises_are_counted_again_under_a_recovered_configuration() -> None:
    """The recovered log contains a joint configuration. The proposer leads only after a new voter has promised too,
    and it recovers that voter's extra entry.
    """
    joint = Configuration((1, 4, 5), outgoing=(1, 2, 3))
    log = [entry(1, 1), configuration_entry(1, 2, joint)]
    proposer = Host(1, disk=Disk(HardState(9), log[:1]), config=EAGER, protocol="paxos")
    donor = Host(2, disk=Disk(HardState(9), log), config=EAGER, protocol="paxos")
    newcomer = Host(4, disk=Disk(HardState(9), [*log, entry(1, 3)]), config=EAGER, protocol="paxos")
    exchange(prepare(proposer, donor), proposer, donor)
    assert (proposer.role, proposer.core.configuration.outgoing) == (Role.CANDIDATE, (1, 2, 3))
    exchange(proposer.tick(50), proposer, donor, newcomer)
    assert (proposer.role, proposer.terms()[:4]) == (Role.LEADER, [1, 1, 1, 1001])


def test_proposer_ignores_entries_from_restarted_donor() -> None:
    """The donor restarts before flushing the log that it promised, and then sends older entries. The proposer keeps
    its own log and leads.
    """
    proposer, donor = replica(1, 1, 3), replica(2, 1, 2, 2)
    prepare(proposer, donor)
    relay([proposer.message(Promise, sender=2, granted=True, last_term=5, last_index=2)], proposer)
    donor.start()
    fetch = donor.message(Fetch, sender=1, previous_index=1, previous_term=1)
    relay([only(Suffix, relay([fetch], donor))], proposer)
    assert proposer.terms() == [1, 3]
    exchange(proposer.tick(50), proposer, donor)
    assert (proposer.role, donor.terms()) == (Role.LEADER, [1, 3, 1001])


def test_a_donor_that_promised_a_higher_ballot_ends_the_recovery() -> None:
    proposer, donor = replica(1, 1), replica(2, 1, 1)
    fetch = only(Fetch, relay(prepare(proposer, donor), proposer))
    relay([donor.message(Prepare, sender=3, term=2003)], donor)
    exchange([fetch, *proposer.tick(50)], proposer, donor)
    assert (proposer.role, proposer.term, proposer.terms()) == (Role.FOLLOWER, 2003, [1])


def test_acceptors_wait_for_a_long_recovery() -> None:
    """A recovery takes about two seconds. The acceptor does not depose the proposer, which wins with its first
    ballot.
    """
    proposer, donor = replica(1, 1), replica(2, *[1] * 41)
    suffixes: list[AnyMessage] = []
    messages = prepare(proposer, donor)
    for tick in range(250):  # Each response takes 100 ms.
        if tick % 10 == 0:
            messages, suffixes = messages + suffixes, []
        messages = relay(messages, proposer, donor) + proposer.tick(10) + donor.tick(10)
        suffixes += of(Suffix, messages)
        messages = [message for message in messages if not isinstance(message, Suffix)]
    assert (proposer.role, proposer.term) == (Role.LEADER, 1001)


def test_a_duplicated_response_causes_no_further_request() -> None:
    proposer, donor = replica(1, 1), replica(2, *[1] * 9)
    suffix = only(Suffix, relay(relay(prepare(proposer, donor), proposer), donor))
    assert len(of(Fetch, relay([suffix] * 3, proposer))) == 1


def test_a_proposer_with_a_lagging_disk_stops_fetching() -> None:
    """A proposer stops fetching when its unwritten entries reach the limit. It resumes and leads after they are
    written.
    """
    config = replace(EAGER, inflight_bytes_max=12)
    proposer, donor = replica(1, 1, config=config), replica(2, *[1] * 9)
    messages = prepare(proposer, donor)
    while messages:
        messages = relay(proposer.step(*messages), donor)
    assert len(proposer.terms()) == 5
    proposer.persist()
    exchange(proposer.tick(10), proposer, donor)
    assert proposer.role is Role.LEADER


def test_up_to_date_replica_wins_ordinary_failover() -> None:
    """The preferred replica lags and times out first. The up-to-date replica wins before its own timeout, so no
    fetch is needed.
    """
    cluster = Cluster(replica(1, 1, config=RaftConfig()), replica(3, 1, 1, config=RaftConfig()))
    cluster.down.add(2)
    cluster.run(400)
    assert cluster.leader().replica == 3


@pytest.mark.parametrize(("protocol", "leaders"), [("raft", []), ("paxos", [5])])
def test_a_lagging_hub_leads_only_under_paxos(protocol: str, leaders: list[int]) -> None:
    """Only replica 5 can reach a majority, and its log is behind. Paxos elects it, whereas Raft elects no leader."""
    logs = {2: (1, 1), 3: (1, 1), 4: (1,), 5: (1,)}
    cluster = Cluster(*(follower(*log, replica=at, configuration=FIVE, protocol=protocol) for at, log in logs.items()))
    cluster.down.add(1)
    cluster.blocked = {(sender, receiver) for sender in (2, 3, 4) for receiver in (2, 3, 4)}
    cluster.run(2000 if leaders else 20_000)
    assert [host.replica for host in cluster.leaders()] == leaders


def test_only_a_transfer_overrides_a_live_leader() -> None:
    """An acceptor with a live leader ignores a Prepare unless it is marked as a leadership transfer."""
    transferee, acceptor = replica(2, 1), replica(3, 1)
    for host in (transferee, acceptor):
        host.append(after=(1, 1))
    sent = only(Prepare, relay([transferee.message(CampaignNow, sender=1, last_index=1)], transferee), to=3)
    assert not of(Promise, relay([replace(sent, transfer=False)], acceptor))
    assert only(Promise, relay([sent], acceptor)).granted


def test_prepare_wakes_quiescent_acceptor() -> None:
    acceptor = replica(2, 1, commit=1)
    acceptor.append(after=(1, 1))
    acceptor.heartbeat(commit=1, quiesce=True)
    assert acceptor.core.status().quiesced
    acceptor.step(acceptor.message(Prepare, sender=3, term=1003))
    assert not acceptor.core.status().quiesced


@pytest.mark.parametrize(
    ("protocol", "kind", "fields", "reason"),
    [
        ("raft", Prepare, {}, "other_protocol"),
        ("raft", Suffix, {"previous_index": 0, "previous_term": 0, "commit": 0}, "other_protocol"),
        ("paxos", VoteRequest, {"pre": False, "last_index": 0, "last_term": 0}, "other_protocol"),
        ("paxos", VoteResponse, {"pre": False, "granted": True}, "other_protocol"),
        ("paxos", Promise, {"granted": True, "last_term": 1004}, "bad_index"),
        ("paxos", Fetch, {"previous_index": 2**63, "previous_term": 1}, "bad_index"),
    ],
)
def test_invalid_messages_change_nothing(protocol: str, kind: Any, fields: dict[str, Any], reason: str) -> None:
    host = follower(1, protocol=protocol)
    assert host.step(host.message(kind, sender=3, term=1003, **fields)) == []
    assert (host.term, host.core.dropped) == (1, {reason: 1})
