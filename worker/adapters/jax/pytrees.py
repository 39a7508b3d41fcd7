"""Names the leaves of a JAX pytree, and converts its arrays between JAX and NumPy.

A leaf's name is its path, joined by dots: {"dense": {"kernel": w}} is "dense.kernel", [w] is "0", and a field of a
NamedTuple or dataclass has its own name. A slash in a key (Haiku) becomes a dot. A tree that is a single array is
"value". JAX is imported when it is first needed.
"""

from __future__ import annotations

from collections.abc import Iterable, Mapping
from typing import Any

import numpy as np
import numpy.typing as npt

from paramserver.common.listing import listed
from paramserver.worker.errors import InvalidArgument

ALONE = "value"
"""The name of a tree that is a single array."""
MASTER_HINT = (
    "the servers keep float32: convert the parameters once (x.astype(jnp.float32)), and compute in what you like"
)


class TreeStructure:
    """Structure, names and shapes of a pytree, and the devices of its leaves."""

    def __init__(self, treedef: Any, shapes: dict[str, tuple[int, ...]], places: list[Any]) -> None:
        self.treedef = treedef
        self.shapes = shapes
        self._places = places
        """The sharding of each leaf; None: JAX chooses."""

    @classmethod
    def of(cls, tree: Any, call: str, like: TreeStructure | None = None) -> TreeStructure:
        """`like`: the model's form, whose names are used for Flax variables. Raises InvalidArgument."""
        jax = import_jax()
        leaves, treedef = jax.tree_util.tree_flatten_with_path(tree)
        if not leaves:
            raise InvalidArgument(f"{call}(): a pytree without leaves", "expected one of arrays")
        shapes: dict[str, tuple[int, ...]] = {}
        paths: dict[str, str] = {}
        places, problems = [], []
        for path, leaf in leaves:
            name, shown = _name(path), jax.tree_util.keystr(path) or "the tree itself"
            if like is not None and name not in like.shapes and f"{name}.value" in like.shapes:
                name += ".value"  # nnx.Optimizer passes variables to init(), and their bare arrays to update()
            if isinstance(leaf, jax.core.Tracer):
                raise traced(call, f"leaf {name!r}")
            if name in shapes:
                problems.append(f"leaves {paths[name]} and {shown}: expected names of their own, received {name!r}")
            shape = getattr(leaf, "shape", () if isinstance(leaf, int | float) else None)
            if shape is None or isinstance(leaf, jax.ShapeDtypeStruct):
                problems.append(f"leaf {name!r}: expected an array, received {type(leaf).__name__}")
                continue
            shapes[name], paths[name] = tuple(shape), shown
            places.append(leaf.sharding if isinstance(leaf, jax.Array) and getattr(leaf, "committed", True) else None)
        if problems:
            raise InvalidArgument(listed(problems))
        return cls(treedef, shapes, places)

    def host(self, tree: Any, *, master: bool = False) -> dict[str, npt.NDArray[Any]]:
        """NumPy arrays by name. `master`: they must be float32, as the weights that are returned. Raises
        InvalidArgument."""
        found, problems = {}, []
        leaves = self.leaves_of(tree)
        self.check_there(leaves)
        for leaf in leaves:
            if hasattr(leaf, "copy_to_host_async"):
                leaf.copy_to_host_async()  # starts all copies before the first one is waited for
        for name, leaf in zip(self.shapes, leaves, strict=True):
            try:
                array = np.asarray(leaf)
            except Exception as error:  # a key of random numbers, an array of other hosts
                problems.append(
                    f"leaf {name!r}: expected an array of floats, received one that cannot be read: {error}"
                )
                continue
            if array.dtype == object:
                problems.append(f"leaf {name!r}: expected an array of floats, received {type(leaf).__name__}")
                continue
            if master and array.dtype != np.float32:
                problems.append(f"leaf {name!r}: expected float32, received {array.dtype}")
            if array.dtype.kind == "V" and import_jax().numpy.issubdtype(array.dtype, np.floating):
                array = array.astype(np.float32)
            found[name] = array
        if problems:
            raise InvalidArgument(listed(problems), MASTER_HINT if master else "")
        return found

    def check_there(self, leaves: list[Any]) -> None:
        """Raises InvalidArgument for an array without values, because it was donated (donate_argnums of `jit`)."""
        gone = [
            f"leaf {name!r}: expected an array with values, received one that was deleted"
            for name, leaf in zip(self.shapes, leaves, strict=True)
            if hasattr(leaf, "is_deleted") and leaf.is_deleted()
        ]
        if gone:
            raise InvalidArgument(listed(gone), "was it donated to a jitted function? use what that returned")

    def leaves_of(self, tree: Any) -> list[Any]:
        return list(import_jax().tree_util.tree_leaves(tree))

    def leaves(self, weights: Mapping[str, Any]) -> list[Any]:
        """Arrays of JAX in the order of the leaves. They may share memory with `weights`, which must not change
        again."""
        return list(import_jax().device_put([weights[name] for name in self.shapes], self._places))

    def tree(self, weights: Mapping[str, Any]) -> Any:
        return self.treedef.unflatten(self.leaves(weights))


def _name(path: Iterable[Any]) -> str:
    parts = []
    for key in path:
        for field in ("key", "idx", "name"):  # DictKey and FlattenedIndexKey, SequenceKey, GetAttrKey
            if hasattr(key, field):
                parts.append(str(getattr(key, field)))
                break
        else:
            parts.append(str(key).strip("[]'\"."))
    return ".".join(parts).replace("/", ".") or ALONE


def difference(expected: TreeStructure, found: TreeStructure) -> str:
    """The differences in names and shapes, in one line."""
    texts = []
    for name in {**expected.shapes, **found.shapes}:
        there, here = expected.shapes.get(name), found.shapes.get(name)
        if there is None:
            texts.append(f"leaf {name!r}: expected none of this name, received shape {here}")
        elif here != there:
            texts.append(
                f"leaf {name!r}: expected shape {there}, received {'nothing' if here is None else f'shape {here}'}"
            )
    return listed(texts) or "the same leaves in another order"


def traced(call: str, what: str) -> InvalidArgument:
    return InvalidArgument(
        f"{call}() inside jit, grad or another transformation: {what}: expected an array, received a tracer",
        f"jit what computes the gradients, and call {call}() with its results",
    )


def import_jax() -> Any:
    try:
        import jax
    except ImportError as error:
        raise ImportError(f"paramserver.jax needs JAX ({error}): pip install 'paramserver[jax]'") from None
    return jax
