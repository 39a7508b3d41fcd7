"""Reconnecting to a server whose host name resolves to a new address, using a mock DNS server."""

import socket
import threading
import time
from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor

import grpc
import pytest

from paramserver.net import channels

FOUND_WITHIN_S = 15
"""Reconnecting takes about 0.5 s, compared with 30 s with gRPC's default options."""


class MockDnsServer:
    """A DNS server that resolves every name to `address`."""

    def __init__(self) -> None:
        self.address = "127.0.0.1"
        self._socket = socket.socket(socket.AF_INET, socket.SOCK_DGRAM)
        self._socket.bind(("127.0.0.1", 0))
        self.port = self._socket.getsockname()[1]
        self._thread = threading.Thread(target=self._serve)
        self._thread.start()

    def _serve(self) -> None:
        while True:
            query, sender = self._socket.recvfrom(512)
            if not query:
                return
            end = query.index(b"\0", 12) + 5
            question, is_a_record = query[12:end], query[end - 4 : end - 2] == b"\0\1"
            record = b"\xc0\x0c\0\1\0\1\0\0\0\0\0\4" + socket.inet_aton(self.address) if is_a_record else b""
            head = query[:2] + b"\x81\x80\0\1" + (b"\0\1" if is_a_record else b"\0\0") + b"\0\0\0\0"
            self._socket.sendto(head + question + record, sender)

    def close(self) -> None:
        self._socket.sendto(b"", self._socket.getsockname())
        self._thread.join()
        self._socket.close()


@pytest.fixture
def dns(monkeypatch: pytest.MonkeyPatch) -> Iterator[MockDnsServer]:
    dns_server = MockDnsServer()
    monkeypatch.setattr(channels, "target", lambda address: f"dns://127.0.0.1:{dns_server.port}/{address}")
    yield dns_server
    dns_server.close()


def test_channel_follows_a_host_name_to_its_new_address(dns: MockDnsServer) -> None:
    """A server restarts on another IP address, and its DNS record changes later. The open channel reaches it within
    15 s.
    """
    with ThreadPoolExecutor(4) as pool:

        def serve(address: str) -> tuple[grpc.Server, int]:
            server = grpc.server(pool, options=(("grpc.so_reuseport", 0),))
            where = grpc.unary_unary_rpc_method_handler(lambda _, __: address.partition(":")[0].encode())
            server.add_generic_rpc_handlers((grpc.method_handlers_generic_handler("t.S", {"Where": where}),))
            port = server.add_insecure_port(address)
            server.start()
            return server, port

        server, port = serve("127.0.0.1:0")
        with channels.open_channel(f"ps-1.test:{port}") as channel:
            ask = channel.unary_unary("/t.S/Where")
            assert ask(b"", timeout=20) == b"127.0.0.1"
            server.stop(None).wait()
            server, _ = serve(f"127.0.0.2:{port}")
            time.sleep(0.7)  # the channel has looked up the old address again by now
            dns.address = "127.0.0.2"
            assert ask(b"", timeout=FOUND_WITHIN_S, wait_for_ready=True) == b"127.0.0.2"
            server.stop(None).wait()
