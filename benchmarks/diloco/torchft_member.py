"""A worker process for torchft's DiLoCo, or its lighthouse (`--lighthouse ARGUMENT...`). Both listen on loopback."""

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

from benchmarks.diloco.events import await_start, emit
from benchmarks.diloco.torch_model import OUTER_MOMENTUM, OUTER_RATE, Training, begin, work

LOOPBACK = "127.0.0.1"


def lighthouse(start: str, port: int, min_replicas: int, join_timeout_ms: int, heartbeat_timeout_ms: int) -> None:
    from torchft.coordination import LighthouseServer

    await_start(start)
    server = LighthouseServer(
        f"{LOOPBACK}:{port}", min_replicas, join_timeout_ms=join_timeout_ms, heartbeat_timeout_ms=heartbeat_timeout_ms
    )
    emit(ready=server.address())
    threading.Event().wait()


def stay_on_loopback() -> None:
    """Restrict torchft to loopback. By default, it listens on all addresses and advertises the host name."""
    os.environ["GLOO_SOCKET_IFNAME"] = "lo"
    socket.gethostname = lambda: LOOPBACK
    from torchft import manager
    from torchft.checkpointing import http_transport

    class Checkpoints(ThreadingHTTPServer):
        def __init__(self, address: Any, handler: Any) -> None:
            super().__init__((LOOPBACK, address[1]), handler)

    server = manager.ManagerServer
    manager.ManagerServer = lambda **kwargs: server(**{**kwargs, "bind": f"{LOOPBACK}:0"})
    http_transport._IPv6HTTPServer = Checkpoints


def worker() -> None:
    stay_on_loopback()
    from torch.distributed import TCPStore
    from torchft import Manager, ProcessGroupGloo
    from torchft.local_sgd import DiLoCo

    config = work()
    training = Training(config)
    net, inner = training.net, training.inner
    outer = torch.optim.SGD(net.parameters(), lr=OUTER_RATE, momentum=OUTER_MOMENTUM, nesterov=True)
    healed: list[bool] = []
    """Non-empty if this worker has loaded a peer's state since the last round."""

    def load(state: dict[str, Any]) -> None:
        healed.append(True)
        net.load_state_dict(state["net"])
        inner.load_state_dict(state["inner"])

    await_start(config.start)
    listener = socket.create_server((LOOPBACK, 0))
    address = listener.getsockname()
    store = TCPStore(*address, is_master=True, wait_for_workers=False, master_listen_fd=listener.detach())
    manager = Manager(
        pg=ProcessGroupGloo(),
        load_state_dict=load,
        state_dict=lambda: {"net": net.state_dict(), "inner": inner.state_dict()},
        min_replica_size=max(1, config.places - 1),
        use_async_quorum=False,
        init_sync=False,  # All workers start from the same weights.
        quorum_retries=config.options["quorum_retries"],
        connect_timeout=timedelta(seconds=config.options["connect_timeout_s"]),
        rank=0,
        world_size=1,
        store_addr=store.host,
        store_port=store.port,
        lighthouse_addr=f"http://{config.servers}",
        replica_id=f"worker{config.place}",
    )
    allreduce = manager.allreduce

    def reduce(*arguments: Any, **kwargs: Any) -> Any:
        training.signal_if_requested()
        return allreduce(*arguments, **kwargs)

    manager.allreduce = reduce
    before = 0

    def round_details() -> dict[str, Any]:
        nonlocal before
        committed, before = manager.current_step() > before, manager.current_step()
        kept = committed and not healed
        healed.clear()
        weights = zlib.crc32(b"".join(parameter.detach().numpy().tobytes() for parameter in net.parameters()))
        return {"counted": kept, "committed": committed, "weights": weights}

    begin(config)
    with DiLoCo(manager, [net], inner, outer, sync_every=config.local_steps):
        training.run(manager.current_step, round_details)
    threading.Event().wait()  # Keep running, because peers may still fetch this worker's state.


if __name__ == "__main__":
    if sys.argv[1] == "--lighthouse":
        lighthouse(sys.argv[2], *map(int, sys.argv[3:]))
    else:
        worker()
