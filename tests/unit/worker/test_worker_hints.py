"""A hint points to the servers only if they may be the cause."""

import pytest

from paramserver import errors
from paramserver.common.errors import Reason, Refusal
from paramserver.net.tls_problems import HOW
from tests.unit.worker.fake import FakeCluster, FakeNetwork
from tests.unit.worker.helpers import client_of, gradients, model_of


@pytest.mark.usefixtures("client_time")
def test_a_timeout_names_what_to_check():
    cluster = FakeCluster()
    with client_of(cluster) as client:
        with pytest.raises(errors.DeadlineExceeded, match="pass initial="):
            model_of(client, ranks=2, initial=None, timeout=1)
        model = model_of(client, ranks=2)
        assert "the other workers" in model.push(gradients(0), timeout=1).exception().hint
        for node in cluster.addresses:
            cluster.kill(node)
        assert "check the servers" in model.resume(timeout=1).exception().hint


def test_a_tls_error_names_each_address_once(monkeypatch):
    async def call(_network, address, *_):
        raise Refusal(Reason.UNTRUSTED, f"{address} uses TLS, but this process has no certificates; {HOW}")

    monkeypatch.setattr(FakeNetwork, "call", call)
    cluster = FakeCluster()
    with pytest.raises(errors.Unavailable, match="PARAMSERVER_TLS_CA") as caught:
        client_of(cluster)
    assert {str(caught.value).count(text) for text in (HOW, *cluster.addresses.values())} == {1}
