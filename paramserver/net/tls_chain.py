"""Checks certificate chains for problems that Python's OpenSSL does not report.

gRPC uses BoringSSL, which supports fewer algorithms than OpenSSL and fails only when a peer connects. The lists of
algorithms in this module are tested against gRPC. Importing this module loads `cryptography`, so import it only when
TLS is used.
"""

from __future__ import annotations

from datetime import UTC, datetime
from itertools import pairwise

from cryptography import x509
from cryptography.exceptions import InvalidSignature, UnsupportedAlgorithm
from cryptography.hazmat.primitives.asymmetric import ec, ed25519, padding, rsa
from cryptography.x509.oid import ExtendedKeyUsageOID

CURVES = ("secp256r1", "secp384r1")
CA_CURVES = (*CURVES, "secp224r1", "secp521r1")
HASHES = ("sha1", "sha224", "sha256", "sha384", "sha512")
RSA_ENCRYPTION = bytes.fromhex("06092a864886f70d010101")
"""The DER-encoded identifier of a plain RSA key. It distinguishes such keys from RSA-PSS keys, which `cryptography`
loads as the same class.
"""
USAGES = {ExtendedKeyUsageOID.SERVER_AUTH: "serverAuth", ExtendedKeyUsageOID.CLIENT_AUTH: "clientAuth"}


def chain(cert: bytes, ca: bytes) -> list[x509.Certificate]:
    """Return the first certificate in `cert`, followed by its issuers from `cert` and `ca`.

    Among several possible issuers, choose the one that expires last. Return an empty list if `cert` cannot be parsed.
    """
    own = _parsed(cert)
    found, others = own[:1], sorted([*own[1:], *_parsed(ca)], key=lambda one: one.not_valid_after_utc, reverse=True)
    while found and not _issued(found[-1], found[-1]):
        issuer = next((one for one in others if one not in found and _issued(found[-1], one)), None)
        if issuer is None:
            break
        found.append(issuer)
    return found


def problem(cert: bytes, ca: bytes) -> str:
    """Return why gRPC cannot use the certificate, or "" if it can. The text is worded to follow the file's name."""
    found = chain(cert, ca)
    if not found:
        # `cryptography` cannot parse the certificate, so leave the decision to OpenSSL. It either reports the error or
        # accepts the encoding.
        return ""
    if key := _unsupported_key(found[0], of_ca=False):
        return f"has a key of type {key}, which gRPC does not support; issue it with an RSA, P-256 or P-384 key"
    if _parsed(ca) == found[:1] and not _issued(found[0], found[0]):
        return "was also given as the CA; give the certificate of its issuer as the CA"
    for signed, issuer in pairwise(found):
        if key := _unsupported_key(issuer, of_ca=True):
            return f"was issued by a CA with a key of type {key}, which gRPC does not support; use an RSA or P-256 CA"
        if signature := _unsupported_signature(signed):
            return f"is signed with {signature}, which gRPC does not support; sign it with SHA-256 and default padding"
    return ""


def out_of_date(cert: bytes, reason: str) -> str:
    """Extend `reason`, such as "has expired", with this machine's time. If `cert` itself is within its validity period,
    attribute the problem to its CA.
    """
    now = datetime.now(UTC)
    if any(one.not_valid_before_utc <= now <= one.not_valid_after_utc for one in _parsed(cert)[:1]):
        reason = f"was issued by a CA that {reason}"
    return f"{reason} by this machine's clock ({now:%Y-%m-%d %H:%M} UTC); renew it, or correct the clock"


def missing_usages(cert: bytes) -> list[str]:
    """Return which of the extended key usages serverAuth and clientAuth the certificate lacks."""
    try:
        listed = x509.load_pem_x509_certificate(cert).extensions.get_extension_for_class(x509.ExtendedKeyUsage).value
    except ValueError, x509.ExtensionNotFound:
        return list(USAGES.values())
    return [name for usage, name in USAGES.items() if usage not in listed]


def _parsed(pem: bytes) -> list[x509.Certificate]:
    try:
        return x509.load_pem_x509_certificates(pem)
    except ValueError:
        return []


def _issued(certificate: x509.Certificate, issuer: x509.Certificate) -> bool:
    try:
        if certificate.issuer != issuer.subject:
            return False
        certificate.verify_directly_issued_by(issuer)
    except InvalidSignature:
        return False
    except ValueError, TypeError, UnsupportedAlgorithm:
        # The signature's algorithm cannot be checked here. The names match, so assume that this is the issuer.
        return True
    return True


def _unsupported_key(certificate: x509.Certificate, *, of_ca: bool) -> str:
    try:
        key = certificate.public_key()
    except ValueError, UnsupportedAlgorithm:
        return "unknown"
    if isinstance(key, rsa.RSAPublicKey):
        return "" if RSA_ENCRYPTION in certificate.tbs_certificate_bytes else "RSA-PSS"
    if isinstance(key, ec.EllipticCurvePublicKey):
        return "" if key.curve.name in (CA_CURVES if of_ca else CURVES) else key.curve.name
    return "" if of_ca and isinstance(key, ed25519.Ed25519PublicKey) else type(key).__name__.removesuffix("PublicKey")


def _unsupported_signature(certificate: x509.Certificate) -> str:
    try:
        digest, parameters = certificate.signature_hash_algorithm, certificate.signature_algorithm_parameters
    except UnsupportedAlgorithm:
        return f"the algorithm {certificate.signature_algorithm_oid.dotted_string}"
    if digest is None:
        return ""
    if isinstance(parameters, padding.PSS) and getattr(parameters, "_salt_length", None) != digest.digest_size:
        return "RSA-PSS and a salt length other than the digest length"
    return "" if digest.name in HASHES else digest.name
