"""Tests the final report and the flags of `paramserver demo --rounds`."""

from __future__ import annotations

import io
import json
from pathlib import Path

import pytest

from paramserver.cli import codes, main
from paramserver.cli.lab.demo import ROUNDS, tell
from paramserver.lab.demos.rounds import Happening, RoundsOutcome


def test_demo_fails_when_weights_are_not_bit_identical(capsys: pytest.CaptureFixture[str]) -> None:
    """One server has different weights. The text and the JSON report the mismatch, and the exit code is
    CHECK_FAILED.
    """
    outcome = RoundsOutcome(
        rounds=60,
        accuracy=0.97,
        happenings=(Happening("worker_killed", 1, 30, 512.3), Happening("server_killed", 2, 20, 90.0)),
        workers=4,
        digest="ab",
        same_bits=False,
        problems=("server 1 has weights cd, the list of rounds gives ab",),
        folder=Path("somewhere"),
    )
    stream = io.StringIO()
    assert tell(ROUNDS, outcome, stream, plain=True, as_json=True) == codes.CHECK_FAILED
    printed = stream.getvalue()
    for message in (
        "The demo failed",
        "worker 1 killed: training stalled for 512 ms",
        "bit-identical: no",
        "problem: server 1",
    ):
        assert message in printed
    assert max(map(len, printed.splitlines())) <= 80
    assert json.loads(capsys.readouterr().out)["bit_identical"] is False


def test_steps_flag_is_rejected_with_rounds(capsys: pytest.CaptureFixture[str]) -> None:
    assert main(["demo", "--rounds", "--steps", "100"]) == codes.USAGE
    assert "--steps cannot be used with --rounds" in capsys.readouterr().err
