"""Creates a certificate authority (CA) and the TLS certificates of a cluster's nodes and clients.

A node's certificate is valid for both serving and connecting. A client's certificate is valid only for connecting.

When the CA is replaced, the old CA signs the new CA's key. The resulting cross-signed certificate is called the bridge.
It is appended to each new node or client certificate. Machines with the old `ca.crt` therefore accept the new
certificates. The new `ca.crt` contains both CAs, so machines that have it accept the old certificates too. As a result,
the files can be replaced in any order.

Invariants:
- Only the owner of a key file can read it.
- Files are replaced atomically, because running processes read them.
- A renewed certificate keeps its key, so that the certificate and the key file always match.
"""

from __future__ import annotations

import hashlib
from collections.abc import Iterable, Sequence
from datetime import UTC, datetime, timedelta
from functools import partial
from ipaddress import ip_address
from pathlib import Path
from typing import TypeAlias

from cryptography import x509
from cryptography.exceptions import InvalidSignature
from cryptography.hazmat.primitives import hashes, serialization
from cryptography.hazmat.primitives.asymmetric import ec
from cryptography.x509.oid import ExtendedKeyUsageOID, NameOID

from paramserver.common.atomic_files import write_atomically

CA_DAYS = 3650
CA_NAME = "paramserver CA"
CLIENT = "client"
BRIDGE = "ca.bridge.crt"
LOOPBACK = ("localhost", "127.0.0.1", "::1")
"""Names in every node's certificate, for commands that run on the node's own machine."""
EARLY = timedelta(days=1)
"""How far certificates are backdated. A machine with the wrong time zone may be up to a day behind."""
LAST_YEAR = timedelta(days=365)
"""A CA should be replaced when it has less than this time left."""

Valid: TypeAlias = tuple[datetime, int]
"""The start of a certificate's validity, and its length in days."""
_write = partial(write_atomically, mode=0o644)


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
    """Write a CA, a key and certificate for each host, and a key and certificate for clients.

    `also` lists additional names for every host's certificate. An existing CA is reused unless `new_ca` is set.
    `drop_old_ca` stops trusting the earlier CAs.

    Returns the paths of the certificates. Raises `ValueError` if an existing CA or key cannot be used.
    """
    now = now or datetime.now(UTC)
    folder.mkdir(mode=0o700, parents=True, exist_ok=True)
    root = folder / "ca.crt"
    if root.exists() and not (folder / "ca.key").exists():
        # Do not generate a replacement key. It would not match the `ca.crt` that the machines trust.
        raise ValueError("ca.crt exists without its ca.key")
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
    """Write `ca.crt`, the `client` certificate and, if `host` is given, the `node` certificate.

    The CA's key is derived from the secret and is not stored. Machines that share the secret therefore trust each other
    without exchanging files.
    """
    folder.mkdir(mode=0o700, parents=True, exist_ok=True)
    # An attacker with a certificate could try to guess the secret. Use scrypt, which makes each guess expensive. The
    # digest has 248 bits, so it is always below the order of the curve, as a private key must be.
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
    """Return the time at which the CA in `folder` expires."""
    return _issuer(folder / "ca.crt", _key(folder / "ca.key")).not_valid_after_utc


def near(end: datetime) -> bool:
    """Return whether a CA that expires at `end` should be replaced now."""
    return end - datetime.now(UTC) < LAST_YEAR


def left_out(folder: Path) -> list[str]:
    """Return the hosts whose certificates in `folder` were not issued by the newest CA.

    These certificates are rejected once the old CA is dropped.
    """
    issuer = _issuer(folder / "ca.crt", _key(folder / "ca.key"))
    found = []
    for path in sorted(folder.glob("*.crt")):
        if path.name not in ("ca.crt", BRIDGE):
            try:
                _certificates(path)[0].verify_directly_issued_by(issuer)
            except InvalidSignature:
                found.append(path.stem)
            except ValueError:
                continue  # This module did not create the certificate.
    return found


def _replaced(
    folder: Path, before: ec.EllipticCurvePrivateKey, old: x509.Certificate, now: datetime
) -> tuple[ec.EllipticCurvePrivateKey, x509.Certificate]:
    """Replace the CA `old` with a new one, and return its key and certificate. All earlier CAs stay trusted.

    The key file is replaced last, so the old CA remains usable if this function is interrupted.
    """
    beside = folder / "ca.key.next"
    key = _key(beside)
    root = _root(key, now)
    # The old CA allows no intermediate certificates (its path length is 0). The bridge does not count as an
    # intermediate, because both CAs have the same name. However, equal names also make the bridge look self-signed, so
    # it must carry the identifier of the old CA's key.
    signer = _identifier(old, before)
    valid = now, max(1, (old.not_valid_after_utc - now).days)
    bridge = _authority(key, old.subject, valid).add_extension(signer, critical=False).sign(before, hashes.SHA256())
    # Keep the earlier bridges and CAs. A machine may still trust only an earlier CA, and then needs a chain of bridges
    # from that CA to the newest CA.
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
    """Return the certificate in `root` whose key is `authority`. During a CA rotation, the file holds several."""
    for one in _certificates(root):
        if one.public_key() == authority.public_key():
            return one
    raise ValueError("ca.key is not the key of ca.crt")


def _key(path: Path) -> ec.EllipticCurvePrivateKey:
    """Load the key from `path`, or create and store a new key if the file does not exist."""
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
    write_atomically(path, text, mode=0o600)
    return made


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
    """Return the identifier of the issuer's key.

    It is copied from the issuer's certificate if possible, because other tools derive it from the key differently.
    """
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
