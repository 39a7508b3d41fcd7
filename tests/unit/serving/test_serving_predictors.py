"""A predictor that ends its process, as scripts do, ends neither the service nor the search for newer versions."""

from __future__ import annotations

import asyncio
import sys
from pathlib import Path
from types import SimpleNamespace
from typing import Any

import pytest

from paramserver.serving import replica as replicas
from paramserver.serving.predictors import NoPredictor, from_module
from paramserver.serving.replica import CannotUse, Newest, Replica
from paramserver.serving.service import Service


def leaves(*_: object) -> Any:
    sys.exit(3)


def test_a_module_that_is_a_script_is_named(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    (tmp_path / "script_that_ends.py").write_text("import sys\nsys.exit(3)\n")
    monkeypatch.syspath_prepend(str(tmp_path))
    with pytest.raises(NoPredictor, match="'script_that_ends' cannot be imported: SystemExit: 3"):
        from_module("script_that_ends:predict")


def test_a_version_whose_predictor_ends_the_process_is_left_out(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(replicas, "Subscriber", lambda *_: None)
    told: list[object] = []
    newest = Newest(SimpleNamespace(), "w", leaves, told.append)  # type: ignore[arg-type]
    newest._take(SimpleNamespace(version=4, epoch=1))  # type: ignore[arg-type]
    assert isinstance(told[0], CannotUse)
    assert "version 4 of 'w' cannot be used: SystemExit: 3" in str(told[0])


def test_a_request_whose_predictor_ends_the_process_is_answered() -> None:
    async def work() -> None:
        service = Service("w", leaves, "127.0.0.1:0", threads=1, request_bytes_max=1000)
        service._newest = SimpleNamespace(replica=Replica(4, 1, leaves))  # type: ignore[assignment]
        service._there.set()
        answer = await service._predict(b"1")
        assert (answer.status, b"the predictor failed with SystemExit" in answer.body) == (500, True)
        service._server.close()

    asyncio.run(work())
