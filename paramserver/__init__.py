"""Fault-tolerant data-parallel training on Raft-replicated parameter servers.

Start with `paramserver.connect()`, or with `paramserver.torch.DistributedOptimizer` in a PyTorch script.
"""

from importlib import import_module

# As type checkers know it. To import it from `typing` would take longer than all else here.
TYPE_CHECKING = False
if TYPE_CHECKING:
    from typing import Any

    from paramserver import aio, errors, jax
    from paramserver import torch as torch
    from paramserver import vllm as vllm
    from paramserver.wire.optimizers import adagrad, adam, adamw, momentum, rmsprop, sgd
    from paramserver.wire.spec import Codec, GradientCodec, NonFinite, Reduction, TensorSpec
    from paramserver.wire.tables.optimizers import ftrl, rowwise_adagrad
    from paramserver.wire.tls import Tls
    from paramserver.worker import (
        LINEARIZABLE,
        Client,
        Contributed,
        Future,
        Handover,
        Link,
        Lock,
        LossScale,
        Model,
        Published,
        Publisher,
        Pushed,
        Spec,
        Subscriber,
        Table,
        TableCopy,
        TableReader,
        TableReaders,
        TableRows,
        Tables,
        Tensors,
        Weights,
        asp,
        bounded,
        bsp,
        connect,
        load_weights,
        replay,
        rounds,
        ssp,
    )
    from paramserver.worker.data.columns import read_columns
    from paramserver.worker.table_spec import table

_HOMES = {
    # Empty: a module of that name.
    "Client": "paramserver.worker",
    "Contributed": "paramserver.worker",
    "Codec": "paramserver.wire.spec",
    "LINEARIZABLE": "paramserver.worker",
    "Future": "paramserver.worker",
    "GradientCodec": "paramserver.wire.spec",
    "Handover": "paramserver.worker",
    "Link": "paramserver.worker",
    "Lock": "paramserver.worker",
    "LossScale": "paramserver.worker",
    "Model": "paramserver.worker",
    "NonFinite": "paramserver.wire.spec",
    "Published": "paramserver.worker",
    "Publisher": "paramserver.worker",
    "Pushed": "paramserver.worker",
    "Reduction": "paramserver.wire.spec",
    "Spec": "paramserver.worker",
    "Subscriber": "paramserver.worker",
    "TensorSpec": "paramserver.wire.spec",
    "Table": "paramserver.worker",
    "TableCopy": "paramserver.worker",
    "TableReader": "paramserver.worker",
    "TableReaders": "paramserver.worker",
    "TableRows": "paramserver.worker",
    "Tables": "paramserver.worker",
    "Tensors": "paramserver.worker",
    "Tls": "paramserver.wire.tls",
    "Weights": "paramserver.worker",
    "adagrad": "paramserver.wire.optimizers",
    "adam": "paramserver.wire.optimizers",
    "adamw": "paramserver.wire.optimizers",
    "aio": "",
    "asp": "paramserver.worker",
    "bounded": "paramserver.worker",
    "bsp": "paramserver.worker",
    "connect": "paramserver.worker",
    "errors": "",
    "ftrl": "paramserver.wire.tables.optimizers",
    "flower": "",
    "jax": "",
    "lightning": "",
    "load_weights": "paramserver.worker",
    "momentum": "paramserver.wire.optimizers",
    "read_columns": "paramserver.worker.data.columns",
    "replay": "paramserver.worker",
    "rmsprop": "paramserver.wire.optimizers",
    "rounds": "paramserver.worker",
    "ssp": "paramserver.worker",
    "rowwise_adagrad": "paramserver.wire.tables.optimizers",
    "sgd": "paramserver.wire.optimizers",
    "table": "paramserver.worker.table_spec",
    "torch": "",
    "transformers": "",
    "vllm": "",
}

__all__ = [
    "LINEARIZABLE",
    "Client",
    "Codec",
    "Contributed",
    "Future",
    "GradientCodec",
    "Handover",
    "Link",
    "Lock",
    "LossScale",
    "Model",
    "NonFinite",
    "Published",
    "Publisher",
    "Pushed",
    "Reduction",
    "Spec",
    "Subscriber",
    "Table",
    "TableCopy",
    "TableReader",
    "TableReaders",
    "TableRows",
    "Tables",
    "TensorSpec",
    "Tensors",
    "Tls",
    "Weights",
    "adagrad",
    "adam",
    "adamw",
    "aio",
    "asp",
    "bounded",
    "bsp",
    "connect",
    "errors",
    "ftrl",
    "jax",
    "load_weights",
    "momentum",
    "read_columns",
    "replay",
    "rmsprop",
    "rounds",
    "rowwise_adagrad",
    "sgd",
    "ssp",
    "table",
]


def __getattr__(name: str) -> "Any":
    # Looked up on first use: servers import this package too, and have no need of the worker.
    home = _HOMES.get(name)
    if home is None:
        raise AttributeError(f"module {__name__!r} has no attribute {name!r}")
    if not home:
        return import_module(f"{__name__}.{name}")
    return getattr(import_module(home), name)


def __dir__() -> list[str]:
    return sorted({*globals(), *__all__})
