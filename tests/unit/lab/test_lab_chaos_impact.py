"""Tests that each chaos check detects its own violation in a synthetic history."""

from __future__ import annotations

from collections.abc import Callable
from dataclasses import replace
from typing import Any

import pytest

from paramserver.lab.chaos import impact
from paramserver.lab.chaos.figures import distribution, without_answer_ms
from paramserver.lab.chaos.growth import unwatched
from paramserver.lab.chaos.impact import Conditions, InjectedFault
from paramserver.lab.chaos.kinds import During
from paramserver.lab.chaos.observed import Counted, Digests, ErrorSeen, Observed, Read
from paramserver.lab.chaos.result import FaultResult, Growth, Stage
from paramserver.lab.stalls import stall_ms
from tests.unit.lab.chaos_results import GROWTH

CONDITIONS = Conditions(stage="processes", origin_s=100.0, margin=10, proxied=False)
STEP_S = 0.02
REFERENCE_DIGESTS = {version: (f"a{version}", f"b{version}") for version in range(1000)}
INJECTED = ((103.0, 103.5), (106.0, 106.5))
"""The start and end time of each fault. The cluster recovers one second after the end."""


def steps(start_s: float, end_s: float) -> list[float]:
    return [start_s + STEP_S * number for number in range(int((end_s - start_s) / STEP_S))]


def history() -> Observed:
    """Return a valid history with regular reads and digests. Two workloads of two ranks stall for 60 ms per fault."""
    seen = Observed()
    for load in ("digits", "counting"):
        for rank in range(2):
            worker = seen.worker(load, rank)
            times = [*steps(101.0, 103.0), *steps(103.06, 106.0), *steps(106.06, 109.0)]
            for number, time_s in enumerate(times):
                worker.completed(number, time_s)
            worker.pushed = worker.steps
    for number in range(160):
        ended_s = 101.0 + number * 0.05
        seen.reads.append(Read(ended_s - 0.005, ended_s, 0, 0, 0, 0))
        seen.digests.append(Digests(ended_s, (number, number), REFERENCE_DIGESTS[number]))
    return seen


def injected_faults(**changes: Any) -> list[InjectedFault]:
    """Return the records of two injected faults, with these changes to the first."""
    faults = []
    before_s = 101.0
    for number, (start_s, end_s) in enumerate(INJECTED):
        faults.append(
            InjectedFault(
                kind="kill_leader",
                repetition=number,
                during=During.STEPS,
                follower=False,
                target="node 1",
                before_s=before_s,
                start_s=start_s,
                end_s=end_s,
                healed_s=end_s + 1.0,
                until_s=end_s + 2.0,
                commits=(0, 100, 120, 200),
                terms=(4, 4, 5, 6),
            )
        )
        before_s = end_s + 1.0
    for name, value in changes.items():
        setattr(faults[0], name, value)
    return faults


def judged(seen: Observed, some: list[InjectedFault] | None = None) -> tuple[FaultResult, ...]:
    return impact.judge(some or injected_faults(), seen, REFERENCE_DIGESTS, CONDITIONS)


def failures(seen: Observed, some: list[InjectedFault] | None = None) -> list[str]:
    return list(impact.problems(judged(seen, some), (), planned=2))


def test_valid_history_passes_with_the_expected_measurements() -> None:
    """A history without violations has no failures. Its stall, step counts and commit counts match the synthetic
    data.
    """
    faults = judged(history())
    assert failures(history()) == []
    first = faults[0]
    assert first.stall_ms == pytest.approx(60.0, abs=1.0)
    assert (first.steps.before, first.steps.during, first.steps.after) == (100, 22, 50)
    assert (first.commits.before, first.commits.during, first.commits.after) == (100, 20, 80)
    assert (first.leader_changes, first.error, first.start_ms) == (2, "none", 3000.0)
    assert first.reads_unavailable_ms == first.writes_unavailable_ms == 0.0
    assert first.step_p99_ratio is not None
    assert first.step_p99_ratio > 1.0
    counted = impact.summary(faults, ())
    assert (counted.faults, counted.invalid, counted.lost, counted.hangs) == (2, 0, 0, 0)
    assert counted.stall_ms["kill_leader"].n == 2


def missing(seen: Observed) -> None:
    seen.replicas += [Counted(105.0, 3, 0, node=2), Counted(107.0, 3, 0, node=2)]


def doubled(seen: Observed) -> None:
    seen.workers[2].counted.append(Counted(104.0, 0, 2))


def doubled_in_a_read(seen: Observed) -> None:
    seen.reads.append(Read(103.9, 104.0, 0, 0, 0, 1))


def stale(seen: Observed) -> None:
    seen.reads.append(Read(103.9, 104.0, 3, 1, 0, 0))


def older_than_acknowledged(seen: Observed) -> None:
    seen.reads.append(Read(103.9, 104.0, 3, 0, 4, 0))


def flipped(seen: Observed) -> None:
    seen.digests.append(Digests(104.0, (50, 50), ("a50", "other"), node=3))


def of_a_version_that_never_was(seen: Observed) -> None:
    seen.digests.append(Digests(104.0, (5000, 50), ("a50", "b50")))


@pytest.mark.parametrize(
    ("tamper", "field", "value", "message"),
    [
        (missing, "lost", 3, "3 acknowledged updates are lost"),
        (doubled, "duplicated", 2, "2 updates were applied twice"),
        (doubled_in_a_read, "duplicated", 1, "1 updates were applied twice"),
        (stale, "stale_reads", 1, "1 linearizable reads were stale"),
        (older_than_acknowledged, "stale_reads", 1, "1 linearizable reads were stale"),
        (flipped, "bit_identical", False, "weights differ from the run without faults"),
        (of_a_version_that_never_was, "bit_identical", False, "weights differ from the run without faults"),
    ],
)
def test_violation_is_attributed_to_the_preceding_fault(
    tamper: Callable[[Observed], None], field: str, value: object, message: str
) -> None:
    """One violation is added after the first fault. It is reported for that fault and not for the second."""
    seen = history()
    tamper(seen)
    first, second = judged(seen)
    assert getattr(first, field) == value
    assert getattr(second, field) == getattr(judged(history())[1], field), "a violation counts only once"
    assert failures(seen) == [f"fault 1, kill_leader (node 1): {message}"]


def test_violation_after_the_last_fault_is_attributed_to_the_stage() -> None:
    """Lost and duplicated updates first appear in the final check. The summary and the failures still include that
    check.
    """
    seen = history()
    seen.replicas.append(Counted(200.0, 2, 1, node=1))
    assert impact.beyond(injected_faults(), seen) == (2, 1)
    stage = Stage(
        name="processes", nodes=3, proxied=False, seams=False, start_ms=0, end_ms=1, undisturbed={},
        final=("2 acknowledged updates are lost",), lost=2, duplicated=1, bit_identical=False,
    )  # fmt: skip
    counted = impact.summary(judged(seen), (stage,))
    assert (counted.lost, counted.duplicated, counted.not_identical) == (2, 1, 1)
    assert impact.problems((), (stage,), planned=0) == ("end of stage processes: 2 acknowledged updates are lost",)


def test_hang_and_worker_exception_are_reported() -> None:
    """If all workers stop at the fault, the result is a hang. If a worker raises, the result names the exception."""
    seen = history()
    for worker in seen.workers:
        worker.times = [time_s for time_s in worker.times if time_s < 103.0]
    first = judged(seen, injected_faults(hang=True))[0]
    assert first.hang
    assert first.stall_ms is None
    assert (
        "no step for 15 s; if a step may take longer, raise --hang-timeout"
        in failures(seen, injected_faults(hang=True))[0]
    )
    seen = history()
    seen.workers[3].errors.append(ErrorSeen(103.2, "DeadlineExceeded"))
    assert judged(seen)[0].error == "DeadlineExceeded"


@pytest.mark.parametrize(
    ("tamper", "message"),
    [
        (lambda seen: seen.workers[1].times.__delitem__(slice(0, 95)), "5 steps before it, not 10"),
        (
            lambda seen: seen.workers[1].times.__setitem__(
                slice(None), [time_s for time_s in seen.workers[1].times if not 103.0 <= time_s < 103.48]
            ),
            "1 step while it was active, not 3",
        ),
        (
            lambda seen: seen.workers[2].times.__setitem__(
                slice(None), [time_s for time_s in seen.workers[2].times if not 104.5 <= time_s < 105.5]
            ),
            "0 steps after it, not 10",
        ),
        (lambda seen: seen.reads.clear(), "no linearizable read succeeded"),
        (lambda seen: seen.digests.clear(), "the weights of the digits model were not checked"),
    ],
)
def test_fault_without_enough_workload_is_invalid(tamper: Callable[[Observed], None], message: str) -> None:
    """Too few steps, no reads or no digests around a fault make it inconclusive, which fails the run."""
    seen = history()
    tamper(seen)
    first = judged(seen)[0]
    assert message in first.invalid
    assert any(f"invalid: {first.invalid}" in failure for failure in failures(seen))
    assert impact.summary(judged(seen), ()).invalid >= 1


def test_blocking_fault_is_valid_without_steps_during_it() -> None:
    """Training stops for 600 ms. The fault is valid only if its kind is expected to block training."""
    seen = history()
    for worker in seen.workers:
        worker.times = [time_s for time_s in worker.times if not 103.0 <= time_s < 103.6]
    assert judged(seen)[0].invalid
    first = judged(seen, injected_faults(during=During.WAITS))[0]
    assert not first.invalid
    assert first.writes_unavailable_ms == pytest.approx(600.0, abs=25.0)


def test_missing_injection_and_resource_growth_are_failures() -> None:
    assert impact.problems(judged(history()), (), planned=3) == ("1 of 3 faults were not completed",)
    growing: Growth = replace(GROWTH, rss_mb_per_minute=11.0, descriptors_per_minute=3.0)
    assert len(impact.grows(growing)) == 2
    assert impact.grows(GROWTH) == []


def test_each_action_of_a_fault_has_its_own_stall() -> None:
    first = judged(history(), injected_faults(acts=[102.9, 103.2]))[0]
    assert first.parameters["stalls_ms"] == pytest.approx([60.0, 0.0], abs=1.0)
    assert impact.summary([first], ()).stall_ms["transfer"].n == 2


def test_stall_and_unavailability_are_computed_from_gaps() -> None:
    """A 500 ms gap is a 500 ms stall. Unavailability counts only the part of the gap inside the requested interval."""
    times = [*steps(0.0, 1.0), *steps(1.5, 2.0)]
    assert stall_ms([times], 1.0, 1.2) == pytest.approx(500.0, abs=1.0)
    assert stall_ms([times, times[:50]], 1.0, 1.2) is None, "one worker never resumed"
    assert without_answer_ms(times, 1.1, 2.0, 0.1) == pytest.approx(400.0, abs=1.0)
    assert without_answer_ms(times, 1.1, 1.3, 0.1) == pytest.approx(200.0, abs=1.0)
    assert without_answer_ms(times, 0.2, 0.8, 0.1) == 0.0
    assert distribution([3.0, 1.0, 2.0]).p50 == 2.0
    assert distribution([100.0, 900.0]).p50 == 500.0
    assert distribution([]).max is None


def test_only_the_last_linearizable_read_determines_lost_updates() -> None:
    """Three updates are missing from the last read and count as lost. They no longer count once a later read has
    them.
    """
    seen = history()
    seen.reads.append(Read(109.0, 109.1, 0, 0, 3, 0))
    assert impact.beyond(injected_faults(), seen) == (3, 0)
    seen.reads.append(Read(109.1, 109.2, 2, 0, 5, 0))  # A read from a single node, which may lag.
    seen.reads.append(Read(109.2, 109.3, 0, 0, 0, 0))
    assert impact.beyond(injected_faults(), seen) == (0, 0)


def test_violation_between_faults_is_attributed_to_the_next_fault() -> None:
    """A stale read and a wrong digest appear after the first fault's observation period. Both count for the second
    fault.
    """
    some = injected_faults()
    some[1].start_s = 106.2  # 700 ms of preparation, such as transferring leadership.
    seen = history()
    seen.reads.append(Read(105.6, 105.7, 3, 1, 0, 0))
    seen.digests.append(Digests(105.7, (50, 50), ("a50", "other"), node=3))
    first, second = judged(seen, some)
    assert (first.stale_reads, first.bit_identical) == (0, True)
    assert (second.stale_reads, second.bit_identical) == (1, False)


def test_stale_reads_before_and_after_all_faults_are_counted() -> None:
    """The early read counts for the first fault and the late read for the stage, so the summary has two."""
    seen = history()
    seen.reads.append(Read(101.5, 101.6, 1, 1, 0, 0))
    seen.reads.append(Read(108.9, 109.0, 1, 1, 0, 0))
    assert [judged_fault.stale_reads for judged_fault in judged(seen)] == [1, 0]
    assert impact.stale_beyond(injected_faults(), seen) == 1
    stage = Stage(
        name="processes", nodes=3, proxied=False, seams=False, start_ms=0, end_ms=1, undisturbed={}, final=(),
        stale_reads=1,
    )  # fmt: skip
    assert impact.summary(judged(seen), (stage,)).stale_reads == 2


@pytest.mark.parametrize(
    ("changes", "message"),
    [
        ({"problem": "server 1 exited with 1, not 74"}, "server 1 exited with 1, not 74"),
        ({"unseen": ["node 3 did not serve version 9"]}, "not checked: node 3 did not serve version 9"),
    ],
)
def test_failed_or_unchecked_injection_is_invalid(changes: dict[str, Any], message: str) -> None:
    judged_faults = judged(history(), injected_faults(**changes))
    assert message in judged_faults[0].invalid
    counted = impact.summary(judged_faults, ())
    assert (counted.faults, counted.invalid) == (1, 1)


def test_recovery_stall_excludes_the_next_fault() -> None:
    """A long pause starts just before the first fault's observation period ends. That fault's recovery stall stays
    below 100 ms.
    """
    seen = history()
    for worker in seen.workers:
        worker.times = [time_s for time_s in worker.times if not 105.48 <= time_s < 106.4]
    first = judged(seen)[0]
    assert first.recovery_stall_ms is not None
    assert first.recovery_stall_ms < 100.0


def test_hang_reports_no_stall_duration() -> None:
    """The workers make a few steps after the fault and then hang. The stall is None instead of a misleadingly short
    time.
    """
    seen = history()
    for worker in seen.workers:
        worker.times = [time_s for time_s in worker.times if time_s < 103.1]
    first = judged(seen, injected_faults(hang=True, during=During.WAITS))[0]
    assert first.stall_ms is None


def test_long_soak_reports_when_growth_could_not_be_measured() -> None:
    """A 30-minute soak needs one server that ran long enough to measure its memory growth. A 5-minute soak does not."""
    short = replace(GROWTH, rss_mb_per_minute=None)
    assert unwatched([GROWTH, short], 30.0) == []
    assert unwatched([short], 5.0) == [], "a short soak needs no growth measurement"
    (message,) = unwatched([short], 30.0)
    assert "no server ran for 4 minutes" in message
    assert unwatched([], 30.0) != []


def test_stall_includes_the_workers_that_a_fault_started() -> None:
    first, _ = judged(history(), injected_faults(workers=[[102.8, 102.9, 103.0, 103.4]]))
    assert first.stall_ms == pytest.approx(300.0)


def test_later_steps_do_not_change_a_stall() -> None:
    """The progress line is printed before the later, faster steps exist."""
    seen = history()
    printed = impact.stall_ms(injected_faults()[0], seen)
    for worker in seen.workers:
        worker.times += [110 + step / 1000 for step in range(1000)]
    assert judged(seen)[0].stall_ms == printed


def test_large_model_needs_few_steps_but_correct_ones() -> None:
    seen = history()
    seen.worker("large", 0).times += [101.0, 102.5, 105.0, 108.0]
    assert failures(seen) == []
    seen.differences.append((105.0, "wrong rows"))
    assert failures(seen) == ["fault 1, kill_leader (node 1): weights differ from the run without faults"]
