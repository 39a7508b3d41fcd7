"""Detecting and repairing a replica that diverges (D1 compared-digests).

The leader finds the divergent replica by majority and sends it a verdict. Without a majority, the group stops accepting
writes.
"""

from __future__ import annotations

import pytest

from paramserver.common.errors import Reason, Refusal
from paramserver.numerics.optimizers import momentum
from paramserver.server.shard.integrity.digests import DigestVerdict
from tests.unit.server.shard.kit import MODEL, Rank, Replies, expected_weights, flip, hello, same_bits, update_command
from tests.unit.server.shard.replicas import Replicas


def corrupt_after_first_step(replicas: Replicas, replica: int, block: int = 1) -> None:
    """Apply and compare step 0, and then flip one bit of the replica's weights."""
    replicas.step(0)
    replicas.exchange_digests()
    flip(replicas[replica].weights(block))


def test_divergent_follower_rejects_reads_until_it_is_rebuilt() -> None:
    """One of three replicas is corrupted, and the other two continue training. After resynchronization, it serves
    reads and has the correct weights.
    """
    replicas = Replicas()
    corrupt_after_first_step(replicas, 3)
    replicas.step(1)
    replicas.exchange_digests()
    assert len(replicas[3].distrusted) == 1
    assert "model 7 block 1 version 2: equal last at version 1" in replicas[3].distrusted[0]
    with pytest.raises(Refusal) as raised:
        replicas.read(3, version=1)
    assert raised.value.reason is Reason.DAMAGED
    assert replicas[1].distrusted == replicas[2].distrusted == []
    replicas.step(2)
    assert replicas.rank.replies.seen[-1] == (2, 3, "APPLIED"), "the other replicas continue"
    replicas.exchange_digests()
    replicas.rebuild(3, after=2)
    replicas.exchange_digests()
    replicas.read(3, version=3)
    compared, unequal = (replicas[1].leader.counters[name] for name in ("digests_compared", "digests_unequal"))
    replicas.step(3)
    replicas.exchange_digests()
    assert replicas[1].leader.counters["digests_compared"] > compared
    assert replicas[1].leader.counters["digests_unequal"] == unequal
    assert replicas[3].leader.counters["replicas_rebuilt"] == 1
    assert same_bits(replicas[3].weights(1), expected_weights(replicas.spec, 1, 4))


def test_divergent_leader_stops_serving_and_reports_affected_reads() -> None:
    """The followers outvote a corrupted leader. It ends its streams and reports the two pulls that it served, and
    training continues under a new leader.
    """
    replicas = Replicas()
    corrupt_after_first_step(replicas, 1)
    replicas.step(1)
    replicas.read(1, block=1, version=2)
    replicas.read(1, block=1, version=2)
    replicas.exchange_digests()
    assert len(replicas[1].distrusted) == 1
    alarm = replicas[1].alarms[-1]
    for part in ("model 7 block 1 version 2", "equal last at version 1", "2 pulls", "versions 2 to 2", "its workers"):
        assert part in alarm
    refusal = replicas.rank.replies.refusal
    assert refusal is not None
    assert refusal.reason is Reason.NOT_READY
    with pytest.raises(Refusal) as raised:
        replicas[1].leader.open_stream(hello(), Replies())
    assert raised.value.reason is Reason.NOT_READY
    replicas.new_leader(3, term=2)
    with pytest.raises(Refusal) as raised:
        replicas[1].leader.open_stream(hello(), Replies())
    assert raised.value.reason is Reason.NOT_LEADER
    replicas.rank = Rank(replicas[3], replicas.spec)
    replicas.step(2)
    replicas.rebuild(1, after=3)
    replicas.exchange_digests()
    assert same_bits(replicas[1].weights(1), expected_weights(replicas.spec, 1, 3))
    assert not replicas[2].distrusted + replicas[3].distrusted


def test_two_replicas_that_disagree_stop_writes() -> None:
    """Neither replica has a majority, so neither is distrusted. The leader raises one alarm and rejects pushes, but
    still serves reads.
    """
    replicas = Replicas(2)
    corrupt_after_first_step(replicas, 2)
    replicas.step(1)
    replicas.exchange_digests()
    assert not replicas[1].distrusted + replicas[2].distrusted
    assert any("no majority" in alarm for alarm in replicas[1].alarms)
    assert replicas.rank.replies.refusal is not None
    with pytest.raises(Refusal) as raised:
        replicas[1].leader.open_stream(hello(), Replies())
    assert raised.value.reason is Reason.NOT_READY
    assert "no majority" in str(raised.value)
    replicas.read(1, version=2)
    assert replicas[1].holds == [True], "disputed state must not be sent to other replicas"
    replicas.pass_time()
    assert len([alarm for alarm in replicas[1].alarms if "no majority" in alarm]) == 1


def test_leader_requests_a_lost_digest_to_break_a_tie() -> None:
    """Two replicas disagree and the third one's digest is lost, so writes stop. The leader requests that digest,
    finds the divergent replica and resumes.
    """
    replicas = Replicas()
    corrupt_after_first_step(replicas, 2)
    replicas.step(1)
    while replicas[3].leader.note():
        pass
    replicas.exchange_digests(2)
    assert replicas.rank.replies.refusal is not None, "a tie must stop writes"
    assert not replicas[1].distrusted + replicas[2].distrusted
    replicas.pass_time(200)
    assert len(replicas[2].distrusted) == 1
    assert replicas[1].distrusted == []
    assert replicas[1].holds == [True, False]
    replicas.rank = Rank(replicas[1], replicas.spec)
    replicas.step(2)
    assert replicas.rank.replies.seen[-1] == (2, 3, "APPLIED")


def replicas_with_lost_verdict() -> Replicas:
    """Return replicas whose leader has found replica 2 divergent at version 2, but whose verdict was lost."""
    replicas = Replicas()
    corrupt_after_first_step(replicas, 2)
    replicas.step(1)
    while note := replicas[3].leader.note():
        replicas[1].leader.noted(3, note)
    while note := replicas[2].leader.note():
        replicas[1].leader.noted(2, note)
    assert [to for to, _ in replicas[1].reports] == [2]
    replicas[1].reports.clear()
    return replicas


def test_known_divergent_replica_does_not_stop_writes_again() -> None:
    """Replica 2 keeps sending wrong digests while replica 3 is silent. The leader does not treat this as a new
    tie, which would block replica 3's resynchronization.
    """
    replicas = replicas_with_lost_verdict()
    replicas.step(2)
    replicas.exchange_digests(2)
    assert not any("no majority" in alarm for alarm in replicas[1].alarms)
    assert replicas.rank.replies.refusal is None
    replicas.step(3)
    assert replicas.rank.replies.seen[-1] == (2, 4, "APPLIED")
    assert replicas[1].holds == []


def test_lost_verdict_is_resent_while_the_group_is_idle() -> None:
    """The leader resends the verdict on a timer, and stops once the rebuilt replica's digests match."""
    replicas = replicas_with_lost_verdict()
    replicas.pass_time(200)
    assert len(replicas[2].distrusted) == 1
    replicas.rebuild(2, after=1)
    replicas.pass_time(200)
    replicas[1].reports.clear()
    replicas[1].leader.tick(replicas.now_ms + 100)
    assert replicas[1].reports == [], "the digests match again"
    assert replicas[2].distrusted == []


def test_window_advances_over_updates_applied_while_writes_are_stopped() -> None:
    """A tie ends all streams while an update is still unapplied. Once the tie is resolved, training runs for 28 more
    steps.
    """
    replicas = Replicas()
    corrupt_after_first_step(replicas, 2)
    replicas.rank.push(1, 0, 1, 2)
    replicas[1].log.commit()
    replicas[2].apply()
    replicas[1].apply(1)
    replicas[1].apply(1)
    replicas.exchange_digests(2)
    assert replicas.rank.replies.refusal is not None
    replicas[1].apply()
    replicas[3].apply()
    replicas.exchange_digests()
    replicas.rank = Rank(replicas[1], replicas.spec)
    for step in range(2, 30):
        replicas.step(step)
        replicas.exchange_digests()
    assert replicas.rank.replies.seen[-1] == (2, 30, "APPLIED")


def test_majority_on_a_newer_version_resolves_an_earlier_tie() -> None:
    """The third replica's digest of the disputed version is lost. Its digest of the next version matches the
    leader's, so writes resume.
    """
    replicas = Replicas()
    corrupt_after_first_step(replicas, 2, block=0)
    replicas.rank.push(1, 0)
    replicas[1].log.commit()
    for replica in (1, 2, 3):
        replicas[replica].apply()
    while replicas[3].leader.note():
        pass
    replicas[1].log.add(update_command(replicas.spec, 0, 2))
    replicas.exchange_digests(2)
    assert replicas.rank.replies.refusal is not None
    replicas.apply()
    replicas.exchange_digests(3)
    replicas.rank = Rank(replicas[1], replicas.spec)
    assert replicas.rank.replies.opened
    replicas.exchange_digests(1, 2)
    assert len(replicas[2].distrusted) == 1


def test_corrupt_optimizer_state_is_detected() -> None:
    """A bit flips in replica 3's momentum buffer. After the next step, the replica is distrusted, and the reason
    names the block and version.
    """
    replicas = Replicas(optimizer=momentum(0.1, 0.9))
    replicas.step(0)
    replicas.exchange_digests()
    flip(replicas[3].machine.shards[MODEL].private[2].slots[0])
    replicas.step(1)
    replicas.exchange_digests()
    assert "block 2 version 2" in replicas[3].distrusted[0]


def test_divergent_learner_is_distrusted_without_stopping_writes() -> None:
    """A learner's state is corrupted, and its digest reaches the leader first. The push stream stays open, and only
    the learner is distrusted.
    """
    replicas = Replicas()
    for node in replicas.nodes.values():
        node.voters = (1, 2)
    corrupt_after_first_step(replicas, 3)
    replicas.step(1)
    replicas.exchange_digests(3)
    assert replicas.rank.replies.refusal is None
    replicas.exchange_digests()
    assert len(replicas[3].distrusted) == 1
    assert not replicas[1].distrusted + replicas[2].distrusted


def verdicts(replicas: Replicas) -> list[bytes]:
    return [content for to, content in replicas[1].reports if content.startswith(b"V")]


def test_duplicate_stale_and_misdirected_verdicts_are_ignored() -> None:
    """A replica acts on a verdict only once, only if the leader sent it, and only while its own digest differs."""
    replicas = Replicas()
    corrupt_after_first_step(replicas, 2)
    replicas.step(1)
    for replica in (3, 2):
        while note := replicas[replica].leader.note():
            replicas[1].leader.noted(replica, note)
    (verdict,) = set(verdicts(replicas))
    replicas[2].leader.noted(3, verdict)
    assert replicas[2].distrusted == [], "replica 3 does not lead"
    replicas[3].leader.noted(1, verdict)
    assert replicas[3].distrusted == [], "replica 3 has the correct digest"
    replicas[2].leader.noted(1, verdict)
    replicas[2].leader.noted(1, verdict)
    assert len(replicas[2].distrusted) == 1
    replicas.rebuild(2, after=3)
    replicas[2].leader.noted(1, verdict)
    assert replicas[2].distrusted == [], "the verdict predates the rebuild"


def test_malformed_and_unverifiable_verdicts_are_ignored() -> None:
    """Malformed verdicts and verdicts about unknown blocks or versions are only counted. A valid verdict still takes
    effect.
    """
    replicas = Replicas()
    replicas.step(0)
    valid_verdict = DigestVerdict(MODEL, 1, 1, bytes(16), None).encode()
    for note in (b"V", b"V\x01", valid_verdict[:-1], valid_verdict + b"x", b"V\x02" + valid_verdict[2:]):
        replicas[2].leader.noted(1, note)
    for model, block, version in ((8, 1, 1), (MODEL, 77, 1), (MODEL, 1, 5), (MODEL, 1, 1 << 60)):
        replicas[2].leader.noted(1, DigestVerdict(model, block, version, bytes(16), 3).encode())
    assert replicas[2].distrusted == []
    assert replicas[2].leader.counters["notes_malformed"] == 5
    assert replicas[2].leader.counters["verdicts_unfounded"] == 4
    replicas[2].leader.noted(1, valid_verdict)
    assert "never compared equal" in replicas[2].distrusted[0]


def test_new_leader_detects_an_earlier_divergence() -> None:
    """Replica 2 diverges, and replica 3 becomes leader before this is noticed. After the next step, only replica 2
    is distrusted.
    """
    replicas = Replicas()
    corrupt_after_first_step(replicas, 2)
    replicas.step(1)
    replicas.new_leader(3, term=2)
    replicas.rank = Rank(replicas[3], replicas.spec)
    replicas.step(2)
    replicas.exchange_digests()
    assert len(replicas[2].distrusted) == 1
    assert not replicas[1].distrusted + replicas[3].distrusted
