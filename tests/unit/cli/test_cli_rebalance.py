"""`paramserver rebalance`, `node drain` of several nodes, and `paramserver plan`."""

import json

import pytest

from paramserver.admin.requests import PlannedChange, RebalanceRound, RequestRejected, Unreachable
from paramserver.cli import changes, codes, entry
from paramserver.cli.cluster import rebalance
from tests.unit.cli.scripted_admin import ScriptedAdmin

NOTHING = PlannedChange((), (), ())
MOVES = RebalanceRound(PlannedChange(("group 1: move",), (), (7,)), moves_left=2)
SETTLED = RebalanceRound(NOTHING, settled=True, outcome=("node 1: holds 1",))
SILENT = RequestRejected(
    "node 5 does not respond", "start it", code="FAILED_PRECONDITION", reason="QUORUM", condition="NODE_SILENT"
)


@pytest.fixture
def run(monkeypatch, capsys):
    """Return a function that runs a command against scripted rounds. The last round repeats indefinitely.

    The function returns (exit code, stdout, stderr, requests).
    """

    def run(args, *rounds):
        admin, remaining = ScriptedAdmin(), list(rounds)

        def next_round(wanted, dry_run=False):
            admin.changes.append((wanted, dry_run))
            outcome = remaining.pop(0) if len(remaining) > 1 else remaining[0]
            if isinstance(outcome, BaseException):
                raise outcome
            return outcome

        admin.rebalance = next_round
        monkeypatch.setattr(changes, "admin_of", lambda values: admin)
        monkeypatch.setattr(rebalance, "POLL_S", 0.001)
        code = entry.run([*args.split(), "--servers", "h:1"])
        return code, *capsys.readouterr(), [request for request, _ in admin.changes]

    return run


def test_rounds_are_repeated_through_outages_until_settled(run):
    """A rebalance meets a concurrent change, an unresponsive node and an outage. It reports its progress and
    finishes in the fifth round.
    """
    busy = RebalanceRound(NOTHING, waiting="moves are in progress (rebalance)")
    code, out, err, requests = run("rebalance --json --drain 4-6,9", busy, MOVES, SILENT, Unreachable("away"), SETTLED)
    assert (code, list(requests[0].drain), len(requests)) == (codes.OK, [4, 5, 6, 9], 5)
    assert json.loads(out).items() >= {"steps": ["group 1: move"], "moves": [7], "done": True}.items()
    for line in ("change from another command", "moves left: 2", "waiting: node 5 does not", "node 1: holds 1"):
        assert line in err


@pytest.mark.parametrize(
    ("last", "expected", "message"),
    [
        (MOVES, codes.LATER, "repeat the command"),
        (KeyboardInterrupt(), codes.INTERRUPTED, "repeat the command"),
        (SILENT, codes.REFUSED, "node 5 does not respond"),
        (Unreachable("away"), codes.UNREACHABLE, "away"),
    ],
)
def test_an_unfinished_rebalance_reports_what_to_do(run, last, expected, message):
    code, _, err, _ = run("rebalance --timeout 0.1", last)
    assert (code, message in err) == (expected, True)


def test_several_nodes_are_drained_in_rounds_and_undone_together(run):
    """Draining several nodes sends a drain-only rebalance request. --undo sends one request per node."""
    *_, (drain_request,) = run("node drain 4 5,6 --dry-run", MOVES)
    assert (list(drain_request.drain), drain_request.drain_only) == ([4, 5, 6], True)
    *_, requests = run("node drain 4-5 --undo")
    assert [(request.drain.node, request.drain.undo) for request in requests] == [(4, True), (5, True)]


@pytest.mark.parametrize("args", ["node drain 4 5 --no-wait", "node drain 6-4", "rebalance --drain 1-60000"])
def test_invalid_nodes_are_rejected(run, args):
    code, _, _, requests = run(args)
    assert (code, requests) == (codes.USAGE, [])


def planned(capsys, args, code=codes.OK):
    """Run `paramserver plan`, check its exit code, and return its JSON output."""
    assert entry.run(["plan", "--json", *args.split()]) == code
    return json.loads(capsys.readouterr().out)


def test_plan_chooses_the_fewest_servers_that_meet_the_limits(capsys):
    """The plan fits the memory limit, and one server fewer fails the check. The optimizer, tables and target step
    time also affect the plan.
    """
    plan = planned(capsys, "--parameters 1B --ranks 8")
    assert plan["groups"] % plan["servers"] == 0
    assert 3 * 20e9 / plan["servers"] < plan["memory_bytes"] <= 16e9
    planned(capsys, f"--parameters 1B --ranks 8 --nodes {plan['servers'] - 1}", codes.CHECK_FAILED)
    faster = planned(capsys, "--parameters 1B --ranks 8 --step-seconds 3")
    assert faster["step_seconds"] <= 3 < plan["step_seconds"]
    assert planned(capsys, "--parameters 1B --optimizer sgd")["servers"] < plan["servers"]
    assert planned(capsys, "--table 50Mx64:adagrad --table 1Kx8:ftrl --memory-gb 64")["servers"] == 3
    assert planned(capsys, "--parameters 2.5B --ranks 1000 --step-seconds 1", codes.CHECK_FAILED)["servers"] == 64


@pytest.mark.parametrize(
    "args",
    ["", "--parameters nan", "--parameters 0", "--table 5M", "--table 2Bx8", "--table 5x8:lamb", "--optimizer lamb"],
)
def test_plan_rejects_invalid_models(args):
    assert entry.run(["plan", *args.split()]) == codes.USAGE


def test_plan_covers_the_disk_rate_and_a_recovery(capsys):
    """GPT-2 has 0.5 GB of weights and 2 GB of state. A server that resynchronized it was measured at 4.3 GB."""
    slow, fast = (planned(capsys, f"--parameters 125M --groups 3 --disk-mb-per-s {rate}") for rate in (100, 10_000))
    assert slow["limited_by"] == "the servers' disks" != fast["limited_by"]
    assert 0.5e9 < slow["written_bytes_per_step"] < 1.45 * 0.5e9
    assert slow["step_seconds"] == pytest.approx(slow["written_bytes_per_step"] / 100e6)
    assert slow["written_bytes_per_day"] == pytest.approx(8.64e12)
    assert 2 * 2e9 < slow["disk_bytes_min"] < slow["disk_bytes"] < 12 * 2e9
    assert slow["memory_bytes"] > 4.3e9


RECOMMENDER = "--parameters 119K --table 2.7Mx16:adagrad --keys 24600 --ranks 2 --disk-mb-per-s 2000"


def test_plan_counts_the_cpu_time_of_rows(capsys):
    """The interpreter of each server was measured to work for 18 ms per step."""
    plan = planned(capsys, RECOMMENDER)
    assert plan["limited_by"] == "the servers' CPUs"
    assert 0.018 / 2 < plan["step_seconds"] < 0.018 * 2


def test_plan_recommends_several_servers_per_machine_until_something_that_they_share_is_the_limit(capsys):
    one = planned(capsys, RECOMMENDER)
    several = planned(capsys, f"{RECOMMENDER} --servers-per-machine {one['advised_servers_per_machine']}")
    assert (several["machines"], several["servers"]) == (3, 3 * one["advised_servers_per_machine"])
    assert several["step_seconds"] < one["step_seconds"] / 2
    crowded = planned(capsys, f"{RECOMMENDER} --servers-per-machine 20")
    assert crowded["limited_by"] == "the servers' disks"
    assert crowded["written_bytes_per_day"] == pytest.approx(2000e6 * 86_400)
    for limit in ("--cores 2", "--disk-mb-per-s 125"):
        assert planned(capsys, f"{RECOMMENDER.rpartition(' --')[0]} {limit}")["advised_servers_per_machine"] == 1
    assert planned(capsys, f"{RECOMMENDER} --cores 1")["step_seconds"] == pytest.approx(one["cpu_seconds"])
