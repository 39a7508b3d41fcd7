"""For JAX: pytrees in place of names, and an optimizer like optax's whose steps the servers compute.

    opt = paramserver.jax.optimizer(client, "mine", paramserver.adam(1e-3), ranks=2, rank=0)
    state = opt.init(params)
    params = opt.pull()  # the model's: the initial values of rank 0, or those of the step where training stands
    while state.step < 1000:
        grads = gradient(params, batch(state.step))  # jitted, as ever
        params, state = opt.step(grads, state)

Owns the names of leaves, and the conversion of arrays between JAX and NumPy. A leaf's name is its path, joined by dots:
{"dense": {"kernel": w}} is "dense.kernel", [w] is "0", and a field of a NamedTuple or dataclass has its own name. A
slash in a key (Haiku) becomes a dot. A tree that is a single array is "value". Invariants: `step` and `pull` return the
servers' bits, on the devices that the parameters of `init` were on; calls inside `jit` raise an error that says so; JAX
is imported when it is first needed. Must not know: steps in flight, blocks, servers.
"""

from __future__ import annotations

import inspect
from collections.abc import Iterable, Mapping
from typing import Any, NamedTuple

import numpy as np
import numpy.typing as npt

from paramserver.wire.listing import listed
from paramserver.wire.optimizers import OptimizerSpec
from paramserver.worker.client import Client
from paramserver.worker.environment import rank_from_environment
from paramserver.worker.errors import FailedPrecondition, InvalidArgument
from paramserver.worker.model import Model
from paramserver.worker.param_groups import Hyperparameters
from paramserver.worker.spec import Asynchronous, Bsp

__all__ = ["Optimizer", "State", "named", "optimizer", "rebuilt"]

ALONE = "value"
"""The name of a tree that is a single array."""
MASTER_HINT = (
    "the servers keep float32: convert the parameters once (x.astype(jnp.float32)), and compute in what you like"
)


class State(NamedTuple):
    """The optimizer state that your loop holds: a pytree of one number. The moments stay on the servers."""

    step: int
    """The next step to compute. `step` and `update` reject the state of any other step."""


def optimizer(
    client: Client,
    name: str,
    optimizer: OptimizerSpec,
    *,
    ranks: int | None = None,
    rank: int | None = None,
    **options: Any,
) -> Optimizer:
    """Create an optimizer that runs on the servers. It contacts no server until `init`.

    Args:
        client: The result of `paramserver.connect`.
        name: The model's name.
        optimizer: A server-side optimizer, such as `paramserver.adam(1e-3)`.
        ranks: The number of ranks. The default comes from `paramserver launch` or torchrun, or is 1.
        rank: The rank of this process. The default comes from the launcher, or is 0.
        **options: Arguments of `Client.model`: `mode`, `reduction`, `non_finite`, `block_bytes`, `log_codec`, `codec`,
            `weights_codec`, `clip_norm`, `reject_norm`, `max_grad_norm`, `timeout` (in seconds), and `param_groups` and
            `frozen` with the names of leaves.

    Raises:
        InvalidArgument: An option is unknown, the mode is not `bsp()`, `asp()` or `ssp()`, or the rank is not a number.
            `init` raises all other errors.
    """
    unknown = sorted(set(options) - OPTIONS)
    if unknown:
        raise InvalidArgument(
            f"options {listed(map(repr, unknown), ', ')}", f"expected some of {', '.join(sorted(OPTIONS))}"
        )
    if not isinstance(mode := options.get("mode") or Bsp(), Asynchronous) and mode != Bsp():
        raise InvalidArgument(f"mode {mode}", "expected paramserver.bsp(), asp() or ssp()")
    rank, ranks = rank_from_environment(rank, ranks)
    return Optimizer(client, name, {"optimizer": optimizer, "ranks": ranks, "rank": rank, **options})


OPTIONS = frozenset(inspect.signature(Client.model).parameters) - {
    *("self", "name", "tensors", "optimizer", "ranks", "rank", "initial", "buffers")
}


class Optimizer:
    """An optax-style optimizer, as returned by `optimizer`. Call it outside `jit`, from one thread at a time.

    `init` and `update` let it be the last element of an `optax.chain`. Prefer `step`, which returns the servers' exact
    weights.

    Examples:
        ```python
        opt = paramserver.jax.optimizer(client, "mine", paramserver.adam(1e-3))
        state = opt.init(params)
        params = opt.pull()
        for step in opt.model.steps(1000):
            params, state = opt.step(gradient(params, batch(step)), state)
        ```
    """

    def __init__(self, client: Client, name: str, asked: dict[str, Any]) -> None:
        self._client = client
        self._name = name
        self._asked = asked
        self._frozen = frozenset(asked.get("frozen", ()))
        self._model: Model | None = None
        self._form: _Form

    @property
    def model(self) -> Model:
        """The underlying `paramserver.Model`. Reading it before `init` raises `FailedPrecondition`."""
        if self._model is None:
            raise FailedPrecondition(f"model {self._name!r} is not open yet", "init(params) first")
        return self._model

    def init(self, params: Any) -> State:
        """Open or create the model, and claim the rank. A second call with the same names and shapes changes nothing.

        Args:
            params: A pytree of float32 arrays. Those of rank 0 initialize a new model, and other ranks wait for them.
                Later weights are placed on the devices of these arrays.

        Returns:
            The state at the model's current step. Call `pull` for the weights.

        Raises:
            InvalidArgument: A leaf is not a float32 array, or the call is inside `jit`.
            ParameterServerError: Any error of `Client.model`.
        """
        form = _Form.of(params, "init")
        if self._model is not None:
            if form.shapes != self._form.shapes:
                raise FailedPrecondition(
                    f"model {self._name!r} was opened with other parameters: {_difference(self._form, form)}",
                    "make another optimizer for these, of another name",
                )
            return State(self._model.step)
        values = form.host(params, master=True)
        initial = values if self._asked["rank"] == 0 else None
        self._model = self._client.model(self._name, form.shapes, initial=initial, **self._asked)
        self._form = form
        return State(self._model.step)

    def pull(self, *, timeout: float | None = None) -> Any:
        """Read the weights for the next step.

        Args:
            timeout: Seconds. The default is the client's timeout.

        Returns:
            A pytree with the structure and shapes given to `init`.

        Raises:
            FailedPrecondition: `init` was not called.
            DeadlineExceeded: The call timed out.
        """
        return self._form_of_model().tree(self.model.pull(timeout=timeout))

    def step(
        self,
        grads: Any | None,
        state: State,
        *,
        timeout: float | None = None,
        hyperparameters: Hyperparameters | None = None,
    ) -> tuple[Any, State]:
        """Push this rank's gradient, and wait until the step of all ranks is applied.

        Args:
            grads: A pytree with the names and shapes given to `init`, of any float type. It is copied and converted to
                float32 on the host. If None, the sum from `accumulate` is pushed.
            state: The last state that `init`, `step` or `update` returned.
            timeout: Seconds. The default is the client's timeout. After a timeout, `wait` continues the step.
            hyperparameters: Values for this step only, such as `{"learning_rate": schedule(state.step)}`.

        Returns:
            `(params, state)` after the step. The parameters are bit-identical to the servers' weights.

        Raises:
            InvalidArgument: A leaf is invalid, or the call is inside `jit`.
            FailedPrecondition: `init` was not called, or the state belongs to another step.
            ParameterServerError: Any error of `Model.push_pull` or its future.
        """
        weights = self._push_pull(grads, state, timeout, "step", hyperparameters)
        return self._form.tree(weights), State(self.model.step)

    def update(
        self, grads: Any, state: State, params: Any = None, *, hyperparameters: Hyperparameters | None = None
    ) -> tuple[Any, State]:
        """Run a step within the client's timeout, and return updates for `optax.apply_updates`.

        The updates are the servers' weights minus `params`, so adding them rounds. The error does not accumulate, but
        only `step` gives bit-identical results after a worker restarts.

        Args:
            grads: As in `step`.
            state: As in `step`.
            params: The weights at which the gradients were computed. They are required.
            hyperparameters: As in `step`.

        Returns:
            `(updates, state)`.

        Raises:
            InvalidArgument: `params` is missing or has other names or shapes.
            ParameterServerError: Any error of `step`.
        """
        if params is None:
            raise InvalidArgument("update() without params", "expected the weights that the updates are to be added to")
        form = _Form.of(params, "update")
        expected = self._form_of_model()
        if form.shapes != expected.shapes:
            raise InvalidArgument(f"params: {_difference(expected, form)}", "expected those of init()")
        form.check_there(form.leaves_of(params))  # before anything is sent, because the updates are computed from them
        weights = self._push_pull(grads, state, None, "update", hyperparameters)
        pairs = zip(form.leaves(weights), form.leaves_of(params), strict=True)
        return form.treedef.unflatten([after - before for after, before in pairs]), State(self.model.step)

    def accumulate(self, grads: Any, *, weight: float = 1.0) -> int:
        """Add `weight * grads` to a local sum, which `step(None, state)` pushes.

        Args:
            grads: A pytree with the names and shapes given to `init`.
            weight: Pass `1 / n` to average `n` micro-batches.

        Returns:
            The number of gradients in the sum.

        Raises:
            InvalidArgument: A leaf is invalid.
            FailedPrecondition: `init` was not called, or a step is in flight.
        """
        return self.model.accumulate(self._named(grads, "accumulate"), weight=weight)

    def wait(self, timeout: float | None = None) -> tuple[Any, State]:
        """Continue a step that timed out.

        Args:
            timeout: Seconds. The default is the client's timeout.

        Returns:
            `(params, state)`, with the same shapes as from `step`.

        Raises:
            FailedPrecondition: No step was pushed.
            ParameterServerError: Any error of `step`.
        """
        weights = self.model.wait(timeout)
        return self._form.tree(weights), State(self.model.step)

    # --- parts

    def _form_of_model(self) -> _Form:
        """Raises FailedPrecondition before `init`."""
        _ = self.model
        return self._form

    def _named(self, grads: Any, call: str) -> dict[str, npt.NDArray[Any]]:
        self._form_of_model()
        arrays = _Form.of(grads, call).host(grads)
        return {name: array for name, array in arrays.items() if name not in self._frozen}

    def _push_pull(
        self, grads: Any | None, state: State, timeout: float | None, call: str, hyperparameters: Hyperparameters | None
    ) -> Any:
        gradients = None if grads is None else self._named(grads, call)
        return self.model.push_pull(
            gradients, step=_step_of(state, call), timeout=timeout, hyperparameters=hyperparameters
        ).result()


def named(tree: Any) -> dict[str, npt.NDArray[Any]]:
    """Convert a pytree to NumPy arrays by name, for `Model.push_pull` or `initial=`.

    Args:
        tree: A pytree of arrays. Arrays in host memory are not copied, and bfloat16 becomes float32.

    Raises:
        InvalidArgument: A leaf is not an array, two leaves have the same name, or the call is inside `jit`.
    """
    return _Form.of(tree, "named").host(tree)


def rebuilt(weights: Mapping[str, Any], like: Any) -> Any:
    """Convert arrays by name to a pytree.

    Args:
        weights: The result of `Model.pull` or `Model.push_pull`.
        like: A pytree that provides the structure, shapes and devices.

    Raises:
        InvalidArgument: A leaf is missing or has another shape.
    """
    form = _Form.of(like, "rebuilt")
    problems = []
    for name, shape in form.shapes.items():
        if name not in weights:
            problems.append(f"leaf {name!r}: expected shape {shape}, received nothing")
        elif tuple(weights[name].shape) != shape:
            problems.append(f"leaf {name!r}: expected shape {shape}, received shape {tuple(weights[name].shape)}")
    if problems:
        raise InvalidArgument(listed(problems))
    return form.tree(weights)


def _step_of(state: Any, call: str) -> int:
    step = getattr(state, "step", None)
    if isinstance(step, _jax().core.Tracer):
        raise _traced(call, "the state")
    try:
        return int(step.__index__())  # type: ignore[union-attr]
    except (AttributeError, TypeError):
        raise InvalidArgument(
            f"state: {type(state).__name__}", "expected what init(), step() or update() gave"
        ) from None


class _Form:
    """Structure, names and shapes of a pytree, and the devices of its leaves."""

    def __init__(self, treedef: Any, shapes: dict[str, tuple[int, ...]], places: list[Any]) -> None:
        self.treedef = treedef
        self.shapes = shapes
        self._places = places
        """The sharding of each leaf; None: JAX chooses."""

    @classmethod
    def of(cls, tree: Any, call: str) -> _Form:
        """Raises InvalidArgument."""
        jax = _jax()
        leaves, treedef = jax.tree_util.tree_flatten_with_path(tree)
        if not leaves:
            raise InvalidArgument(f"{call}(): a pytree without leaves", "expected one of arrays")
        shapes: dict[str, tuple[int, ...]] = {}
        paths: dict[str, str] = {}
        places, problems = [], []
        for path, leaf in leaves:
            name, shown = _name(path), jax.tree_util.keystr(path) or "the tree itself"
            if isinstance(leaf, jax.core.Tracer):
                raise _traced(call, f"leaf {name!r}")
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
            if array.dtype.kind == "V" and _jax().numpy.issubdtype(array.dtype, np.floating):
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
        return list(_jax().tree_util.tree_leaves(tree))

    def leaves(self, weights: Mapping[str, Any]) -> list[Any]:
        """Arrays of JAX in the order of the leaves. They may share memory with `weights`, which must not change
        again."""
        return list(_jax().device_put([weights[name] for name in self.shapes], self._places))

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


def _difference(expected: _Form, found: _Form) -> str:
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


def _traced(call: str, what: str) -> InvalidArgument:
    return InvalidArgument(
        f"{call}() inside jit, grad or another transformation: {what}: expected an array, received a tracer",
        f"jit what computes the gradients, and call {call}() with its results",
    )


def _jax() -> Any:
    try:
        import jax
    except ImportError as error:
        raise ImportError(f"paramserver.jax needs JAX ({error}): pip install 'paramserver[jax]'") from None
    return jax
