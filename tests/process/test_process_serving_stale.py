"""`paramserver serve` and `weights mirror` when their cluster is restored, and when their token is revoked."""

from __future__ import annotations

import contextlib
import http.client
import shutil
import sys
from pathlib import Path

import numpy as np
import pytest

import paramserver
from paramserver.admin import certificates
from paramserver.admin.requests import Admin
from paramserver.cli import codes
from paramserver.lab.cluster import Cluster, ServerOptions, wait_for
from paramserver.net.tls import ACCESS_TOKEN
from paramserver.processes.ports import ReservedPorts
from tests.process.serving_helpers import await_ready, post_predict, serve
from tests.process.small import SMALL
from tests.process.tls_helpers import CLIENT, HOST, environment, files, flags


def get(port: int, path: str) -> tuple[int, str]:
    with contextlib.closing(http.client.HTTPConnection(HOST, port, timeout=60)) as connection:
        connection.request("GET", path)
        response = connection.getresponse()
        return response.status, response.read().decode()


def publish(cluster: Cluster, version: int) -> None:
    with paramserver.connect(cluster.endpoints) as client, paramserver.Publisher(client, "policy") as publisher:
        publisher.publish({"w": np.full(1, version, np.float32)}, version=version)


@pytest.mark.timeout(300)
def test_serve_follows_a_restored_cluster_and_reports_a_revoked_token(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    """After a restore, `serve` follows the new cluster and the mirror exits. After its token is revoked, `serve`
    fails its readiness probe but still predicts.
    """
    certificates.create(tmp_path, [HOST], days=1)
    for name, value in (environment(files(tmp_path, CLIENT)) | {ACCESS_TOKEN: ""}).items():
        monkeypatch.setenv(name, value)
    options = ServerOptions(flags=(*SMALL.flags, *flags(files(tmp_path, HOST))), environment={ACCESS_TOKEN: ""})
    with Cluster(1, folder=tmp_path / "cluster", options=options) as cluster, ReservedPorts(1) as ports:
        (port,), addresses = ports.numbers, list(cluster.addresses.values())
        cluster.await_leaders(range(2))
        admin = Admin(addresses).create_token("admin")[0]
        monkeypatch.setenv(ACCESS_TOKEN, admin)
        reader = Admin(addresses).create_token("reader", models="policy")[0]
        publish(cluster, 1)
        cluster.command("backup", "create", str(tmp_path / "backup")).check_returncode()
        publish(cluster, 5)
        monkeypatch.setenv(ACCESS_TOKEN, reader)
        served = serve(cluster, tmp_path, port, "policy", "--module", "served:Values")
        args = ["weights", "mirror", "policy", str(tmp_path / "mirror"), "--servers", cluster.endpoints]
        mirror = cluster.start_child("mirror", [sys.executable, "-m", "paramserver", *args])
        monkeypatch.setenv(ACCESS_TOKEN, admin)
        await_ready(served)
        wait_for(lambda: "version 5 of policy" in mirror.output(), "the mirror to write a version", 60)

        cluster.kill(1)
        shutil.rmtree(cluster.data_folder(1))
        cluster.start_server(1)
        cluster.command("backup", "restore", str(tmp_path / "backup")).check_returncode()
        publish(cluster, 2)
        wait_for(lambda: post_predict(port, "0")[1]["version"] == 2, "a version of the restored cluster", 120)
        wait_for(lambda: get(port, "/readyz")[0] == 200, "readiness", 60)
        assert mirror.wait(60) == codes.REFUSED, "the mirror must exit so that its supervisor restarts it"

        Admin(addresses).revoke_token(reader.split("_")[1])
        wait_for(lambda: get(port, "/readyz")[0] == 503, "readiness to fail", 120, poll_s=0.2)
        assert "revoked" in get(port, "/readyz")[1]
        series = dict(line.rsplit(" ", 1) for line in get(port, "/metrics")[1].splitlines())
        assert float(series['paramserver_serving_staleness_seconds{model="policy"}']) > 5
        assert post_predict(port, "0")[1]["version"] == 2
        assert served.terminate(60) == codes.OK
