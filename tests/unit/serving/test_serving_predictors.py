"""A predictor that calls `sys.exit` stops neither the service nor its loading of new versions."""

from __future__ import annotations

import sys
from pathlib import Path
from typing import Any

import pytest

from paramserver.serving.predictors import NoPredictor, from_module
from paramserver.serving.replica import LoadedVersions, PredictorUnavailable
from tests.unit.serving.replicas_helpers import service_of, weights


def call_exit(*_: object) -> Any:
    sys.exit(3)


def test_module_that_exits_on_import_is_named_in_the_error(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    (tmp_path / "script_that_ends.py").write_text("import sys\nsys.exit(3)\n")
    monkeypatch.syspath_prepend(str(tmp_path))
    with pytest.raises(NoPredictor, match="'script_that_ends' cannot be imported: SystemExit: 3"):
        from_module("script_that_ends:predict")


def test_version_is_unusable_if_its_predictor_exits_while_loading() -> None:
    problems: list[object] = []
    LoadedVersions("w", call_exit, problems.append).take(weights(4))
    assert isinstance(problems[0], PredictorUnavailable)
    assert "version 4 of 'w' cannot be used: SystemExit: 3" in str(problems[0])


def test_request_gets_500_if_the_predictor_exits() -> None:
    service, _ = service_of(lambda _: call_exit, weights(4))
    service._server.close()
    response = service._answer(b"1", None)
    assert (response.status, b"the predictor failed with SystemExit" in response.body) == (500, True)
