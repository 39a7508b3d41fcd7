"""A backup taken during training is a consistent cut: it never contains an effect without its cause."""

import os
import sys
from unittest.mock import patch

import numpy as np
import pytest

import paramserver
from paramserver.admin import backup, backup_folder
from paramserver.admin.cut import Cut
from paramserver.cli.cluster.backup import ProgressLines
from paramserver.lab.simulation.unattended.programs import wait_until
from paramserver.worker.checkpoint import files
from tests.process.backup_helpers import ONES, two_models

BACKUPS, ROUNDS_BETWEEN = 5, 3


def create_backup(cluster, directory):
    with cluster.connect() as client, backup_folder.open_new(directory) as to:
        return backup.create(client, cluster.admin(), to, timeout_s=60, report=ProgressLines(sys.stdout))


@pytest.fixture
def idle_models(cluster, client):
    """Two models and two published names."""

    def create():
        two_models(client)
        for value, name in enumerate(("actor", "critic")):
            with paramserver.Publisher(client, name) as publisher:
                publisher.publish({"w": np.full(9, value)}, version=1)

    cluster.run(create)


def test_backup_preserves_order_of_updates_across_models(cluster, client, tmp_path):
    """A loop steps one model, steps another and publishes. In each of five backups, the versions reflect that order."""
    models, rounds, manifests = two_models(client), [], []

    def train():
        with paramserver.Publisher(client, "policy", keep=1) as publisher:
            while len(manifests) < BACKUPS:
                for model in models:
                    weights = model.push_pull(ONES).result()
                publisher.publish({"w": weights["w"][:100]}, version=models[0].step)
                rounds.append(models[0].step)

    training = cluster.start_thread(train)
    for number in range(BACKUPS):
        assert wait_until(lambda least=ROUNDS_BETWEEN * (number + 1): len(rounds) >= least, 60, poll_s=0.007)
        before = rounds[-1]
        manifests.append(manifest := create_backup(cluster, tmp_path / str(number)))
        steps = {model.name: model.step for model in manifest.models}
        assert steps["first"] - steps["second"] in (0, 1)
        assert steps["second"] - max(record.version for record in manifest.published) in (0, 1)
        assert before <= steps["second"] <= rounds[-1] + 1
    training.result()


@pytest.mark.usefixtures("idle_models")
def test_a_backup_into_an_open_directory_is_private(cluster, tmp_path):
    """Even with a umask of 0, only the owner can read the files."""
    before = os.umask(0)
    try:
        create_backup(cluster, tmp_path)
    finally:
        os.umask(before)
    modes = {(path.suffix, path.stat().st_mode & 0o777) for path in tmp_path.iterdir()}
    assert modes == {(".npz", 0o600), (".safetensors", 0o600), (".json", 0o600)}


@pytest.mark.usefixtures("idle_models")
def test_resumed_backup_has_current_learning_rates(cluster, client, tmp_path):
    """A rate change is scheduled after a backup is interrupted. The resumed backup includes the change."""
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


@pytest.mark.usefixtures("idle_models")
def test_resumed_backup_does_not_save_published_weights_again(cluster, tmp_path, capsys):
    """A backup is interrupted after saving `actor`. The resumed backup has both names and does not repeat `actor`."""
    with patch.object(Cut, "release", side_effect=[None, InterruptedError]), pytest.raises(InterruptedError):
        create_backup(cluster, tmp_path)
    assert [record.name for record in create_backup(cluster, tmp_path).published] == ["actor", "critic"]
    assert capsys.readouterr().out.count("actor: published version 1") == 1


def test_a_backup_verifies_a_model_that_was_clipped_without_parameter_groups(cluster, client, tmp_path):
    """The norm is a part of each block's digest, which the backup compares with its file."""
    tables = {"t": paramserver.table(1, paramserver.sgd(1.0), max_rows=10)}
    spec = paramserver.Spec(ONES, paramserver.adam(), tables=tables)
    model = client.model("m", spec, initial=ONES, rank=0, max_grad_norm=1.0)
    model.push_pull(ONES, rows={"t": (np.array([7]), np.ones((1, 1), np.float32))}).result()
    assert [(one.name, one.step) for one in create_backup(cluster, tmp_path / "backup").models] == [("m", 1)]
