"""Certificates from an external CA either work with gRPC or are rejected with the reason."""

from __future__ import annotations

import ssl
from dataclasses import dataclass
from datetime import UTC, datetime, timedelta
from ipaddress import ip_address
from pathlib import Path
from typing import Any

import pytest
from cryptography import x509
from cryptography.hazmat.primitives import hashes
from cryptography.hazmat.primitives.asymmetric import ec, ed448, ed25519, padding, rsa
from cryptography.hazmat.primitives.serialization import Encoding, NoEncryption, PrivateFormat
from cryptography.x509.oid import ExtendedKeyUsageOID as Usage

from paramserver.admin import certificates
from paramserver.net import tls
from paramserver.net.tls import BadCertificates, Certificates, Tls
from paramserver.server.security import expiry
from paramserver.server.security.credentials import credentials
from tests.unit.consensus.transport.new_ca_helpers import HOST, handshake_succeeds

KEYS: dict[str, Any] = {
    "P-256": lambda: ec.generate_private_key(ec.SECP256R1()),
    "P-384": lambda: ec.generate_private_key(ec.SECP384R1()),
    "secp521r1": lambda: ec.generate_private_key(ec.SECP521R1()),
    "secp256k1": lambda: ec.generate_private_key(ec.SECP256K1()),
    "RSA": lambda: rsa.generate_private_key(65537, 2048),
    "Ed25519": ed25519.Ed25519PrivateKey.generate,
    "Ed448": ed448.Ed448PrivateKey.generate,
}
BOTH = (Usage.SERVER_AUTH, Usage.CLIENT_AUTH)


@dataclass
class Issued:
    certificate: x509.Certificate
    key: Any

    @property
    def pem(self) -> bytes:
        return self.certificate.public_bytes(Encoding.PEM)

    @property
    def key_pem(self) -> bytes:
        return bytes(self.key.private_bytes(Encoding.PEM, PrivateFormat.PKCS8, NoEncryption()))


def issue(name: str, by: Issued | None, kind: str, days: int, extensions: list[Any], **signing: Any) -> Issued:
    key, subject, now = KEYS[kind](), x509.Name.from_rfc4514_string(f"CN={name}"), datetime.now(UTC)
    builder = x509.CertificateBuilder(
        issuer_name=by.certificate.subject if by else subject,
        subject_name=subject,
        public_key=key.public_key(),
        serial_number=x509.random_serial_number(),
    )
    builder = builder.not_valid_before(now - timedelta(days=2)).not_valid_after(now + timedelta(days=days))
    for extension in extensions:
        builder = builder.add_extension(extension, critical=isinstance(extension, x509.BasicConstraints))
    signer = by.key if by else key
    edwards = isinstance(signer, ed25519.Ed25519PrivateKey | ed448.Ed448PrivateKey)
    return Issued(builder.sign(signer, None if edwards else hashes.SHA256(), **signing), key)


def authority(name: str, by: Issued | None = None, kind: str = "P-256", days: int = 1000) -> Issued:
    return issue(name, by, kind, days, [x509.BasicConstraints(True, None), x509.SubjectKeyIdentifier(name.encode())])


def leaf(by: Issued, kind: str = "P-256", usages: tuple[Any, ...] = BOTH, host: str = HOST, **signing: Any) -> Issued:
    names = x509.SubjectAlternativeName([x509.IPAddress(ip_address(host))])
    return issue("node", by, kind, 900, [names, *([x509.ExtendedKeyUsage(usages)] if usages else [])], **signing)


def write_tls_files(directory: Path, ca: list[Issued], own: Issued, *chain: Issued) -> Tls:
    directory.mkdir(exist_ok=True)
    (directory / "ca.crt").write_bytes(b"".join(certificate.pem for certificate in ca))
    (directory / "tls.crt").write_bytes(b"".join(certificate.pem for certificate in (own, *chain)))
    (directory / "tls.key").write_bytes(own.key_pem)
    return Tls(directory / "ca.crt", directory / "tls.crt", directory / "tls.key")


@pytest.mark.parametrize("chain_length", [0, 1, 2])
def test_trusting_intermediate_ca_does_not_trust_its_siblings(tmp_path: Path, chain_length: int) -> None:
    """A node trusts the cluster's intermediate CA. It rejects a certificate from another intermediate of the same
    root.
    """
    root = authority("company")
    ours, web = authority("cluster", root), authority("web", root)
    node = write_tls_files(tmp_path / "node", [ours], leaf(ours), *(ours, root)[:chain_length])
    assert handshake_succeeds(node, node)
    other = write_tls_files(tmp_path / "web", [root], leaf(web), web, root)
    assert not handshake_succeeds(node, other)
    with pytest.raises(ssl.SSLCertVerificationError):  # The peer and data ports use Python's TLS.
        tls._handshake(Certificates(other).current().client, Certificates(node).current().server, HOST)


@pytest.mark.parametrize(
    ("of_ca", "own"), [("Ed25519", "P-384"), ("secp521r1", "RSA"), ("RSA", "P-256"), ("P-384", "P-256")]
)
def test_accepted_key_types_work_with_grpc(tmp_path: Path, of_ca: str, own: str) -> None:
    ca = authority("cluster", kind=of_ca)
    files = write_tls_files(tmp_path, [ca], leaf(ca, own))
    assert handshake_succeeds(files, files)


def test_rsa_pss_signatures_need_a_salt_of_the_digest_length(tmp_path: Path) -> None:
    ca, mask = authority("cluster", kind="RSA"), padding.MGF1(hashes.SHA256())
    files = write_tls_files(tmp_path / "32", [ca], leaf(ca, rsa_padding=padding.PSS(mask, 32)))
    assert handshake_succeeds(files, files)
    with pytest.raises(BadCertificates, match="salt length"):
        Certificates(write_tls_files(tmp_path / "64", [ca], leaf(ca, rsa_padding=padding.PSS(mask, 64))))


@pytest.mark.parametrize("kind", ["secp256k1", "Ed448"])
def test_a_ca_key_that_grpc_cannot_verify_is_rejected(tmp_path: Path, kind: str) -> None:
    ca = authority("cluster", kind=kind)
    with pytest.raises(BadCertificates, match=f"a CA with a key of type {kind}"):
        Certificates(write_tls_files(tmp_path, [ca], leaf(ca)))


@pytest.mark.parametrize(
    ("options", "cause"),
    [
        ({"kind": "Ed25519"}, "key of type Ed25519"),
        ({"kind": "secp521r1"}, "key of type secp521r1"),
        ({"usages": ()}, "lacks the extended key usage serverAuth"),
        ({"usages": (Usage.CLIENT_AUTH,)}, "lacks the extended key usage serverAuth"),
        ({"usages": (Usage.SERVER_AUTH,)}, "lacks the extended key usage clientAuth"),
        ({"host": "127.0.0.2"}, f"is not valid for {HOST}"),
    ],
)
def test_reload_rejects_unusable_server_certificate(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, options: dict[str, Any], cause: str
) -> None:
    """A new certificate has a wrong key type, usage or host. The server keeps the old one and raises an alarm until
    the files are fixed.
    """
    monkeypatch.setattr(tls, "LOOK_S", 0.0)
    ca = authority("cluster")
    held = Certificates(write_tls_files(tmp_path, [ca], leaf(ca)))
    credentials(held, f"{HOST}:7101")
    before = held.current()
    files = write_tls_files(tmp_path, [ca], leaf(ca, **options))
    assert held.current() is before
    (alarm,) = expiry.alarms(held)
    assert cause in alarm
    if "host" not in options:  # At startup, peers may know the node by another name.
        with pytest.raises(BadCertificates, match=cause):
            credentials(Certificates(files))
    write_tls_files(tmp_path, [ca], leaf(ca))
    assert held.current() is not before
    assert not list(expiry.alarms(held))


def test_invalid_certificate_chain_error_names_cause(tmp_path: Path) -> None:
    """A missing intermediate, a leaf given as the CA and an expired CA each produce a specific error."""
    root = authority("company")
    own, expired = leaf(authority("cluster", root)), authority("cluster", root, days=-1)
    for ca, presented, cause in (
        (root, own, "append any intermediate certificates"),
        (own, own, "was also given as the CA"),
        (expired, leaf(expired), "issued by a CA that has expired by this machine's clock"),
    ):
        with pytest.raises(BadCertificates, match=cause):
            Certificates(write_tls_files(tmp_path, [ca], presented))


@pytest.mark.parametrize("in_ca_file", [True, False])
def test_an_intermediate_that_expires_before_the_root_raises_an_alarm(tmp_path: Path, in_ca_file: bool) -> None:
    """An intermediate CA has one day left. It raises one alarm, whether it is in the CA file or in the node's
    certificate chain.
    """
    root = authority("company")
    ours = authority("cluster", root, days=30)
    files = (
        write_tls_files(tmp_path, [root, ours], leaf(ours))
        if in_ca_file
        else write_tls_files(tmp_path, [root], leaf(ours), ours)
    )
    (alarm,) = expiry.alarms(Certificates(files), lambda: datetime.now(UTC).timestamp() + 29 * 86_400)
    assert "or an intermediate CA, expires at" in alarm


def test_certs_create_issues_from_an_intermediate_ca(tmp_path: Path) -> None:
    """Certificates issued from an existing intermediate work, even if the issuer's clock is 14 hours ahead."""
    ours = authority("cluster", authority("company"))
    (tmp_path / "ca.crt").write_bytes(ours.pem)
    (tmp_path / "ca.key").write_bytes(ours.key_pem)
    certificates.create(tmp_path, [HOST], days=1, now=datetime.now(UTC) + timedelta(hours=14))
    files = Tls(tmp_path / "ca.crt", tmp_path / f"{HOST}.crt", tmp_path / f"{HOST}.key")
    assert handshake_succeeds(files, files)
