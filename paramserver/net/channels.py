"""Opens all gRPC channels, for clients, for the command line and between nodes.

All channels bypass web proxies, notice a vanished server within about 15 s, and reconnect quickly, even if the server's
name now resolves to another address. A new call on an asyncio channel with TLS uses the certificate that is currently
on disk.
"""

from __future__ import annotations

import urllib.parse
from collections.abc import Iterable
from typing import Any, TypeAlias

import grpc
import grpc.aio

from paramserver.net.hosts import Host
from paramserver.net.tls import CertificateFiles, Certificates

Options: TypeAlias = Iterable[tuple[str, int | str]]

CONNECT_MS = 2_500
"""The timeout of one connection attempt. An attempt takes two round trips. gRPC's name for this timeout is "minimum
backoff".

If the host refuses the connection, the attempt fails immediately and is repeated after the backoff in OPTIONS. If a
server has moved, the attempt at its old address must end before the new address is tried. The timeout is therefore
short, so that a moved server is found soon.
"""
KEEPALIVE_MS = 10_000
KEEPALIVE_TIMEOUT_MS = 5_000
"""A channel pings a server that has been silent for KEEPALIVE_MS, and disconnects if the ping takes longer than this.

A call's timeout does not close its connection, and gRPC resolves a name again only after the connection has closed.
"""
IDLE_MS = 60_000
"""A channel without calls closes after this long, so that it does not dial a replaced server forever."""
OPTIONS: tuple[tuple[str, int | str], ...] = (
    # Parameter servers run close to their workers, so ignore any web proxy in the environment. It would only break the
    # streams. The second option disables GRPC_ADDRESS_HTTP_PROXY, which the first does not cover.
    ("grpc.enable_http_proxy", 0),
    ("grpc.address_http_proxy_enabled_addresses", ""),
    ("grpc.min_reconnect_backoff_ms", CONNECT_MS),
    ("grpc.initial_reconnect_backoff_ms", 100),
    ("grpc.max_reconnect_backoff_ms", 500),
    # Resolve a name again after each failed attempt. By default, gRPC does so at most every 30 s.
    ("grpc.dns_min_time_between_resolutions_ms", 500),
    ("grpc.keepalive_time_ms", KEEPALIVE_MS),
    ("grpc.keepalive_permit_without_calls", 1),
    ("grpc.http2.max_pings_without_data", 0),
    # The first timeout covers a machine that acknowledges no bytes. The second covers a frozen process or a proxy.
    ("grpc.keepalive_timeout_ms", KEEPALIVE_TIMEOUT_MS),
    ("grpc.http2.ping_timeout_ms", KEEPALIVE_TIMEOUT_MS),
    ("grpc.client_idle_timeout_ms", IDLE_MS),
)


def open_channel(address: str, options: Options = (), certificates: Certificates | None = None) -> grpc.Channel:
    """Open a blocking channel. `options` override the defaults in OPTIONS. Without `certificates`, the channel is
    unencrypted.
    """
    if certificates is None:
        return grpc.insecure_channel(target(address), options=merged(options))
    secured = _credentials(certificates, certificates.current())
    return grpc.secure_channel(target(address), secured, options=_secure_options(address, options, certificates))


def open_async_channel(
    address: str, options: Options = (), certificates: Certificates | None = None
) -> grpc.aio.Channel:
    """Open an asyncio channel, with the arguments of `open_channel`. Call this on the event loop."""
    if certificates is None:
        return grpc.aio.insecure_channel(target(address), options=merged(options))
    return _SecureChannel(address, options, certificates)


def _secure_options(address: str, options: Options, certificates: Certificates) -> list[tuple[str, int | str]]:
    name = certificates.name_of(address.name if isinstance(address, Host) else "")
    return merged([*options, ("grpc.ssl_target_name_override", name)] if name else options)


def _credentials(certificates: Certificates, loaded: CertificateFiles) -> grpc.ChannelCredentials:
    access_token = certificates.files.access_token
    secured = grpc.ssl_channel_credentials(loaded.ca, loaded.key, loaded.cert)
    if not access_token:
        return secured
    return grpc.composite_channel_credentials(secured, grpc.access_token_call_credentials(access_token))


class _SecureChannel(grpc.aio.Channel):
    """A TLS channel that picks up renewed certificates.

    A gRPC channel cannot change its certificate, so this class opens a new channel when the files change. Calls in
    progress finish on the previous channel.
    """

    def __init__(self, address: str, options: Options, certificates: Certificates) -> None:
        self._address = address
        self._options = options
        self._certificates = certificates
        self._loaded: CertificateFiles | None = None
        self._channel = self._newest()

    def _newest(self) -> grpc.aio.Channel:
        loaded = self._certificates.current()
        if loaded is not self._loaded:
            self._loaded = loaded
            self._channel = grpc.aio.secure_channel(
                target(self._address),
                _credentials(self._certificates, loaded),
                options=_secure_options(self._address, self._options, self._certificates),
            )
        return self._channel

    def unary_unary(self, *args: Any, **options: Any) -> Any:
        return self._newest().unary_unary(*args, **options)

    def unary_stream(self, *args: Any, **options: Any) -> Any:
        return self._newest().unary_stream(*args, **options)

    def stream_unary(self, *args: Any, **options: Any) -> Any:
        return self._newest().stream_unary(*args, **options)

    def stream_stream(self, *args: Any, **options: Any) -> Any:
        return self._newest().stream_stream(*args, **options)

    def get_state(self, try_to_connect: bool = False) -> grpc.ChannelConnectivity:
        return self._channel.get_state(try_to_connect)

    async def wait_for_state_change(self, last_observed_state: grpc.ChannelConnectivity) -> None:
        await self._channel.wait_for_state_change(last_observed_state)

    async def channel_ready(self) -> None:
        await self._channel.channel_ready()

    async def close(self, grace: float | None = None) -> None:
        await self._channel.close(grace)

    async def __aenter__(self) -> _SecureChannel:
        return self

    async def __aexit__(self, *error: object) -> None:
        await self.close()


def target(address: str) -> str:
    """Convert host:port to a gRPC target.

    The explicit scheme stops gRPC from reading a host named `dns` or `unix` as a scheme. A trailing dot is removed,
    because names in /etc/hosts have none.
    """
    host, colon, port = address.rpartition(":")
    return f"dns:///{urllib.parse.quote(host.removesuffix('.') + colon + port, safe=':')}"


def merged(options: Options) -> list[tuple[str, int | str]]:
    return list({**dict(OPTIONS), **dict(options)}.items())
