"""A cluster that is started closed makes workers wait for its restore (I7 closed-until-opened)."""

import os
import re
import shutil
import subprocess
import sys
import tempfile
from concurrent.futures import ThreadPoolExecutor
from dataclasses import replace
from pathlib import Path
from unittest.mock import patch

import pytest

import paramserver
from paramserver.admin import backup, backup_folder, certificates
from paramserver.admin.requests import Admin
from paramserver.cli import entry
from paramserver.common.errors import CLOSED_CAUSE
from paramserver.errors import DeadlineExceeded
from paramserver.lab import records
from paramserver.lab.cluster import Cluster
from paramserver.net.tls import ACCESS_TOKEN
from paramserver.processes.child import Child
from paramserver.worker.api.client.client import waits_for_opening
from tests.process import tls_helpers
from tests.process.metrics_helpers import samples
from tests.process.small import SMALL
from tests.process.training import PATIENT_S, Training

ROOT = Path(__file__).parents[2]
STORED = ROOT / "tests" / "compat" / "backup-1"
STORED_TOKEN = "pst_92647eda_sNW804t-mpvyTTb9rzv-PjOYBtqZcbasTlyST3UtINY"
CLOSED = replace(SMALL, flags=(*SMALL.flags, "--start-closed"))
STEPS, SAVED = 20, 5


@pytest.fixture
def command(capsys):
    """Run a command in this process, and return its exit code and its output."""

    def run(cluster, *words):
        capsys.readouterr()
        with patch.dict(os.environ):  # A command stores its certificate settings in the environment.
            code = entry.run([*map(str, words), "--servers", cluster.endpoints])
        return code, "".join(capsys.readouterr())

    return run


def lose_everything(cluster, data_directories):
    for process in (*cluster.workers.values(), *cluster.servers.values()):
        process.kill()
    for directory in data_directories:
        shutil.rmtree(directory)
    for worker in cluster.workers.values():
        worker.record.unlink()
        worker.record.with_suffix(".session").unlink()
    cluster.start()


def waiting_training(cluster):
    training = Training(cluster, STEPS, gated=True)
    for worker in cluster.workers.values():
        cluster.wait_for(lambda one=worker: CLOSED_CAUSE in one.output() or not one.running, worker.name, 100)
        assert worker.running, worker.output()
    return training


def assert_resumes_bit_identically(cluster, training):
    training.finish()
    for rank, worker in cluster.workers.items():
        assert records.read(worker.record, rank).steps[0].step >= SAVED


def test_workers_that_restart_before_the_restore_end_bit_identically(tmp_path, command):
    """The server keeps its flag. It starts closed, stays open across a restart, and is closed after losing its data."""
    with Cluster(1, folder=tmp_path, options=replace(CLOSED, metrics=True)) as cluster:
        assert command(cluster, "cluster", "open") == (0, "opened the cluster\n")
        cluster.restart(1)
        assert command(cluster, "cluster", "open") == (0, "the cluster is already open\n")
        Training(cluster, STEPS, gated=True).until(SAVED)
        assert command(cluster, "backup", "create", tmp_path / "backup")[0] == 0

        lose_everything(cluster, [cluster.data_folder(1)])
        training = waiting_training(cluster)
        # The metadata group alone rejects the workers, so the data group may not have a leader yet.
        code, text = command(cluster, "health", "--wait", PATIENT_S, "--timeout", 60)
        assert code == 0, text
        assert "the cluster is closed, and workers wait: run paramserver backup restore" in text
        assert command(cluster, "health", "--strict")[0] == 1
        assert samples(cluster, 1)["paramserver_cluster_closed", ()] == 1
        code, text = command(cluster, "backup", "create", tmp_path / "empty")
        assert (code, "the cluster is closed" in text) == (3, True)

        code, text = command(cluster, "backup", "restore", tmp_path / "backup")
        assert (code, "restored, and opened the cluster" in text) == (0, True), text
        assert_resumes_bit_identically(cluster, training)
        assert samples(cluster, 1)["paramserver_cluster_closed", ()] == 0


@pytest.fixture
def secured(tmp_path):
    """A closed server with TLS, which the stored backup needs for its tokens."""
    certificates.create(tmp_path / "certificates", [tls_helpers.HOST], days=2)
    client, server = (
        tls_helpers.files(tmp_path / "certificates", one) for one in (tls_helpers.CLIENT, tls_helpers.HOST)
    )
    options = replace(CLOSED, flags=(*CLOSED.flags, *tls_helpers.flags(server)), environment={ACCESS_TOKEN: ""})
    with (
        patch.dict(os.environ, tls_helpers.environment(client) | {ACCESS_TOKEN: ""}),
        Cluster(1, folder=tmp_path / "cluster", options=options) as cluster,
    ):
        yield cluster


def times_out(result):
    code, text = result
    return code == 69 and CLOSED_CAUSE in text


def test_only_a_complete_restore_opens_the_cluster(secured, command):
    """One restore is interrupted, and another lacks a model. Reads and locks wait until a complete one."""
    admin = Admin([secured.addresses[1]], PATIENT_S)
    with patch.object(backup, "_publish", side_effect=KeyboardInterrupt):
        assert command(secured, "backup", "restore", STORED)[0] == 130
    assert admin.is_closed()
    assert "kept" in command(secured, "model", "list")[1]

    partial = replace(backup_folder.read(STORED), omitted=("lost",))
    with patch.object(backup_folder, "read", return_value=partial):
        code, text = command(secured, "backup", "restore", STORED)
    assert (code, "stays closed, because the backup lacks lost" in text) == (1, True), text

    os.environ[ACCESS_TOKEN] = STORED_TOKEN
    with patch.dict(os.environ, {ACCESS_TOKEN: admin.create_token("worker")[0]}):
        secured.wait_for(lambda: times_out(command(secured, "model", "list", "--timeout", "1")), "a worker's timeout")
        assert command(secured, "cluster", "open")[0] == 3
    admin.revoke_token(next(one.token for one in admin.tokens().tokens if one.role == "worker"))

    with paramserver.connect(secured.endpoints) as client, ThreadPoolExecutor() as pool:
        model = pool.submit(client.model, "kept")
        secured.wait_for(lambda: waits_for_opening(client), "the first rejection")
        with pytest.raises(DeadlineExceeded):
            client.lock("leader", timeout=0.5).acquire()
        weights = pool.submit(lambda: paramserver.Subscriber(client, "policy").pull())
        assert command(secured, "backup", "restore", STORED)[0] == 0
        assert (model.result().pull()["w"].tolist(), weights.result().version) == ([-1.75, -0.75, 0.25, 1.25], 4)


@pytest.mark.long
def test_a_restore_stops_if_the_cluster_is_opened_meanwhile(secured, command):
    real_load = backup._load

    def load(*arguments):
        Admin([secured.addresses[1]], PATIENT_S).open_cluster()
        real_load(*arguments)

    with patch.object(backup, "_load", load):
        code, text = command(secured, "backup", "restore", STORED)
    assert (code, "opened before this restore had finished" in text) == (3, True), text


def with_settings(cluster, node, **environment):
    old = cluster.servers[node]
    cluster.servers[node] = Child(old.name, old.command, old.log, environment=environment)


def test_one_server_with_the_variable_closes_a_new_cluster(tmp_path):
    """Node 1 is the preferred leader, and learns of node 2's setting from their handshake."""
    cluster = Cluster(2, folder=tmp_path, options=SMALL)
    with_settings(cluster, 2, PARAMSERVER_START_CLOSED="true")
    with cluster:
        assert Admin(list(cluster.addresses.values()), PATIENT_S).is_closed()


@pytest.mark.long
@pytest.mark.timeout(400)
def test_the_recipe_for_a_tmpfs_survives_a_power_loss(tmp_path):
    """The manual's commands run on three servers in /dev/shm. Backups rotate, and the job ends bit-identically."""
    section = (ROOT / "docs" / "operate" / "backup.md").read_text().split("## Run on a tmpfs\n")[1].split("\n## ")[0]
    start, first_time, periodic, after_loss = re.findall(r"^paramserver .*", section, re.MULTILINE)
    backups = tmp_path / "backups"
    backups.mkdir()
    for old in ("2020-01-01T000000", "2020-01-02T000000", "2020-01-03T000000"):
        shutil.copytree(STORED, backups / old)
    cluster = Cluster(3, folder=tmp_path)
    members = ",".join(f"{node}={address}" for node, address in cluster.addresses.items())
    variables = {"PATH": f"{Path(sys.executable).parent}:{os.environ['PATH']}", "SERVERS": cluster.endpoints}

    def shell(line):
        script = line.replace("/backups", str(backups))
        subprocess.run(["sh", "-c", script], env=os.environ | variables, check=True)

    with tempfile.TemporaryDirectory(dir="/dev/shm") as memory:
        for node, server in cluster.servers.items():
            words = ["/bin/sh", "-c", f"exec {start.replace('/mnt/paramserver', f'{memory}/{node}')}"]
            settings = {"N": str(node), "MEMBERS": members, "PARAMSERVER_SEGMENT_BYTES": str(4 << 20)}
            cluster.servers[node] = Child(server.name, words, server.log, environment=variables | settings)
        with cluster:
            shell(first_time)
            training = Training(cluster, STEPS, gated=True)
            training.until(SAVED)
            shell(periodic)
            assert sorted(one.name for one in backups.iterdir())[:-1] == ["2020-01-02T000000", "2020-01-03T000000"]
            training.until(SAVED + 8)
            (backups / "2999-01-01T000000").mkdir()  # The power fails during the next backup.
            lose_everything(cluster, list(Path(memory).iterdir()))
            training = waiting_training(cluster)
            shell(after_loss)
            assert_resumes_bit_identically(cluster, training)
