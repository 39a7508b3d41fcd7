"""Names the leaves of a JAX pytree, and converts its arrays between JAX and NumPy.

A leaf's name is its path, joined by dots. For example, `w` is named "dense.kernel" in `{"dense": {"kernel": w}}`, and
"0" in `[w]`. A field of a NamedTuple or dataclass contributes its field name. A slash in a key, as used by Haiku,
becomes a dot. A tree that is a single array is named "value".

JAX is imported on first use.
"""

from __future__ import annotations

from collections.abc import Iterable, Mapping
from typing import Any

import numpy as np
import numpy.typing as npt

from paramserver.common.listing import listed
from paramserver.errors import InvalidArgument

ALONE = "value"
"""The name of a tree that is a single array."""
MASTER_HINT = "the servers keep float32: convert the parameters once (x.astype(jnp.float32)), and compute in any dtype"


class TreeStructure:
    """The structure of a pytree, and the names, shapes and devices of its leaves."""

    def __init__(self, treedef: Any, shapes: dict[str, tuple[int, ...]], places: list[Any]) -> None:
        self.treedef = treedef
        self.shapes = shapes
        self._places = places
        """The sharding of each leaf, or None to let JAX choose the device."""

    @classmethod
    def of(cls, tree: Any, call: str, like: TreeStructure | None = None) -> TreeStructure:
        """Return the structure of `tree`. Raises InvalidArgument, whose message names the public method `call`.

        `like` is the structure of the model's parameters. Flax appends ".value" to the names of its variables. If
        `like` has such a name, the matching plain array in `tree` gets that name too.
        """
        jax = import_jax()
        leaves, treedef = jax.tree_util.tree_flatten_with_path(tree)
        if not leaves:
            raise InvalidArgument(f"{call}(): a pytree without leaves", "expected a pytree of arrays")
        shapes: dict[str, tuple[int, ...]] = {}
        paths: dict[str, str] = {}
        places, problems = [], []
        for path, leaf in leaves:
            name, shown = _name(path), jax.tree_util.keystr(path) or "the tree itself"
            if like is not None and name not in like.shapes and f"{name}.value" in like.shapes:
                name += ".value"  # nnx.Optimizer passes variables to init(), but their plain arrays to update().
            if isinstance(leaf, jax.core.Tracer):
                raise traced(call, f"leaf {name!r}")
            if name in shapes:
                problems.append(f"leaves {paths[name]} and {shown}: expected distinct names, received {name!r}")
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
        """Return the leaves as NumPy arrays by name. Raises InvalidArgument if a leaf cannot be converted.

        Set `master` for initial weights. They must be float32, because the servers return float32 weights.
        """
        found, problems = {}, []
        leaves = self.leaves_of(tree)
        self.check_there(leaves)
        for leaf in leaves:
            if hasattr(leaf, "copy_to_host_async"):
                leaf.copy_to_host_async()  # Start all copies before waiting for the first one.
        for name, leaf in zip(self.shapes, leaves, strict=True):
            try:
                array = np.asarray(leaf)
            except Exception as error:  # For example, the leaf is a PRNG key or is stored on other hosts.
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
        """Raise InvalidArgument if an array was deleted, which happens when it is donated to a jitted function."""
        gone = [
            f"leaf {name!r}: expected an array with values, received one that was deleted"
            for name, leaf in zip(self.shapes, leaves, strict=True)
            if hasattr(leaf, "is_deleted") and leaf.is_deleted()
        ]
        if gone:
            raise InvalidArgument(listed(gone), "if it was donated to a jitted function, use that function's result")

    def leaves_of(self, tree: Any) -> list[Any]:
        return list(import_jax().tree_util.tree_leaves(tree))

    def leaves(self, weights: Mapping[str, Any]) -> list[Any]:
        """Return the weights as JAX arrays, in the order of the leaves.

        The arrays may share memory with `weights`, so the caller must not modify `weights` afterwards.
        """
        return list(import_jax().device_put([weights[name] for name in self.shapes], self._places))

    def tree(self, weights: Mapping[str, Any]) -> Any:
        return self.treedef.unflatten(self.leaves(weights))


def _name(path: Iterable[Any]) -> str:
    parts = []
    for key in path:
        # DictKey and FlattenedIndexKey have `key`, SequenceKey has `idx`, and GetAttrKey has `name`.
        for field in ("key", "idx", "name"):
            if hasattr(key, field):
                parts.append(str(getattr(key, field)))
                break
        else:
            parts.append(str(key).strip("[]'\"."))
    return ".".join(parts).replace("/", ".") or ALONE


def difference(expected: TreeStructure, found: TreeStructure) -> str:
    """Return a one-line description of the differences in names and shapes."""
    texts = []
    for name in {**expected.shapes, **found.shapes}:
        there, here = expected.shapes.get(name), found.shapes.get(name)
        if there is None:
            texts.append(f"leaf {name!r}: expected no leaf with this name, received shape {here}")
        elif here != there:
            texts.append(
                f"leaf {name!r}: expected shape {there}, received {'nothing' if here is None else f'shape {here}'}"
            )
    return listed(texts) or "the same leaves in another order"


def traced(call: str, what: str) -> InvalidArgument:
    return InvalidArgument(
        f"{call}() inside jit, grad or another transformation: {what}: expected an array, received a tracer",
        f"jit only the function that computes the gradients, and call {call}() with its results",
    )


def import_jax() -> Any:
    try:
        import jax
    except ImportError as error:
        raise ImportError(f"paramserver.jax needs JAX ({error}): pip install 'paramserver[jax]'") from None
    return jax
