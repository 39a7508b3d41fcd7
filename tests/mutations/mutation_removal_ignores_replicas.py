"""The cluster removes a node without checking which replicas it holds."""

from dataclasses import replace

import pytest

from paramserver.server.catalogue.placement import planning

NAME = "removal_ignores_replicas"
HAZARD = "18: removing a node leaves a group without a majority"
CAUGHT_BY = [
    "tests/bad_input/test_admin_misuse.py::test_unsafe_request_is_rejected_with_quorum_explanation",
]


def install(monkeypatch: pytest.MonkeyPatch) -> None:
    remove = planning.remove
    monkeypatch.setattr(
        planning, "remove", lambda placement, survey, number: remove(placement, replace(survey, groups={}), number)
    )
