"""Runs a server process, from its configuration to its exit code.

This module sets up signals, logging, the gRPC port and the data directory, and then runs a `Node`. The configuration is
validated and the port is bound before the data directory is opened. Everything that was opened is closed on exit.
"""

from __future__ import annotations

import asyncio
import logging
import os
import signal
import sys
import threading
from collections.abc import Iterable
from concurrent.futures import ThreadPoolExecutor
from functools import partial

import grpc.aio

from paramserver.common.allocator import give_back_free_memory, keep_memory
from paramserver.common.polling import BatchingSelector
from paramserver.consensus.storage.errors import EXIT_STORAGE_FAILED, IdentityMismatch, StorageError, UnknownFormat
from paramserver.consensus.transport.grpc.arguments import server_options
from paramserver.consensus.transport.options import TransportOptions
from paramserver.logs import log_to_stderr
from paramserver.net import tls
from paramserver.net.same_user import VARIABLE, SameUser
from paramserver.numerics import kernels
from paramserver.server import file_limit, listening
from paramserver.server.calls.service_table import ServiceTable
from paramserver.server.config import NodeConfig
from paramserver.server.disk import Disk, UnusableDirectory, filesystem_for
from paramserver.server.fault_injection.control import Injection
from paramserver.server.growth import Growth
from paramserver.server.membership.set_aside import Excluded
from paramserver.server.node import Node
from paramserver.server.recovery import RecoveryMeter
from paramserver.server.security import handshakes
from paramserver.server.security.credentials import credentials
from paramserver.server.security.gate import Gate
from paramserver.server.security.sockets import SocketSecurity
from paramserver.server.security.tokens import Tokens
from paramserver.server.security.user_gate import user_gates
from paramserver.server.start_errors import CannotStart, NewCredentials, bind
from paramserver.server.waiting_room import get_number
from paramserver.text import escape

log = logging.getLogger("paramserver")

EXIT_OK = 0
EXIT_CONFIGURATION = 2
"""The server could not start, for example because of a bad option, a port in use, or another node's data directory."""
MESSAGE_BYTES_MAX = (4 << 20) + (64 << 10)
"""The largest gRPC message: 4 MiB of content plus a header. Larger messages are rejected before they are buffered."""
CALLS_MAX = 8192
"""gRPC's limit on concurrent calls and streams, including calls from other nodes. A lower limit,
`NodeConfig.calls_max`, applies to clients, and further clients are told to retry later. Clients therefore cannot use up
gRPC's limit, and nodes can always reach each other.
"""
HELPERS = 6
QUIET_START_S = 1.0
"""If opening the data directory takes longer than this, the server responds to calls with its progress."""
IDLE_MS = 600_000
"""A connection is closed after this long without a call."""


def run(config: NodeConfig) -> int:
    """Serve until SIGTERM or SIGINT, and return the exit code. Problems are printed on standard error."""
    problems = config.validate()
    if problems:
        _say(problems)
        return EXIT_CONFIGURATION
    if config.tls is None:
        # With TLS, gRPC keeps its default verbosity, which logs why a handshake failed (`security.handshakes`).
        os.environ.setdefault("GRPC_VERBOSITY", "ERROR")
    log_to_stderr()
    try:
        config = listening.reachable(config)
    except CannotStart as error:
        _say([str(error)])
        return EXIT_CONFIGURATION
    if config.open_to_all:
        log.warning(
            "anyone who can reach %s can read and change all data: create certificates (paramserver certs create) "
            "and use them on all servers and clients; --require-tls enforces this",
            config.bind,
        )
    log.info(keep_memory())
    if kernels.problem:
        log.warning("using NumPy, which gives the same results more slowly: %s", kernels.problem)
    file_limit.begin(config.connections_max)
    growth = Growth(config)
    try:
        with asyncio.Runner(loop_factory=lambda: asyncio.SelectorEventLoop(BatchingSelector())) as runner:
            return runner.run(_serve(growth.chosen()))
    except (CannotStart, UnusableDirectory) as error:
        growth.restart_if_cluster_exists(str(error))
        _say([str(error)])
        return EXIT_CONFIGURATION
    except (IdentityMismatch, UnknownFormat) as error:
        _say([str(error)])
        return EXIT_CONFIGURATION
    except StorageError as error:
        _say([str(error)])
        return EXIT_STORAGE_FAILED
    except RuntimeError as error:
        if "start new thread" not in str(error):
            raise
        _say(
            [
                (
                    f"{error}: the thread limit of this user or machine is reached; raise it (ulimit -u, or "
                    "TasksMax= in a systemd unit)"
                )
            ]
        )
        return EXIT_CONFIGURATION


def _say(problems: Iterable[str]) -> None:
    for problem in problems:
        print(f"paramserver server: {escape(problem, None)}", file=sys.stderr)


def _helpers() -> ThreadPoolExecutor:
    """Return a thread pool for blocking work.

    All threads start now. If they started on demand, the process might have reached its thread limit by then.
    """
    pool = ThreadPoolExecutor(HELPERS, "helper")
    together = threading.Barrier(HELPERS + 1)
    for _ in range(HELPERS):
        pool.submit(together.wait)
    together.wait()
    return pool


async def _serve(config: NodeConfig) -> int:
    stop = asyncio.Event()
    loop = asyncio.get_running_loop()
    loop.set_default_executor(_helpers())
    loop.add_signal_handler(signal.SIGTERM, stop.set)
    # A shell script makes its background jobs ignore SIGINT, so that Ctrl-C does not stop them. If this process was
    # started that way, keep ignoring the signal.
    if signal.getsignal(signal.SIGINT) is not signal.SIG_IGN:
        loop.add_signal_handler(signal.SIGINT, stop.set)
    try:
        certificates = tls.certificates(config.tls)
        sockets = SocketSecurity(certificates, _same_user(config))
        if certificates is not None:
            handshakes.follow(lambda problem: loop.call_soon_threadsafe(sockets.tell, problem))
        shown = None if certificates is None else partial(credentials, certificates, config.address)
        if shown is not None:
            shown()  # Report an unsuitable certificate before anything else.
    except tls.BadCertificates as error:
        raise CannotStart(str(error)) from None
    injection = _injection(config)
    if injection is not None:
        injection.watch(loop)
    try:
        while not stop.is_set():
            numbered = await get_number(config, stop, sockets, shown) if config.join_cluster else config
            if not stop.is_set():
                await _serve_directory(numbered, stop, sockets, shown, injection)
    finally:
        if injection is not None:
            injection.close()
    return EXIT_OK


async def _serve_directory(
    config: NodeConfig,
    stop: asyncio.Event,
    sockets: SocketSecurity,
    shown: NewCredentials | None,
    injection: Injection | None,
) -> None:
    """Serve until `stop` is set, or until the data directory has been set aside and the server must start again."""
    loop = asyncio.get_running_loop()
    transport_options = TransportOptions(
        message_bytes_max=MESSAGE_BYTES_MAX,
        stream_window_bytes=config.stream_window_bytes,
        introduce_ms=round(TransportOptions().introduce_ms * config.patience),
    )
    arguments = [*server_options(transport_options), ("grpc.max_connection_idle_ms", IDLE_MS)]
    tokens = Tokens(trust_s=config.token_trust_ms / 1000)
    gate = Gate(tokens, secured=sockets.certificates is not None, tell=sockets.tell)
    recovery = RecoveryMeter(config.node)
    services = ServiceTable()
    interceptors = (*user_gates(sockets, config.bind), recovery, gate)
    server = grpc.aio.server(
        handlers=(services,), options=arguments, maximum_concurrent_rpcs=CALLS_MAX, interceptors=interceptors
    )
    bind(server, config.bind, shown)
    filesystem = filesystem_for(config) if injection is None else injection.filesystem(filesystem_for(config))
    opening = loop.run_in_executor(None, Disk.open, config, filesystem, recovery.count_read)
    await asyncio.wait([opening], timeout=QUIET_START_S)
    if not opening.done():
        await server.start()
    try:
        disk = await opening
    except BaseException:
        await server.stop(None)
        raise
    give_back_free_memory()
    try:
        node = Node(
            config,
            disk,
            server,
            transport_options,
            loop,
            injection,
            sockets,
            tokens,
            recovery=recovery,
            services=services,
        )
        try:
            await node.start()
            await node.serve(stop)
        finally:
            await node.stop()
    except Excluded as excluded:
        await asyncio.to_thread(disk.set_aside, config, excluded)
    finally:
        disk.lock.release()


def _same_user(config: NodeConfig) -> SameUser | None:
    try:
        return SameUser() if config.same_user else None
    except OSError as error:
        raise CannotStart(
            f"cannot keep other users out (--same-user): {error}; if you trust all users of this machine, set "
            f"{VARIABLE}=false"
        ) from None


def _injection(config: NodeConfig) -> Injection | None:
    if not config.fault_injection:
        return None
    try:
        return Injection(config.fault_injection)
    except OSError as error:
        raise CannotStart(f"cannot create the socket {config.fault_injection!r}: {error.strerror or error}") from None
