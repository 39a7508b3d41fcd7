"""Tests log retention and soak scheduling in `run_chaos`, using mock stages."""

from __future__ import annotations

from pathlib import Path
from typing import Any

import pytest

from paramserver.lab.chaos import run as chaos_run
from paramserver.lab.chaos.nemesis import StageRun
from paramserver.lab.chaos.plan import FaultPlan
from paramserver.lab.chaos.run import ChaosOptions, run_chaos
from paramserver.lab.chaos.schedule import StagePlan
from paramserver.lab.chaos.suites import SUITES


def options(folder: Path, **changes: Any) -> ChaosOptions:
    given: dict[str, Any] = {"plan": SUITES["quick"], "seed": 1, "command": "so", "replay": "so", "folder": folder}
    return ChaosOptions(**{**given, **changes})


@pytest.mark.parametrize(("error", "kept"), [(KeyboardInterrupt, False), (RuntimeError, True)])
def test_logs_are_kept_after_a_crash_but_not_after_ctrl_c(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, error: type[BaseException], *, kept: bool
) -> None:
    """If a stage raises RuntimeError, its directory is kept and reported. After KeyboardInterrupt, it is deleted."""

    def broken(_plan: FaultPlan, _stage: StagePlan, _faults: object, *, folder: Path, **_how: object) -> StageRun:
        folder.mkdir()
        raise error

    monkeypatch.setattr(chaos_run, "run_stage", broken)
    messages: list[str] = []
    with pytest.raises(error):
        run_chaos(options(tmp_path), messages.append)
    assert (tmp_path / "stage-0").exists() is kept
    assert messages == [f"logs and data: {tmp_path}"] * kept


def test_soak_runs_all_fault_kinds_in_one_stage(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    """The quick suite normally has separate stages. With a duration in minutes, it runs as a single stage."""
    drawn: list[str] = []

    def stage(plan: FaultPlan, one: StagePlan, faults: Any, *, folder: Path, **_how: object) -> StageRun:
        drawn.extend(next(faults).kind.name for _ in range(3))
        return StageRun(one, 0.0, folder)

    monkeypatch.setattr(chaos_run, "run_stage", stage)
    assert not SUITES["quick"].together
    result = run_chaos(options(tmp_path, minutes=1.0), lambda _: None)
    assert len(drawn) == 3
    assert result.plan["together"] is True
    assert len(result.stages) == 1
