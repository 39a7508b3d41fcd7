"""The certificates that a process shows and trusts.

Owns the three PEM files, which are read again when they change. Invariants: files that do not fit together (a
certificate is replaced and its key is not, yet) are not taken up, and the ones before stay in use; with certificates
both ends of every connection prove who they are. Must not know: who may do what.
"""

from __future__ import annotations

import codecs
import contextlib
import logging
import os
import ssl
import threading
import time
from collections.abc import Mapping, Sequence
from dataclasses import dataclass, field
from functools import lru_cache
from typing import TypeAlias

from paramserver.wire.errors import WireError

log = logging.getLogger("paramserver")

CA, CERT, KEY = ENVIRONMENT = ("PARAMSERVER_TLS_CA", "PARAMSERVER_TLS_CERT", "PARAMSERVER_TLS_KEY")
ACCESS_TOKEN = "PARAMSERVER_ACCESS_TOKEN"
LOOK_S = 1.0
"""How often the files are looked at, at most."""

Path: TypeAlias = "str | os.PathLike[str]"


class BadCertificates(WireError):
    """The files cannot be used; one line says which, and why."""


class BadAccessToken(BadCertificates):
    """The text is no access token."""


@dataclass(frozen=True, slots=True)
class Tls:
    """PEM files: `ca`, from which all certificates of a cluster come; `cert` and `key`, which are this side's own.
    `paramserver certs create` makes them. `access_token`: what `paramserver token create` said, if the cluster has
    tokens."""

    ca: Path
    cert: Path
    key: Path
    access_token: str = field(default="", repr=False)


def from_environment(environment: Mapping[str, str] = os.environ, names: Sequence[str] = ENVIRONMENT) -> Tls | None:
    """None: plain text. Raises `BadCertificates` if only some of the three are set; it calls them `names`."""
    found = [environment.get(name, "").strip() for name in ENVIRONMENT]
    if not any(found):
        return None
    missing = [name for name, value in zip(names, found, strict=True) if not value]
    if missing:
        raise BadCertificates(f"{' and '.join(missing)} missing: TLS needs a CA, a certificate and its key")
    ca, cert, key = found
    return Tls(ca, cert, key, access_token(environment.get(ACCESS_TOKEN, "")))


def access_token(text: str) -> str:
    """The token in text that came from a file or a page. Raises `BadAccessToken` for what no call could carry, without
    showing the secret."""
    token = text.replace("\ufeff", "").strip()
    for at, character in enumerate(token, start=1):
        if not " " <= character <= "~":
            raise BadAccessToken(
                f"the access token ({ACCESS_TOKEN}) has {character!a} at place {at}; expected the one line that "
                "paramserver token create printed, without quotes, and from a file in UTF-8"
            )
    return token


@dataclass(frozen=True, slots=True)
class Loaded:
    """The files as they were at one moment."""

    ca: bytes
    cert: bytes
    key: bytes = field(repr=False)
    client: ssl.SSLContext
    server: ssl.SSLContext


class Certificates:
    """`current` may be called from any thread. Raises `BadCertificates` when the files cannot be used at first."""

    def __init__(self, files: Tls) -> None:
        self.files = files
        self._paths = [os.path.expanduser(path) for path in (files.ca, files.cert, files.key)]
        self._lock = threading.Lock()
        self._looked_s = time.monotonic()
        self._stamp = self._refused = self._stamps()
        self._loaded = self._load()

    def current(self) -> Loaded:
        """The same object until other files lie there."""
        with self._lock:
            if time.monotonic() - self._looked_s >= LOOK_S:
                self._looked_s = time.monotonic()
                self._look()
            return self._loaded

    def _look(self) -> None:
        stamp = self._stamps()
        if stamp == self._stamp:
            return
        try:
            self._loaded = self._load()
        except (BadCertificates, OSError) as error:  # tried again: it may be a file descriptor that is lacking
            if stamp != self._refused:
                log.warning("the certificates were changed, and the ones before stay in use: %s", error)
            self._refused = stamp
        else:
            self._stamp = stamp
            log.info("took up the new certificate in %s", self.files.cert)

    def _stamps(self) -> list[tuple[int, ...]]:
        found: list[tuple[int, ...]] = []
        for path in self._paths:
            with contextlib.suppress(OSError):
                entry = os.stat(path)
                found.append((entry.st_ino, entry.st_size, entry.st_mtime_ns))
        return found

    def _load(self) -> Loaded:
        ca, cert, key = map(_pem, self._paths)
        client, server = (self.context(protocol) for protocol in (ssl.PROTOCOL_TLS_CLIENT, ssl.PROTOCOL_TLS_SERVER))
        try:
            _show(self.context(ssl.PROTOCOL_TLS_CLIENT), server)
        except ssl.SSLError as error:
            raise BadCertificates(f"{self._paths[1]} {reason_of(error)} ({self._paths[0]})") from None
        return Loaded(ca, cert, key, client, server)

    def context(self, protocol: int) -> ssl.SSLContext:
        """Of one side, from the files as they are now."""
        context = ssl.SSLContext(protocol)
        context.verify_mode = ssl.CERT_REQUIRED
        ca, cert, key = self._paths
        try:
            context.load_verify_locations(ca)
        except ssl.SSLError:
            raise BadCertificates(f"{ca}: no certificate in PEM form") from None
        try:
            context.load_cert_chain(cert, key, password="")
        except ssl.SSLError as error:
            cause = "this is not its key" if error.reason == "KEY_VALUES_MISMATCH" else "not both are in PEM form"
            raise BadCertificates(f"{cert} and {key}: {cause}; a key must not have a password") from None
        if protocol == ssl.PROTOCOL_TLS_SERVER:
            context.num_tickets = 0  # no connection of ours is resumed
        return context


def _pem(path: str) -> bytes:
    """Without byte-order marks: Python's OpenSSL reads over them, and gRPC's library does not."""
    try:
        with open(path, "rb") as file:
            contents = file.read()
    except OSError as error:
        raise BadCertificates(f"{path}: {error.strerror or error}") from None
    if "-----BEGIN".encode("utf-16-le") in contents:
        raise BadCertificates(f"{path} is in UTF-16; save it again with the encoding UTF-8")
    return contents.replace(codecs.BOM_UTF8, b"")


def _show(own: ssl.SSLContext, judge: ssl.SSLContext) -> None:
    """A handshake in memory, so that a bad certificate is found before others refuse it. Raises `ssl.SSLError`."""
    own.check_hostname, own.verify_mode = False, ssl.CERT_NONE
    to_judge, from_judge = ssl.MemoryBIO(), ssl.MemoryBIO()
    shows = own.wrap_bio(from_judge, to_judge)
    judges = judge.wrap_bio(to_judge, from_judge, server_side=True)
    for side in (shows, judges, shows, judges):
        with contextlib.suppress(ssl.SSLWantReadError):
            side.do_handshake()


_UNTRUSTED = "comes from another CA than this side trusts"
REASONS = {
    9: "is not valid yet",
    10: "has expired",
    18: _UNTRUSTED,
    19: _UNTRUSTED,
    20: _UNTRUSTED,
    21: _UNTRUSTED,
    26: "is for another role: a client's where a node's is needed, or for servers alone",
    62: "does not name the host that was dialled",
    64: "does not name the address that was dialled",
}
"""By OpenSSL's number for what is wrong with a certificate."""


def reason_of(error: ssl.SSLError) -> str:
    """What is wrong with a certificate, as the end of a sentence about it."""
    if not isinstance(error, ssl.SSLCertVerificationError):
        return f"is refused: {error.reason}"
    return REASONS.get(error.verify_code, f"is refused: {error.verify_message}")


@lru_cache(maxsize=16)
def certificates_of(files: Tls) -> Certificates:
    """One for all connections of a process that use the same files."""
    return Certificates(files)


def certificates(files: Tls | None) -> Certificates | None:
    """None stays plain text."""
    return None if files is None else certificates_of(files)


# --- what a certificate is for --------------------------------------------------------------------------------------


@lru_cache(maxsize=1024)
def is_node(pem: bytes) -> bool:
    """Whether a certificate is a node's: it may serve (extended key usage: serverAuth). Those of clients may not."""
    from cryptography import x509
    from cryptography.x509.oid import ExtendedKeyUsageOID

    try:
        usages = x509.load_pem_x509_certificate(pem).extensions.get_extension_for_class(x509.ExtendedKeyUsage).value
    except (ValueError, x509.ExtensionNotFound):
        return False
    return ExtendedKeyUsageOID.SERVER_AUTH in usages
