"""The client library that training code uses through `paramserver.connect`.

`connect()` returns a `Client`. `Client.model()` returns a `Model`, which has `pull`, `push`, `push_pull` and `wait`.
The exceptions are in `errors`. Each name is imported on first use, so importing this package is fast.

The packages are, in reading order:

- `api/` has the public objects, and `types/` has their arguments and results.
- `push/` sends gradients, `pull/` reads weights, and `tables/` does both for embedding tables.
- `device/` converts and copies arrays, including those of CuPy on a GPU.
- `cluster/` finds the leaders and holds leases, and `transport/` manages the connections.
- `concurrency/` runs the client's event loop on a background thread.
- `checkpoint/` saves and loads models, and `publish/` publishes weights and follows them.
- `bundled/` has the networks and data of `paramserver worker`.
- `adapters/` integrates PyTorch, JAX and other frameworks. You can read the other packages without it.

`group.py` coordinates processes that act as one worker, and `plain_data.py` serializes values without pickle.
`probe.py` records a script's steps for `paramserver rehearse` and `chaos run`.

`GroupStep._frame` in `push/group_step.py` encodes a gradient to bytes. `LaneThreads.send` in
`paramserver/net/lane_threads.py` writes those bytes to the socket. `push/__init__.py` lists the calls in between.
"""

import os
from importlib import import_module
from typing import TYPE_CHECKING, Any

if TYPE_CHECKING:
    from paramserver.worker import errors
    from paramserver.worker.api.client.client import Client, connect
    from paramserver.worker.api.client.locks import Lock
    from paramserver.worker.api.link import Link
    from paramserver.worker.api.model.handover import Handover
    from paramserver.worker.api.model.model import Model
    from paramserver.worker.api.model.tables import Table, TableRows, Tables
    from paramserver.worker.api.replaying import replay
    from paramserver.worker.concurrency.futures import Future
    from paramserver.worker.device.scaling import LossScale
    from paramserver.worker.publish.export import load_weights
    from paramserver.worker.publish.publisher import Published, Publisher
    from paramserver.worker.publish.subscriber import Subscriber, Weights
    from paramserver.worker.publish.table_readers import TableCopy, TableReader, TableReaders
    from paramserver.worker.types.consistency import ALLOW_STALE, LINEARIZABLE, bounded
    from paramserver.worker.types.spec import Spec, asp, bsp, rounds, ssp
    from paramserver.worker.types.tensors import Contributed, Pushed, Tensors

# gRPC reads this variable when it is first imported. With fork support enabled, gRPC's fork handlers run in every child
# of a training process, such as the workers of a torch DataLoader, and make those children hang or crash. With either
# setting, a forked child cannot use its parent's client, whose calls raise errors.Forked.
os.environ.setdefault("GRPC_ENABLE_FORK_SUPPORT", "0")

_HOMES = {
    "connect": "paramserver.worker.api.client.client",
    "Client": "paramserver.worker.api.client.client",
    "ALLOW_STALE": "paramserver.worker.types.consistency",
    "LINEARIZABLE": "paramserver.worker.types.consistency",
    "bounded": "paramserver.worker.types.consistency",
    "Future": "paramserver.worker.concurrency.futures",
    "Handover": "paramserver.worker.api.model.handover",
    "Link": "paramserver.worker.api.link",
    "Lock": "paramserver.worker.api.client.locks",
    "LossScale": "paramserver.worker.device.scaling",
    "Model": "paramserver.worker.api.model.model",
    "Published": "paramserver.worker.publish.publisher",
    "Publisher": "paramserver.worker.publish.publisher",
    "Pushed": "paramserver.worker.types.tensors",
    "Spec": "paramserver.worker.types.spec",
    "Subscriber": "paramserver.worker.publish.subscriber",
    "Table": "paramserver.worker.api.model.tables",
    "TableCopy": "paramserver.worker.publish.table_readers",
    "TableReader": "paramserver.worker.publish.table_readers",
    "TableReaders": "paramserver.worker.publish.table_readers",
    "TableRows": "paramserver.worker.api.model.tables",
    "Tables": "paramserver.worker.api.model.tables",
    "Tensors": "paramserver.worker.types.tensors",
    "Weights": "paramserver.worker.publish.subscriber",
    "asp": "paramserver.worker.types.spec",
    "bsp": "paramserver.worker.types.spec",
    "load_weights": "paramserver.worker.publish.export",
    "replay": "paramserver.worker.api.replaying",
    "rounds": "paramserver.worker.types.spec",
    "ssp": "paramserver.worker.types.spec",
    "Contributed": "paramserver.worker.types.tensors",
}

__all__ = [
    "ALLOW_STALE",
    "LINEARIZABLE",
    "Client",
    "Contributed",
    "Future",
    "Handover",
    "Link",
    "Lock",
    "LossScale",
    "Model",
    "Published",
    "Publisher",
    "Pushed",
    "Spec",
    "Subscriber",
    "Table",
    "TableCopy",
    "TableReader",
    "TableReaders",
    "TableRows",
    "Tables",
    "Tensors",
    "Weights",
    "asp",
    "bounded",
    "bsp",
    "connect",
    "errors",
    "load_weights",
    "replay",
    "rounds",
    "ssp",
]


def __getattr__(name: str) -> Any:
    if name == "errors":
        return import_module("paramserver.worker.errors")
    home = _HOMES.get(name)
    if home is None:
        raise AttributeError(f"module {__name__!r} has no attribute {name!r}")
    return getattr(import_module(home), name)


def __dir__() -> list[str]:
    return sorted({*globals(), *__all__})
