"""One worker of torchft's DiLoCo, as a process, or its lighthouse (`--lighthouse ARGUMENT...`). All listen on loopback.

Must not know: what is broken on the way.
"""

from __future__ import annotations

import os
import socket
import sys
import threading
import zlib
from datetime import timedelta
from http.server import ThreadingHTTPServer
from typing import Any

import torch

from benchmarks.diloco.events import await_start, tell
from benchmarks.diloco.torch_model import OUTER_MOMENTUM, OUTER_RATE, Training, begin, work

LOOPBACK = "127.0.0.1"


def lighthouse(start: str, port: int, least: int, join_timeout_ms: int, heartbeat_timeout_ms: int) -> None:
    from torchft.coordination import LighthouseServer

    await_start(start)
    server = LighthouseServer(
        f"{LOOPBACK}:{port}", least, join_timeout_ms=join_timeout_ms, heartbeat_timeout_ms=heartbeat_timeout_ms
    )
    tell(ready=server.address())
    threading.Event().wait()


def stay_on_loopback() -> None:
    """torchft listens on every address and gives out the host's name; nothing else of it is changed."""
    os.environ["GLOO_SOCKET_IFNAME"] = "lo"
    socket.gethostname = lambda: LOOPBACK
    from torchft import manager
    from torchft.checkpointing import http_transport

    class Checkpoints(ThreadingHTTPServer):
        def __init__(self, address: Any, handler: Any) -> None:
            super().__init__((LOOPBACK, address[1]), handler)

    server = manager.ManagerServer
    manager.ManagerServer = lambda **named: server(**{**named, "bind": f"{LOOPBACK}:0"})
    http_transport._IPv6HTTPServer = Checkpoints


def worker() -> None:
    stay_on_loopback()
    from torch.distributed import TCPStore
    from torchft import Manager, ProcessGroupGloo
    from torchft.local_sgd import DiLoCo

    given = work()
    training = Training(given)
    net, inner = training.net, training.inner
    outer = torch.optim.SGD(net.parameters(), lr=OUTER_RATE, momentum=OUTER_MOMENTUM, nesterov=True)
    healed: list[bool] = []
    """One for each time that a peer's state replaced ours, since the last round."""

    def load(state: dict[str, Any]) -> None:
        healed.append(True)
        net.load_state_dict(state["net"])
        inner.load_state_dict(state["inner"])

    await_start(given.start)
    listener = socket.create_server((LOOPBACK, 0))
    address = listener.getsockname()
    store = TCPStore(*address, is_master=True, wait_for_workers=False, master_listen_fd=listener.detach())
    manager = Manager(
        pg=ProcessGroupGloo(),
        load_state_dict=load,
        state_dict=lambda: {"net": net.state_dict(), "inner": inner.state_dict()},
        min_replica_size=max(1, given.places - 1),
        use_async_quorum=False,
        init_sync=False,  # all begin with the same weights
        quorum_retries=given.options["quorum_retries"],
        connect_timeout=timedelta(seconds=given.options["connect_timeout_s"]),
        rank=0,
        world_size=1,
        store_addr=store.host,
        store_port=store.port,
        lighthouse_addr=f"http://{given.servers}",
        replica_id=f"worker{given.place}",
    )
    allreduce = manager.allreduce

    def reduce(*arguments: Any, **named: Any) -> Any:
        training.break_if_told()
        return allreduce(*arguments, **named)

    manager.allreduce = reduce
    before = 0

    def about() -> dict[str, Any]:
        nonlocal before
        committed, before = manager.current_step() > before, manager.current_step()
        kept = committed and not healed
        healed.clear()
        weights = zlib.crc32(b"".join(one.detach().numpy().tobytes() for one in net.parameters()))
        return {"counted": kept, "committed": committed, "weights": weights}

    begin(given)
    with DiLoCo(manager, [net], inner, outer, sync_every=given.local_steps):
        training.run(manager.current_step, about)
    threading.Event().wait()  # peers may still read from here


if __name__ == "__main__":
    if sys.argv[1] == "--lighthouse":
        lighthouse(sys.argv[2], *map(int, sys.argv[3:]))
    else:
        worker()
