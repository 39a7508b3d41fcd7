"""Loads the TLS certificates that a process presents and trusts.

The three PEM files (CA, certificate and key) are reloaded when they change. If the new files are inconsistent, for
example because the certificate has been replaced but the key has not, the previous ones stay in use. TLS is always
mutual: both ends of every connection present a certificate.
"""

from __future__ import annotations

import codecs
import contextlib
import logging
import os
import ssl
import sys
import threading
import time
from collections.abc import Mapping, Sequence
from dataclasses import dataclass, field
from functools import lru_cache
from types import ModuleType
from typing import Any, TypeAlias

from paramserver.common.errors import WireError

log = logging.getLogger("paramserver")
_loading_ssl = threading.Lock()

CA, CERT, KEY = ENVIRONMENT = ("PARAMSERVER_TLS_CA", "PARAMSERVER_TLS_CERT", "PARAMSERVER_TLS_KEY")
ACCESS_TOKEN = "PARAMSERVER_ACCESS_TOKEN"
SERVER_NAME = "PARAMSERVER_TLS_SERVER_NAME"
LOOK_S = 1.0
"""The minimum time between two checks for changed files."""

Path: TypeAlias = "str | os.PathLike[str]"


class BadCertificates(WireError):
    """The certificate files cannot be used. The message names the file and the reason."""


class BadAccessToken(BadCertificates):
    """The text is not a valid access token."""


@dataclass(frozen=True, slots=True)
class Tls:
    """The certificate files and access token for mutual TLS (mTLS) with a cluster.

    `paramserver certs create` writes the files. They are read again when they change, so certificates can be renewed
    without a restart. `connect()` raises `InvalidArgument` if they cannot be used.

    Args:
        ca: Path of the PEM file with the cluster's certificate authority (CA), which may be an intermediate CA.
        cert: Path of the PEM file with this client's certificate, followed by any intermediate certificates.
        key: Path of the PEM file with the certificate's unencrypted private key: RSA, ECDSA P-256 or ECDSA P-384.
        access_token: The token that `paramserver token create` printed, if the cluster uses tokens. Defaults to the
            environment variable `PARAMSERVER_ACCESS_TOKEN`.
        server_name: The name that every server's certificate must have, in place of the server's host. It lets all
            servers share one certificate. Defaults to the environment variable `PARAMSERVER_TLS_SERVER_NAME`.

    Example:
        ```python
        tls = paramserver.Tls(ca="certs/ca.crt", cert="certs/client.crt", key="certs/client.key")
        client = paramserver.connect("ps-1:7101,ps-2:7101,ps-3:7101", tls=tls)
        ```
    """

    ca: Path
    cert: Path
    key: Path
    access_token: str = field(default="", repr=False)
    server_name: str = ""


def from_environment(environment: Mapping[str, str] = os.environ, names: Sequence[str] = ENVIRONMENT) -> Tls | None:
    """Return the TLS settings in the environment, or None if there are none.

    Raise `BadCertificates` if only some of the three files are set. The message refers to the settings by `names`.
    """
    found = [environment.get(name, "").strip() for name in ENVIRONMENT]
    if not any(found):
        return None
    missing = [name for name, value in zip(names, found, strict=True) if not value]
    if missing:
        raise BadCertificates(f"{' and '.join(missing)} missing: TLS needs a CA, a certificate and its key")
    ca, cert, key = found
    return Tls(ca, cert, key, access_token(environment.get(ACCESS_TOKEN, "")), environment.get(SERVER_NAME, "").strip())


def access_token(text: str) -> str:
    """Return the token without surrounding whitespace and byte-order marks, which copying may have added.

    Raise `BadAccessToken` if it has a character that gRPC cannot send. The message does not reveal the token.
    """
    token = text.replace("\ufeff", "").strip()
    for at, character in enumerate(token, start=1):
        if not " " <= character <= "~":
            raise BadAccessToken(
                f"the access token ({ACCESS_TOKEN}) has {character!a} at position {at}; expected the line that "
                "paramserver token create printed, without quotes and encoded as UTF-8"
            )
    return token


@dataclass(frozen=True, slots=True)
class CertificateFiles:
    """The contents of the three files at one moment, and the SSL contexts built from them."""

    ca: bytes
    cert: bytes
    key: bytes = field(repr=False)
    client: ssl.SSLContext
    server: ssl.SSLContext
    probe: ssl.SSLContext
    """A client context for diagnosing failed handshakes. When this client rejects a server's certificate, the server
    should log the reason too. A gRPC server logs that reason only up to TLS 1.2, so this context is limited to TLS 1.2.
    """


class Certificates:
    """The certificates of a process, reloaded when their files change. Any thread may call `current`.

    The constructor raises `BadCertificates` if the files cannot be used.
    """

    def __init__(self, files: Tls) -> None:
        self.files = files
        self._paths = [os.path.expanduser(path) for path in (files.ca, files.cert, files.key)]
        self.rejected = ""
        """The reason why the files on disk were rejected, or "" if they are in use."""
        self._node = False
        self._host: str | None = None
        self._lock = threading.Lock()
        self._looked_s = time.monotonic()
        self._stamp = self._refused = self._stamps()
        self._loaded = self._load()

    def current(self) -> CertificateFiles:
        """Return the certificates in use. The result is the same object until the files change."""
        with self._lock:
            if time.monotonic() - self._looked_s >= LOOK_S:
                self._looked_s = time.monotonic()
                self._check_files()
            return self._loaded

    def name_of(self, host: str) -> str:
        """Return the name for which the certificate of the server on `host` must be valid."""
        return self.files.server_name or host

    def require_node(self, host: str | None = None) -> None:
        """Require this process's certificate to be a node certificate, which is the kind issued to servers.

        Raise `BadCertificates` if the current certificate is not one. Each renewed certificate is checked too.

        If the certificate is valid for `host` now, renewed certificates must be valid for that host too.
        """
        with self._lock:
            self._node = True
            self._check_node(self._loaded)
            if host is not None:
                # A certificate that is not valid for `host` is accepted, because peers may connect to this node under
                # another name. Peers that do use `host` report the error themselves.
                with contextlib.suppress(ssl.SSLError):
                    _handshake(self._loaded.client, self._loaded.server, self.name_of(host))
                    self._host = self.name_of(host)

    def _check_files(self) -> None:
        stamp = self._stamps()
        if stamp == self._stamp:
            self.rejected = ""
            return
        try:
            self._loaded = self._load()
        # Keep the previous certificates, and retry the new files at the next check even if they are unchanged. They may
        # be valid, because loading also fails when the process has run out of file descriptors.
        except (BadCertificates, OSError) as error:
            self.rejected = f"the new certificate files were rejected, and the previous ones stay in use: {error}"
            if stamp != self._refused:
                log.warning("%s", self.rejected)
            self._refused = stamp
        else:
            self._stamp, self.rejected = stamp, ""
            log.info("loaded the new certificate from %s", self.files.cert)

    def _stamps(self) -> list[tuple[int, ...]]:
        found: list[tuple[int, ...]] = []
        for path in self._paths:
            with contextlib.suppress(OSError):
                entry = os.stat(path)
                found.append((entry.st_ino, entry.st_size, entry.st_mtime_ns))
        return found

    def _load(self) -> CertificateFiles:
        from paramserver.net import tls_chain

        ca, cert, key = map(_pem, self._paths)
        if problem := tls_chain.problem(cert, ca):
            raise BadCertificates(f"{self._paths[1]} {problem}")
        client, probe, anybody = (self._context(ssl.PROTOCOL_TLS_CLIENT) for _ in range(3))
        probe.maximum_version = ssl.TLSVersion.TLSv1_2
        anybody.check_hostname, anybody.verify_mode = False, ssl.CERT_NONE
        loaded = CertificateFiles(ca, cert, key, client, self._context(ssl.PROTOCOL_TLS_SERVER), probe)
        if self._node:
            self._check_node(loaded)
        try:
            _handshake(anybody, loaded.server, None)
            if self._host is not None:
                _handshake(client, loaded.server, self._host)
        except ssl.SSLError as error:
            raise BadCertificates(f"{self._paths[1]} {self._why(error, cert)}") from None
        return loaded

    def _why(self, error: ssl.SSLError, cert: bytes) -> str:
        """Explain why this process's own certificate fails verification."""
        from paramserver.net import tls_chain

        code = getattr(error, "verify_code", 0)
        if code == PURPOSE and "clientAuth" in tls_chain.missing_usages(cert):
            return "lacks the extended key usage clientAuth, which both clients and nodes need; issue it with that"
        if code in WRONG_HOST:
            return f"is not valid for {self._host}, this node's address; add it as a subject alternative name"
        if code in WRONG_TIME:
            return tls_chain.out_of_date(cert, reason_of(error))
        hint = "; append any intermediate certificates to it, or use its issuer as the CA" * (code in NO_ISSUER)
        return f"{reason_of(error)} ({self._paths[0]}){hint}"

    def _check_node(self, loaded: CertificateFiles) -> None:
        if not is_node(loaded.cert):
            raise BadCertificates(
                f"{self._paths[1]} lacks the extended key usage serverAuth, so it is a client certificate; a server "
                "needs a certificate with both serverAuth and clientAuth"
            )

    def _context(self, protocol: int) -> ssl.SSLContext:
        """Build a client or server context from the files on disk."""
        context = new_context(protocol)
        context.verify_mode = ssl.CERT_REQUIRED
        context.verify_flags |= ssl.VERIFY_X509_PARTIAL_CHAIN  # Trust an intermediate CA, as gRPC does.
        ca, cert, key = self._paths
        try:
            context.load_verify_locations(ca)
        except ssl.SSLError:
            raise BadCertificates(f"{ca} contains no certificate in PEM format") from None
        try:
            context.load_cert_chain(cert, key, password="")
        except ssl.SSLError as error:
            raise BadCertificates(f"cannot load {cert} and {key}: {_NOT_LOADED.get(error.reason, _NOT_PEM)}") from None
        if protocol == ssl.PROTOCOL_TLS_SERVER:
            context.num_tickets = 0  # TLS sessions are never resumed.
        return context


def new_context(protocol: int) -> ssl.SSLContext:
    """Return a context of the standard library, which trusts no CA yet."""
    context: ssl.SSLContext = _unpatched_ssl().SSLContext(protocol)
    return context


@lru_cache(maxsize=1)
def _unpatched_ssl() -> ModuleType:
    """Load a private copy of `ssl`, because packages such as truststore make the shared one trust the machine's CAs.

    The original class is not enough: its methods look up `SSLContext` in the patched module. Both copies share their
    exceptions, which the C module defines.
    """
    spec: Any = ssl.__spec__
    with _loading_ssl:
        copy = sys.modules["_paramserver_ssl"] = ModuleType("_paramserver_ssl")  # `enum` looks the module up by name.
        exec(spec.loader.get_code("ssl"), vars(copy))
    return copy


def _pem(path: str) -> bytes:
    """Read a PEM file and remove byte-order marks, which OpenSSL skips but gRPC's TLS library does not."""
    try:
        with open(path, "rb") as file:
            contents = file.read()
    except OSError as error:
        raise BadCertificates(f"{path}: {error.strerror or error}") from None
    if "-----BEGIN".encode("utf-16-le") in contents:
        raise BadCertificates(f"{path} is in UTF-16; save it again with the encoding UTF-8")
    if not contents.strip():
        raise BadCertificates(f"{path} is empty")
    if b"-----\r" in contents and b"\n" not in contents.strip():
        raise BadCertificates(f"{path} has CR line endings; save it again with LF or CRLF")
    return contents.replace(codecs.BOM_UTF8, b"")


def _handshake(client: ssl.SSLContext, server: ssl.SSLContext, host: str | None) -> None:
    """Run a handshake in memory to detect a bad certificate before peers do. Raise `ssl.SSLError` if it fails."""
    to_judge, from_judge = ssl.MemoryBIO(), ssl.MemoryBIO()
    shows = client.wrap_bio(from_judge, to_judge, server_hostname=host)
    judges = server.wrap_bio(to_judge, from_judge, server_side=True)
    for side in (shows, judges, shows, judges):
        with contextlib.suppress(ssl.SSLWantReadError):
            side.do_handshake()


_NOT_PEM = "both must be in PEM format, and the key must not have a password"
_NOT_LOADED = {
    "KEY_VALUES_MISMATCH": "the key does not match the certificate",
    "NO_CERTIFICATE_ASSIGNED": "the key does not match the certificate",
    "EE_KEY_TOO_SMALL": "the key is too short; use RSA with at least 2048 bits, P-256 or P-384",
    "CA_KEY_TOO_SMALL": "the key of a CA in the chain is too short; use RSA with at least 2048 bits, P-256 or P-384",
    "CA_MD_TOO_WEAK": "the certificate is signed with a weak hash, such as SHA-1; sign it with SHA-256",
}
WRONG_TIME, NO_ISSUER, PURPOSE, WRONG_HOST = (9, 10), (2, 18, 19, 20, 21), 26, (62, 64)
REASONS = {
    9: "is not valid yet",
    10: "has expired",
    **dict.fromkeys(NO_ISSUER, "was issued by an untrusted CA"),
    PURPOSE: "has the wrong extended key usage (nodes need serverAuth and clientAuth, clients need clientAuth)",
    **dict.fromkeys(WRONG_HOST, "is not valid for the host name or address that was dialed"),
}
"""Descriptions of OpenSSL's certificate verification error codes."""


def reason_of(error: ssl.SSLError) -> str:
    """Describe a certificate error as the end of a sentence, such as "has expired"."""
    if not isinstance(error, ssl.SSLCertVerificationError):
        return f"was rejected: {error.reason}"
    return REASONS.get(error.verify_code, f"was rejected: {error.verify_message}")


@lru_cache(maxsize=16)
def certificates_of(files: Tls) -> Certificates:
    """Return the `Certificates` object that all connections of this process share for these files."""
    return Certificates(files)


def certificates(files: Tls | None) -> Certificates | None:
    """Return the shared `Certificates` for `files`, or None if TLS is not used."""
    return None if files is None else certificates_of(files)


# --- Certificate roles


@lru_cache(maxsize=1024)
def is_node(pem: bytes) -> bool:
    """Return whether this is a node certificate. Only node certificates have the extended key usage serverAuth."""
    from paramserver.net import tls_chain

    return "serverAuth" not in tls_chain.missing_usages(pem)
