"""A running cluster's certificate authority (CA) is rotated during training."""

from __future__ import annotations

import os
import shutil
from dataclasses import replace
from pathlib import Path
from unittest.mock import patch

import numpy as np
import pytest

import paramserver
from paramserver.admin import certificates
from paramserver.lab.cluster import Cluster
from tests.process.small import SMALL
from tests.process.tls_helpers import CLIENT, HOST, certificate_serial, environment, files, flags
from tests.process.training import PATIENT_S

ONE = {"w": np.ones(10, np.float32)}


def install_files(generated: Path, to: Path) -> None:
    """Copy the certificate files and replace each atomically, as an operator would."""
    for path in generated.iterdir():
        shutil.copy(path, to / f"{path.name}.new")
        (to / f"{path.name}.new").replace(to / path.name)


@pytest.mark.timeout(120)
def test_ca_is_rotated_without_downtime(tmp_path: Path) -> None:
    """The servers and then the client get the new CA, and the old CA is dropped. Steps succeed in every phase."""
    generated, servers, client_files = (tmp_path / name for name in ("made", "servers", "client"))
    certificates.create(generated, [HOST], days=2)
    for directory in (servers, client_files):
        shutil.copytree(generated, directory)
    options = replace(SMALL, flags=(*SMALL.flags, "--require-tls", *flags(files(servers, HOST))))
    client_environment = patch.dict(os.environ, environment(files(client_files, CLIENT)))
    with client_environment, Cluster(3, folder=tmp_path / "cluster", options=options) as cluster:
        cluster.await_leaders(range(4))

        def put(on: Path) -> None:
            """Install the new files, and wait until every server presents a new certificate."""
            before = [certificate_serial(address, client_files) for address in cluster.addresses.values()]
            install_files(generated, on)
            for address, old in zip(cluster.addresses.values(), before, strict=True):
                cluster.wait_for(
                    lambda at=address, then=old: certificate_serial(at, client_files) != then,
                    "the new certificate",
                    poll_s=0.2,
                )

        with paramserver.connect(cluster.endpoints, timeout=PATIENT_S) as client:
            zeros = {"w": np.zeros(10, np.float32)}
            model = client.model("m", zeros, optimizer=paramserver.sgd(1.0), ranks=1, rank=0, initial=zeros)

            def steps(count: int) -> None:
                for _ in range(count):
                    before = model.step
                    assert model.push_pull(ONE).result()["w"][0] == -(before + 1)

            steps(2)
            certificates.create(generated, [HOST], days=2, new_ca=True)
            put(servers)
            cluster.restart(1)  # This forces the client to reconnect with its old files.
            steps(2)
            install_files(generated, client_files)
            certificates.create(generated, [HOST], days=2, drop_old_ca=True)
            put(servers)
            cluster.restart(2)
            steps(2)
