"""Shrinking of failing seeds, campaigns over many seeds, and the `sim` command."""

import json
from functools import cache

import pytest

from paramserver.cli import main
from paramserver.consensus.core.replica.durability import Durability
from paramserver.consensus.simulation.case import draw_case
from paramserver.consensus.simulation.run import run_case
from paramserver.consensus.simulation.shrink import likeness, shrink
from paramserver.lab.simulation import campaign
from tests.simulation.seeds import find_failure


def forget_hard_state(monkeypatch: pytest.MonkeyPatch) -> None:
    """Stop persisting terms and votes (bug: hard_state_not_durable)."""
    monkeypatch.setattr(Durability, "issue_hard_state", lambda self, number, *, commit_hint: None)
    monkeypatch.setattr(Durability, "hard_state_due", lambda self: False)


@cache
def failing_seed() -> int:
    """Return a seed with three nodes and many faults that violates safety.

    Some other seeds fail on liveness first, because reads wait forever for a durable term.
    """
    seeds = (seed for seed in range(300) if (case := draw_case(seed)).nodes == 3 and len(case.plan) > 10)
    return find_failure(lambda seed: run_case(draw_case(seed)), "Violated: group", seeds=seeds).seed


def test_a_failing_case_shrinks_and_replays(monkeypatch: pytest.MonkeyPatch) -> None:
    """The shrunk case has fewer faults and clients, fails in the same way and replays exactly."""
    forget_hard_state(monkeypatch)
    case = draw_case(failing_seed())
    report = run_case(case)
    shrunk = shrink(case, report, run_case, runs_max=60)
    assert not shrunk.report.ok
    assert likeness(shrunk.report.failure) == likeness(report.failure)
    assert len(shrunk.case.plan) <= max(2, len(case.plan) // 2)
    assert shrunk.case.nodes <= case.nodes
    assert shrunk.case.clients < case.clients
    assert run_case(shrunk.case) == shrunk.report


def test_sim_command_reports_failure_and_exits_1(
    monkeypatch: pytest.MonkeyPatch, capsys: pytest.CaptureFixture[str]
) -> None:
    """With a bug injected, `sim run` prints the violation and a shrunk case. `sim replay` prints the trace."""
    forget_hard_state(monkeypatch)
    seed = failing_seed()
    monkeypatch.setattr("paramserver.consensus.simulation.shrink.RUNS_MAX", 10)
    args = ["sim", "run", "--seeds", f"{seed}:{seed + 1}", "--kind", "ledger", "--json"]
    assert main(args) == 1
    out, err = capsys.readouterr()
    assert json.loads(out)["failed_seeds"] == [seed]
    assert json.loads(out)["violations"] == 1
    assert f"seed {seed}: Violated" in err
    assert "shrunk to:" in err
    assert main(["sim", "replay", str(seed), "--kind", "ledger"]) == 1
    out, _ = capsys.readouterr()
    assert not json.loads(out.splitlines()[-1])["ok"]
    assert "starts life" in out


def test_campaign_mixes_kinds_and_is_independent_of_job_count() -> None:
    seeds = range(3, 6)
    first, _, _ = campaign.campaign(seeds)
    second, _, _ = campaign.campaign(seeds, jobs=2)
    assert first.as_json(0) == second.as_json(0)
    assert first.seeds == len(seeds)
    assert [campaign.kind_of(seed) for seed in seeds] == ["training", "ledger", "churn"]


@pytest.mark.parametrize("nodes", [1, 7])
def test_node_count_can_be_overridden(nodes: int) -> None:
    assert campaign.draw_case(5, nodes=nodes).nodes == nodes
    campaign.run_one(5, nodes=nodes).raise_if_failed()


def test_ctrl_c_reports_completed_seeds(monkeypatch: pytest.MonkeyPatch, capsys: pytest.CaptureFixture[str]) -> None:
    """A run of 100 seeds is interrupted during the third. It reports two completed seeds and exits with 130."""
    run_one = campaign.run_one

    def interrupted_at_2(seed: int, **options: object) -> object:
        if seed == 2:
            raise KeyboardInterrupt
        return run_one(seed)

    monkeypatch.setattr(campaign, "run_one", interrupted_at_2)
    assert main(["sim", "run", "--seeds", "0:100"]) == 130
    out, err = capsys.readouterr()
    assert json.loads(out.splitlines()[-1])["seeds"] == 2
    assert "interrupted after 2 of 100 seeds" in err
