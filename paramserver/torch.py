"""The PyTorch integration. It needs `pip install 'paramserver[torch]'`.

`Run` stores the state of an unchanged DDP or FSDP2 job, and `Versions` uses what it has stored.
`DistributedOptimizer` replaces a `torch.optim` optimizer, and `DiLoCo` wraps one.
"""

from paramserver.worker.adapters.versions import require as _require

try:
    _require(__name__, "torch")
    from paramserver.worker.adapters.pytorch.diloco.api import DiLoCo as DiLoCo
    from paramserver.worker.adapters.pytorch.embedding.collections import (
        EmbeddingBagCollection as EmbeddingBagCollection,
    )
    from paramserver.worker.adapters.pytorch.embedding.collections import EmbeddingCollection as EmbeddingCollection
    from paramserver.worker.adapters.pytorch.embedding.conversion import convert_collections as convert_collections
    from paramserver.worker.adapters.pytorch.embedding.modules import Embedding as Embedding
    from paramserver.worker.adapters.pytorch.embedding.modules import EmbeddingBag as EmbeddingBag
    from paramserver.worker.adapters.pytorch.embedding.modules import attach_tables as attach_tables
    from paramserver.worker.adapters.pytorch.embedding.omitted_rows import without_rows as without_rows
    from paramserver.worker.adapters.pytorch.embedding.plain import to_plain as to_plain
    from paramserver.worker.adapters.pytorch.embedding.prefetching import prefetch_rows as prefetch_rows
    from paramserver.worker.adapters.pytorch.optimizer.api import DistributedOptimizer as DistributedOptimizer
    from paramserver.worker.adapters.pytorch.run.api import Run as Run
    from paramserver.worker.adapters.pytorch.run.store.versions import Versions as Versions
except ModuleNotFoundError as error:
    if error.name != "torch":
        raise
    raise ImportError("paramserver.torch needs PyTorch: pip install 'paramserver[torch]'") from None

__all__ = [
    "DiLoCo",
    "DistributedOptimizer",
    "Embedding",
    "EmbeddingBag",
    "EmbeddingBagCollection",
    "EmbeddingCollection",
    "Run",
    "Versions",
    "attach_tables",
    "convert_collections",
    "prefetch_rows",
    "to_plain",
    "without_rows",
]
