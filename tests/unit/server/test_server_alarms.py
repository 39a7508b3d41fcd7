"""The alarms of unfit nodes."""

import pytest

from paramserver.common import errors
from paramserver.consensus.runtime import RuntimeOptions
from paramserver.consensus.runtime.policies.periods import Periods
from paramserver.consensus.transport.fitness import Cause, State, Verdict
from paramserver.server import memory
from paramserver.server.config import NodeConfig
from paramserver.server.observe.fault_alarms import STALL_LINGERS, FaultAlarms


def test_an_alarm_is_logged_once_when_it_begins_and_once_when_it_ends(caplog):
    """A node that is stuck or sets the pace raises no alarm. A changing cause or slowdown is not logged again."""
    verdicts = {}
    alarms = FaultAlarms(3, "data", lambda: verdicts[3])

    def logged(*each):
        caplog.clear()
        for verdicts[3] in each:
            alarms.log_changes()
        return [message.partition(":")[0] for message in caplog.messages]

    assert logged(Verdict(State.STUCK), Verdict(State.SLOWER, Cause.SLOW_DISK, 2)) == alarms.lines() == []
    unfit = Verdict(State.UNFIT, Cause.UNKNOWN, 5), Verdict(State.UNFIT, Cause.CPU, 7)
    assert logged(*unfit) == ["node 3 was left behind and does not lead"]
    assert "its CPU is throttled or overloaded (7 times slower)" in alarms.lines()[0]
    assert logged(Verdict(State.FOLLOWING), Verdict(State.FIT)) == ["the alarm that node 3 was left behind has ended"]
    assert alarms.lines() == []


def test_a_disk_that_first_looks_stalled_and_is_then_found_too_slow_raises_one_alarm():
    stalled, too_slow = Verdict(State.UNFIT, Cause.STALLED_DISK), Verdict(State.UNFIT, Cause.SLOW_DISK, 11)
    verdicts = {}
    alarms, began = FaultAlarms(3, "data", lambda: verdicts[3]), []
    for verdicts[3] in stalled, *[Verdict(State.SLOWER)] * 10, too_slow:
        began += alarms.log_changes()
    assert len(began) == 1


def test_the_end_of_a_stall_shows_in_the_status_at_once_and_in_the_log_later(caplog):
    verdicts = {3: Verdict(State.UNFIT, Cause.STALLED_DISK)}
    alarms = FaultAlarms(3, "data", lambda: verdicts[3])
    alarms.log_changes()
    verdicts[3] = Verdict(State.FIT)
    assert alarms.lines() == []
    for _ in range(STALL_LINGERS + 1):
        assert len(caplog.messages) == 1
        alarms.log_changes()
    assert caplog.messages[1:] == ["the disk of node 3 is no longer stalled"]


@pytest.mark.parametrize("cause", Cause)
def test_every_cause_has_an_alarm_that_names_the_node(cause):
    (line,) = FaultAlarms(3, "data", lambda: Verdict(State.UNFIT, cause, 5)).lines()
    assert "node 3" in line
    assert ("unknown" in line) == (cause is Cause.UNKNOWN)


def test_workers_retry_a_briefly_full_log_long_before_it_counts_as_a_fault():
    """On a small volume, the log is often full until a snapshot is complete. Workers must not idle for longer."""
    assert errors.disk_full(1).retry_after_ms <= Periods(RuntimeOptions().judge_ms).report_ms / 4


def test_a_memory_limit_that_allows_training_but_not_a_recovery_raises_an_alarm():
    """A model of 100 MB with AdamW trains in about 615 MB."""
    config, states = NodeConfig(node=2), [400 * 10**6 // 12] * 12
    (alarm,) = memory.recovery_alarms(config, states, 700 * 10**6)
    assert "node 2 may use 0.70 GB of memory, but needs up to 0.85 GB to recover" in alarm
    assert memory.recovery_alarms(config, states, 10**9) == []
    assert memory.recovery_alarms(config, [10**5], 256 << 20) == []


@pytest.mark.parametrize(
    ("missing", "advice"), [(0, "free space in data"), (1_200_000_001, "free at least 1,201 MB in")]
)
def test_the_alarm_of_a_full_disk_states_the_missing_space_if_it_is_known(missing, advice):
    (line,) = FaultAlarms(3, "data", lambda: Verdict(State.UNFIT, Cause.FULL_DISK), lambda: missing).lines()
    assert advice in line
