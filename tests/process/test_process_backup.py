"""A backup taken during training restores bit-identical weights and the access tokens into a new cluster."""

from __future__ import annotations

import json
import os
import sys
import threading
from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor
from dataclasses import replace
from pathlib import Path
from unittest.mock import patch

import numpy as np
import pytest

import paramserver
from paramserver.admin import backup, certificates
from paramserver.admin.requests import Admin, RequestRejected
from paramserver.cli import entry
from paramserver.lab.cluster import Cluster, ServerOptions
from paramserver.model.versions import part_name
from paramserver.net.tls import ACCESS_TOKEN
from paramserver.processes.child import Child
from paramserver.processes.ports import ReservedPorts
from tests.compat.archives import unpack
from tests.process.small import SMALL
from tests.process.tls_helpers import CLIENT, HOST, environment, files, flags
from tests.process.training import PATIENT_S

ELEMENTS, LATER = 20_000, 6
OPTIMIZER = paramserver.adam(0.1)
STORED = Path(__file__).parents[1] / "compat" / "backup-1"
STORED_TOKEN = "pst_92647eda_sNW804t-mpvyTTb9rzv-PjOYBtqZcbasTlyST3UtINY"
"""The admin token of the discarded test cluster that produced the stored backup."""
CUT = bytes.fromhex("2001da02")
"""The first bytes of a `take_cut` command in the log."""


@pytest.fixture
def options(tmp_path: Path) -> Iterator[ServerOptions]:
    """Options for servers with TLS. This process gets a matching client certificate."""
    certificates.create(tmp_path / "certificates", [HOST], days=2)
    tls_environment = environment(files(tmp_path / "certificates", CLIENT)) | {ACCESS_TOKEN: ""}
    with patch.dict(os.environ, tls_environment):
        yield replace(
            SMALL,
            flags=(*SMALL.flags, *flags(files(tmp_path / "certificates", HOST))),
            environment={ACCESS_TOKEN: ""},
        )


def step(model: paramserver.Model) -> bytes:
    """One step with a gradient that depends on the step and the weights. Returns the new weights."""
    weights = model.pull()
    noise = np.random.default_rng(model.step).standard_normal(ELEMENTS, dtype=np.float32)
    return model.push_pull({"w": weights["w"] * np.float32(0.5) + noise}).result()["w"].tobytes()


def command(capsys: pytest.CaptureFixture[str], *args: str) -> tuple[int, str, str]:
    capsys.readouterr()
    with patch.dict(os.environ):  # A command stores its certificate settings in the environment.
        code = entry.run(["backup", *args])
    return (code, *capsys.readouterr())


@pytest.mark.timeout(120)
def test_a_backup_under_load_is_restored_into_a_new_cluster(
    tmp_path: Path, options: ServerOptions, capsys: pytest.CaptureFixture[str]
) -> None:
    """A backup is interrupted and resumed during training. The restored cluster has the same published versions and
    tokens, and training continues bit-identically.
    """
    directory, initial = str(tmp_path / "backup"), {"w": np.ones(ELEMENTS, np.float32)}
    with Cluster(1, folder=tmp_path / "old", options=options) as old:
        old.await_leaders(range(2))
        admin = Admin([old.addresses[1]])
        os.environ[ACCESS_TOKEN] = admin.create_token("admin")[0]
        reader, tokens = admin.create_token("reader", "m*", 3600)
        with patch.dict(os.environ, {ACCESS_TOKEN: reader}):
            code, _, stderr = command(capsys, "create", directory, "--servers", old.endpoints)
        assert (code, "(reader) may not call" in stderr) == (3, True)
        with paramserver.connect(old.endpoints, timeout=PATIENT_S) as client:
            model = client.model("m", initial, optimizer=OPTIMIZER, ranks=1, rank=0, initial=initial)
            with paramserver.Publisher(client, "policy") as publisher:
                weights = np.arange(200_000)
                publisher.publish({"w": weights}, version=3)
                publisher.publish({"w": weights + 1}, version=5)
                publisher.rollback(to=3)
                for version in (7, 8):
                    weights[version] = 0
                    publisher.publish({"w": weights}, version=version)
                published = client.describe("policy").published
                assert not published[-1].weights, "the newest version must be stored as a delta"
            acknowledged, trained, stop = model.step, [step(model)], threading.Event()

            def train() -> None:
                while not stop.is_set() or len(trained) < model_step(directory) + LATER:
                    trained.append(step(model))

            training = threading.Thread(target=train)
            training.start()
            try:
                interrupt_backup(capsys, directory, old)
                code, text, stderr = command(capsys, "create", directory, "--servers", old.endpoints)
            finally:
                stop.set()
                training.join()
            assert code == 0, stderr
            assert "resuming the backup started at" in text
            assert "policy: published version" not in text, "the resumed backup saved a version again"
            assert command(capsys, "restore", directory, "--servers", old.endpoints)[0] == 3
            assert f"(admin) from {HOST} calls /paramserver.v1.Admin/Backup" in old.servers[1].output()
    saved = model_step(directory)
    assert acknowledged < saved < len(trained)

    with Cluster(1, folder=tmp_path / "new", options=options) as new:
        new.await_leaders(range(2))
        code, text, stderr = command(capsys, "restore", directory, "--servers", new.endpoints)
        assert code == 0, stderr
        assert f"m: version {saved}, equal digests on nodes 1" in text
        with paramserver.connect(new.endpoints, timeout=PATIENT_S) as client:
            versions = [(record.epoch, record.version, record.digest) for record in client.describe("policy").published]
            assert versions == [(record.epoch, record.version, record.digest) for record in published]
            assert paramserver.Subscriber(client, "policy").pull()["w"].tolist() == weights.tolist()
            model = client.model("m", initial, optimizer=OPTIMIZER, ranks=1, rank=0, initial=initial)
            assert model.step == saved
            assert [step(model) for _ in range(LATER)] == trained[saved : saved + LATER]
        assert Admin([new.addresses[1]]).tokens() == tokens
        with (
            patch.dict(os.environ, {ACCESS_TOKEN: ""}),
            pytest.raises(RequestRejected, match="no access token was sent"),
        ):
            Admin([new.addresses[1]]).tokens()


@pytest.mark.timeout(120)
def test_weights_that_are_published_in_parts_are_restored(
    tmp_path: Path, options: ServerOptions, capsys: pytest.CaptureFixture[str]
) -> None:
    """During the backup, only one of two parts has version 3. The restored cluster serves the complete version 2."""
    directory = str(tmp_path / "backup")
    with Cluster(1, folder=tmp_path / "old", options=options) as old:
        old.await_leaders(range(2))
        with (
            paramserver.connect(old.endpoints, timeout=PATIENT_S) as first_client,
            paramserver.connect(old.endpoints, timeout=PATIENT_S) as second_client,
        ):
            parts = [
                paramserver.Publisher(by, "whole", part=(at, 2), keep=1)
                for at, by in enumerate((first_client, second_client))
            ]
            values = np.arange(50_000, dtype=np.float32)

            def publish(part: int, version: int) -> None:
                parts[part].publish({f"w{part}": values + version}, version=version)

            with ThreadPoolExecutor(2) as threads:
                for version in (1, 2):
                    list(threads.map(publish, (0, 1), (version, version)))
                ahead = threads.submit(publish, 0, 3)
                try:
                    old.wait_for(
                        lambda: second_client.describe(part_name("whole", 0)).published[-1].version == 3, "part 0"
                    )
                    whole = paramserver.Subscriber(first_client, "whole").pull()
                    code, _, stderr = command(capsys, "create", directory, "--servers", old.endpoints)
                    assert not ahead.done(), "part 0 must still be waiting for part 1"
                finally:
                    publish(1, 3)
            assert code == 0, stderr
    with Cluster(1, folder=tmp_path / "new", options=options) as new:
        new.await_leaders(range(2))
        code, _, stderr = command(capsys, "restore", directory, "--servers", new.endpoints)
        assert code == 0, stderr
        with paramserver.connect(new.endpoints, timeout=PATIENT_S) as client:
            weights = paramserver.Subscriber(client, "whole").pull()
            assert (weights.version, weights.digest) == (2, whole.digest)
            assert weights.safetensors == whole.safetensors


def test_a_stored_backup_is_restored_with_its_rounds(
    tmp_path: Path, options: ServerOptions, capsys: pytest.CaptureFixture[str]
) -> None:
    """The stored backup is restored twice, and the second restore is a no-op. Training resumes in steps and rounds."""
    with Cluster(1, folder=tmp_path / "new", options=options) as new:
        new.await_leaders(range(2))
        for text in ("kept: version 2, equal digests on nodes 1", "kept: already restored"):
            code, out, stderr = command(capsys, "restore", str(STORED), "--servers", new.endpoints)
            assert (code, text in out) == (0, True), stderr
            os.environ[ACCESS_TOKEN] = STORED_TOKEN
        with (
            paramserver.connect(new.endpoints, timeout=PATIENT_S) as client,
            paramserver.connect(new.endpoints, timeout=PATIENT_S) as other,
        ):
            kept = client.model("kept", rank=0)
            assert kept.pull()["w"].tolist() == [-1.75, -0.75, 0.25, 1.25]
            assert kept.push_pull({"w": np.zeros(4, np.float32)}).result()["w"].tolist() == [
                -2.125,
                -1.125,
                -0.125,
                0.875,
            ]
            assert [(record.epoch, record.version) for record in client.describe("policy").published] == [
                (2, 3),
                (2, 4),
            ]
            members = [client.model("rounds"), other.model("rounds")]
            bases = [member.join() for member in members]
            done = [member.contribute(base, weight=1) for member, base in zip(members, bases, strict=True)]
            assert [future.result().round for future in done] == [3, 3]
            assert [(round_.round, round_.view) for round_ in client.rounds("rounds")] == [(0, 2), (1, 3), (2, 4)]


def test_stored_directory_with_cut_can_be_backed_up(tmp_path: Path, capsys: pytest.CaptureFixture[str]) -> None:
    """A server replays a stored log whose cut command pinned all models. A new backup then includes both models."""
    unpack(STORED.parent / "folder-cut.tar.xz", tmp_path)
    assert any(CUT in segment.read_bytes() for segment in (tmp_path / "1" / "wal").iterdir())
    ports = ReservedPorts(1)
    address = f"{ports.host}:{ports.numbers[0]}"
    args = [sys.executable, "-m", "paramserver", "server", "--node", "1", "--members", f"1={address}"]
    server = Child("stored", [*args, "--data-dir", str(tmp_path / "1"), *SMALL.flags], tmp_path / "log")
    server.start()
    try:
        server.await_line("ready", 100)
        code, text, stderr = command(capsys, "create", str(tmp_path / "backup"), "--servers", address)
        assert (code, "one: version 3" in text, "two: version 1" in text) == (0, True, True), stderr
        assert "pin 2 of model 1: placed at step 3" in server.output(), "pin 1 belongs to the stored cut"
        with paramserver.connect(address, timeout=PATIENT_S) as client:
            assert [client.model(name).pull()["w"].tolist() for name in ("one", "two")] == [[-3.0] * 4, [-1.0] * 4]
    finally:
        server.kill()
        ports.close()


def interrupt_backup(capsys: pytest.CaptureFixture[str], directory: str, cluster: Cluster) -> None:
    """Start a backup and interrupt it after it has saved the published weights."""
    with patch.object(backup, "_save", side_effect=KeyboardInterrupt):
        assert command(capsys, "create", directory, "--servers", cluster.endpoints)[0] == 130
    assert command(capsys, "verify", directory)[0] == 2


def model_step(directory: str) -> int:
    """The version of the model in the backup."""
    for name in ("manifest.json", "unfinished.json"):
        if (Path(directory) / name).exists():
            models = json.loads((Path(directory) / name).read_text())["backup"]["models"]
            return int(models[0]["step"]) if models else 0
    return 0
