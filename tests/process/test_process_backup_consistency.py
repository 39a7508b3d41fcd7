"""A backup taken during training is a consistent cut: it never contains an effect without its cause."""

from __future__ import annotations

import sys
import threading
from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor
from dataclasses import replace
from pathlib import Path
from typing import Any
from unittest.mock import patch

import numpy as np
import pytest

import paramserver
from paramserver.admin import backup, backup_folder
from paramserver.admin.cut import Cut
from paramserver.admin.requests import Admin
from paramserver.cli.cluster.backup import ProgressLines
from paramserver.lab.cluster import Cluster
from paramserver.worker.checkpoint import files
from tests.process.small import SMALL
from tests.process.training import PATIENT_S

ELEMENTS, BACKUPS, LEAST = 60_000, 5, 3

OPTIONS = replace(SMALL, flags=(*SMALL.flags, "--groups", "3"))
ONES = {"w": np.ones(ELEMENTS, np.float32)}


def two_models(client: paramserver.Client) -> list[paramserver.Model]:
    return [
        client.model(name, ONES, optimizer=paramserver.adam(0.1), ranks=1, rank=0, initial=ONES)
        for name in ("first", "second")
    ]


def create_backup(cluster: Cluster, directory: Path) -> backup_folder.Manifest:
    with paramserver.connect(cluster.endpoints, timeout=PATIENT_S) as client, backup_folder.open_new(directory) as to:
        return backup.create(
            client, Admin(list(cluster.addresses.values())), to, timeout_s=PATIENT_S, report=ProgressLines(sys.stdout)
        )


@pytest.mark.timeout(120)
def test_backup_preserves_order_of_updates_across_models(tmp_path: Path) -> None:
    """A loop steps one model, steps another and publishes. In each of five backups, the versions reflect that order."""
    stop, rounds = threading.Event(), []
    with Cluster(1, folder=tmp_path / "cluster", options=OPTIONS) as cluster, ThreadPoolExecutor(1) as threads:
        cluster.await_leaders(range(4))
        with paramserver.connect(cluster.endpoints, timeout=PATIENT_S) as client:
            models = two_models(client)

            def train() -> None:
                with paramserver.Publisher(client, "policy", keep=1) as publisher:
                    while not stop.is_set():
                        for model in models:
                            weights = model.push_pull(ONES).result()
                        publisher.publish({"w": weights["w"][:100]}, version=models[0].step)
                        rounds.append(models[0].step)

            training = threads.submit(train)
            try:
                for number in range(BACKUPS):
                    cluster.wait_for(lambda least=LEAST * (number + 1): len(rounds) >= least, "steps", 60)
                    before = rounds[-1]
                    manifest = create_backup(cluster, tmp_path / str(number))
                    steps = {model.name: model.step for model in manifest.models}
                    assert steps["first"] - steps["second"] in (0, 1)
                    assert steps["second"] - max(record.version for record in manifest.published) in (0, 1)
                    assert before <= steps["second"] <= rounds[-1] + 1
            finally:
                stop.set()
            training.result()


@pytest.mark.timeout(120)
def test_backup_survives_leader_kills(tmp_path: Path) -> None:
    """The metadata leader and then a data group's leader are killed during a backup. It is consistent and restores
    the exact weights.
    """
    stop, trained = threading.Event(), dict[int, bytes]()
    with Cluster(3, folder=tmp_path / "old", options=OPTIONS) as cluster, ThreadPoolExecutor(1) as threads:
        cluster.await_leaders(range(4))
        with paramserver.connect(cluster.endpoints, timeout=PATIENT_S) as client:
            models = two_models(client)

            def train() -> None:
                while not stop.is_set():
                    for model in models:
                        weights = model.push_pull(ONES).result()
                        trained[weights.version] = weights["w"].tobytes()

            killed: list[int] = []

            def kill_and_save(*arguments: Any) -> backup_folder.StoredModel:
                group = 2 if killed else 0
                killed.append(cluster.await_leaders([group])[group])
                cluster.kill(killed[-1])
                try:
                    return save(*arguments)
                finally:
                    cluster.restart(killed[-1])

            training, save = threads.submit(train), backup._save
            try:
                cluster.wait_for(lambda: len(trained) >= LEAST, "steps", 60)
                with patch.object(backup, "_save", kill_and_save):
                    manifest = create_backup(cluster, tmp_path / "backup")
            finally:
                stop.set()
            training.result()
    assert len(killed) == 2
    steps = {model.name: model.step for model in manifest.models}
    assert steps["first"] - steps["second"] in (0, 1)
    with Cluster(1, folder=tmp_path / "new", options=OPTIONS) as cluster:
        cluster.await_leaders(range(4))
        with paramserver.connect(cluster.endpoints, timeout=PATIENT_S) as client:
            admin = Admin([cluster.addresses[1]])
            backup.restore(
                client, admin, tmp_path / "backup", manifest, timeout_s=PATIENT_S, report=ProgressLines(sys.stdout)
            )
            for name, step in steps.items():
                assert client.model(name).pull()["w"].tobytes() == trained[step], name


@pytest.fixture(scope="module")
def idle_cluster() -> Iterator[tuple[Cluster, paramserver.Client]]:
    """An idle cluster with two models and two published names."""
    with Cluster(1, options=SMALL) as cluster, paramserver.connect(cluster.endpoints, timeout=PATIENT_S) as client:
        two_models(client)
        for value, name in enumerate(("actor", "critic")):
            with paramserver.Publisher(client, name) as publisher:
                publisher.publish({"w": np.full(9, value)}, version=1)
        yield cluster, client


def test_pins_are_renewed_while_a_file_is_written(
    idle_cluster: tuple[Cluster, paramserver.Client], tmp_path: Path
) -> None:
    """While the first model's file is written slowly, the second model's pin is renewed so that it cannot expire."""
    cluster, client = idle_cluster
    write = files.write

    def slowly(*arguments: Any, **options: Any) -> Any:
        with patch.object(client._catalogue, "renew", wraps=client._catalogue.renew) as renew:
            cluster.wait_for(
                lambda: any(call.kwargs.get("pin") and call.args[0] == second for call in renew.call_args_list),
                "a renewal of the second pin",
            )
        return write(*arguments, **options)

    with Cut(client) as cut, patch.object(files, "write", slowly):
        first, second = cut.trained
        assert cut.save(first, tmp_path / "first.npz", PATIENT_S, lambda *_: None).step == 0


def test_resumed_backup_has_current_learning_rates(
    idle_cluster: tuple[Cluster, paramserver.Client], tmp_path: Path
) -> None:
    """A rate change is scheduled after a backup is interrupted. The resumed backup includes the change."""
    cluster, client = idle_cluster
    with (
        patch.object(backup_folder.BackupWriter, "finish", side_effect=InterruptedError),
        pytest.raises(InterruptedError),
    ):
        create_backup(cluster, tmp_path)
    client.model("first").set_learning_rate(0.5, 100)
    rates = {
        model.name: files.read(tmp_path / model.stored.file).rates for model in create_backup(cluster, tmp_path).models
    }
    assert rates == {"first": ((100, 0.5),), "second": ()}


def test_resumed_backup_does_not_save_published_weights_again(
    idle_cluster: tuple[Cluster, paramserver.Client], tmp_path: Path, capsys: pytest.CaptureFixture[str]
) -> None:
    """A backup is interrupted after saving `actor`. The resumed backup has both names and does not repeat `actor`."""
    cluster, _ = idle_cluster
    with patch.object(Cut, "release", side_effect=[None, InterruptedError]), pytest.raises(InterruptedError):
        create_backup(cluster, tmp_path)
    assert [record.name for record in create_backup(cluster, tmp_path).published] == ["actor", "critic"]
    assert capsys.readouterr().out.count("actor: published version 1") == 1
