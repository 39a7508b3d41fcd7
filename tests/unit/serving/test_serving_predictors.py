"""A predictor that ends its process, as scripts do, ends neither the service nor the search for newer versions."""

from __future__ import annotations

import sys
from pathlib import Path
from typing import Any

import pytest

from paramserver.serving.predictors import NoPredictor, from_module
from paramserver.serving.replica import LoadedVersions, PredictorUnavailable
from tests.unit.serving.replicas_helpers import service_of, weights


def leaves(*_: object) -> Any:
    sys.exit(3)


def test_a_module_that_is_a_script_is_named(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    (tmp_path / "script_that_ends.py").write_text("import sys\nsys.exit(3)\n")
    monkeypatch.syspath_prepend(str(tmp_path))
    with pytest.raises(NoPredictor, match="'script_that_ends' cannot be imported: SystemExit: 3"):
        from_module("script_that_ends:predict")


def test_a_version_whose_predictor_ends_the_process_is_left_out() -> None:
    told: list[object] = []
    LoadedVersions("w", leaves, told.append).take(weights(4))
    assert isinstance(told[0], PredictorUnavailable)
    assert "version 4 of 'w' cannot be used: SystemExit: 3" in str(told[0])


def test_a_request_whose_predictor_ends_the_process_is_answered() -> None:
    service, _ = service_of(lambda _: leaves, weights(4))
    service._server.close()
    answer = service._answer(b"1", None)
    assert (answer.status, b"the predictor failed with SystemExit" in answer.body) == (500, True)
