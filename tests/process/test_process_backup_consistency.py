"""A backup stays a consistent cut when real leaders are killed, and when its files are written slowly."""

from __future__ import annotations

import sys
import threading
from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor
from dataclasses import replace
from pathlib import Path
from typing import Any
from unittest.mock import patch

import pytest

import paramserver
from paramserver.admin import backup, backup_folder
from paramserver.admin.cut import Cut
from paramserver.admin.requests import Admin
from paramserver.cli.cluster.backup import ProgressLines
from paramserver.lab.cluster import Cluster
from paramserver.worker.checkpoint import files
from tests.process.backup_helpers import ONES, two_models
from tests.process.small import SMALL
from tests.process.training import PATIENT_S

OPTIONS = replace(SMALL, flags=(*SMALL.flags, "--groups", "3"))


def create_backup(cluster: Cluster, directory: Path) -> backup_folder.Manifest:
    with paramserver.connect(cluster.endpoints, timeout=PATIENT_S) as client, backup_folder.open_new(directory) as to:
        return backup.create(
            client, Admin(list(cluster.addresses.values())), to, timeout_s=PATIENT_S, report=ProgressLines(sys.stdout)
        )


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
                cluster.wait_for(lambda: len(trained) >= 3, "steps", 60)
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
    """An idle cluster with two models."""
    with Cluster(1, options=SMALL) as cluster, paramserver.connect(cluster.endpoints, timeout=PATIENT_S) as client:
        two_models(client)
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
