"""One server's wrong clock neither ends a job whose token is valid nor changes the lifetime of new tokens."""

from __future__ import annotations

from pathlib import Path

import pytest

import paramserver
from paramserver.admin import certificates, status
from paramserver.lab.cluster import Cluster, ServerOptions
from paramserver.net.channels import open_channel
from paramserver.net.tls import ACCESS_TOKEN, certificates_of
from tests.process.raw_client import STEADY, caught_up
from tests.process.small import SMALL
from tests.process.tls_helpers import CLIENT, HOST, environment, files, flags
from tests.process.tokens_helpers import ONES, ZEROS, admin, is_denied, made

DAY_S = 86_400


@pytest.mark.timeout(240)
def test_leader_with_wrong_clock_does_not_affect_token_expiry(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    """A leader whose clock is days ahead raises an alarm, but accepts and issues one-day tokens correctly. With its
    clock days behind, tokens still expire.
    """
    certificates.create(tmp_path, [HOST], days=30)
    for name, value in (environment(files(tmp_path, CLIENT)) | {ACCESS_TOKEN: ""}).items():
        monkeypatch.setenv(name, value)
    args = (*SMALL.flags, *STEADY, *flags(files(tmp_path, HOST)))
    options = ServerOptions(flags=args, environment={ACCESS_TOKEN: ""})
    with Cluster(folder=tmp_path / "cluster", options=options, faults=True) as cluster:
        caught_up(cluster)
        monkeypatch.setenv(ACCESS_TOKEN, made(cluster, tmp_path, "admin").access_token)
        wrong = cluster.leader_of(0)
        with paramserver.connect(cluster.endpoints, tls=made(cluster, tmp_path, "worker", life_s=DAY_S)) as client:
            cluster.faults(wrong).clock(jump_s=3 * DAY_S)
            model = client.model("job", ZEROS, optimizer=paramserver.sgd(1.0), ranks=1, rank=0, initial=ZEROS)
            assert model.push_pull(ONES).result()["w"][0] == -1
        made(cluster, tmp_path, "reader", life_s=DAY_S)
        ends_s = [token.ends_s for token in admin(cluster).tokens().tokens if token.ends_s]
        assert max(ends_s) - min(ends_s) < DAY_S
        (node_status,) = status.reached([cluster.status(wrong, timeout_s=60)])
        assert any("ahead of the other nodes" in alarm for alarm in node_status.alarms)

        token = admin(cluster).create_token("reader", life_s=1)[0]
        cluster.faults(wrong).clock(jump_s=-6 * DAY_S)
        shown = paramserver.Tls(tmp_path / "ca.crt", tmp_path / "client.crt", tmp_path / "client.key", token)
        with open_channel(cluster.addresses[wrong], (), certificates_of(shown)) as channel:
            path = "/paramserver.v1.Admin/Status"
            cluster.wait_for(lambda: is_denied(channel, path, False, False), "the token to expire", 60, poll_s=0.2)
