"""Replays the Raft scenarios in this directory and compares their output with the recorded output.

`pytest tests/scenarios --rewrite-scenarios` records the current output. Review the diff before you commit it.
"""

from pathlib import Path

import pytest

from tests.scenarios.script import replay, scripts


@pytest.mark.parametrize("path", scripts(), ids=lambda path: path.stem)
def test_scenario_prints_its_recorded_output(path: Path, request: pytest.FixtureRequest) -> None:
    """Each command in the file prints exactly the lines that are recorded below it."""
    text = path.read_text(encoding="utf-8")
    assert "\n> " in text, "the scenario has no commands"
    printed = replay(text)
    if request.config.getoption("--rewrite-scenarios"):
        path.write_text(printed, encoding="utf-8")
        return
    assert printed.splitlines() == text.splitlines()


def test_scenario_files_are_found() -> None:
    assert len(scripts()) >= 10


def test_replay_detects_wrong_expected_output() -> None:
    assert replay("> group 1 2 3\n    something else\n") != "> group 1 2 3\n    something else\n"
