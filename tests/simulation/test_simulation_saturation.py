"""Liveness under load that never pauses (C9 bounded-lag, C10 busy-is-not-failed, W9 log-fits-volume).

The servers have their default settings. All times are simulated, and rates are in MB/s.
"""

import logging

import pytest

from paramserver.common.errors import disk_full
from paramserver.consensus.core.interface import MembershipChange
from paramserver.consensus.runtime.policies.disk_budget import DiskBudget, volume_bytes_min
from tests.simulation.saturation import MB, SECOND, WINDOW_BLOCKS, Job

both_protocols = pytest.mark.parametrize("protocol", ["raft", "paxos"])
raft_in_ci = pytest.mark.parametrize("protocol", ["raft", pytest.param("paxos", marks=pytest.mark.long)])


@raft_in_ci
def test_busy_disks_cause_no_elections(protocol):
    """A flush takes longer than an election timeout, and one disk is always behind the others."""
    job = Job(protocol, model_mb=24)
    job.steps(1, within_s=10)
    for node, rate in (1, 30), (2, 30), (3, 15):
        job.nodes[node].disk.bytes_per_s = rate * MB
    job.steps(4, within_s=20)
    assert job.elections() == 0


def test_busy_log_is_written_once():
    job = Job()
    job.steps(1, within_s=10)
    before = job.nodes[1].filesystem.written_bytes
    job.steps(4, within_s=10)
    assert job.nodes[1].filesystem.written_bytes - before < 1.2 * 4 * 96 * MB


@pytest.mark.parametrize("seed", range(1, 4))
def test_snapshots_add_little_to_the_writes_of_a_small_model_and_its_log_stays_short(seed):
    """Each group has a state of 8 MB, and logs 600 MB. A server restarts when its log is nearly at its longest."""
    job = Job(model_mb=6, rates=(500, 500, 500), seed=seed)
    job.steps(120, within_s=30)
    job.nodes[3].kill("the test ends it")
    job.nodes[3].start()
    job.until(lambda: job.nodes[3].machines and job.lag_steps() < 2, within_s=5)
    job.steps(180, within_s=40)
    node = job.nodes[1]
    share = node.runtime._services.share
    assert 0 < share.snapshot_bytes < share.logged_bytes / 25
    assert node.filesystem.used_bytes() < 1536 * MB


@pytest.mark.parametrize("seed", range(1, 4))
def test_a_small_model_stays_within_a_volume_that_is_too_small_for_its_usual_log(seed):
    job = Job(model_mb=6, rates=(500, 500, 500), volume_mb=512, seed=seed)
    job.steps(140, within_s=40)
    assert job.rejected_as_full == 0


@both_protocols
def test_any_server_can_fail_beside_a_slower_follower(protocol):
    job = Job(protocol, rates=(125, 125, 60))
    job.avoid(3)
    job.steps(8, within_s=30)
    assert job.lag_steps_max < 2
    assert not job.left_behind()
    job.nodes[1].kill("the test ends it")
    job.steps(2, within_s=12)


@both_protocols
def test_majority_with_slow_votes_elects_a_leader(protocol):
    """Each sync of both survivors takes longer than the longest election timeout."""
    job = Job(protocol, model_mb=6)
    job.steps(1, within_s=10)
    job.nodes[2].disk_lag_us = job.nodes[3].disk_lag_us = SECOND
    job.nodes[1].kill("the test ends it")
    job.steps(2, within_s=40)


@raft_in_ci
def test_far_slower_leader_is_replaced_and_left_behind(protocol, caplog):
    caplog.set_level(logging.INFO)
    job = Job(protocol)
    job.steps(1, within_s=10)
    assert job.cluster.leader_of(3) == 3
    job.nodes[3].disk.bytes_per_s = 8 * MB
    job.until(lambda: job.left_behind() == {3} and job.cluster.leader_of(3) != 3, within_s=50)
    job.steps(6, within_s=30)
    job.steps(4, within_s=8)
    assert "no longer leads group 3: its disk is far slower" in caplog.text


@raft_in_ci
def test_hung_disk_loses_leadership_and_does_not_stop_training(protocol, caplog):
    caplog.set_level(logging.INFO)
    job = Job(protocol)
    job.steps(1, within_s=10)
    job.nodes[3].disk_lag_us = 1000 * SECOND
    job.until(lambda: job.cluster.leader_of(3) in (1, 2), within_s=3)
    job.steps(4, within_s=7)
    assert job.left_behind() == {3}
    assert "no longer leads group 3: its disk has stalled" in caplog.text
    assert "the previous leader transferred its leadership" in caplog.text


def test_stall_of_all_disks_moves_no_leadership():
    job = Job(model_mb=6)
    job.steps(1, within_s=10)
    before = job.elections()
    for node in job.nodes.values():
        node.disk_lag_us = 3 * SECOND
    job.steps(2, within_s=20)
    assert job.elections() == before


@raft_in_ci
def test_restarted_slower_server_catches_up_during_training(protocol):
    job = Job(protocol, rates=(125, 125, 60), model_mb=48)
    job.steps(1, within_s=10)
    job.nodes[3].kill("the test ends it")
    job.steps(16, within_s=20)
    job.nodes[3].start()
    before = len(job.ends)
    job.until(lambda: job.lag_steps() < 2, within_s=20)
    assert len(job.ends) > before


@pytest.mark.parametrize(
    ("groups", "model_mb"),
    [(3, 48), (1, 48), *(pytest.param(*one, marks=pytest.mark.long) for one in ((12, 48), (1, 32), (1, 96)))],
)
def test_smallest_volume_trains_without_filling(groups, model_mb):
    """The job writes more log than the volume could hold.

    A single group needs all the space for two snapshots, and may briefly report a full disk (docs/operate/sizing.md).
    """
    job = Job(model_mb=model_mb, groups=groups, volume_mb=volume_bytes_min(4 * model_mb << 20) >> 20)
    job.steps(17, within_s=model_mb * 5 / 6)
    assert job.rejected_as_full <= (4 * WINDOW_BLOCKS if groups == 1 else 0)


@raft_in_ci
def test_restarted_server_catches_up_on_the_smallest_volume(protocol):
    """One transfer takes 6.4 s. It would have to be repeated if the leader released the log that follows it."""
    job = Job(protocol, rates=(125, 125, 60), groups=1, volume_mb=volume_bytes_min(4 * 96 << 20) >> 20)
    job.steps(1, within_s=10)
    job.nodes[3].kill("the test ends it")
    job.steps(9, within_s=60)
    job.nodes[3].start()
    job.until(lambda: job.lag_steps() < 2, within_s=14)


def test_volume_filled_by_its_log_recovers_with_room_for_one_snapshot(monkeypatch):
    """Without a budget, as in 0.7.0, the log fills the volumes before the first snapshot."""
    with monkeypatch.context() as old:
        old.setattr(DiskBudget, "tick", lambda self, now_ms: None)
        job = Job(model_mb=24, volume_mb=395)
        job.until(lambda: job.rejected_as_full > 1000, within_s=20)
    for node in job.nodes.values():
        node.kill("the operator upgrades it")
        node.filesystem.volume_bytes += (4 * 24 + 16) * MB
        node.start()
    job.steps(8, within_s=30)


@raft_in_ci
def test_replica_moves_to_a_slower_server_and_leadership_moves_during_training(protocol):
    job = Job(protocol, rates=(125, 125, 125, 60), model_mb=48, groups=1)
    job.steps(2, within_s=10)
    leader, outcomes = job.nodes[job.cluster.leader_of(1)].handles[1], []
    job.nodes[4].create_replica(1, 4, leader.status().configuration, outcomes.append)
    job.until(lambda: outcomes, within_s=10)
    leader.propose_membership(MembershipChange(voters=(1, 2, 3), learners=(4,)), outcomes.append)

    def promoted():
        leader.propose_membership(MembershipChange(voters=(1, 2, 4)), outcomes.append)
        return 4 in leader.voters

    job.until(promoted, within_s=20)
    job.steps(2, within_s=10)
    leader.transfer(4, outcomes.append)
    job.until(lambda: job.cluster.leader_of(1) == 4, within_s=5)


@pytest.mark.parametrize("seed", range(1, 5))
def test_training_continues_in_the_space_that_other_files_have_left(seed):
    job = Job(model_mb=12, seed=seed)
    job.steps(3, within_s=10)
    for node in job.nodes.values():
        node.filesystem.volume_bytes = node.filesystem.used_bytes()
    job.steps(30, within_s=15)


def test_a_worker_retries_a_full_log_within_half_a_second():
    """On a small volume, the log is often full only until a snapshot is complete. A long delay would stall the job."""
    assert 0 < disk_full(group=1).retry_after_ms <= 500


def test_deleting_the_model_frees_volumes_that_other_files_filled_during_a_step():
    job = Job(volume_mb=2000)
    job.steps(2, within_s=10)
    for node in job.nodes.values():
        node.filesystem.volume_bytes = node.filesystem.used_bytes()
    job.until(lambda: job.rejected_as_full > 1000, within_s=10)
    job.delete_model()
    job.until(lambda: not any(node._runtime._writer.full() for node in job.nodes.values()), within_s=5)
