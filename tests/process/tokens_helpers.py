"""Fixtures and helpers for a cluster that requires TLS and access tokens."""

from __future__ import annotations

from collections.abc import Iterator
from dataclasses import replace
from pathlib import Path
from typing import Any

import grpc
import numpy as np
import pytest

from paramserver.admin import certificates
from paramserver.admin.requests import Admin, RequestRejected
from paramserver.lab.cluster import Cluster, ServerOptions
from paramserver.net.channels import open_channel
from paramserver.net.tls import ACCESS_TOKEN, Tls, certificates_of
from tests.process.raw_client import STEADY, caught_up
from tests.process.small import SMALL
from tests.process.tls_helpers import CLIENT, HOST, environment, files, flags

ZEROS = {"w": np.zeros(10, np.float32)}
ONES = {"w": np.ones(10, np.float32)}


@pytest.fixture(scope="module")
def folder(tmp_path_factory: pytest.TempPathFactory) -> Path:
    made: Path = tmp_path_factory.mktemp("certificates")
    certificates.create(made, [HOST], days=2)
    return made


@pytest.fixture(scope="module")
def cluster(folder: Path, tmp_path_factory: pytest.TempPathFactory) -> Iterator[Cluster]:
    """A cluster with access tokens. Clients in this process use an admin token by default."""
    with pytest.MonkeyPatch.context() as patch:
        for name, value in environment(files(folder, CLIENT)).items():
            patch.setenv(name, value)
        options = ServerOptions(
            flags=(*SMALL.flags, *STEADY, *flags(files(folder, HOST))), environment={ACCESS_TOKEN: ""}
        )
        with Cluster(folder=tmp_path_factory.mktemp("guarded"), options=options) as running:
            caught_up(running)
            admin = Admin(list(running.addresses.values()))
            with pytest.raises(RequestRejected, match="must be a non-expiring admin token"):
                admin.create_token("worker")
            patch.setenv(ACCESS_TOKEN, made(running, folder, "admin").access_token)
            yield running


def admin(cluster: Cluster) -> Admin:
    return Admin(list(cluster.addresses.values()))


def made(cluster: Cluster, folder: Path, role: str, **options: Any) -> Tls:
    """Create a token, wait until every node accepts it, and return client credentials that include it."""
    token, known = admin(cluster).create_token(role, **options)
    shown = replace(files(folder, CLIENT), access_token=token)
    await_known(cluster, shown, known.behind, holds=True)
    return shown


def await_known(cluster: Cluster, shown: Tls, behind: tuple[int, ...], *, holds: bool) -> None:
    """Wait until every node accepts the token, or rejects it if `holds` is false.

    `behind` lists the nodes that did not confirm the change to the leader within a second. All other nodes must know of
    it already.
    """

    def knows(node: int) -> bool:
        with open_channel(cluster.addresses[node], (), certificates_of(shown)) as channel:
            return is_denied(channel, "/paramserver.v1.Admin/Status", False, False) is not holds

    assert all(knows(node) for node in cluster.addresses if node not in behind)
    cluster.wait_for(lambda: all(map(knows, behind)), f"nodes {behind} to hear of the token", poll_s=1.0)


def is_denied(channel: grpc.Channel, path: str, *streams: bool) -> bool:
    """Send an empty request and return whether access is denied. Ignore other errors."""
    call: Any
    try:
        if streams == (False, False):
            channel.unary_unary(path)(b"", timeout=60)  # type: ignore[arg-type]
        elif streams == (False, True):
            call = channel.unary_stream(path)
            next(call(b"", timeout=60))
        else:
            call = channel.stream_stream(path)
            next(call(iter([b""]), timeout=60))
    except grpc.RpcError as error:
        return error.code() in (grpc.StatusCode.PERMISSION_DENIED, grpc.StatusCode.UNAUTHENTICATED)  # type: ignore[attr-defined]
    except StopIteration:
        return False
    return False
