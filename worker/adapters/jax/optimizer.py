"""Provides an optax-style optimizer for JAX whose updates are computed by the parameter servers.

    opt = paramserver.jax.optimizer(client, "mine", paramserver.adam(1e-3), ranks=2, rank=0)
    state = opt.init(params)
    params = opt.pull()  # rank 0's initial values, or the current weights of a resumed run
    while state.step < 1000:
        grads = gradient(params, batch(state.step))  # can be jitted as usual
        params, state = opt.step(grads, state)

`step` and `pull` return exact copies of the servers' weights, on the same devices as the parameters given to `init`.
Calling the optimizer inside `jit` raises an error.

The servers identify tensors by name, so `pytrees.py` gives each leaf a name. `optax_chain.py` translates optax
transformations.
"""

from __future__ import annotations

import inspect
from collections.abc import Mapping
from typing import Any, NamedTuple

import numpy as np
import numpy.typing as npt

from paramserver.common.listing import listed
from paramserver.errors import FailedPrecondition, InvalidArgument
from paramserver.model.spec import Reduction
from paramserver.numerics.optimizers import OptimizerSpec
from paramserver.worker.adapters.jax.optax_chain import Recipe, check_callers
from paramserver.worker.adapters.jax.pytrees import TreeStructure, difference, import_jax, traced
from paramserver.worker.adapters.run_identity import RunIdentity, identify_by_weights, lacks_state
from paramserver.worker.api.client.client import Client
from paramserver.worker.api.model.model import Model, StepTimes, steps_of
from paramserver.worker.environment import rank_from_environment
from paramserver.worker.types.param_groups import Hyperparameters
from paramserver.worker.types.spec import Asynchronous, Bsp

__all__ = ["Optimizer", "State", "named", "optimizer", "rebuilt"]

_unread: set[int] = set()
"""The IDs of the states of resumed models, until the script reads their step."""

ROUNDING = 2.0**-20
"""The rounding error that is tolerated between a local weight and the servers' weight after `optax.apply_updates`.

It is relative to the largest absolute weight of the leaf.
"""


class State(NamedTuple):
    """The optimizer state that your loop holds: a pytree of one number. The moments stay on the servers."""

    step: int
    """The next step to compute. The optimizer's `step()` and `update()` reject a state that is for any other step."""

    def __getattribute__(self, name: str) -> Any:
        if name == "step":
            _unread.discard(id(self))
        return tuple.__getattribute__(self, name)


def optimizer(
    client: Client,
    name: str,
    optimizer: OptimizerSpec | Any,
    *,
    ranks: int | None = None,
    rank: int | None = None,
    exact_resume: bool = True,
    **options: Any,
) -> Optimizer:
    """Create an optimizer that runs on the servers. It contacts no server until `init`.

    Args:
        client: The result of `paramserver.connect`.
        name: The model's name.
        optimizer: An optax transformation, such as a chain of `clip_by_global_norm` and `adam`, which the servers
            apply to the mean gradient; or a server-side optimizer, such as `paramserver.adam(1e-3)`.
        ranks: The number of ranks. The default comes from `paramserver launch` or torchrun, or is 1.
        rank: The rank of this process. The default comes from the launcher, or is 0.
        exact_resume: If True, the first step of a restarted script raises FailedPrecondition unless the script has read
            the model's step, because its loop would begin again. If False, it continues with a warning.
        **options: Arguments of `Client.model`: `mode`, `reduction`, `non_finite`, `block_bytes`, `log_codec`, `codec`,
            `weights_codec`, `clip_norm`, `reject_norm`, `max_grad_norm`, `timeout` (in seconds), and `param_groups` and
            `frozen` with the names of leaves.

    Raises:
        InvalidArgument: An option is unknown, the mode is not `bsp()`, `asp()` or `ssp()`, the rank is not a number,
            or the servers cannot run a transformation. `init` raises all other errors.
    """
    unknown = sorted(set(options) - OPTIONS)
    if unknown:
        raise InvalidArgument(
            f"options {listed(map(repr, unknown), ', ')}", f"the valid options are {', '.join(sorted(OPTIONS))}"
        )
    if not isinstance(mode := options.get("mode") or Bsp(), Asynchronous) and mode != Bsp():
        raise InvalidArgument(f"mode {mode}", "expected paramserver.bsp(), asp() or ssp()")
    rank, ranks = rank_from_environment(rank, ranks)
    recipe = None
    if not isinstance(optimizer, OptimizerSpec) and hasattr(optimizer, "update"):
        recipe = Recipe(optimizer)
        # In asynchronous training each update uses one rank's gradient, so that gradient is clipped instead of the
        # mean.
        clipping = "clip_norm" if isinstance(mode, Asynchronous) else "max_grad_norm"
        decided = {} if recipe.max_grad_norm is None else {clipping: recipe.max_grad_norm}
        for option in ("param_groups", *decided):
            if options.get(option) is not None:
                raise InvalidArgument(f"{option}= cannot be combined with this optax transformation", _EITHER)
        options |= decided
    asked = {"optimizer": optimizer, "ranks": ranks, "rank": rank, **options}
    return Optimizer(client, name, asked, recipe, exact_resume=exact_resume)


_EITHER = "leave it out, or use a server-side optimizer such as paramserver.adam()"


OPTIONS = frozenset(inspect.signature(Client.model).parameters) - {
    *("self", "name", "tensors", "optimizer", "ranks", "rank", "initial", "buffers")
}


class Optimizer:
    """An optax-style optimizer, as returned by `optimizer`. Call it outside `jit`, from one thread at a time.

    `init` and `update` let it take the place of an optax transformation, such as in Flax. Prefer `step`, which returns
    the servers' exact weights.

    Examples:
        ```python
        opt = paramserver.jax.optimizer(client, "mine", paramserver.adam(1e-3))
        state = opt.init(params)
        params = opt.pull()
        for step in opt.model.steps(1000):
            params, state = opt.step(gradient(params, batch(step)), state)
        ```
    """

    def __init__(
        self,
        client: Client,
        name: str,
        asked: dict[str, Any],
        recipe: Recipe | None = None,
        *,
        exact_resume: bool = True,
    ) -> None:
        self._exact_resume = exact_resume
        self._client = client
        self._name = name
        self._asked = asked
        self._frozen = frozenset(asked.get("frozen", ()))
        self._model: Model | None = None
        self._form: TreeStructure
        self._recipe = recipe
        self._resumed = self._mask_checked = False
        self._received: tuple[int, Mapping[str, Any]] | None = None
        """The model's step after the last `step` or `pull`, and the weights that the call received."""
        self._magnitudes: dict[str, float] = {}
        """The largest absolute value of each leaf before the last `update`."""
        self._run: RunIdentity
        self._first: State

    @property
    def model(self) -> Model:
        """The underlying `paramserver.Model`. Reading it before `init` raises `FailedPrecondition`."""
        if self._model is None:
            raise FailedPrecondition(f"model {self._name!r} is not open yet", "call init(params) first")
        return self._model

    @property
    def step_times(self) -> StepTimes | None:
        """Where this rank's recent steps spent their time, as in `Model.step_times`."""
        return self.model.step_times

    def init(self, params: Any) -> State:
        """Open or create the model, and claim the rank. A second call with the same names and shapes changes nothing.

        Args:
            params: A pytree of float32 arrays. Rank 0's values initialize a new model, and the other ranks wait until
                that is done. Later calls return weights on the devices of these arrays.

        Returns:
            The state at the model's current step. Call `pull` for the weights.

        Raises:
            InvalidArgument: A leaf is not a float32 array, or the call is inside `jit`.
            FailedPrecondition: The name belongs to an earlier run with different initial parameters.
            ParameterServerError: Any error of `Client.model`.
        """
        form = TreeStructure.of(params, "init")
        if self._model is not None:
            if form.shapes != self._form.shapes:
                raise FailedPrecondition(
                    f"model {self._name!r} was opened with other parameters: {difference(self._form, form)}",
                    "create a second optimizer with a different name for these parameters",
                )
            return self._first if self._model.step == self._first[0] else State(self._model.step)
        values = form.host(params, master=True)
        initial = values if self._asked["rank"] in (0, "any") else None
        if self._recipe is not None:
            self._asked |= self._recipe.options(params, list(form.shapes))
        model = self._client.model(self._name, form.shapes, initial=initial, **self._asked)
        self._run = identify_by_weights(self._client, model, values, self._asked.get("timeout"))
        self._model, self._form = model, form
        steps_of(model).meter.device = _device_of(params)
        self._resumed, self._first = model.step > 0, State(model.step)
        (_unread.add if self._resumed and self._asked["rank"] != "any" else _unread.discard)(id(self._first))
        return self._first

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
        return self._form_of_model().tree(self._keep(self.model.pull(timeout=timeout)))

    def weights(self) -> Any:
        """Return the servers' exact weights after the last step. Unlike `pull`, this uses a cached copy if there is
        one.

        Returns:
            A pytree with the structure and shapes given to `init`.

        Raises:
            ParameterServerError: Any error of `pull`.
        """
        return self._form_of_model().tree(self._current())

    def step(
        self,
        grads: Any | None,
        state: State,
        *,
        timeout: float | None = None,
        hyperparameters: Hyperparameters | None = None,
        scalars: Mapping[str, Any] | None = None,
    ) -> tuple[Any, State]:
        """Push this rank's gradient, and wait until the step of all ranks is applied.

        Args:
            grads: A pytree with the names and shapes given to `init`, of any float type. It is copied and converted to
                float32 on the host. If None, the sum from `accumulate` is pushed.
            state: The last state that `init`, `step` or `update` returned.
            timeout: Seconds. The default is the client's timeout. After a timeout, `wait` continues the step.
            hyperparameters: Values for this step only, such as `{"learning_rate": schedule(state.step)}`. An optax
                transformation provides its own.
            scalars: Numbers to monitor, such as `{"loss": loss}`, as in `Model.push_pull`.

        Returns:
            `(params, state)` after the step. The parameters are bit-identical to the servers' weights.

        Raises:
            InvalidArgument: A leaf is invalid, or the call is inside `jit`.
            FailedPrecondition: `init` was not called, the state belongs to another step, or a restarted script has not
                read the model's step.
            ParameterServerError: Any error of `Model.push_pull` or its future.
        """
        self._check_position()
        weights = self._push_pull(grads, state, timeout, "step", hyperparameters, scalars)
        return self._form.tree(weights), State(self.model.step)

    def update(
        self,
        grads: Any,
        state: State,
        params: Any = None,
        *,
        hyperparameters: Hyperparameters | None = None,
        scalars: Mapping[str, Any] | None = None,
    ) -> tuple[Any, State]:
        """Run a step within the client's timeout, and return updates for `optax.apply_updates`.

        The updates are the servers' weights minus `params`, so adding them to `params` causes a rounding error. The
        error does not accumulate. For bit-identical results after a worker restarts, continue with `weights()` or use
        `step` instead.

        Args:
            grads: As in `step`.
            state: As in `step`.
            params: The weights at which the gradients were computed. They are required.
            hyperparameters: As in `step`.
            scalars: As in `step`.

        Returns:
            `(updates, state)`.

        Raises:
            InvalidArgument: `params` is missing or has different names or shapes, or an optax transformation around
                this optimizer would not have its usual effect.
            FailedPrecondition: `params` are not the servers' weights.
            ParameterServerError: Any error of `step`.
        """
        if params is None:
            raise InvalidArgument("update() without params", "expected the weights that the updates are to be added to")
        self._check_position()
        expected, spec = self._form_of_model(), self.model.spec
        alone = spec.ranks == 1 or spec.mode.asynchronous
        check_callers(alone=alone, averages=spec.reduction is Reduction.MEAN, resumed=self._resumed)
        form = TreeStructure.of(params, "update", expected)
        if form.shapes != expected.shapes:
            raise InvalidArgument(
                f"params: {difference(expected, form)}", "expected the structure that was passed to init()"
            )
        values = form.host(params)
        # If the state belongs to a different step, do not compare `params` with the servers' weights. The wrong step is
        # the more likely mistake, and the push reports it.
        magnitudes = self._check_params(values) if _step_of(state, "update") == self.model.step else {}
        weights = self._push_pull(grads, state, None, "update", hyperparameters, scalars)
        self._magnitudes = magnitudes
        pairs = zip(form.leaves(weights), form.leaves_of(params), strict=True)
        step: Any = self.model.step
        if all(name.endswith(".value") for name in form.shapes):
            step = import_jax().numpy.asarray(step)  # nnx.Optimizer drops values in the new state that are not arrays.
        return form.treedef.unflatten([after - before for after, before in pairs]), State(step)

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
        weights = self._keep(self.model.wait(timeout))
        return self._form.tree(weights), State(self.model.step)

    # --- helpers

    def _form_of_model(self) -> TreeStructure:
        """Return the structure of the parameters given to `init`. Raises FailedPrecondition before `init`."""
        _ = self.model
        return self._form

    def _check_position(self) -> None:
        if not steps_of(self.model).step_was_read and id(self._first) in _unread and not self._run.continued:
            lacks_state(
                f"model {self._name!r} resumes at step {self.model.step}, but the loop has not read that step, so it "
                "would train the finished steps again",
                "loop over opt.model.steps(n)",
                accepted=not self._exact_resume,
            )
        _unread.discard(id(self._first))

    def _keep(self, weights: Mapping[str, Any]) -> Mapping[str, Any]:
        self._received = steps_of(self.model).step, weights
        return weights

    def _current(self) -> Mapping[str, Any]:
        if self._received is not None and self._received[0] == steps_of(self.model).step:
            return self._received[1]
        return self._keep(self.model.pull())

    def _check_params(self, params: Mapping[str, Any]) -> dict[str, float]:
        """Check `params` against the servers' weights, and return the largest absolute value of each leaf.

        Raises FailedPrecondition if a leaf differs by more than a rounding error.
        """
        if self.model.spec.mode.asynchronous and self._received is None:
            return {}  # other ranks may have changed the weights since this rank read them
        weights, magnitudes = self._current(), {}
        for name, values in params.items():
            magnitudes[name] = float(np.abs(values).max(initial=0))
            allowed = ROUNDING * max(magnitudes[name], self._magnitudes.get(name, 0.0))
            if np.abs(values - weights[name]).max(initial=0) > allowed:
                raise FailedPrecondition(
                    f"leaf {name!r} of params differs from the servers' weights of step {self.model.step}",
                    "begin with the weights of pull(), and apply the updates unchanged; nothing was sent",
                )
        return magnitudes

    def _named(self, grads: Any, call: str) -> dict[str, npt.NDArray[Any]]:
        expected = self._form_of_model()
        form = TreeStructure.of(grads, call, expected)
        arrays = form.host(grads)
        if self._recipe is not None and not self._mask_checked and form.shapes == expected.shapes:
            self._recipe.check_mask(grads, list(form.shapes))
            self._mask_checked = True
        return {name: array for name, array in arrays.items() if name not in self._frozen}

    def _push_pull(
        self,
        grads: Any | None,
        state: State,
        timeout: float | None,
        call: str,
        hyperparameters: Hyperparameters | None,
        scalars: Mapping[str, Any] | None,
    ) -> Any:
        gradients = None if grads is None else self._named(grads, call)
        step = _step_of(state, call)
        if self._recipe is not None:
            if hyperparameters is not None:
                raise InvalidArgument("hyperparameters= cannot be combined with an optax transformation", _EITHER)
            hyperparameters = self._recipe.hyperparameters(self.model.step)
        future = self.model.push_pull(
            gradients, step=step, timeout=timeout, hyperparameters=hyperparameters, scalars=scalars
        )
        weights = self._keep(future.result())
        self._run.stepped()
        return weights


def _device_of(params: Any) -> str:
    jax = import_jax()
    arrays = (leaf for leaf in jax.tree_util.tree_leaves(params) if isinstance(leaf, jax.Array))
    return next((min(map(str, array.devices())) for array in arrays), "")


def named(tree: Any) -> dict[str, npt.NDArray[Any]]:
    """Convert a pytree to NumPy arrays by name, for `Model.push_pull` or `initial=`.

    Args:
        tree: A pytree of arrays. Arrays in host memory are not copied, and bfloat16 becomes float32.

    Raises:
        InvalidArgument: A leaf is not an array, two leaves have the same name, or the call is inside `jit`.
    """
    return TreeStructure.of(tree, "named").host(tree)


def rebuilt(weights: Mapping[str, Any], like: Any) -> Any:
    """Convert arrays by name to a pytree.

    Args:
        weights: The result of `Model.pull` or `Model.push_pull`.
        like: A pytree that provides the structure, shapes and devices.

    Raises:
        InvalidArgument: A leaf is missing or has another shape.
    """
    form = TreeStructure.of(like, "rebuilt")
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
    if isinstance(step, import_jax().core.Tracer):
        raise traced(call, "the state")
    try:
        return int(step.__index__())  # type: ignore[union-attr]
    except AttributeError, TypeError:
        raise InvalidArgument(
            f"state: {type(state).__name__}", "expected a state returned by init(), step() or update()"
        ) from None
