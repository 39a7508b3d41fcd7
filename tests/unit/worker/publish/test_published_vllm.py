"""Tests `paramserver.vllm.update` and plugin registration against a mock vLLM."""

from __future__ import annotations

import sys
from types import SimpleNamespace
from typing import Any

import pytest

import paramserver.vllm


class Client:
    """A mock of vLLM 0.35 with two workers. It allows one update at a time and is not ready during an update.

    Worker 1 fails to pull version 7 and fails to load version 9.
    """

    def __init__(self) -> None:
        self.active = False
        self.ready = True
        self.version: str | None = None
        self.loaded = [0, 0]
        self.timeouts: set[float] = set()

    def start_weight_update(self) -> None:
        if self.active:
            raise RuntimeError("already active")
        self.active, self.ready = True, False

    def update_weights(self, update_info: dict[str, Any]) -> None:
        version, load = update_info["version"], update_info.get("load", True)
        self.timeouts.add(update_info["timeout"])
        for worker in range(2):
            if worker == 1 and (version == 7 or (version == 9 and load)):
                self.active = False
                raise ValueError(f"version {version} failed")
            if load:
                self.loaded[worker] = version

    def finish_weight_update(self, weight_version: str | None = None) -> None:
        if not self.active:
            raise RuntimeError("not active")
        self.active, self.ready = False, True
        self.version = weight_version or self.version


def test_failed_pull_on_one_worker_keeps_the_old_version_serving() -> None:
    """Version 7 fails to download. Both workers keep version 6, vLLM stays ready, and the next update succeeds."""
    client = Client()
    paramserver.vllm.update(client, 6)
    with pytest.raises(ValueError, match="version 7"):
        paramserver.vllm.update(client, 7)
    assert (client.version, client.loaded, client.ready) == ("6", [6, 6], True)
    paramserver.vllm.update(client, 8)
    assert client.version == "8"


def test_workers_with_different_versions_are_not_reported_as_ready() -> None:
    client = Client()
    with pytest.raises(ValueError, match="version 9"):
        paramserver.vllm.update(client, 9)
    assert (client.loaded, client.ready) == ([9, 0], False)


@pytest.mark.parametrize(
    ("of_client", "given", "sent"), [(None, None, 270), (None, 900, 900), (20, None, 18), (20, 5, 5), (20, 60, 18)]
)
def test_worker_timeout_is_shorter_than_the_client_timeout(
    of_client: float | None, given: float | None, sent: float
) -> None:
    client: Any = Client()
    client.timeout = of_client
    paramserver.vllm.update(client, 1, timeout=given)
    assert client.timeouts == {sent}


@pytest.mark.parametrize("module", [None, SimpleNamespace(), SimpleNamespace(WeightTransferEngineFactory=object)])
def test_register_tolerates_vllm_without_weight_transfer(monkeypatch: pytest.MonkeyPatch, module: Any) -> None:
    monkeypatch.setitem(sys.modules, "vllm.distributed.weight_transfer", module)
    paramserver.vllm.register()
