"""Tests the JSON serialization and validation of chaos results."""

from __future__ import annotations

import json
from typing import Any

import pytest

from paramserver.lab.chaos.result import ResultError, from_json, to_json
from tests.unit.lab.chaos_results import GROWTH, fault, result


def as_json_data(value: Any) -> Any:
    return json.loads(json.dumps(to_json(value)))


def test_result_survives_a_json_round_trip() -> None:
    original = result(growth=(GROWTH,), faults=(fault(), fault(kind="delay", stall_ms=None, notes=("so",))))
    assert from_json(as_json_data(original)) == original


def test_invalid_result_is_rejected_with_the_field_path() -> None:
    """A wrong format version or a missing, unknown or mistyped field raises a ResultError that names the field."""
    for change, message in (
        (lambda data: data.update(format=2), "format: expected 1, received 2"),
        (lambda data: data.pop("seed"), "the result: missing seed"),
        (lambda data: data.update(seed="1"), "seed: expected int, received '1'"),
        (lambda data: data["faults"][0].update(losst=3), r"faults\[0\]: unknown losst"),
        (lambda data: data["faults"][0]["steps"].update(before=True), r"faults\[0\].steps.before: expected int"),
        (lambda data: data.update(timeline=[]), "timeline: expected an object, received list"),
        (lambda data: data["timeline"].update(reads_ms=3), "timeline.reads_ms: expected a list, received int"),
    ):
        data = as_json_data(result())
        change(data)
        with pytest.raises(ResultError, match=message):
            from_json(data)
    with pytest.raises(ResultError, match="expected an object"):
        from_json([])
