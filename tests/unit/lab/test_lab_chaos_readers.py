"""The readers of `chaos run --readers`: what they record, how it is judged, and how it is shown."""

from __future__ import annotations

import json
from dataclasses import replace
from itertools import islice
from types import SimpleNamespace
from typing import Any

import numpy as np

from paramserver.cli.lab.chaos import lines
from paramserver.errors import DeadlineExceeded
from paramserver.lab.chaos import impact, reader_impact
from paramserver.lab.chaos.impact import Conditions, InjectedFault
from paramserver.lab.chaos.kinds import During
from paramserver.lab.chaos.lines import Lines
from paramserver.lab.chaos.observed import Observed, ReaderCalls
from paramserver.lab.chaos.plan import Entry, FaultPlan
from paramserver.lab.chaos.readers import Acknowledgements, Call, Reader
from paramserver.lab.chaos.report.page import page
from paramserver.lab.chaos.report.pictures import drawn
from paramserver.lab.chaos.result import from_json, to_json
from paramserver.lab.chaos.table import markdown
from tests.unit.lab.chaos_results import fault, result

TIMEOUT = "DeadlineExceeded"


def mock_read(*results: Any) -> Any:
    remaining = iter(results)

    def read(*_: Any, **__: Any) -> Any:
        if (found := next(remaining)) is None:
            raise DeadlineExceeded("the lookup timed out", "", why="")
        return found

    return read


def test_a_reader_notices_one_count_that_goes_back_even_after_an_error() -> None:
    """The rows have two columns per worker. In the third lookup, the total grows, but one count falls."""
    rows = [np.array([[one, 0, other, 0]]) for one, other in ((3, 3), (9, 2), (9, 3), *[(9, 9)] * 34)]
    table: Any = SimpleNamespace(lookup=mock_read(rows[0], None, *rows[1:]))
    dense: Any = SimpleNamespace(pull=mock_read({"counts": np.array([5])}, {"counts": np.array([4])}))
    calls = list(islice(Reader(table, dense).calls(), 40))
    assert [number for number, call in enumerate(calls) if call.went_back] == [2, 39]
    assert [(call.error, call.steps) for call in calls[:3]] == [("", 3), (TIMEOUT, None), ("", 2)]


def test_staleness_begins_when_the_first_missing_step_was_acknowledged(tmp_path) -> None:
    record = Lines(tmp_path / "pushed")
    for step, time_s in (0, 10.0), (1, 11.0), (2, 12.0), (2, 20.0):  # A restarted worker repeats its last line.
        record.write("step", time_s, step=step)
    acknowledged = Acknowledgements(tmp_path / "pushed")
    acknowledged.update()
    assert [acknowledged.staleness_s(Call(False, 11.5, 30.0, steps=steps)) for steps in range(4)] == [1.5, 0.5, 0, 0]


def calls_at(time_s: float, reader: int = 0, *, failed: int = 0, went_back: int = 0) -> ReaderCalls:
    return ReaderCalls(time_s, reader, "bounded", 4, (TIMEOUT,) * failed, 101.0, 250.0, went_back)


def judged(*recorded: ReaderCalls) -> Any:
    """Judge a fault from 3 s to 4 s, after which the cluster has recovered at 5 s. Other checks are left out."""
    times = {"before_s": 1.0, "start_s": 3.0, "end_s": 4.0, "healed_s": 5.0, "until_s": 6.0}
    one = InjectedFault(kind="pause_leader", repetition=0, during=During.WAITS, follower=False, **times)
    seen = Observed(reader_calls=list(recorded))
    seen.worker("script", 0)
    return impact.judge([one], seen, {}, Conditions(stage="processes", origin_s=0.0, margin=0, proxied=False))[0]


def test_failed_calls_count_for_their_fault_but_do_not_fail_the_run() -> None:
    found = judged(calls_at(2.0, failed=1), calls_at(3.1, failed=1), calls_at(5.2, 1, failed=2), calls_at(5.5))
    (figures,) = found.readers
    assert (figures.calls, figures.errors, figures.failed_per_reader) == (12, {TIMEOUT: 3}, 2)
    assert impact.problems([found], (), planned=1) == ()


def test_a_read_that_goes_back_fails_the_run_even_before_the_fault() -> None:
    (problem,) = impact.problems([judged(calls_at(2.0, went_back=1), calls_at(5.5))], (), planned=1)
    assert problem.endswith("1 read went back in time")


def test_readers_that_never_recover_fail_the_run() -> None:
    assert "no lookup of reader 1" in judged(calls_at(2.0, 1), calls_at(5.5), calls_at(5.5, 1, failed=4)).invalid


def test_readers_and_a_change_bring_their_own_worker() -> None:
    plans = FaultPlan(), FaultPlan(readers=2), FaultPlan(faults=(Entry(kind="change_model"),))
    assert [plan.asynchronous_ranks for plan in plans] == [0, 1, 1]


def test_the_text_and_the_reports_show_the_readers_per_fault() -> None:
    recorded = [calls_at(2.1, failed=1), calls_at(2.5, 1, failed=2)]
    run = result(faults=(fault(readers=reader_impact.figures(recorded), went_back=0),))
    run = replace(run, timeline=replace(run.timeline, readers=reader_impact.points(recorded, 0.0)))
    assert from_json(json.loads(json.dumps(to_json(run)))) == run
    assert "kill_leader bounded 8 3 2 101 ms 250 ms" in [" ".join(line.split()) for line in lines(run)]
    assert "| kill_leader | bounded | 8 | 3 | 2 | 101 ms | 250 ms |" in markdown(run)
    assert "reads that went back: 0" in markdown(run)
    assert "<h2>Readers over time</h2>" in page(run, drawn(run))
    assert "Readers" not in page(result(), ())
