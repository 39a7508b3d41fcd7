"""The coordinator of a job with --restart-together."""

import selectors
import socket
from contextlib import closing
from types import SimpleNamespace

from paramserver.cli.launcher.coordinator import Connection, Coordinator


def test_remote_launcher_may_connect_before_the_local_one():
    """Node rank 1 finds the coordinator's port before node rank 0 has attached. It still receives the start order."""
    with (
        closing(Coordinator(SimpleNamespace(nodes=2), timeout_s=600)) as coordinator,
        selectors.DefaultSelector() as selector,
        closing(Connection(socket.create_connection(("127.0.0.1", coordinator.port)), selector)) as remote,
    ):
        remote.send("hello", coordinator.token, 1)
        remote.send("ready", -1, 0)
        coordinator.serve()
        with closing(coordinator.attach(selector)) as local:
            local.send("hello", coordinator.token, 0)
            local.send("ready", -1, 0)
            while not (orders := remote.receive()):
                selector.select()
                coordinator.serve()
    assert [order[:3] for order in orders] == [["start", 0, 0]]
