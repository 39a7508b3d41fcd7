"""Per-identity limits keep one client from using all of a server's calls and connections."""

from __future__ import annotations

import contextlib
import socket
from dataclasses import replace
from pathlib import Path
from typing import Any

import grpc
import numpy as np
import pytest

import paramserver
from paramserver.admin import certificates
from paramserver.admin.requests import Admin
from paramserver.common.errors import ERROR_METADATA_KEY, Refusal
from paramserver.lab.cluster import Cluster, ServerOptions
from paramserver.net.channels import open_channel
from paramserver.net.tls import ACCESS_TOKEN, certificates_of
from paramserver.v1 import paramserver_pb2 as pb
from paramserver.v1 import paramserver_pb2_grpc as services
from tests.process.small import SMALL
from tests.process.tls_helpers import CLIENT, HOST, environment, files, flags

LIMIT_FLAGS = ("--calls-max", "96", "--connections-max", "96", "--identity-percent", "50")
SHARE = 64
MORE = 16
"""The number of calls attempted beyond the identity's share. Twice as many would fill the server."""
IDLE = 100
STEPS = 20
ONES = {"w": np.ones(10, np.float32)}
ZEROS = {"w": np.zeros(10, np.float32)}


def test_greedy_identity_is_limited_while_another_trains(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    """One token opens too many calls, and one address opens too many idle connections. The server rejects the
    excess, and a client with another token trains normally.
    """
    certificates.create(tmp_path, [HOST], days=2)
    client_tls = files(tmp_path, CLIENT)
    for name, value in environment(client_tls).items():
        monkeypatch.setenv(name, value)
    options = ServerOptions(
        flags=(*SMALL.flags, *LIMIT_FLAGS, *flags(files(tmp_path, HOST))), environment={ACCESS_TOKEN: ""}
    )
    with Cluster(1, folder=tmp_path / "cluster", options=options) as cluster, contextlib.ExitStack() as opened:
        cluster.await_leaders(range(2))
        admin = Admin([cluster.addresses[1]])
        monkeypatch.setenv(ACCESS_TOKEN, admin.create_token("admin")[0])
        greedy, other = (replace(client_tls, access_token=admin.create_token("worker")[0]) for _ in range(2))

        channel = opened.enter_context(open_channel(cluster.addresses[1], (), certificates_of(greedy)))

        def begin() -> Any:
            return services.WatchStub(channel).Announcements(pb.AnnouncementsRequest())

        calls = [begin() for _ in range(SHARE + MORE)]
        cluster.wait_for(
            lambda: counted(cluster, "refused_busy_identity") == MORE, "the excess calls to fail", 60, poll_s=0.2
        )
        cluster.wait_for(lambda: sum(call.is_active() for call in calls) == SHARE, "the client to see the errors")
        rejections = [rejection_of(call) for call in calls if not call.is_active()]
        token = greedy.access_token.split("_")[1]
        assert all(rejection.message.endswith(f"for token {token} (worker)") for rejection in rejections)
        assert all(rejection.retry_after_ms > 0 for rejection in rejections)

        host, port = cluster.addresses[1].rsplit(":", 1)
        for _ in range(IDLE):
            opened.enter_context(socket.create_connection((host, int(port)), 20, ("127.0.0.2", 0)))
        with paramserver.connect(cluster.endpoints, tls=other) as client:
            model = client.model("m", ZEROS, optimizer=paramserver.sgd(1.0), ranks=1, rank=0, initial=ZEROS)
            for _ in range(STEPS):
                calls[0].cancel()
                calls.append(begin())
                del calls[0]
                model.push_pull(ONES).result()
            cluster.wait_for(
                lambda: counted(cluster, "refused_idle_connection") >= IDLE - SHARE,
                "idle connections to be closed",
                60,
                poll_s=0.2,
            )
            assert model.push_pull(ONES).result()["w"][0] == -(STEPS + 1)
        assert counted(cluster, "refused_busy") == 0, "the server reached its global limit"


def counted(cluster: Cluster, name: str) -> int:
    response: Any = cluster.status(1, timeout_s=60)
    return int(response.counters.get(name, 0))


def rejection_of(call: Any) -> Refusal:
    assert call.code() is grpc.StatusCode.RESOURCE_EXHAUSTED
    return Refusal.from_detail(call.code().name, call.details(), dict(call.trailing_metadata())[ERROR_METADATA_KEY])
