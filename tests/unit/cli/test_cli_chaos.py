"""Tests the argument validation, summary and exit codes of `paramserver chaos`."""

from __future__ import annotations

from pathlib import Path

import pytest

from paramserver.cli import codes, entry
from paramserver.cli.lab import chaos
from paramserver.cli.lab import chaos as chaos_summary
from paramserver.lab import hosts
from paramserver.lab.chaos import run as chaos_run
from paramserver.lab.chaos.faults import all_kinds
from paramserver.lab.chaos.result import ChaosResult
from tests.unit.lab.chaos_results import fault, result


def usage_errors(capsys: pytest.CaptureFixture[str], *args: str) -> list[str]:
    assert entry.run(["chaos", *args]) == codes.USAGE
    printed = capsys.readouterr()
    assert printed.out == ""
    return printed.err.splitlines()


def test_all_flag_errors_are_reported_together(capsys: pytest.CaptureFixture[str], tmp_path: Path) -> None:
    """A command with five invalid flags reports all five, followed by a hint."""
    (tmp_path / "there").write_text("")
    lines = usage_errors(
        capsys, "run", "--suite", "quik", "--seed", "-1", "--out", str(tmp_path), "--kinds", "kil_leader,delay",
        "--repetition", "3",
    )  # fmt: skip
    printed = "\n".join(lines)
    assert "--suite 'quik': expected one of slice, quick, full, failures, readers, soak; did you mean quick?" in printed
    assert "--seed '-1': expected an integer" in printed
    assert f"--out {tmp_path}: exists and is not an empty directory" in printed
    assert "'kil_leader' is not a kind of fault; did you mean kill_leader?" in printed
    assert "unknown flag --repetition; did you mean --repetitions?" in printed
    assert lines[-1].startswith("hint: run paramserver chaos run --help")


def test_a_plan_is_checked_before_anything_is_started(capsys: pytest.CaptureFixture[str], tmp_path: Path) -> None:
    """Conflicting flags, misspelled plan entries and a missing plan file are usage errors."""
    plan = tmp_path / "plan.toml"
    plan.write_text('version = 1\nmargins = 3\n[[faults]]\nkind = "lose"\n')
    lines = usage_errors(capsys, "run", "--plan", str(plan), "--suite", "quick")
    assert "--suite and --plan: choose one" in lines[0]
    assert "unknown key 'margins'; did you mean margin?" in lines[1]
    assert "faults[0].kind: 'lose' is not a kind of fault; did you mean loss?" in lines[2]
    assert "No such file" in usage_errors(capsys, "soak", "--plan", str(tmp_path / "none.json"))[0]


def test_unavailable_fault_kind_is_rejected_with_the_reason(capsys: pytest.CaptureFixture[str]) -> None:
    assert "rolling_upgrade cannot run: it needs an earlier release" in usage_errors(
        capsys, "run", "--kinds", "rolling_upgrade"
    )[0]  # fmt: skip


def test_summary_shows_each_fault_kind_within_80_columns() -> None:
    """The summary marks each kind as passed, failed or inconclusive, and escapes control characters."""
    wiped = fault(kind="kill_catalogue_leader", stall_ms=15613.4, lost=2)
    shown = chaos_summary.lines(result(faults=(fault(), fault(stall_ms=90.0), wiped)))
    assert shown[0] == "Passed: nothing was lost in 1 fault"
    assert max(map(len, shown)) <= 80
    assert shown[-2].split() == ["kill_leader", "2", "66", "ms", "90", "ms", "passed"]
    assert shown[-1].split() == ["kill_catalogue_leader", "1", "-", "15613", "ms", "FAILED"]
    failed = chaos_summary.lines(result(problems=("2 updates are lost\x1b[2J",), skipped={"delay": "no links"}))
    assert failed[0] == "Failed: 2 updates are lost\\x1b[2J"
    assert failed[-1] == "not run: delay: no links"
    unproven = chaos_summary.lines(result(faults=(fault(invalid="no load", stall_ms=None),)))
    assert unproven[-1].split() == ["kill_leader", "1", "-", "-", "inconclusive"]


@pytest.mark.parametrize("sound", [True, False])
def test_exit_code_shows_whether_a_check_failed(
    capsys: pytest.CaptureFixture[str], monkeypatch: pytest.MonkeyPatch, tmp_path: Path, *, sound: bool
) -> None:
    """Every run writes its JSON result. A failed run also prints the replay command and the log directory, and exits
    with CHECK_FAILED.
    """
    runs = []

    def scripted(options: chaos_run.ChaosOptions, progress: object) -> ChaosResult:
        runs.append(options)
        return result(replay=options.replay) if sound else result(replay=options.replay, problems=("so",), kept="/x")

    monkeypatch.setattr(chaos_run, "run_chaos", scripted)
    args = ["run", "--kinds", "kill_leader", "--repetitions", "2", "--seed", "7", "--json", "--out", str(tmp_path)]
    assert entry.run(["chaos", *args]) == (codes.OK if sound else codes.CHECK_FAILED)
    printed = capsys.readouterr()
    assert len(printed.out.splitlines()) == 1
    assert printed.out.startswith('{"faults": 1,')
    assert runs[0].replay == "paramserver chaos run --kinds kill_leader --repetitions 2 --seed 7"
    assert (runs[0].replay in printed.err.splitlines()[-1]) is not sound
    assert ("logs and server data: /x" in printed.err) is not sound
    assert (tmp_path / "chaos.json").exists()
    assert chaos.RUN.name == "chaos run"


def test_output_directory_that_cannot_be_created_is_rejected(
    capsys: pytest.CaptureFixture[str], tmp_path: Path
) -> None:
    """An --out path below a regular file is a usage error that gives the cause and a hint."""
    (tmp_path / "file").write_text("")
    lines = usage_errors(capsys, "run", "--kinds", "kill_leader", "--out", str(tmp_path / "file" / "out"))
    assert "--out" in lines[0]
    assert "Not a directory" in lines[0]
    assert "a writable directory" in lines[1]


def test_without_privileges_proxies_are_used_unless_namespaces_are_required(
    capsys: pytest.CaptureFixture[str], monkeypatch: pytest.MonkeyPatch
) -> None:
    """When network namespaces are unavailable, the run falls back to proxies. With `--network namespaces`, it fails
    before it starts.
    """
    runs = []

    def scripted(options: chaos_run.ChaosOptions, progress: object) -> ChaosResult:
        runs.append(options)
        return result()

    monkeypatch.setattr(chaos_run, "run_chaos", scripted)
    monkeypatch.setattr(hosts, "unavailable", lambda: hosts.HostsUnavailable("not permitted", "run as root"))
    assert entry.run(["chaos", "run", "--kinds", "partition_leader"]) == codes.OK
    printed = capsys.readouterr().out
    assert "proxies emulate all network faults: not permitted; for real faults, run as root" in printed
    assert runs[0].hosts is None
    assert "--network proxies" in runs[0].replay
    for kind, cause in (("partition_leader", "not permitted"), ("delay", "no fault of this plan can run on")):
        assert entry.run(["chaos", "run", "--kinds", kind, "--network", "namespaces"]) != codes.OK
        assert cause in capsys.readouterr().err
    assert len(runs) == 1


def test_sizes_override_the_plan_and_an_interrupted_run_is_written(
    capsys: pytest.CaptureFixture[str], monkeypatch: pytest.MonkeyPatch, tmp_path: Path
) -> None:
    """The size flags reach the plan and the replay command. All outputs mark the incomplete result."""
    sizes = "--model-mb 100 --table-mb 7 --groups 12 --disk-mb-per-s 125,0,60.5 --disk-mb 900"

    def scripted(options: chaos_run.ChaosOptions, progress: object) -> ChaosResult:
        plan = options.plan
        assert (plan.model_mb, plan.table_mb, plan.groups, plan.disk_mb) == (100, 7, 12, 900)
        assert plan.disk_mb_per_s == (125, 0, 60.5)
        assert options.hosts is None
        assert sizes in options.replay
        return result(incomplete=True)

    monkeypatch.setattr(chaos_run, "run_chaos", scripted)
    assert entry.run(["chaos", "run", *sizes.split(), "--json", "--out", str(tmp_path)]) == codes.INTERRUPTED
    assert '"incomplete": true' in capsys.readouterr().out
    assert '"incomplete": true' in (tmp_path / "chaos.json").read_text()
    assert all("results are incomplete" in (tmp_path / name).read_text() for name in ("chaos.md", "chaos.html"))


def test_help_lists_every_kind_that_can_run() -> None:
    listed = set(chaos.KINDS_HELP.replace(",", "").split())
    assert all((name in listed) != bool(kind.why_not) for name, kind in all_kinds().items())
