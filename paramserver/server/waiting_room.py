"""Runs `membership/lobby.py` on a real port, until a server with `--join-cluster` has its number."""

from __future__ import annotations

import asyncio
import logging
import time
from dataclasses import replace
from functools import partial

import grpc.aio

from paramserver.consensus.storage.filesystem import DirectoryLock, OsFileSystem
from paramserver.consensus.transport.grpc.arguments import server_options
from paramserver.net import hosts
from paramserver.net.channels import open_async_channel
from paramserver.server import directory
from paramserver.server.calls.service_table import ServiceTable
from paramserver.server.config import NodeConfig
from paramserver.server.disk import UnusableDirectory
from paramserver.server.features import announcement
from paramserver.server.graceful_stop import until_stopped
from paramserver.server.known_answers import known_answers
from paramserver.server.membership import lobby
from paramserver.server.membership.application import Surroundings
from paramserver.server.peers.unary_client import UnaryClient
from paramserver.server.security.gate import Gate
from paramserver.server.security.sockets import SocketSecurity
from paramserver.server.security.tokens import Tokens
from paramserver.server.security.user_gate import user_gates
from paramserver.server.start_errors import NewCredentials, bind
from paramserver.v1 import paramserver_pb2 as pb

log = logging.getLogger("paramserver")

STOP_GRACE_S = 1.0
"""The response to `cluster init` may still be on its way when the lobby closes."""
MESSAGE_BYTES_MAX = 64 << 10


async def get_number(
    config: NodeConfig, stop: asyncio.Event, sockets: SocketSecurity, shown: NewCredentials | None
) -> NodeConfig:
    """Return the complete configuration. If `stop` is set meanwhile, the result is of no use.

    Raises `CannotStart`, `UnusableDirectory` or `StorageError`.
    """
    filesystem = OsFileSystem()
    try:
        lock = DirectoryLock(config.data_dir)
    except OSError as error:
        raise UnusableDirectory(f"cannot use data directory {config.data_dir!r}: {error.strerror}") from None
    try:
        config = replace(config, join=await _own_address(config, filesystem, stop))
        if not stop.is_set() and lobby.needs_number(config, filesystem):
            await _wait(config, stop, sockets, shown)
        return config if stop.is_set() else lobby.numbered(config, filesystem)
    finally:
        lock.release()


async def _own_address(config: NodeConfig, filesystem: OsFileSystem, stop: asyncio.Event) -> str:
    """Return this server's address. A new DNS name may not exist until its first machine is registered."""
    saved, is_logged = directory.load(filesystem, config.data_dir), False
    known = [node.address for node in (saved.nodes if saved else ()) if node.state != pb.NODE_REMOVED]
    while not (address := await asyncio.to_thread(hosts.own_address, config.address, config.join_cluster, known)):
        if stop.is_set():
            break
        if not is_logged:
            log.warning("waiting for a route to %s, which shows this server's address", ",".join(config.join_cluster))
        is_logged = True
        await asyncio.sleep(lobby.ASK_AGAIN_S)
    return address


async def _wait(config: NodeConfig, stop: asyncio.Event, sockets: SocketSecurity, shown: NewCredentials | None) -> None:
    certificates = sockets.certificates
    open_channel = partial(open_async_channel, certificates=certificates)
    unary = UnaryClient(config.dial, patience=config.patience, open_channel=open_channel)
    features = announcement(known_answers(), start_closed=config.start_closed)
    surroundings = Surroundings(tls_problem=sockets.explain)
    waiting = lobby.Lobby(config, OsFileSystem(), unary, surroundings, features=features, now_s=time.time)
    services = ServiceTable()
    services.add(*waiting.handlers())
    gate = Gate(Tokens(), secured=certificates is not None, tell=sockets.tell)
    options = {**dict(server_options()), "grpc.max_receive_message_length": MESSAGE_BYTES_MAX}
    interceptors = (*user_gates(sockets, config.bind), gate)
    server = grpc.aio.server(handlers=(services,), options=list(options.items()), interceptors=interceptors)
    bind(server, config.bind, shown)
    await server.start()
    try:
        await until_stopped(waiting.run(), stop)
    finally:
        await unary.close()
        await server.stop(STOP_GRACE_S)
