"""The `paramserver model` commands and the client API give the same view of a real server's models."""

from __future__ import annotations

import json
import unicodedata
from collections.abc import Callable, Iterator

import numpy as np
import pytest

import paramserver
from paramserver.cli import entry
from paramserver.lab.cluster import Cluster
from tests.process.small import SMALL
from tests.process.training import PATIENT_S

ZEROS = {"w": np.zeros(3, np.float32)}
COMPOSED, DECOMPOSED = (unicodedata.normalize(form, "modèle é") for form in ("NFC", "NFD"))


@pytest.fixture(scope="module")
def servers(tmp_path_factory: pytest.TempPathFactory) -> Iterator[str]:
    with Cluster(1, folder=tmp_path_factory.mktemp("models"), options=SMALL) as running:
        running.await_leaders(range(2))
        yield running.addresses[1]


@pytest.fixture
def command(servers: str, capsys: pytest.CaptureFixture[str]) -> Callable[..., tuple[int, str]]:
    def run(*args: str) -> tuple[int, str]:
        code = entry.run(["model", *args, "--servers", servers])
        return code, "".join(capsys.readouterr())

    return run


@pytest.mark.parametrize(("first", "second"), [(COMPOSED, DECOMPOSED), (DECOMPOSED, COMPOSED)])
def test_nfc_and_nfd_names_refer_to_same_model(
    servers: str, command: Callable[..., tuple[int, str]], first: str, second: str
) -> None:
    """A model is created with one Unicode normalization of its name. The other form opens, shows and deletes it."""

    def listed() -> list[str]:
        return [entry["name"] for entry in json.loads(command("list", "--json")[1])["models"]]

    with paramserver.connect(servers, timeout=PATIENT_S) as client:
        spec = {"tensors": ZEROS, "optimizer": paramserver.sgd(1.0), "initial": ZEROS}
        with client.model(first, rank=0, **spec) as model:
            model.push_pull({"w": np.ones(3, np.float32)}).result()
        with client.model(second, rank=0, **spec) as model:
            assert model.step == 1
        assert client.describe(first) == client.describe(second)
        assert listed() == [COMPOSED]
        for name in (first, second):
            code, text = command("show", name)
            assert (code, COMPOSED in text) == (0, True)
        assert command("delete", second, "--yes")[0] == 0
        assert listed() == []
        with pytest.raises(paramserver.errors.NotFound):
            client.describe(first)
        for version, name in enumerate((first, second)):
            with paramserver.Publisher(client, name) as publisher:
                publisher.publish(ZEROS, version=version)
        assert COMPOSED in listed()
        client.delete(second)
        assert listed() == []


def test_model_show_prints_grace_period_of_rounds(servers: str, command: Callable[..., tuple[int, str]]) -> None:
    with paramserver.connect(servers, timeout=PATIENT_S) as client:
        mode = paramserver.rounds(min_workers=2, grace=1.5)
        client.model("slow", ZEROS, optimizer=paramserver.sgd(1.0), mode=mode, initial=ZEROS).close()
    assert json.loads(command("show", "slow", "--json")[1])["grace_ms"] == 1500
    assert "rounds: once 2 workers are ready, a round waits up to 1.5 s for the others" in command("show", "slow")[1]
