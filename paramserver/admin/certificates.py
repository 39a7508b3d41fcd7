"""Makes a CA, and certificates for the nodes and clients of a cluster.

Owns what is in them: nodes may serve and connect, clients only connect. A new CA has a bridge from the one before, a
certificate of its key that the old CA signed. It goes with each new certificate, so that machines with the old `ca.crt`
accept that, and those with the new one, which has both CAs, the old certificates: files can be replaced in any order.
Invariants: a file with a key can be read by its owner alone; what a running process reads is replaced whole, and a
certificate that is made again keeps its key, so that the two always fit. Must not know: who uses them.
"""

from __future__ import annotations

import hashlib
import os
from collections.abc import Iterable, Sequence
from datetime import UTC, datetime, timedelta
from ipaddress import ip_address
from pathlib import Path
from typing import TypeAlias

from cryptography import x509
from cryptography.exceptions import InvalidSignature
from cryptography.hazmat.primitives import hashes, serialization
from cryptography.hazmat.primitives.asymmetric import ec
from cryptography.x509.oid import ExtendedKeyUsageOID, NameOID

CA_DAYS = 3650
CA_NAME = "paramserver CA"
CLIENT = "client"
BRIDGE = "ca.bridge.crt"
LOOPBACK = ("localhost", "127.0.0.1", "::1")
"""Stand in the certificate of every node, for commands on its own machine."""
EARLY = timedelta(days=1)
"""Clocks of other machines may be behind, by up to a day if they are set to the wrong time zone."""
LAST_YEAR = timedelta(days=365)
"""Of a CA: a new one is due."""

Valid: TypeAlias = tuple[datetime, int]
"""Since when, and for how many days."""


def create(
    folder: Path,
    hosts: Sequence[str],
    *,
    days: int,
    also: Sequence[str] = (),
    new_ca: bool = False,
    drop_old_ca: bool = False,
    now: datetime | None = None,
) -> list[Path]:
    """`ca`, one pair of files for each host, and `client`. `also`: names that stand for any of the hosts. Where there
    is a CA it is used again, unless a new one is wanted; `drop_old_ca`: the ones before are trusted no more. Returns
    the certificates. Raises `ValueError` if a CA or a key that is there cannot be used."""
    now = now or datetime.now(UTC)
    folder.mkdir(mode=0o700, parents=True, exist_ok=True)
    root = folder / "ca.crt"
    if root.exists() and not (folder / "ca.key").exists():
        raise ValueError("ca.crt exists without its ca.key")  # another key would sign what nobody trusts
    authority = _key(folder / "ca.key")
    if not root.exists():
        _write(root, _pem(_root(authority, now)))
    issuer = _issuer(root, authority)
    if new_ca:
        authority, issuer = _replaced(folder, authority, issuer, now)
    if drop_old_ca:
        _write(root, _pem(issuer))
        (folder / BRIDGE).unlink(missing_ok=True)
    bridge = (folder / BRIDGE).read_bytes() if (folder / BRIDGE).exists() else b""
    made = [root]
    for name in (*hosts, CLIENT):
        own = _key(folder / f"{name}.key")
        usages = [ExtendedKeyUsageOID.CLIENT_AUTH]
        names: Iterable[str] = ()
        if name != CLIENT:
            usages.append(ExtendedKeyUsageOID.SERVER_AUTH)
            names = dict.fromkeys((name, *also, *LOOPBACK))
        certificate = _signed(name, own, issuer, authority, (now, days), usages, [_named(each) for each in names])
        made.append(folder / f"{name}.crt")
        _write(made[-1], _pem(certificate) + bridge)
    return made


def from_secret(folder: Path, secret: bytes, host: str | None) -> None:
    """Write `ca.crt` and the certificates `client` and, with a host, `node`. The CA's key is derived from the secret,
    so machines that share it trust each other without exchanging files. That key is not stored."""
    folder.mkdir(mode=0o700, parents=True, exist_ok=True)
    # scrypt makes it expensive to test guesses against a certificate. 248 bits are below the order of the curve.
    digest = hashlib.scrypt(secret, salt=CA_NAME.encode(), n=1 << 15, r=8, p=1, maxmem=1 << 26, dklen=31)
    authority, now = ec.derive_private_key(int.from_bytes(digest) + 1, ec.SECP256R1()), datetime.now(UTC)
    issuer = _root(authority, now)
    _write(folder / "ca.crt", _pem(issuer))
    connects, serves = ExtendedKeyUsageOID.CLIENT_AUTH, ExtendedKeyUsageOID.SERVER_AUTH
    client = _signed(CLIENT, _key(folder / "client.key"), issuer, authority, (now, CA_DAYS), [connects], [])
    _write(folder / "client.crt", _pem(client))
    if host is not None:
        names = [_named(each) for each in dict.fromkeys((host, *LOOPBACK))]
        node = _signed(host, _key(folder / "node.key"), issuer, authority, (now, CA_DAYS), [connects, serves], names)
        _write(folder / "node.crt", _pem(node))


def ends(folder: Path) -> datetime:
    """When the CA in that folder does."""
    return _issuer(folder / "ca.crt", _key(folder / "ca.key")).not_valid_after_utc


def near(end: datetime) -> bool:
    """Whether a CA that ends then should be replaced."""
    return end - datetime.now(UTC) < LAST_YEAR


def left_out(folder: Path) -> list[str]:
    """Hosts whose certificates there are not of the newest CA. Nobody accepts them once the one before is dropped."""
    issuer = _issuer(folder / "ca.crt", _key(folder / "ca.key"))
    found = []
    for path in sorted(folder.glob("*.crt")):
        if path.name not in ("ca.crt", BRIDGE):
            try:
                _certificates(path)[0].verify_directly_issued_by(issuer)
            except InvalidSignature:
                found.append(path.stem)
            except ValueError:
                continue  # not made here
    return found


def _replaced(
    folder: Path, before: ec.EllipticCurvePrivateKey, old: x509.Certificate, now: datetime
) -> tuple[ec.EllipticCurvePrivateKey, x509.Certificate]:
    """Another CA in place of `old`, which stays trusted, as do those before it. The key comes last: broken off before,
    the old one goes on."""
    beside = folder / "ca.key.next"
    key = _key(beside)
    root = _root(key, now)
    # Both CAs have one name: so the bridge counts as no step of its own, of which the old one allows none.
    # Whose key signed it tells it from one that signed itself.
    signer = _identifier(old, before)
    valid = now, max(1, (old.not_valid_after_utc - now).days)
    bridge = _authority(key, old.subject, valid).add_extension(signer, critical=False).sign(before, hashes.SHA256())
    # Machines may have files of any CA since one was dropped last, so there is a way from each to the newest.
    for path, first in ((folder / BRIDGE, bridge), (folder / "ca.crt", root)):
        others = [one for one in _certificates(path) if one.public_key() != key.public_key()]
        _write(path, b"".join(map(_pem, (first, *others))))
    beside.replace(folder / "ca.key")
    return key, root


def _pem(certificate: x509.Certificate) -> bytes:
    return certificate.public_bytes(serialization.Encoding.PEM)


def _certificates(path: Path) -> list[x509.Certificate]:
    return x509.load_pem_x509_certificates(path.read_bytes()) if path.exists() else []


def _issuer(root: Path, authority: ec.EllipticCurvePrivateKey) -> x509.Certificate:
    """That of `authority`: while the CA is changed there are others in the file."""
    for one in _certificates(root):
        if one.public_key() == authority.public_key():
            return one
    raise ValueError("ca.key is not the key of ca.crt")


def _key(path: Path) -> ec.EllipticCurvePrivateKey:
    """The one in that file, or a new one."""
    if path.exists():
        try:
            found = serialization.load_pem_private_key(path.read_bytes(), None)
        except TypeError:
            raise ValueError(f"{path.name} has a password") from None
        if not isinstance(found, ec.EllipticCurvePrivateKey):
            raise ValueError(f"{path.name} is not an elliptic-curve key; issue certificates with the tool that made it")
        return found
    made = ec.generate_private_key(ec.SECP256R1())
    text = made.private_bytes(
        serialization.Encoding.PEM, serialization.PrivateFormat.PKCS8, serialization.NoEncryption()
    )
    _write(path, text, mode=0o600)
    return made


def _write(path: Path, content: bytes, mode: int = 0o644) -> None:
    beside = path.with_name(f"{path.name}.new")
    beside.unlink(missing_ok=True)
    with open(os.open(beside, os.O_WRONLY | os.O_CREAT | os.O_EXCL, mode), "wb") as file:
        file.write(content)
    beside.replace(path)


def _builder(name: str, key: ec.EllipticCurvePrivateKey, issuer: x509.Name, valid: Valid) -> x509.CertificateBuilder:
    now, days = valid
    return (
        x509.CertificateBuilder()
        .subject_name(_subject(name))
        .issuer_name(issuer)
        .public_key(key.public_key())
        .serial_number(x509.random_serial_number())
        .not_valid_before(now - EARLY)
        .not_valid_after(now + timedelta(days=days))
        .add_extension(x509.SubjectKeyIdentifier.from_public_key(key.public_key()), critical=False)
    )


def _root(key: ec.EllipticCurvePrivateKey, now: datetime) -> x509.Certificate:
    return _authority(key, _subject(CA_NAME), (now, CA_DAYS)).sign(key, hashes.SHA256())


def _authority(key: ec.EllipticCurvePrivateKey, issuer: x509.Name, valid: Valid) -> x509.CertificateBuilder:
    return (
        _builder(CA_NAME, key, issuer, valid)
        .add_extension(x509.BasicConstraints(ca=True, path_length=0), critical=True)
        .add_extension(_usage(signs_certificates=True), critical=True)
    )


def _signed(
    name: str,
    key: ec.EllipticCurvePrivateKey,
    issuer: x509.Certificate,
    authority: ec.EllipticCurvePrivateKey,
    valid: Valid,
    usages: list[x509.ObjectIdentifier],
    names: list[x509.GeneralName],
) -> x509.Certificate:
    builder = (
        _builder(name, key, issuer.subject, valid)
        .add_extension(x509.BasicConstraints(ca=False, path_length=None), critical=True)
        .add_extension(_usage(signs_certificates=False), critical=True)
        .add_extension(x509.ExtendedKeyUsage(usages), critical=False)
        .add_extension(_identifier(issuer, authority), critical=False)
    )
    if names:
        builder = builder.add_extension(x509.SubjectAlternativeName(names), critical=False)
    return builder.sign(authority, hashes.SHA256())


def _identifier(issuer: x509.Certificate, key: ec.EllipticCurvePrivateKey) -> x509.AuthorityKeyIdentifier:
    """Copied from the issuer if possible: other tools derive it from the key in other ways."""
    try:
        own = issuer.extensions.get_extension_for_class(x509.SubjectKeyIdentifier).value
    except x509.ExtensionNotFound:
        return x509.AuthorityKeyIdentifier.from_issuer_public_key(key.public_key())
    return x509.AuthorityKeyIdentifier.from_issuer_subject_key_identifier(own)


def _usage(*, signs_certificates: bool) -> x509.KeyUsage:
    return x509.KeyUsage(
        digital_signature=not signs_certificates,
        content_commitment=False,
        key_encipherment=False,
        data_encipherment=False,
        key_agreement=False,
        key_cert_sign=signs_certificates,
        crl_sign=signs_certificates,
        encipher_only=False,
        decipher_only=False,
    )


def _subject(name: str) -> x509.Name:
    return x509.Name([x509.NameAttribute(NameOID.COMMON_NAME, name[:64])])


def _named(host: str) -> x509.GeneralName:
    try:
        return x509.IPAddress(ip_address(host))
    except ValueError:
        return x509.DNSName(host)
