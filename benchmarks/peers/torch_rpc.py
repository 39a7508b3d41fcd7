"""Starts a torch RPC server, which has no replicas and no disk. `torch_rpc_node.py` has its code and the client."""

from __future__ import annotations

import json
from collections.abc import Sequence

from benchmarks.peers.launcher import Launcher
from benchmarks.peers.processes import Processes

SERVE = "import sys; from benchmarks.peers.torch_rpc_node import serve; serve(*sys.argv[1:])"
"""With `-m`, the server would load that module twice, because the clients' calls name it."""


class TorchRpc(Launcher):
    """The server holds one instance of the class `serves` (MODULE:CLASS), which it creates with `arguments`."""

    library = "torch"

    def __init__(self, owner: Processes, clients: int, *, serves: str, arguments: Sequence[object] = ()) -> None:
        super().__init__(owner, clients)
        self.address = f"tcp://127.0.0.1:{owner.ports(1)[0]}?world_size={clients + 1}"
        owner.tree.environment |= {"TP_SOCKET_IFNAME": "lo", "GLOO_SOCKET_IFNAME": "lo"}
        command = [*self.python(), "-c", SERVE, self.address, serves, json.dumps(arguments)]
        self.servers = [owner.child("server", command)]
