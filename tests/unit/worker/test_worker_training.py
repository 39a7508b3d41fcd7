"""Tests `push_pull` and `pull` on the fake cluster, with and without faults."""

from __future__ import annotations

import threading

import numpy as np
import pytest

from paramserver import errors
from paramserver.common.errors import Reason, Refusal
from paramserver.worker.transport.network import Method
from tests.unit.skipping import Clock
from tests.unit.worker.fake import LEARNING_RATE, FakeCluster, unavailable
from tests.unit.worker.helpers import BLOCKS, SHAPES, applied_once, client_of, gradients, initial, model_of, until


def test_push_pull_returns_the_updated_weights() -> None:
    """One SGD step advances every block to version 1, and a later pull returns the same weights."""
    cluster = FakeCluster()
    with client_of(cluster) as client:
        model = model_of(client)
        assert model.step == 0
        before = model.pull()
        assert all(np.array_equal(before[name], initial()[name]) for name in SHAPES)
        after = model.push_pull(gradients(0)).result()
        assert model.step == 1
        assert after.version == 1
        assert after.versions == (1,) * BLOCKS
        for name in SHAPES:
            assert np.array_equal(after[name], initial()[name] - LEARNING_RATE * gradients(0)[name])
        assert model.pull().digest() == after.digest() != before.digest()


def test_blocks_of_a_group_go_out_in_ascending_order() -> None:
    """Over three steps, each group receives each of its blocks once per step, in ascending order."""
    cluster = FakeCluster()
    with client_of(cluster) as client:
        model = model_of(client)
        cluster.frames.clear()
        for step in range(3):
            model.push_pull(gradients(step)).result()
        for group, first, count in cluster.models[1].shards:
            sent = [(block, step) for _, block, step in cluster.frames if cluster.models[1].group_of(block) == group]
            assert sent == [(block, step) for step in range(3) for block in range(first, first + count)]


def test_two_ranks_wait_for_each_other_and_get_identical_weights() -> None:
    """In each of five steps, rank 0's future stays pending until rank 1 pushes. Both get the same digest."""
    cluster = FakeCluster()
    with client_of(cluster) as client, client_of(cluster) as other:
        first = model_of(client, rank=0, ranks=2)
        second = model_of(other, rank=1, ranks=2)
        for step in range(5):
            future = first.push_pull(gradients(step, 0))
            assert not future.done()
            theirs = second.push_pull(gradients(step, 1)).result()
            assert future.result().digest() == theirs.digest()
        assert applied_once(cluster, 5)


def test_step_survives_a_view_change_when_another_rank_joins() -> None:
    """Rank 1 joins after rank 0 has sent its gradient. Rank 0 resends it, and the step is applied once."""
    cluster = FakeCluster()
    with client_of(cluster) as client, client_of(cluster) as other:
        first = model_of(client, rank=0, ranks=2)
        future = first.push_pull(gradients(0, 0))
        until(lambda: len([frame for frame in cluster.frames if frame[0] == 0 and frame[1] >= 0]) >= 2 * BLOCKS)
        # The claim starts a new view, which drops the partial sums and closes the streams (S8 views).
        second = model_of(other, rank=1, ranks=2)
        second.push_pull(gradients(0, 1)).result()
        assert future.result().version == 1
        assert applied_once(cluster, 1)


def test_step_is_applied_once_when_the_leader_dies_before_responding() -> None:
    """The step is applied, but its responses are lost. The resent blocks count as duplicates and return the weights.

    bug: retry_applies_twice
    """
    cluster = FakeCluster()
    with client_of(cluster) as client:
        model = model_of(client)
        model.push_pull(gradients(0)).result()
        cluster.swallow_replies = BLOCKS
        future = model.push_pull(gradients(1))
        until(lambda: len(cluster.applied) == 2 * BLOCKS)
        for node in (1, 2):
            cluster.kill(node)
        for group in (0, 1, 2):
            cluster.elect(group, 3)
        cluster.elect(3, 3)
        after = future.result()
        assert after.version == 2
        assert applied_once(cluster, 2)
        expected = initial()["b"] - LEARNING_RATE * gradients(0)["b"] - LEARNING_RATE * gradients(1)["b"]
        assert np.array_equal(after["b"], expected)


def test_only_unacknowledged_blocks_are_resent() -> None:
    """One block's response is lost. After a leader change, the client resends only that block."""
    cluster = FakeCluster()
    with client_of(cluster) as client:
        model = model_of(client)
        cluster.frames.clear()
        cluster.swallow_replies = 1
        future = model.push_pull(gradients(0))
        until(lambda: len(cluster.applied) == BLOCKS)
        until(lambda: len(_unacknowledged(model)) == 1)
        silent = _unacknowledged(model)
        cluster.frames.clear()
        group = cluster.models[1].group_of(silent[0])
        cluster.elect(group, group % 3 + 1)
        assert future.result().version == 1
        assert [block for _, block, _ in cluster.frames] == silent


def _unacknowledged(model: object) -> list[int]:
    return list(model._engine.flight.unacknowledged)


def test_resent_bytes_are_unaffected_by_changes_to_the_callers_arrays() -> None:
    """The caller overwrites its gradient with NaN during the step. After a leader change, the original bytes are
    resent (S12 encode-once).
    """
    cluster = FakeCluster()
    cluster.hold = True
    with client_of(cluster) as client:
        model = model_of(client)
        mine = gradients(0)
        cluster.payloads.clear()
        future = model.push_pull(mine)
        until(lambda: len(cluster.payloads) == BLOCKS)
        for array in mine.values():
            array[:] = np.nan
        cluster.hold = False
        for group in (1, 2, 3):
            cluster.elect(group, group % 3 + 1)
        future.result()
        sent: dict[int, set[bytes]] = {}
        for block, _, payload in cluster.payloads:
            sent.setdefault(block, set()).add(payload)
        assert {block: len(payloads) for block, payloads in sent.items()} == dict.fromkeys(range(BLOCKS), 1)


@pytest.mark.usefixtures("client_time")
def test_client_leaves_a_silent_leader_when_a_new_one_is_announced() -> None:
    """The old streams stay open but never respond. The step completes through the new leaders
    (C7 announced-leaders).
    """
    cluster = FakeCluster()
    with client_of(cluster) as client:
        model = model_of(client)
        cluster.hold = True
        future = model.push_pull(gradients(0))
        until(lambda: len(cluster.frames) == 2 * BLOCKS)
        cluster.hold = False
        for group in (1, 2, 3):
            cluster.elect(group, group % 3 + 1, end_streams=False)
        assert future.result(timeout=2).version == 1


def test_client_follows_a_not_leader_redirect() -> None:
    """The leaders change without an announcement. The step completes using only the redirects."""
    cluster = FakeCluster()
    with client_of(cluster) as client:
        model = model_of(client)
        for group in (1, 2, 3):
            cluster.elect(group, group % 3 + 1, announce=False)
        assert model.push_pull(gradients(0)).result().version == 1


def test_failover_waits_for_no_timer(client_time: Clock) -> None:
    """The leader is killed six times. Each step completes after the election without any virtual time passing."""
    cluster = FakeCluster()
    with client_of(cluster) as client:
        model = model_of(client)
        for step in range(6):
            # A node that has just restarted can announce itself only once the client listens to it again.
            until(lambda: {node for node, _ in cluster.watchers} == set(cluster.addresses))
            leader = cluster.leaders[1][0]
            cluster.kill(leader)
            future = model.push_pull(gradients(step))
            until(lambda: client.leaders()[1].suspect)
            began_s = client_time()
            for group in [number for number, (node, _) in cluster.leaders.items() if node == leader]:
                cluster.elect(group, leader % 3 + 1)
            future.result()
            assert client_time() == began_s
            cluster.restart(leader)
        assert applied_once(cluster, 6)


def test_a_node_that_has_just_restarted_is_followed_without_a_backoff(client_time: Clock) -> None:
    """Node 2 is down for 2 s, restarts and becomes the leader. The next step completes without any virtual time
    passing.
    """
    cluster = FakeCluster()
    with client_of(cluster) as client:
        model = model_of(client)
        until(lambda: {node for node, _ in cluster.watchers} == set(cluster.addresses))
        cluster.kill(2)
        cluster.elect(2, 3)
        killed_s = client_time()
        until(lambda: client_time() > killed_s + 2)  # The backoff for node 2 has reached its limit.
        cluster.restart(2)
        cluster.kill(1)
        for group in [number for number, (node, _) in cluster.leaders.items() if node == 1]:
            cluster.elect(group, 2)
        began_s = client_time()
        model.push_pull(gradients(0)).result()
        assert client_time() == began_s


@pytest.mark.usefixtures("client_time")
def test_step_reports_a_lost_quorum_and_resumes_automatically() -> None:
    """Two nodes die. The timeout names them and their groups, and the same future completes after new leaders are
    elected.
    """
    cluster = FakeCluster()
    with client_of(cluster) as client:
        model = model_of(client)
        for node in (2, 3):
            cluster.kill(node)
        future = model.push_pull(gradients(0))
        with pytest.raises(errors.DeadlineExceeded) as caught:
            future.result(timeout=0.3)
        assert not future.done()
        assert "groups 2, 3 have no leader" in caught.value.why
        assert "nodes 2, 3 unreachable" in caught.value.why
        cluster.restart(2)
        for group in (2, 3):
            cluster.elect(group, 2)
        assert future.result().version == 1
        assert model.why() == "node 3 unreachable"


@pytest.mark.usefixtures("client_time")
def test_timed_out_step_is_not_retried_until_wait_is_called() -> None:
    """A step times out while group 3 has no leader. Even after an election, nothing is resent until the caller calls
    `wait` (bug: retry_for_ever).
    """
    cluster = FakeCluster()
    with client_of(cluster) as client:
        model = model_of(client)
        cluster.kill(3)
        future = model.push_pull(gradients(0), timeout=0.2)
        with pytest.raises(errors.DeadlineExceeded, match="group 3 has no leader"):
            future.result()
        assert future.done()
        assert isinstance(future.exception(), errors.DeadlineExceeded)
        with pytest.raises(errors.FailedPrecondition, match="still in flight"):
            model.push_pull(gradients(1))
        cluster.frames.clear()
        cluster.elect(3, 1)
        until(lambda: any(hello.group == 3 and hello.view for hello in cluster.hellos[-1:]))
        assert cluster.frames == []
        assert model.wait().version == 1
        assert model.step == 1
        assert model.push_pull(gradients(1)).result().version == 2
        assert applied_once(cluster, 2)


def test_next_step_is_rejected_until_every_block_is_acknowledged() -> None:
    """One response of step 0 is missing. Pushing step 1 raises and sends no frame (S6 two-versions)."""
    cluster = FakeCluster()
    with client_of(cluster) as client:
        model = model_of(client)
        cluster.swallow_replies = 1
        future = model.push_pull(gradients(0))
        until(lambda: len(cluster.applied) == BLOCKS and len(_unacknowledged(model)) == 1)
        with pytest.raises(errors.FailedPrecondition, match="still in flight"):
            model.push_pull(gradients(1))
        assert all(step == 0 for _, _, step in cluster.frames)
        cluster.elect(cluster.models[1].group_of(_unacknowledged(model)[0]), 2)
        future.result()


def test_acknowledgements_without_weights_are_followed_by_a_pull() -> None:
    cluster = FakeCluster()
    cluster.without_weights = True
    with client_of(cluster) as client:
        model = model_of(client)
        after = model.push_pull(gradients(0)).result()
        assert np.array_equal(after["a"], initial()["a"] - LEARNING_RATE * gradients(0)["a"])


def test_corrupt_response_is_requested_again() -> None:
    """Two responses have wrong checksums. The step still returns the correct weights and is applied once."""
    cluster = FakeCluster()
    with client_of(cluster) as client:
        model = model_of(client)
        cluster.corrupt_replies = 2
        after = model.push_pull(gradients(0)).result()
        assert np.array_equal(after["a"], initial()["a"] - LEARNING_RATE * gradients(0)["a"])
        assert applied_once(cluster, 1)


@pytest.mark.parametrize(
    "rejection",
    [
        unavailable(),
        Refusal(Reason.NOT_READY, "the no-op is not applied yet"),
        Refusal(Reason.DISK_FULL, "no space", retry_after_ms=20),
        Refusal(Reason.SHUTTING_DOWN, "shutting down"),
        Refusal(Reason.NOT_OPEN, "not open yet"),
        Refusal(Reason.VIEW_CHANGED, "an older view than ours", view=1),
        Refusal(Reason.INTERNAL, "stream reset"),
    ],
)
def test_transient_rejection_is_retried(rejection: Refusal) -> None:
    """The server rejects three attempts to open a stream, and the step then succeeds."""
    cluster = FakeCluster()
    with client_of(cluster) as client:
        model = model_of(client)
        model.push_pull(gradients(0)).result()
        cluster.refuse = [rejection] * 3
        cluster.elect(1, 2)
        assert model.push_pull(gradients(1)).result().version == 2
        assert cluster.refuse == []


@pytest.mark.usefixtures("client_time")
def test_full_disk_is_not_reported_as_a_missing_leader() -> None:
    """The leader keeps responding with DISK_FULL. The timeout reports that cause, and the step completes once there
    is space.
    """
    cluster = FakeCluster()
    with client_of(cluster) as client:
        model = model_of(client)
        model.push_pull(gradients(0)).result()
        cluster.refuse = [Refusal(Reason.DISK_FULL, "no space", retry_after_ms=20)] * 10_000
        cluster.elect(1, 2)
        future = model.push_pull(gradients(1))
        with pytest.raises(errors.DeadlineExceeded) as caught:
            future.result(timeout=0.3)
        assert "no space" in caught.value.why
        assert "no leader" not in caught.value.why
        cluster.refuse = []
        assert future.result().version == 2


def test_permanent_rejection_fails_the_step_with_its_reason() -> None:
    """After a leader change, the server rejects a push as NON_FINITE. The step raises NonFinite with the server's
    message.
    """
    cluster = FakeCluster()
    with client_of(cluster) as client:
        model = model_of(client)
        cluster.refuse = [Refusal(Reason.NON_FINITE, "rank 0 sent NaN in tensor 'a' at step 0")]
        cluster.elect(1, 2)
        with pytest.raises(errors.NonFinite, match="tensor 'a'"):
            model.push_pull(gradients(0)).result()


def test_rank_takeover_raises_rank_taken() -> None:
    """Another session takes the rank during a step. Both the step and a later pull raise RankTaken."""
    cluster = FakeCluster()
    with client_of(cluster) as client:
        model = model_of(client, ranks=2)
        future = model.push_pull(gradients(0))
        until(lambda: len(cluster.frames) >= 2 * BLOCKS)
        with cluster.lock:
            taken = cluster.models[1].ranks[0]
            taken.epoch, taken.session = taken.epoch + 1, 99
            cluster.set_view(cluster.models[1])
        with pytest.raises(errors.RankTaken, match="taken over by session 99"):
            future.result()
        with pytest.raises(errors.RankTaken):
            model.pull()


def test_expired_lease_is_reclaimed_during_a_step() -> None:
    """The lease expires and the rank stays free. The client claims it again, and the step is applied once."""
    cluster = FakeCluster()
    cluster.lease_ms = 100
    with client_of(cluster) as client:
        model = model_of(client)
        cluster.hold = True
        future = model.push_pull(gradients(0))
        until(lambda: len(cluster.frames) >= 2 * BLOCKS)
        with cluster.lock:
            cluster.models[1].ranks[0].held = False
            cluster.hold = False
        until(lambda: cluster.models[1].ranks[0].epoch == 2)
        assert future.result().version == 1
        assert applied_once(cluster, 1)


def test_a_block_far_beyond_the_step_is_an_error_not_an_acknowledgement() -> None:
    """A block is already at version 7 when the worker pushes step 0. The push raises StepPassed and names the block."""
    cluster = FakeCluster()
    with client_of(cluster) as client:
        model = model_of(client)
        with cluster.lock:
            cluster.models[1].versions[4] = 7
        with pytest.raises(errors.StepPassed, match="block 4 is at version 7"):
            model.push_pull(gradients(0)).result()


def test_future_runs_its_callback_without_a_call_to_result() -> None:
    """The caller waits only for a done callback. The step completes, and `wait` returns version 1."""
    cluster = FakeCluster()
    with client_of(cluster) as client:
        model = model_of(client)
        called = threading.Event()
        future = model.push_pull(gradients(0))
        future.add_done_callback(lambda _: called.set())
        assert called.wait(30)
        assert future.done()
        assert future.exception() is None
        assert model.wait().version == 1


@pytest.mark.usefixtures("client_time")
def test_pull_by_version_serves_only_the_last_two_versions() -> None:
    """At version 3, versions 2 and 3 are available. Version 1 raises Gone, and a pull of version 4 times out."""
    cluster = FakeCluster()
    with client_of(cluster) as client:
        model = model_of(client)
        for step in range(3):
            model.push_pull(gradients(step)).result()
        assert model.pull().version == 3
        assert model.pull(version=2).version == 2
        assert model.pull(min_version=1).version == 3
        with pytest.raises(errors.Gone, match="version 1 of block"):
            model.pull(version=1)
        with pytest.raises(errors.DeadlineExceeded):
            model.pull(version=4, timeout=0.2)
        with pytest.raises(errors.InvalidArgument):
            model.pull(version=-1)


def test_a_pull_goes_to_another_replica_when_the_leader_is_gone() -> None:
    cluster = FakeCluster()
    with client_of(cluster) as client:
        model = model_of(client)
        cluster.kill(2)
        assert model.pull().version == 0


def test_a_handle_without_a_rank_pulls_one_version_of_all_blocks() -> None:
    """One block lags, so a default pull times out while `min_version=0` returns mixed versions. A handle without a
    rank cannot push.
    """
    cluster = FakeCluster()
    with client_of(cluster) as client, client_of(cluster) as reader:
        model = model_of(client)
        model.push_pull(gradients(0)).result()
        watching = model_of(reader, rank=None)
        with cluster.lock:
            behind = cluster.models[1]
            behind.versions[0], behind.weights[0], behind.before = 0, behind.before[0], {}
        with pytest.raises(errors.DeadlineExceeded):
            watching.pull(timeout=0.2)
        assert watching.pull(min_version=0).versions == (0, 1, 1, 1, 1)
        with pytest.raises(errors.FailedPrecondition, match="without a rank"):
            watching.push_pull(gradients(1))


def test_model_buffers_work_as_gradient_and_out() -> None:
    """Two buffers from `Model.buffer` serve as input and output. Using the same buffer for both is rejected."""
    cluster = FakeCluster()
    with client_of(cluster) as client:
        model = model_of(client)
        mine, out = model.buffer(), model.buffer()
        mine.flat[:] = 2
        after = model.push_pull(mine, out=out).result()
        assert after is out
        assert np.array_equal(out["b"], initial()["b"] - LEARNING_RATE * np.float32(2))
        with pytest.raises(errors.InvalidArgument, match="own buffer"):
            model.push_pull(mine, out=mine)


def test_opening_a_model_survives_a_metadata_leader_change() -> None:
    cluster = FakeCluster()
    with client_of(cluster) as client:
        cluster.elect(0, 2, announce=False)
        model = model_of(client)
        assert model.push_pull(gradients(0)).result().version == 1
        assert cluster.calls[-1] != ("node1:7000", Method.CLAIM_RANK)
