"""Explains failed TLS handshakes: which side rejected the other, and why.

gRPC reports to a client only that the connection was closed, so `explain` attempts its own handshake to find the cause.
"""

from __future__ import annotations

import contextlib
import socket
import ssl
from typing import Any

import grpc

from paramserver.common.conditions import Condition
from paramserver.common.errors import Reason, Refusal
from paramserver.net.channels import open_channel
from paramserver.net.hosts import Host
from paramserver.net.tls import REASONS, Certificates, new_context, reason_of

EXPLAIN_S = 2.0
ANSWER_S = 0.5
HOW = "see docs/operate/security.md"
I_SPEAK_TLS = "/paramserver.v1.Security/ISpeakTls"
"""When a TLS client finds that a server does not use TLS, it calls this method on that server, unencrypted and without
data. The call makes the server log the mismatch too.
"""

_ALERTS = {
    "CERTIFICATE_REQUIRED": "requires a client certificate, and none was sent",
    "CERTIFICATE_EXPIRED": "reports that our certificate has expired (check both clocks)",
    "UNKNOWN_CA": "does not trust the CA of our certificate",
    "UNSUPPORTED_CERTIFICATE": "reports that our certificate has the wrong extended key usage",
    "BAD_CERTIFICATE": "rejected our certificate (check its validity period and both clocks)",
    "CERTIFICATE_UNKNOWN": "rejected our certificate",
}
"""Descriptions of the TLS alerts that a peer can send, keyed by OpenSSL's name for the alert."""
_VERIFIED = {"not yet valid": 9, "expired": 10, "self": 18, "issuer": 20, "first certificate": 21, "purpose": 26}
"""Maps phrases in OpenSSL's verification messages to its error codes."""
_PLAIN = ("HTTP_REQUEST", "HTTPS_PROXY_REQUEST", "WRONG_VERSION_NUMBER", "UNKNOWN_PROTOCOL", "RECORD_LAYER_FAILURE")


def is_plain(error: OSError) -> bool:
    """Return whether the error shows that the peer does not use TLS."""
    return getattr(error, "reason", None) in _PLAIN


def why(error: OSError) -> str:
    """Describe a failed handshake in words that follow the peer's address, such as "presented no certificate"."""
    if isinstance(error, ssl.SSLCertVerificationError):
        return f"presented a certificate that {reason_of(error)}"
    reason = getattr(error, "reason", None) or ""
    return _known(reason) or f"ended the handshake ({error.strerror or reason or type(error).__name__})"


def why_named(reason: str, detail: str) -> str:
    """Describe a failed handshake as `why` does, given the OpenSSL error text that gRPC logs."""
    if reason == "CERTIFICATE_VERIFY_FAILED" and detail:
        number = next((number for words, number in _VERIFIED.items() if words in detail), 0)
        return f"presented a certificate that {REASONS.get(number, f'was rejected: {detail}')}"
    return _known(reason) or f"ended the handshake ({reason})"


def _known(reason: str) -> str:
    if reason in _PLAIN:
        return "uses plain text, but this process uses TLS"
    if reason in ("PEER_DID_NOT_RETURN_A_CERTIFICATE", "CERTIFICATE_VERIFY_FAILED"):
        return "presented no certificate"
    return next((text for name, text in _ALERTS.items() if reason.endswith(f"ALERT_{name}")), "")


def explain(address: str, ours: Certificates | None) -> str:
    """Return the TLS problem that prevents connecting to `address`, or "". This may block for a few seconds."""
    problem = diagnose(address, ours)
    return "" if problem is None else problem.message


def diagnose(address: str, ours: Certificates | None) -> Refusal | None:
    """Like `explain`, but return the problem as an error with its condition, or None."""
    host, _, port = address.rpartition(":")
    host = host.strip("[]").removesuffix(".")
    name = address.name if isinstance(address, Host) else host
    try:
        connection = socket.create_connection((host, int(port)), EXPLAIN_S)
    except OSError:
        return None
    with connection:
        if ours is None:
            message = f"{address} uses TLS, but this process has no certificates; {HOW}"
            return (
                Refusal(Reason.UNTRUSTED, message, condition=Condition.ONE_SIDED_TLS) if _is_tls(connection) else None
            )
        try:
            ours.current().probe.wrap_socket(connection, server_hostname=ours.name_of(name)).close()
        except ssl.SSLEOFError, TimeoutError:
            return None  # The server is overloaded or stopping.
        except ssl.SSLError as error:
            if is_plain(error):
                _say_so(address)
            condition = Condition.ONE_SIDED_TLS if is_plain(error) else Condition.UNTRUSTED_PEER
            return Refusal(Reason.UNTRUSTED, f"{address} {why(error)}; {HOW}", condition=condition)
        except OSError:
            return None
    return None


def _say_so(address: str) -> None:
    with contextlib.suppress(grpc.RpcError), open_channel(address) as channel:
        call: Any = channel.unary_unary(I_SPEAK_TLS)
        call(b"", timeout=ANSWER_S)


def _is_tls(connection: socket.socket) -> bool:
    anybody = new_context(ssl.PROTOCOL_TLS_CLIENT)
    anybody.check_hostname, anybody.verify_mode = False, ssl.CERT_NONE
    try:
        anybody.wrap_socket(connection).close()
    except OSError:
        return False
    return True


def may_explain(details: str) -> bool:
    """Return whether gRPC's message for a failed connection could indicate a TLS problem."""
    return any(sign in details for sign in ("Socket closed", "andshake", "SETTINGS", "Connection reset"))
