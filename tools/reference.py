"""Lists the entries of the API reference, and generates its blocks in docs/reference/ from the docstrings.

`python -m tools.tables write` rewrites the blocks. They are plain Markdown, so they can be read without the site.
"""

from __future__ import annotations

import ast
import re
from collections.abc import Callable, Sequence
from functools import partial
from typing import NamedTuple

from tools import docstrings


class Entry(NamedTuple):
    path: str
    constructed: bool = True
    """Whether users call the class themselves, so that the reference shows its constructor."""
    only: Sequence[str] | None = None
    """The members to show. By default, these are all public ones."""
    exported: bool = True
    """Whether users may import it. Otherwise, the reference omits its module."""

    @property
    def title(self) -> str:
        return self.path if self.exported else self.path.rpartition(".")[2]


def returned(path: str, only: Sequence[str] | None = None) -> Entry:
    """Return the entry of a type that users only receive from calls."""
    return Entry(path, constructed=False, only=only, exported=False)


CROSS_REFERENCE = re.compile(r"\[`([\w.]+)`\]\[([\w.]*)\]")
"""In a docstring, [`paramserver.Spec`][] and [`Spec`][paramserver.Spec] link to that entry."""
ERRORS = docstrings.parsed("paramserver.errors")
ENTRIES = {
    "api-client": [
        Entry("paramserver.connect"),
        Entry("paramserver.rank"),
        Entry("paramserver.ranks"),
        Entry("paramserver.Client", constructed=False),
        Entry("paramserver.Model", constructed=False),
        Entry("paramserver.Lock", constructed=False),
        Entry("paramserver.Tensors", constructed=False),
        Entry("paramserver.Future", constructed=False),
        Entry("paramserver.Pushed"),
        Entry("paramserver.StepTimes", constructed=False),
        Entry("paramserver.Handover", constructed=False),
        Entry("paramserver.Tables", constructed=False),
        Entry("paramserver.Table", constructed=False),
        Entry("paramserver.TableRows", constructed=False),
        Entry("paramserver.Contributed"),
        Entry("paramserver.LINEARIZABLE"),
        Entry("paramserver.ALLOW_STALE"),
        Entry("paramserver.bounded"),
        Entry("paramserver.Tls"),
        Entry("paramserver.Link"),
        Entry("paramserver.LossScale"),
        Entry("paramserver.read_columns"),
        Entry("paramserver.Batch", constructed=False),
        Entry("paramserver.FileSource"),
        Entry("paramserver.KafkaSource"),
        Entry("paramserver.Source"),
        Entry("paramserver.hash_keys"),
    ],
    "api-spec": [
        Entry("paramserver.Spec"),
        Entry("paramserver.TensorSpec"),
        Entry("paramserver.Change"),
        Entry("paramserver.table"),
        Entry("paramserver.bsp"),
        Entry("paramserver.asp"),
        Entry("paramserver.ssp"),
        Entry("paramserver.rounds"),
        Entry("paramserver.replay"),
        Entry("paramserver.sgd"),
        Entry("paramserver.momentum"),
        Entry("paramserver.adam"),
        Entry("paramserver.adamw"),
        Entry("paramserver.adagrad"),
        Entry("paramserver.rmsprop"),
        Entry("paramserver.rowwise_adagrad"),
        Entry("paramserver.ftrl"),
        Entry("paramserver.Reduction", constructed=False),
        Entry("paramserver.NonFinite", constructed=False),
        Entry("paramserver.Codec", constructed=False),
        Entry("paramserver.GradientCodec", constructed=False),
    ],
    "api-publishing": [
        Entry("paramserver.Publisher"),
        Entry("paramserver.Published"),
        Entry("paramserver.Subscriber"),
        Entry("paramserver.TableReaders"),
        Entry("paramserver.TableReader"),
        Entry("paramserver.TableCopy"),
        Entry("paramserver.Weights"),
        Entry("paramserver.load_weights"),
        Entry("paramserver.vllm.update"),
    ],
    "api-torch": [
        Entry("paramserver.torch.Run"),
        Entry("paramserver.torch.Versions"),
        returned("paramserver.worker.publish.runs.history.Version"),
        Entry("paramserver.torch.DistributedOptimizer"),
        Entry("paramserver.torch.DiLoCo"),
        Entry("paramserver.torch.Embedding", only=["forward", "from_pretrained"]),
        Entry("paramserver.torch.EmbeddingBag", only=["forward", "from_pretrained"]),
        Entry("paramserver.torch.EmbeddingBagCollection"),
        returned("paramserver.worker.adapters.pytorch.embedding.collections.CollectionTable"),
        Entry("paramserver.torch.EmbeddingCollection"),
        Entry("paramserver.torch.convert_collections"),
        Entry("paramserver.torch.attach_tables"),
        Entry("paramserver.torch.to_plain"),
        Entry("paramserver.torch.without_rows"),
        Entry("paramserver.torch.prefetch_rows"),
    ],
    "api-trainers": [
        Entry("paramserver.transformers.train"),
        Entry("paramserver.transformers.Trainer", only=()),
        Entry("paramserver.transformers.TrainingArguments", only=()),
        Entry("paramserver.transformers.fault_tolerant"),
        Entry("paramserver.lightning.RunCallback", only=()),
        Entry("paramserver.lightning.ParamServerStrategy", only=()),
        Entry("paramserver.keras.DiLoCo"),
        Entry("paramserver.keras.set_weights"),
        Entry("paramserver.flower.Durable"),
    ],
    "api-jax": [
        Entry("paramserver.jax.optimizer"),
        Entry("paramserver.jax.Optimizer", constructed=False),
        Entry("paramserver.jax.State"),
        Entry("paramserver.jax.named"),
        Entry("paramserver.jax.rebuilt"),
    ],
    "api-aio": [
        Entry("paramserver.aio.connect"),
        Entry("paramserver.aio.Client", constructed=False),
        Entry("paramserver.aio.Model", constructed=False),
        Entry("paramserver.aio.Handover", constructed=False),
        Entry("paramserver.aio.Tables", constructed=False),
        Entry("paramserver.aio.Table", constructed=False),
        Entry("paramserver.aio.AsyncLock", constructed=False),
        Entry("paramserver.aio.Publisher"),
        Entry("paramserver.aio.Subscriber"),
        Entry("paramserver.aio.Connecting", constructed=False),
    ],
    "api-models": [
        returned(
            "paramserver.worker.cluster.catalogue.Description",
            ["model", "generation", "spec", "open", "ranks", "rates", "published"],
        ),
        returned("paramserver.worker.cluster.catalogue.RankHolder"),
        returned("paramserver.worker.cluster.catalogue.PublishedVersion", ["epoch", "version", "digest", "size"]),
        returned("paramserver.worker.cluster.catalogue.ModelSummary"),
        returned(
            "paramserver.model.spec.ModelSpec",
            [
                "name",
                "tensors",
                "optimizer",
                "ranks",
                "reduction",
                "non_finite",
                "block_bytes",
                "log_codec",
                "min_workers",
                "grace_ms",
                "param_groups",
                "staleness",
                "tables",
                "parameters",
            ],
        ),
        returned(
            "paramserver.numerics.tables.spec.TableSpec",
            [
                "name",
                "dim",
                "optimizer",
                "max_rows",
                "admit_after",
                "expire_after_steps",
                "init_scale",
                "seed",
                "buckets",
                "when_full",
            ],
        ),
    ],
    "api-results": [
        returned("paramserver.worker.checkpoint.save.Saved", ()),
        returned("paramserver.worker.checkpoint.load.Loaded", ()),
        returned("paramserver.worker.api.model.gather.Gathered", ()),
        returned("paramserver.worker.api.model.totals.Totals", ()),
        returned("paramserver.worker.push.gradients.Counts"),
        returned("paramserver.worker.cluster.catalogue.Round"),
        returned("paramserver.worker.cluster.catalogue.RoundMember"),
        returned("paramserver.worker.cluster.routing.Route"),
        returned("paramserver.common.errors.Problem"),
    ],
    "api-modes": [
        returned("paramserver.worker.types.spec.Bsp"),
        returned("paramserver.worker.types.spec.Asynchronous"),
        returned("paramserver.worker.types.spec.Rounds"),
        returned("paramserver.worker.types.consistency.Consistency", ["linearizable", "bounded_ms"]),
    ],
    "api-optimizers": [
        returned("paramserver.numerics.optimizers.interface.OptimizerSpec", ["learning_rate", "weight_decay"]),
        returned("paramserver.numerics.optimizers.sgd.Sgd", ()),
        returned("paramserver.numerics.optimizers.momentum.Momentum", ()),
        returned("paramserver.numerics.optimizers.adam.Adam", ()),
        returned("paramserver.numerics.optimizers.adamw.AdamW", ()),
        returned("paramserver.numerics.optimizers.adagrad.Adagrad", ()),
        returned("paramserver.numerics.optimizers.rmsprop.RMSprop", ()),
        returned("paramserver.numerics.tables.optimizers.RowwiseAdagrad", ()),
        returned("paramserver.numerics.tables.optimizers.Ftrl", ()),
    ],
    "api-errors": [
        Entry(f"paramserver.errors.{node.name}", constructed=False, only=())
        for node in ERRORS.body
        if isinstance(node, ast.ClassDef)
    ],
}


def anchor(heading: str) -> str:
    return heading.replace(".", "").lower()


def link(found: re.Match[str]) -> str:
    """Turn a cross-reference into a link to an exported name or its method. An attribute has the link of its class."""
    path = found[2] or found[1]
    pages = {entry.path: name.removeprefix("api-") for name, entries in ENTRIES.items() for entry in entries}
    if path in pages:
        return f"[`{found[1]}`]({pages[path]}.md#{anchor(path)})"
    owner, _, member = path.rpartition(".")
    is_method = docstrings.is_method(docstrings.members(definition(owner))[member])
    heading = f"{owner.rpartition('.')[2]}.{member}" if is_method else owner
    return f"[`{found[1]}`]({pages[owner]}.md#{anchor(heading)})"


def definition(path: str) -> docstrings.Definition:
    if (found := docstrings.find(*path.rsplit(".", 1))) is None:
        raise LookupError(f"{path} does not exist; update tools/reference.py")
    return found


def block(entries: Sequence[Entry], *, level: int = 2, introduction: str = "") -> str:
    """Return the entries as Markdown. A long block begins with a link to each entry."""
    links = (f"[`{one.path.rpartition('.')[2]}`](#{anchor(one.title)})" for one in entries)
    paragraphs = [introduction or (", ".join(links) if len(entries) > 5 else "")]
    for entry in entries:
        paragraphs += docstrings.paragraphs(entry.title, definition(entry.path), level, entry.constructed, entry.only)
    return CROSS_REFERENCE.sub(link, "\n\n".join(filter(None, paragraphs)))


BLOCKS: dict[str, Callable[[], str]] = {
    name: partial(block, entries, level=2 if entries[0].exported else 3) for name, entries in ENTRIES.items()
} | {"api-errors": partial(block, ENTRIES["api-errors"], introduction=ast.get_docstring(ERRORS) or "")}
