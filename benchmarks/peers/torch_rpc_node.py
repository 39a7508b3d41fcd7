"""The server and the client of torch RPC, over TCP only. Clients call the methods of one object on the server."""

from __future__ import annotations

import json
import pkgutil
from typing import Any

from torch.distributed import rpc

SERVER = "server"
_served: Any = None


def _join(name: str, rank: int, address: str, **options: Any) -> None:
    init_method, _, world_size = address.partition("?world_size=")
    backend = rpc.TensorPipeRpcBackendOptions(
        init_method=init_method, _transports=["uv"], _channels=["basic"], **options
    )
    rpc.init_rpc(name, rank=rank, world_size=int(world_size), rpc_backend_options=backend)


def serve(address: str, serves: str, arguments: str) -> None:
    """Serve an instance of the class `serves` until all clients have shut down. `arguments` is a JSON list."""
    global _served
    _served = pkgutil.resolve_name(serves)(*json.loads(arguments))
    _join(SERVER, 0, address)
    rpc.shutdown()


def _call(method: str, *arguments: Any) -> Any:
    return getattr(_served, method)(*arguments)


@rpc.functions.async_execution
def _call_deferred(method: str, *arguments: Any) -> Any:
    return _call(method, *arguments)


class Client:
    """The connection of client process `number`, counted from 0. `options` are TensorPipe's, such as `rpc_timeout`."""

    def __init__(self, address: str, number: int, **options: Any) -> None:
        _join(f"client{number}", number + 1, address, **options)

    def call(self, method: str, *arguments: Any) -> Any:
        """Call a method of the served object, and return its result."""
        return rpc.rpc_sync(SERVER, _call, args=(method, *arguments))

    def call_deferred(self, method: str, *arguments: Any) -> Any:
        """Call a method that returns a future, and return the future's result."""
        return rpc.rpc_sync(SERVER, _call_deferred, args=(method, *arguments))

    def close(self) -> None:
        """Wait until all clients have closed."""
        rpc.shutdown()
