"""Convert `TransportOptions` to gRPC channel arguments."""

from __future__ import annotations

from collections.abc import Callable
from typing import TypeAlias

import grpc.aio

from paramserver.consensus.transport.options import MIB, TransportOptions

ChannelArguments: TypeAlias = list[tuple[str, int | str]]
OpenChannel: TypeAlias = Callable[[str, ChannelArguments], grpc.aio.Channel]
"""Opens a channel to host:port. The server injects this function, so that a single module opens all of its channels
and sets their keepalives.
"""


def _shared(options: TransportOptions) -> ChannelArguments:
    return [
        ("grpc.max_send_message_length", options.message_bytes_max),
        ("grpc.max_receive_message_length", options.message_bytes_max),
        ("grpc.http2.max_frame_size", 16 * MIB - 1),
        # With the bandwidth-delay (BDP) probe enabled, gRPC would size the stream window itself and could exceed
        # `stream_window_bytes`.
        ("grpc.http2.bdp_probe", 0),
        ("grpc.http2.lookahead_bytes", options.stream_window_bytes),
    ]


def client_arguments(options: TransportOptions) -> ChannelArguments:
    """Return the arguments for a channel to a peer.

    The local subchannel pool gives each channel its own connection. By default, all channels to the same address would
    share a connection.
    """
    return [
        *_shared(options),
        ("grpc.use_local_subchannel_pool", 1),
        ("grpc.initial_reconnect_backoff_ms", options.reconnect_ms_min),
        ("grpc.max_reconnect_backoff_ms", options.reconnect_ms_max),
    ]


def server_options(options: TransportOptions | None = None) -> ChannelArguments:
    """Return the options for the `grpc.aio.server` on which a `NodeTransport` is registered.

    Without `so_reuseport=0`, a second process could bind the same port without an error.
    """
    options = options or TransportOptions()
    return [
        *_shared(options),
        ("grpc.so_reuseport", 0),
        ("grpc.keepalive_time_ms", options.keepalive_ms),
        ("grpc.keepalive_timeout_ms", options.keepalive_timeout_ms),
        ("grpc.keepalive_permit_without_calls", 1),
        ("grpc.http2.max_pings_without_data", 0),
        # Peers send keepalive pings on idle streams, which gRPC would otherwise treat as abuse.
        ("grpc.http2.min_ping_interval_without_data_ms", max(1, options.keepalive_ms // 2)),
        ("grpc.http2.max_ping_strikes", 0),
    ]
