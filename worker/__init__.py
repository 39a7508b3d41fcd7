"""What training code runs, reached as `paramserver.connect`.

`connect()` gives a `Client`, `Client.model()` a `Model` with `pull`, `push`, `push_pull` and `wait`; `errors` is the
tree of what they raise. Names are looked up on first use, so importing this package costs nothing.
"""

import os
from importlib import import_module
from typing import TYPE_CHECKING, Any

if TYPE_CHECKING:
    from paramserver.worker import errors
    from paramserver.worker.client import Client, connect
    from paramserver.worker.consistency import LINEARIZABLE, bounded
    from paramserver.worker.device.scaling import LossScale
    from paramserver.worker.futures import Future
    from paramserver.worker.link import Link
    from paramserver.worker.locks import Lock
    from paramserver.worker.model import Model
    from paramserver.worker.model_steps import Handover
    from paramserver.worker.model_tables import Table, TableRows, Tables
    from paramserver.worker.publish.export import load_weights
    from paramserver.worker.publish.publisher import Published, Publisher
    from paramserver.worker.publish.subscriber import Subscriber, Weights
    from paramserver.worker.publish.table_readers import TableCopy, TableReader, TableReaders
    from paramserver.worker.replaying import replay
    from paramserver.worker.spec import Spec, asp, bsp, rounds, ssp
    from paramserver.worker.tensors import Contributed, Pushed, Tensors

# Read when grpc is imported, which something in this package does first. With it, gRPC's handlers run in every process
# that is forked from one that trains, such as the workers of a torch DataLoader, and these hang or crash. A client
# never survives a fork either way: its calls say so (errors.Forked).
os.environ.setdefault("GRPC_ENABLE_FORK_SUPPORT", "0")

_HOMES = {
    "connect": "paramserver.worker.client",
    "Client": "paramserver.worker.client",
    "LINEARIZABLE": "paramserver.worker.consistency",
    "bounded": "paramserver.worker.consistency",
    "Future": "paramserver.worker.futures",
    "Handover": "paramserver.worker.model_steps",
    "Link": "paramserver.worker.link",
    "Lock": "paramserver.worker.locks",
    "LossScale": "paramserver.worker.device.scaling",
    "Model": "paramserver.worker.model",
    "Published": "paramserver.worker.publish.publisher",
    "Publisher": "paramserver.worker.publish.publisher",
    "Pushed": "paramserver.worker.tensors",
    "Spec": "paramserver.worker.spec",
    "Subscriber": "paramserver.worker.publish.subscriber",
    "Table": "paramserver.worker.model_tables",
    "TableCopy": "paramserver.worker.publish.table_readers",
    "TableReader": "paramserver.worker.publish.table_readers",
    "TableReaders": "paramserver.worker.publish.table_readers",
    "TableRows": "paramserver.worker.model_tables",
    "Tables": "paramserver.worker.model_tables",
    "Tensors": "paramserver.worker.tensors",
    "Weights": "paramserver.worker.publish.subscriber",
    "asp": "paramserver.worker.spec",
    "bsp": "paramserver.worker.spec",
    "load_weights": "paramserver.worker.publish.export",
    "replay": "paramserver.worker.replaying",
    "rounds": "paramserver.worker.spec",
    "ssp": "paramserver.worker.spec",
    "Contributed": "paramserver.worker.tensors",
}

__all__ = [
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
