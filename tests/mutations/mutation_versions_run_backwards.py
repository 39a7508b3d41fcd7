"""The metadata group (group 0) publishes any version, even if a newer version exists."""

from dataclasses import replace
from typing import Any

import pytest

from paramserver.server.catalogue.commands import PublishVersion
from paramserver.server.catalogue.publishing import versions
from paramserver.server.catalogue.sessions import CommandResult
from paramserver.server.catalogue.state import ModelRecord, VersionRecord

NAME = "versions_run_backwards"
HAZARD = "31: a delayed publish replaces a newer version (P2)"
CAUGHT_BY = ["tests/unit/server/catalogue/test_catalogue_publishing.py::test_versions_only_rise_and_two_are_kept"]


def install(monkeypatch: pytest.MonkeyPatch) -> None:
    publish = versions.publish

    def any_version(
        model: ModelRecord, weights: Any, delta: Any, later: Any, command: PublishVersion, *others: Any
    ) -> tuple[VersionRecord, ...] | CommandResult:
        result = publish(replace(model, published=()), weights, delta, later, command, *others)
        return result if isinstance(result, CommandResult) else (*model.published, *result)[-command.keep :]

    monkeypatch.setattr(versions, "publish", any_version)
