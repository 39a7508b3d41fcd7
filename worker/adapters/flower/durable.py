"""Runs a Flower strategy, and stores the result of each federated round on the parameter servers.

Each round is published atomically as one version of the run's weights (P1 whole-versions). A lease ensures that only
one process publishes the run (P3 one-publisher).

The rest of a round, such as the generator of the privacy noise, must not reach readers. It is published first, as the
same version of a part that only workers can read. A restart discards a version of that part that has no weights.

A round is stored right after its aggregation, before any Flower client or `evaluate_fn` sees the new arrays. Otherwise,
a restart could repeat a round whose result was already visible. With differential privacy, that would reveal two
results for the same round.
"""

from __future__ import annotations

import contextlib
import random
import time
from collections.abc import Callable, Collection, Iterable, Iterator, Sequence
from logging import INFO, WARNING
from typing import Any, NoReturn, cast

import numpy as np
from flwr.app import Array, ArrayRecord, ConfigRecord, Message, MetricRecord
from flwr.common import log
from flwr.serverapp import Grid
from flwr.serverapp.strategy import Result, Strategy

from paramserver import errors
from paramserver.common.checksum import digest
from paramserver.errors import FailedPrecondition, InvalidArgument, NotFound, RankTaken
from paramserver.model.spec import NonFinite
from paramserver.model.versions import FLOWER_STATE as STATE
from paramserver.model.versions import state_name
from paramserver.worker.adapters.flower.state import StrategyState
from paramserver.worker.adapters.flower.values import dumps, loads
from paramserver.worker.adapters.run_identity import REOPENED, reject, resume_is_forced
from paramserver.worker.api.client.client import Client, connect
from paramserver.worker.publish.publisher import Publisher, discard_parts, read_stored
from paramserver.worker.publish.subscriber import Weights
from paramserver.worker.transport.retry import Backoff, BackoffOptions
from paramserver.worker.types.spec import check_name

FORMAT = 3
HISTORIES = ("train_metrics_clientapp", "evaluate_metrics_clientapp", "evaluate_metrics_serverapp")
BACKOFF = BackoffOptions(first_ms=250, most_ms=500)
KEEP_ROUNDS = 2

_started: set[tuple[str, str]] = set()
"""The runs that this process has started, as (cluster, name).

A real restart happens in a new process. If the same process starts a finished run again, the call must be a new
experiment that reuses the name, so it is rejected.
"""


class Durable(Strategy):
    """Wraps a Flower strategy, so that a restarted ServerApp resumes after the last aggregated round.

    Each round atomically stores the global arrays, the metrics, the strategy's attributes, the two configurations, and
    the global random generators of Python and NumPy. Only one ServerApp at a time can write a run. Exports,
    subscribers and reader tokens get only the global arrays.

    Example:
        ```python
        strategy = paramserver.flower.Durable(FedAdam(), name="run1")
        result = strategy.start(grid=grid, initial_arrays=arrays, num_rounds=50)
        ```

    Args:
        strategy: Any strategy of `flwr.serverapp.strategy`, or your own subclass, including any wrappers.
        name: The run's name in the cluster. Starting with the same name resumes the run.
        servers: The servers' addresses, or a connected client. None reads `PARAMSERVER_SERVERS`.
        seed: Makes the sampling of clients a function of this number, the round and the connected nodes. Calling
            `random.seed` is not enough, because Flower's heartbeat thread draws from the same generator.
        ignore: Names of attributes that hold no training state and cannot be stored, such as a log writer.
        wait: Seconds to wait for the lease of a previous ServerApp to expire.
        non_finite: `NonFinite.ALLOW` stores arrays with NaN or infinity, such as a constant attention mask.

    Raises:
        InvalidArgument: `strategy` is not a strategy of the Message API, or overrides `start`.
    """

    def __init__(
        self,
        strategy: Strategy,
        name: str,
        *,
        servers: str | Sequence[str] | Client | None = None,
        seed: int | None = None,
        ignore: Collection[str] = (),
        wait: float = 30.0,
        non_finite: NonFinite = NonFinite.REJECT,
    ) -> None:
        check_name("name", name)
        kind = type(strategy).__name__
        if isinstance(strategy, type):
            raise InvalidArgument(f"{strategy.__name__} is a class", f"pass an instance, as in {strategy.__name__}()")
        if not isinstance(strategy, Strategy):
            raise InvalidArgument(
                f"a {kind} is not a strategy of Flower's Message API",
                "use an instance from flwr.serverapp.strategy, not from flwr.server.strategy",
            )
        if type(strategy).start is not Strategy.start:
            raise InvalidArgument(
                f"{kind} overrides start(), which cannot be resumed in the middle",
                "move its code into the configure and aggregate methods, or into evaluate_fn",
            )
        self.strategy = strategy
        self.name = name
        self._servers = servers
        self._seed = seed
        self._ignore = {ignore} if isinstance(ignore, str) else set(ignore)
        self._wait_s = wait
        self._non_finite = non_finite

    def __setattr__(self, name: str, value: Any) -> None:
        """Set an attribute.

        Raises InvalidArgument if it belongs to the wrapped strategy, which would not see the change.
        """
        if "_non_finite" in vars(self) and name not in vars(self) and name in vars(self.strategy):
            raise InvalidArgument(f"{name} belongs to the wrapped strategy", f"set durable.strategy.{name} instead")
        super().__setattr__(name, value)

    def start(
        self,
        grid: Grid,
        initial_arrays: ArrayRecord,
        num_rounds: int = 3,
        timeout: float = 3600,
        train_config: ConfigRecord | None = None,
        evaluate_config: ConfigRecord | None = None,
        evaluate_fn: Callable[[int, ArrayRecord], MetricRecord | None] | None = None,
    ) -> Result:
        """Run or resume the rounds up to `num_rounds`. The arguments are those of Flower's `Strategy.start`.

        A resumed run first repeats the evaluation of its last stored round. If the clients return no result in a round,
        the round is skipped as in Flower, and is not stored.

        Returns:
            The final arrays, and the metrics of all rounds, including those before a restart.

        Raises:
            InvalidArgument: An attribute of the strategy or an array cannot be stored.
            FailedPrecondition: The stored run has a different strategy, different arrays, or more than `num_rounds`
                rounds. This is also raised if the last round has no result because clients failed, or if a new
                experiment reuses the name of a finished run.
            RankTaken: Another ServerApp is running under this name, or has taken over.
            NonFinite: An aggregate contains NaN or infinity. The previous round stays stored.
            Unavailable: No server responds.
            DeadlineExceeded: A round could not be stored in time.
        """
        train = ConfigRecord() if train_config is None else train_config
        evaluate = ConfigRecord() if evaluate_config is None else evaluate_config
        strategy, result = self.strategy, Result(arrays=initial_arrays)
        state = StrategyState(strategy, {"train_config": train, "evaluate_config": evaluate}, self._ignore)
        about = {"format": FORMAT, "strategy": state.kind, "shapes": _shapes(initial_arrays)}
        about["initial"] = _digest(initial_arrays)
        log(INFO, "Starting %s, stored as %r:", state.kind, self.name)
        strategy.summary()
        with (
            self._connected() as client,
            self._publisher(client, self.name) as publisher,
            contextlib.ExitStack() as stack,
        ):
            first = self._resume(client, about, num_rounds, state, result)
            states = stack.enter_context(self._state_publisher(client, publisher))

            def store(number: int) -> None:
                histories = {one: getattr(result, one) for one in HISTORIES}
                rest = about | {"order": list(result.arrays), "histories": histories, "state": state.capture()}
                arrays = {key: _numpy(key, array) for key, array in result.arrays.items()}
                rest["arrays"] = _digest(result.arrays)
                states.publish({STATE: np.frombuffer(dumps(rest, STATE), np.uint8)}, version=number)
                try:
                    publisher.publish(arrays, version=number)
                except errors.NonFinite as error:
                    hint = "the round was not stored; if that is intended, pass non_finite=NonFinite.ALLOW to Durable"
                    raise errors.NonFinite(error.cause, hint, tensor=error.tensor) from None

            if first is None:
                store(first := 0)
            _started.add((client.cluster, self.name))
            last, failure = first, ""
            for number in range(first, num_rounds + 1):
                if number > first:
                    log(INFO, "[ROUND %s/%s]", number, num_rounds)
                    sampling = self._sampling(grid, f"train {number}")
                    sent = list(strategy.configure_train(number, result.arrays, train, sampling))
                    replies = _exchange(grid, sent, timeout)
                    failure, succeeded = _failure(sent, replies), any(not one.has_error() for one in replies)
                    arrays, metrics = strategy.aggregate_train(number, replies)
                    result.arrays = result.arrays if arrays is None else arrays
                    _record(result.train_metrics_clientapp, number, metrics, "Training")
                    if not sent or (succeeded and (arrays is not None or metrics is not None)):
                        store(last := number)
                    else:
                        why = failure or "the strategy returned neither arrays nor metrics"
                        log(WARNING, "Round %s has no result, and is not stored: %s", number, why)
                if number:
                    messages = strategy.configure_evaluate(
                        number, result.arrays, evaluate, self._sampling(grid, f"evaluate {number}")
                    )
                    metrics = strategy.aggregate_evaluate(number, _exchange(grid, messages, timeout))
                    _record(result.evaluate_metrics_clientapp, number, metrics, "Federated evaluation")
                if evaluate_fn is not None:
                    metrics = evaluate_fn(number, result.arrays)
                    _record(result.evaluate_metrics_serverapp, number, metrics, "Global evaluation")
        if last < num_rounds and failure:
            raise FailedPrecondition(
                f"no round of {self.name!r} after round {last} had a result; in round {num_rounds}, {failure}",
                f"fix the clients and run it again, which resumes with round {last + 1}",
            )
        return result

    def _sampling(self, grid: Grid, phase: str) -> Grid:
        return grid if self._seed is None else cast(Grid, _SeededGrid(grid, f"{self._seed} {phase}"))

    def _connected(self) -> contextlib.AbstractContextManager[Client]:
        return contextlib.nullcontext(self._servers) if isinstance(self._servers, Client) else connect(self._servers)

    @contextlib.contextmanager
    def _publisher(self, client: Client, name: str, keep: int = KEEP_ROUNDS) -> Iterator[Publisher]:
        end, reported = time.monotonic() + self._wait_s, False
        backoff = Backoff(BACKOFF)
        while True:
            try:
                publisher = Publisher(client, name, non_finite=self._non_finite, keep=keep)
                break
            except RankTaken as taken:
                if time.monotonic() >= end:
                    raise
                if not reported:
                    log(INFO, "Waiting up to %g s, because %s", self._wait_s, taken.cause)
                reported = True
                time.sleep(backoff.next_s())
        with publisher:
            yield publisher

    @contextlib.contextmanager
    def _state_publisher(self, client: Client, weights: Publisher) -> Iterator[Publisher]:
        """Open the part with the state, and drop the state of a round whose arrays were never stored."""
        discard_parts(client, weights)
        # The state can be one round ahead of the arrays, so keep one more version of it.
        with self._publisher(client, state_name(self.name), KEEP_ROUNDS + 1) as states:
            yield states

    def _resume(
        self, client: Client, about: dict[str, Any], num_rounds: int, state: StrategyState, result: Result
    ) -> int | None:
        """Restore `state` and `result`, and return the number of the last stored round, or None for a new run.

        When a run resumes, `about["initial"]` is replaced with the stored digest of the initial arrays. It becomes None
        if the run did not store a digest.
        """
        if not (published := client.describe(self.name).published):
            return None
        weights = read_stored(client, self.name, published[-1])
        stored = _stored_state(client, self.name, weights)
        if problem := _mismatch(stored, about):
            raise FailedPrecondition(f"cannot resume {self.name!r}: {problem}", "use another name for a new run")
        if weights.version > num_rounds:
            cause = f"{self.name!r} has completed {weights.version} rounds, and num_rounds is {num_rounds}"
            raise FailedPrecondition(cause, "raise num_rounds, or use another name for a new run")
        assert stored is not None
        arrays = ArrayRecord({key: Array(weights[key]) for key in stored["order"]})
        _check_pair(self.name, weights.version, stored, arrays)
        if weights.version == num_rounds and not resume_is_forced() and about["initial"] != _digest(arrays):
            # The user may change a setting when resuming. If all rounds are already complete, however, a changed
            # setting indicates a new experiment that reuses the name.
            if other := state.other_settings(stored["state"]):
                reject(self.name, f"it has no round left, and {other[0]} differs")
            if (client.cluster, self.name) in _started:
                reject(self.name, REOPENED)
        if stored.get("initial") not in (None, about["initial"]):
            # Different initial arrays are normal after a restart, because a model's initialization is often not seeded.
            if weights.version == num_rounds and about["initial"] == _digest(arrays):
                raise FailedPrecondition(
                    f"initial_arrays is the result of {self.name!r}, which has completed all {num_rounds} rounds",
                    "num_rounds includes the stored rounds, so raise it, or use another name for a second phase",
                )
            text = "Ignoring initial_arrays, which differs from the stored run's: %r resumes after round %s of %s"
            log(WARNING, f"{text}; use another name for a new run", self.name, weights.version, num_rounds)
        about["initial"] = stored.get("initial")
        state.restore(stored["state"])
        result.arrays = arrays
        for one in HISTORIES:
            setattr(result, one, stored["histories"][one])
        log(INFO, "Resuming %r after round %s", self.name, weights.version)
        return weights.version

    def _wrapped(self, *arguments: Any, **keywords: Any) -> NoReturn:
        raise FailedPrecondition(
            "Durable stores rounds only in its own start()",
            "make it the outermost strategy, as in Durable(Wrapper(FedAvg()), name=...)",
        )

    configure_train = aggregate_train = configure_evaluate = aggregate_evaluate = summary = _wrapped


class _SeededGrid:
    """Wraps a Flower grid, and seeds Python's random generator whenever the strategy lists the nodes.

    Strategies sample clients right after that call, so this is the latest possible moment to set the seed.
    """

    def __init__(self, grid: Grid, seed: str) -> None:
        self._grid = grid
        self._seed = seed

    def get_node_ids(self) -> list[int]:
        nodes = sorted(self._grid.get_node_ids())
        random.seed(self._seed)
        return nodes

    def __getattr__(self, name: str) -> Any:
        return getattr(self._grid, name)


def _stored_state(client: Client, name: str, weights: Weights) -> dict[str, Any] | None:
    """Return the state of the round whose arrays are `weights`, or None if it has none."""
    if STATE not in weights:
        try:
            versions = {one.version: one for one in client.describe(state_name(name)).published}
        except NotFound:
            return None
        if weights.version not in versions:
            return None
        weights = read_stored(client, state_name(name), versions[weights.version])
    stored: dict[str, Any] = loads(weights[STATE].tobytes())
    return stored


def _check_pair(name: str, number: int, stored: dict[str, Any], arrays: ArrayRecord) -> None:
    """A ServerApp that was paused between the two writes of a round could add its arrays to a successor's state."""
    if stored.get("arrays") not in (None, _digest(arrays)):
        raise FailedPrecondition(
            f"cannot resume {name!r}: round {number} has arrays and state from different ServerApps",
            "return to the previous round with paramserver weights rollback",
        )


def _exchange(grid: Grid, messages: Iterable[Message], timeout: float) -> list[Message]:
    """Send the messages and return the replies sorted by node id, so that sums do not depend on arrival order."""
    return sorted(grid.send_and_receive(messages=messages, timeout=timeout), key=lambda one: one.metadata.src_node_id)


def _failure(sent: Sequence[Message], replies: Sequence[Message]) -> str:
    """Return a description of the clients that failed, or an empty string if none failed."""
    reasons = [one.error.reason or f"error {one.error.code}" for one in replies if one.has_error()]
    reasons += ["no reply before the timeout"] * (len(sent) - len(replies))
    return f"{len(reasons)} of {len(sent)} clients failed ({reasons[0].strip()[-300:]})" if reasons else ""


def _record(history: dict[int, MetricRecord], number: int, metrics: MetricRecord | None, what: str) -> None:
    if metrics is not None:
        log(INFO, "\t└──> %s: %s", what, metrics)
        history[number] = metrics


def _numpy(key: str, array: Array) -> Any:
    if key == STATE:
        raise InvalidArgument(f"the array name {STATE!r} is reserved", "rename the array")
    try:
        return array.numpy()
    except TypeError:
        cause = f"array {key!r} has the serialization type {array.stype!r}"
        raise InvalidArgument(cause, "create it from a NumPy array or a PyTorch tensor") from None


def _shapes(arrays: ArrayRecord) -> dict[str, str]:
    return {key: f"{array.dtype} {tuple(array.shape)}" for key, array in arrays.items()}


def _digest(arrays: ArrayRecord) -> bytes:
    return digest(_numpy(key, arrays[key]).tobytes() for key in sorted(arrays))


def _mismatch(stored: dict[str, Any] | None, given: dict[str, Any]) -> str:
    if stored is None:
        return "it holds published weights, not a Flower run"
    if stored["format"] > FORMAT:
        return f"its format {stored['format']} needs a newer paramserver"
    if stored["strategy"] != given["strategy"]:
        return f"it was started with {stored['strategy']}, not {given['strategy']}"
    for key in stored["shapes"] | given["shapes"]:
        if (before := stored["shapes"].get(key, "absent")) != (now := given["shapes"].get(key, "absent")):
            return f"its initial array {key!r} was {before}, and is now {now}"
    return ""
