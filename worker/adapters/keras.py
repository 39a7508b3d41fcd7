"""Provides DiLoCo training for Keras 3 as a callback for `fit`.

In DiLoCo, each worker trains locally for many batches and then exchanges its weight changes through the servers. One
such cycle is a *round*. The callback only reads and writes the values of variables, so it works with every Keras
backend.
"""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from typing import Any

import keras
import numpy as np
import numpy.typing as npt

from paramserver.common.checksum import digest
from paramserver.common.listing import listed
from paramserver.errors import FailedPrecondition, InvalidArgument
from paramserver.numerics.optimizers import OptimizerSpec
from paramserver.worker.adapters.local_steps.replica import TensorEntry, TensorRole
from paramserver.worker.adapters.local_steps.run import DiLoCoRun
from paramserver.worker.adapters.local_steps.settings import USUAL_OUTER, DiLoCoSettings
from paramserver.worker.api.client.client import Client
from paramserver.worker.group import WorkerGroup
from paramserver.worker.types.tensors import Array

__all__ = ["DiLoCo", "set_weights"]


class DiLoCo(keras.callbacks.Callback):
    """Exchanges the weights of a Keras model in rounds while `fit` trains it with its own optimizer.

    The callback joins the run when the first epoch begins, sets the model to the run's weights, and leaves when `fit`
    ends. Non-trainable weights, such as the statistics of batch normalization, are averaged too.

    Example:
        ```python
        diloco = paramserver.keras.DiLoCo(name="run1", sync_every=100, rounds=20)
        model.fit(x, y, epochs=1000, callbacks=[diloco])
        ```
    """

    def __init__(
        self,
        *,
        name: str,
        servers: str | Sequence[str] | Client | None = None,
        sync_every: int = 500,
        rounds: int | None = None,
        outer: OptimizerSpec | None = None,
        codec: str = "bf16",
        fragments: int = 1,
        delay: int = 0,
        alpha: float = 0.0,
        min_workers: int = 1,
        grace: float | None = None,
        weight: int | None = None,
        late: str = "drop",
        timeout: float | None = None,
        **options: Any,
    ) -> None:
        """Check the options. Those that are not listed here are the same as for `paramserver.torch.DiLoCo`.

        Args:
            name: The name of the run.
            sync_every: The number of batches between two exchanges of a weight.
            rounds: Stop `fit` when the run has completed this many rounds. None trains for all epochs.

        Raises:
            InvalidArgument: An option is not valid.
        """
        super().__init__()
        if rounds is not None and (isinstance(rounds, bool) or not isinstance(rounds, int) or rounds < 1):
            raise InvalidArgument(f"rounds {rounds!r}", "expected a positive integer or None")
        self._settings = DiLoCoSettings(
            name=name,
            sync_every=sync_every,
            outer=USUAL_OUTER if outer is None else outer,
            codec=codec,
            fragments=fragments,
            delay=delay,
            alpha=alpha,
            min_workers=min_workers,
            grace=grace,
            weight=weight,
            late=late,
            timeout=timeout,
            options=options,
        )
        self._servers, self._rounds = servers, rounds
        self._run: DiLoCoRun | None = None
        self._joined = self._was_complete = False
        self._batches = 0
        """The number of batches completed in the current epoch."""

    @property
    def round(self) -> int:
        """The number of rounds that the run has completed, or 0 before the first epoch begins."""
        return 0 if self._run is None else self._run.round

    @property
    def global_step(self) -> int:
        """The run's progress in batches. A restarted worker can resume its learning rate schedule from this number."""
        return 0 if self._run is None else self._run.global_step

    @property
    def _complete(self) -> bool:
        return self._rounds is not None and self.round >= self._rounds

    def on_train_begin(self, logs: Any = None) -> None:
        self.close()  # Keras does not call on_train_end after an exception

    def on_epoch_begin(self, epoch: int, logs: Any = None) -> None:
        self._batches = 0
        if self._joined:
            return
        # Join here instead of in on_train_begin, so that other callbacks, such as BackupAndRestore, load their weights
        # first.
        model = self.model
        if model.steps_per_execution > self._settings.sync_every:
            raise InvalidArgument(
                f"steps_per_execution {model.steps_per_execution} exceeds sync_every {self._settings.sync_every}",
                "compile the model with fewer steps per execution",
            )
        replica = _Replica(model)
        self._run = run = DiLoCoRun(
            self._settings,
            self._servers,
            replica,
            WorkerGroup(),
            before_exchange=lambda: replica.check_exchanged(run.exchanged),
            after_reset=self._reset_optimizer,
            network=model,
            hyperparameters=_hyperparameters(model),
        )
        self._joined, self._was_complete = True, self._complete
        if self._rounds is not None:
            try:
                run.stop_at(self._rounds)
            except FailedPrecondition:
                self.close()
                raise

    def on_train_batch_end(self, batch: int, logs: Any = None) -> None:
        run = self._run
        assert run is not None
        # With steps_per_execution, Keras reports a full group of batches even if the last group of an epoch is shorter.
        done = min(batch + 1, self.params.get("steps") or batch + 1)
        for _ in range(done - self._batches):
            if run.acts_next:
                self.model  # noqa: B018 - on JAX, this property copies the training state into the variables
            run.stepped()
        self._batches = done
        if self._complete:
            self.model.stop_training = True

    def on_epoch_end(self, epoch: int, logs: Any = None) -> None:
        # Finish pending exchanges here. If they finished only in on_train_end, they could overwrite the weights that
        # EarlyStopping has restored.
        if self._run is not None and (self.model.stop_training or epoch + 1 == self.params.get("epochs")):
            self._run.drain()

    def on_train_end(self, logs: Any = None) -> None:
        try:
            if self._joined and self._run is not None:
                self._run.drain()
                if not self._complete and not self._run.exchanges:
                    raise FailedPrecondition(
                        f"fit() ended before the first exchange, so the run {self._settings.name!r} has learned "
                        "nothing from it",
                        f"train for more than sync_every={self._settings.sync_every} batches, or lower sync_every",
                    )
                if self._was_complete:
                    # The run was already complete, but Keras trains one batch before it can stop. Discard that batch.
                    self.reset()
        finally:
            self.close()

    def reset(self) -> None:
        """Discard the batches since the last exchange, and continue from the run's weights.

        Raises:
            FailedPrecondition: The callback has not joined the run.
        """
        if not self._joined or self._run is None:
            raise FailedPrecondition("reset() was called outside fit()", "the next fit() starts from the run's weights")
        self.model  # noqa: B018  # on JAX, this property copies the training state into the variables
        self._run.reset()

    def _reset_optimizer(self) -> None:
        for variable in self.model.optimizer.variables:
            if "float" in variable.dtype and not np.isfinite(_values(variable)).all():
                variable.assign(keras.ops.zeros(variable.shape, variable.dtype))

    def close(self) -> None:
        """Leave the run. `fit` does this when it ends without an exception."""
        if self._joined and self._run is not None:
            self._run.close()
            # After a NonFinite error, the next fit() must not start with NaN in the optimizer state.
            self._reset_optimizer()
        self._joined = False


def set_weights(model: keras.Model, weights: Mapping[str, Any]) -> None:
    """Load the weights of a run into a built model.

    Args:
        model: A model with the same layers as the trained model.
        weights: The result of `Subscriber.pull`, or the contents of a file that was written by
            `paramserver model save --weights-only`.

    Raises:
        InvalidArgument: The weights belong to a different model. The model is unchanged.
    """
    replica = _Replica(model)
    shapes = {name: entry.shape for name, entry in replica.entries.items()}
    wrong = [name for name in weights if shapes.get(name) != tuple(weights[name].shape)]
    wrong += [
        name for name, entry in replica.entries.items() if entry.role is TensorRole.TRAINED and name not in weights
    ]
    if wrong:
        raise InvalidArgument(f"the weights do not fit the model: {listed(wrong, ', ')}", "build the same layers")
    for name in weights:
        replica.write(name, np.asarray(weights[name]))


class _Replica:
    """Gives `DiLoCoRun` access to the weights of a Keras model by name.

    The names use each weight's position instead of its layer's name, because the layer names that Keras generates can
    differ between processes.
    """

    def __init__(self, model: keras.Model) -> None:
        if not model.built:
            raise InvalidArgument("the model is not built", "add keras.Input as its first layer, or call model.build()")
        self._model = model
        self._variables = {f"{position}.{one.name}": one for position, one in enumerate(model.weights)}
        frozen = {id(one) for layer in model._flatten_layers() if not layer.trainable for one in layer.weights}
        self.entries: dict[str, TensorEntry] = {}
        for name, one in self._variables.items():
            role = (
                TensorRole.TRAINED if one.trainable else TensorRole.FROZEN if id(one) in frozen else TensorRole.BUFFER
            )
            if role is TensorRole.TRAINED and one.dtype not in ("float32", "bfloat16", "float16"):
                raise InvalidArgument(f"weight {one.path!r}: expected float32, bfloat16 or float16, not {one.dtype}")
            if 0 not in one.shape:
                self.entries[name] = TensorEntry(tuple(one.shape), role)

    def check_exchanged(self, exchanged: set[str]) -> None:
        """Raise FailedPrecondition if a trainable weight is not among the weights that the run exchanges."""
        for name in self.entries.keys() - exchanged:
            if self._variables[name].trainable:
                raise FailedPrecondition(
                    f"weight {self._variables[name].path!r} was unfrozen, but the run does not exchange it",
                    "unfreeze it before fit(), and use a new name for the run",
                )

    def read(self, name: str) -> npt.NDArray[Any]:
        return _values(self._variables[name])

    def write(self, name: str, values: Array | None) -> None:
        variable = self._variables[name]
        # Pass a copy, because JAX may keep using the array's memory.
        variable.assign(keras.ops.cast(np.array(values), variable.dtype))

    def round_to_dtype(self, name: str, values: Array) -> None:
        if (dtype := self._variables[name].dtype) != "float32":
            values[...] = _rounded(values, dtype)

    def fingerprint(self, name: str) -> bytes:
        values = self.read(name)
        return digest([(_rounded(values, "bfloat16") if values.dtype.kind == "f" else values).tobytes()])


def _hyperparameters(model: keras.Model) -> dict[str, object]:
    config = model.optimizer.get_config()
    numbers = {key: value for key, value in config.items() if isinstance(value, int | float)}
    return {"the optimizer": type(model.optimizer).__name__, **numbers}


def _values(variable: Any) -> npt.NDArray[Any]:
    return np.array(variable.numpy(), np.float32 if "float" in variable.dtype else np.int64)


def _rounded(values: Array, dtype: str) -> Array:
    return np.asarray(keras.ops.convert_to_numpy(keras.ops.cast(keras.ops.cast(values, dtype), "float32")))
