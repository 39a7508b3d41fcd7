"""Tests which runs `paramserver chaos compare` makes and what it writes, with a mock in place of the runs."""

import shlex
from dataclasses import replace
from pathlib import Path

import pytest

from paramserver.cli import codes, entry
from paramserver.lab.chaos import run as chaos_run
from paramserver.lab.chaos.schedule import drawn
from tests.unit.lab.chaos_results import fault, result


@pytest.fixture
def runs(monkeypatch, tmp_path):
    """Collect the options of each run. `runs.changes` maps the number of a run to changes of its result."""

    class Runs(list):
        changes: dict

    def scripted(options, tell):
        found.append(options)
        plain = result(seed=options.seed, plan=options.plan.as_file(), replay=options.replay)
        loads = {**plain.loads, "servers": {"flags": " ".join(options.server_flags)}}
        own = replace(plain, loads=loads, faults=(fault(),) * bool(options.plan.faults))
        return replace(own, **found.changes.get(len(found), {}))

    found = Runs()
    found.changes = {}
    monkeypatch.setattr(chaos_run, "run_chaos", scripted)
    monkeypatch.setattr("paramserver.lab.chaos.report.write.find_spec", lambda _: None)  # Charts take long.
    monkeypatch.chdir(tmp_path)
    return found


def compare(flags):
    return entry.run(["chaos", "compare", "--out", "out", *shlex.split(flags)])


def test_each_round_runs_every_setting_with_the_same_faults_in_alternating_order(runs):
    assert compare("--protocol raft,paxos --replicas 3,5 --rounds 2 --seed 7") == codes.OK
    order = [(one.server_flags[1], one.plan.nodes, one.plan.replicas) for one in runs]
    first = [("raft", 3, 3), ("raft", 5, 5), ("paxos", 3, 3), ("paxos", 5, 5), ("replicated", 1, 1)]
    assert order == first + first[::-1]
    assert [one.seed for one in runs] == [7] * 5 + [8] * 5
    faults = [drawn(one.plan, one.seed) for one in runs if one.plan.faults]
    assert faults == [faults[0]] * 4 + [faults[4]] * 4
    assert faults[0] != faults[4]


def test_a_run_can_be_repeated_alone_and_the_report_from_the_stored_results(runs):
    assert compare("--election-timeout-ms 300,1000 --nodes 5 --rounds 2 -n 2 -- train {run-dir}") == codes.OK
    made = runs[-2]
    assert made.server_flags == ("--election-timeout-ms", "1000")
    assert entry.run(shlex.split(made.replay)[1:]) == codes.OK
    assert replace(runs[-1], folder=made.folder) == made
    stored = sorted(map(str, Path("out").glob("*/chaos.json")))
    assert entry.run(["chaos", "report", *stored, "--out", "again", "--failures-per-day", "8"]) == codes.OK
    first, again = (sorted(Path(name, "samples.csv").read_text().splitlines()) for name in ("out", "again"))
    assert (len(first), first) == (11, again)
    assert "lost at 8 failures per day" in Path("again", "comparison.html").read_text()


def test_a_failed_run_fails_the_comparison_but_the_others_still_run(runs, capsys):
    runs.changes[2] = {"problems": ("2 updates are lost",)}
    assert compare("--protocol raft,paxos --rounds 2") == codes.CHECK_FAILED
    assert len(runs) == 6
    assert "3 of 4 runs passed.\nprotocol paxos, seed 1: failed: 2 updates are lost" in capsys.readouterr().out


def test_a_first_run_that_measures_nothing_ends_the_comparison(runs, capsys):
    runs.changes[1] = {"problems": ("the script failed",), "faults": (), "summary": replace(result().summary, faults=0)}
    assert compare("-- train") == codes.CHECK_FAILED
    assert len(runs) == 1
    assert "the first run measured nothing: the script failed" in capsys.readouterr().err


def test_ctrl_c_reports_the_runs_so_far(runs):
    runs.changes[4] = {"incomplete": True}
    assert compare("--protocol raft,paxos") == codes.INTERRUPTED
    assert "compared in 4 runs" in Path("out", "comparison.html").read_text()


@pytest.mark.parametrize(
    ("flags", "problem"),
    [
        ("--replicas 3,4", "expected 3, which survives one failure, or 5"),
        ("--protocol raft,raft", "a value is listed twice"),
        ("--nodes 3,5 --replicas 5", "5 replicas need at least 5 nodes, not 3"),
        ("--protocol raft,paxos --kinds kil_leader", "did you mean kill_leader?"),
    ],
)
def test_an_invalid_setting_is_reported_once_before_any_run(runs, capsys, flags, problem):
    assert compare(flags) == codes.USAGE
    assert capsys.readouterr().err.count(problem) == 1
    assert not runs
