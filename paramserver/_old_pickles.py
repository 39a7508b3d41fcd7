"""Lets `pickle` and `torch.load` read objects that earlier releases wrote.

A pickle names each class by the module that defined it. For example, the `training_args.bin` of a Transformers
checkpoint names `paramserver.worker.transformers`, although users import the class from `paramserver.transformers`.
`Finder` makes those former modules importable. Python consults it last, so it never hides a real module.
"""

from importlib import import_module
from importlib.machinery import ModuleSpec
from types import ModuleType

_OPTIMIZERS = ("adagrad", "adam", "adamw", "momentum", "rmsprop", "sgd")

MOVED: dict[str, tuple[str, ...]] = {
    "wire.layout": ("model.layout",),
    "wire.optimizers": (),
    **{f"wire.optimizers.{name}": (f"numerics.optimizers.{name}",) for name in _OPTIMIZERS},
    "wire.spec": ("model.spec", "numerics.types"),
    "wire.tables": (),
    "wire.tables.optimizers": ("numerics.tables.optimizers",),
    "wire.tables.spec": ("numerics.tables.spec",),
    "wire.tls": ("net.tls",),
    "worker.adapters.pytorch.embedding_collections": ("worker.adapters.pytorch.embedding.collections",),
    "worker.adapters.pytorch.embeddings": ("worker.adapters.pytorch.embedding.modules",),
    "worker.api.model_gather": ("worker.api.model.gather",),
    "worker.api.model_tables": ("worker.api.model.tables",),
    "worker.consistency": ("worker.types.consistency",),
    "worker.jax": ("jax",),
    "worker.local_steps": (),
    "worker.local_steps.replica": ("worker.adapters.local_steps.replica",),
    "worker.local_steps.settings": ("worker.adapters.local_steps.settings",),
    "worker.pytorch": (),
    "worker.pytorch.embeddings": ("worker.adapters.pytorch.embedding.modules",),
    "worker.spec": ("worker.types.spec",),
    "worker.table_spec": ("worker.types.table_spec",),
    "worker.tensors": ("worker.types.tensors",),
    "worker.transformers": ("transformers",),
}
"""Maps each former module to the modules that now define its classes.

Only modules with classes that users pickle are listed.
"""


class Finder:
    """An import hook that provides the modules in `MOVED`."""

    def find_spec(self, name: str, path: object = None, target: object = None) -> ModuleSpec | None:
        if name.startswith("paramserver.") and name.removeprefix("paramserver.") in MOVED:
            return ModuleSpec(name, self, is_package=True)  # type: ignore[arg-type]
        return None

    def create_module(self, spec: ModuleSpec) -> None:
        """Let Python create an empty module."""

    def exec_module(self, module: ModuleType) -> None:
        for home in MOVED[module.__name__.removeprefix("paramserver.")]:
            names = vars(import_module(f"paramserver.{home}"))
            vars(module).update({name: value for name, value in names.items() if not name.startswith("__")})
