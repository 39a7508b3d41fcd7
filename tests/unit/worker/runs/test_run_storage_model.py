"""The model-based test of a run's storage, in a directory. `months.py` has the rules."""

from __future__ import annotations

import pytest

from tests.unit.worker.runs.months import play


def test_no_sequence_of_actions_and_accidents_breaks_a_promise(tmp_path, monkeypatch):
    counts = play(tmp_path, monkeypatch, 60, 0)
    assert counts.keys() >= {"succeeded", "Killed", "RankTaken", "ResourceExhausted", "second job", "removal"}
    assert counts.keys() >= {"reader", "older script", "older script rejected"}


@pytest.mark.long
def test_no_promise_is_broken_in_many_sequences(tmp_path, monkeypatch):
    assert play(tmp_path, monkeypatch, 400, 1)["sequences"] >= 400
