"""Our TLS trusts only the given CA, even if truststore has patched `ssl`. The test uses pip's copy of truststore."""

import ssl

import pytest
from pip._vendor import truststore

from paramserver.admin import certificates
from paramserver.net import tls
from tests.unit.consensus.transport.tls_helpers import HOST, files


def test_the_machines_ca_is_not_trusted(tmp_path, monkeypatch):
    """A peer with a certificate of the machine's CA is rejected, both as a client and as a server."""
    for name in ("cluster", "company"):
        certificates.create(tmp_path / name, [HOST], days=1)
    stranger = tls.Certificates(files(tmp_path / "company")).current()
    for context in (stranger.client, stranger.server):
        context.load_verify_locations(tmp_path / "cluster/ca.crt")
    monkeypatch.setenv("SSL_CERT_FILE", str(tmp_path / "company/ca.crt"))
    monkeypatch.setattr(ssl, "SSLContext", truststore.SSLContext)
    tls._unpatched_ssl.cache_clear()
    ours = tls.Certificates(files(tmp_path / "cluster")).current()
    tls._handshake(ours.client, ours.server, HOST)
    for client, server in ((stranger.client, ours.server), (ours.client, stranger.server)):
        with pytest.raises(ssl.SSLCertVerificationError):
            tls._handshake(client, server, HOST)
