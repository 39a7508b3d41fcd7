"""A model as training code sees it: what it is, its learning rate, its beginning and end.

The rest of `Model` lies in modules by job: `model_pull.py` reads, `model_steps.py` pushes steps, `model_rounds.py`
contributes to rounds, `model_gather.py` exchanges values. Invariant: every call in a process that forked raises Forked.
Must not know: streams, leaders.
"""

from __future__ import annotations

import os
import threading
from collections import Counter
from collections.abc import Callable, Collection
from numbers import Real
from types import TracebackType
from typing import Any

from paramserver.wire.plan import Plan
from paramserver.wire.spec import Codec, GradientCodec, Mode, ModelSpec, rate_problems
from paramserver.worker.arguments import Rank, check_version
from paramserver.worker.calls import Calls
from paramserver.worker.checkpoint.save import SAVE_TIMEOUT_S, Saved
from paramserver.worker.concurrency.callbacks import Progress
from paramserver.worker.errors import InvalidArgument, ParameterServerError
from paramserver.worker.futures import Future
from paramserver.worker.model_admin import ModelAdmin
from paramserver.worker.model_gather import ModelGather
from paramserver.worker.model_tables import Tables
from paramserver.worker.param_groups import plan_of
from paramserver.worker.pull.parts import Parts
from paramserver.worker.push.asynchronous import AsyncEngine
from paramserver.worker.push.engine import Engine
from paramserver.worker.push.gradients import Counts, GradientPreparer, Norms
from paramserver.worker.push.rounds import MemberEngine
from paramserver.worker.transport.retry import CLOSE_TIMEOUT_S


class Model(ModelGather):
    """A handle to a model on the servers, as returned by `Client.model`. It is also a context manager.

    Only one thread at a time may use it. Calls raise `Closed` after `close()`, and `Forked` in a forked child process.

    Examples:
        ```python
        weights = model.pull()
        for step in model.steps(500):
            gradients = compute_gradients(weights, batch(model.rank, step))
            weights = model.push_pull(gradients, step=step).result()
        ```
    """

    def __init__(self, name: str, *, calls: Calls, admin: ModelAdmin, closed: Callable[[Model], None]) -> None:
        self.name = name
        self._calls = calls
        self._admin = admin
        self._tell_closed = closed
        self._closed = False
        self._spreads = {}
        self._lock = threading.Lock()
        self._pending = self._handover = self._given = self._delivery = self._between_steps = None
        self._plan = Plan()
        self._pushed = 0
        self._gathers = Counter()

    async def _start(
        self,
        described: Any,
        rank: Rank | None,
        *,
        before: int | None,
        norms: Norms,
        frozen: Collection[str],
        **parts: Any,
    ) -> None:
        """`before`: the rank that this session had in an earlier process."""
        plan_of(described.spec, self._plan, None)
        self._opened_with = {"norms": norms, "frozen": frozen, **parts}
        mode = described.spec.mode
        engine = MemberEngine if mode is Mode.ROUNDS else AsyncEngine if mode.asynchronous else Engine
        self._engine = engine(model=described, **parts)
        self._preparer = GradientPreparer(self._engine.layout, self._engine.codec, norms, frozen)
        self._parts = Parts(self._engine.layout)
        if isinstance(rank, int):
            await self._engine.claim(rank)
        elif rank is not None:
            await self._engine.claim_any(before)

    def _reopen(self, described: Any, timeout: float | None) -> None:
        """Continue with the same rank in the generation that has replaced this handle's."""
        rank = self.rank

        async def work() -> None:
            await self._engine.close(release=False)
            await self._start(described, rank, before=None, **self._opened_with)

        self._calls.result(self._calls.start(work(), timeout, f"model {self.name!r}"))
        self._pending = self._handover = None
        self._pushed = 0

    # --- what it is

    @property
    def spec(self) -> ModelSpec:
        """The model's tensors, optimizer, number of ranks and policies."""
        return self._engine.model.spec

    @property
    def rank(self) -> int | None:
        """The rank that this handle pushes as, or None if it only pulls."""
        return self._engine.rank

    @property
    def groups(self) -> tuple[int, ...]:
        """The Raft groups that store this model's blocks."""
        return tuple(shard.group for shard in self._engine.model.shards)

    @property
    def tables(self) -> Tables:
        """The model's embedding tables, by name."""
        return Tables(self)

    @property
    def codec(self) -> Codec | GradientCodec:
        """The encoding of the gradients that this handle pushes."""
        return self._engine.codec

    @property
    def weights_codec(self) -> Codec:
        """The encoding of the weights that this handle receives."""
        return self._engine.weights_codec

    @property
    def counts(self) -> Counts:
        """How many gradients of this handle were `rejected`, `skipped` and `clipped`."""
        return self._preparer.counts

    def why(self) -> str:
        """Describe in one line what the step in flight is waiting for.

        Returns:
            The description, or an empty string if no problem is known.

        Raises:
            Closed: The handle is closed.
        """
        self._check()
        return self._engine.why()

    def absent_ranks(self, timeout: float | None = None) -> Future[list[int]]:
        """List the ranks that no worker holds. A step waits for them.

        Args:
            timeout: Seconds. The default is the client's timeout.

        Returns:
            A future of the list. It may raise `Unavailable` or `DeadlineExceeded`.
        """
        self._check()
        return self._calls.start(self._engine.absent_ranks(), timeout, f"absent ranks of {self.name!r}")

    # --- the learning rate

    def set_learning_rate(self, value: float, from_step: int | None = None, *, timeout: float | None = None) -> int:
        """Change the learning rate for all ranks, from a given step until the next change.

        Any handle may call this. No block passes that step until the servers agree, so training pauses briefly if the
        step is near. A second change for the same step replaces the first.

        In asynchronous training, omit `from_step`. The rate applies to every push after this call, which returns 0.

        Args:
            value: The learning rate, which is rounded to float32.
            from_step: The first step that uses it, which may be far ahead. The default is the next possible step.
            timeout: Seconds. The default is the client's timeout.

        Returns:
            The first step that uses the new rate. It is later than `from_step` if training passed that step meanwhile.

        Raises:
            InvalidArgument: The value is NaN, negative or too large for float32.
            FailedPrecondition: The step is in the past. The message names the earliest possible step.
            NotFound: The model was deleted.
            DeadlineExceeded: The call timed out. The change may still take effect.
        """
        return self._calls.result(self._start_set_learning_rate(value, from_step, timeout))

    def _start_set_learning_rate(self, value: float, from_step: int | None, timeout: float | None) -> Future[int]:
        self._check()
        if isinstance(value, bool) or not isinstance(value, Real):
            raise InvalidArgument(f"value {value!r}", "expected a number, the learning rate")
        if problems := rate_problems("value", float(value)):
            raise InvalidArgument(str(problems[0]))
        if from_step is not None:
            check_version("from_step", from_step)
        work = self._engine.set_learning_rate(float(value), from_step)
        what = f"learning rate of {self.name!r}"
        return self._calls.start(work, timeout, what, lambda: self._engine.catalogue_problem)

    # --- all of it

    def save(
        self,
        path: str | os.PathLike[str],
        *,
        step: int | None = None,
        timeout: float = SAVE_TIMEOUT_S,
        progress: Progress | None = None,
        weights_only: bool = False,
    ) -> Saved:
        """Save a checkpoint of this model within `timeout` seconds.

        It takes the same arguments and raises the same errors as [`Client.save`][paramserver.Client.save].
        """
        return self._calls.result(self._start_save(path, step, timeout, progress, weights_only))

    def _start_save(
        self,
        path: str | os.PathLike[str],
        step: int | None,
        timeout: float,
        progress: Progress | None,
        weights_only: bool = False,
    ) -> Future[Saved]:
        self._check()
        return self._admin._start_save(self.name, path, step, timeout, progress, weights_only)

    # --- the end

    def close(self, *, release: bool = True) -> None:
        """Close the handle. This call never raises, but a step in flight raises `OutcomeUnknown`.

        A second call does nothing, and neither does a call in a forked child.

        Args:
            release: Release the rank now. Otherwise it becomes free when its lease expires.
        """
        if not self._closed and self._calls.own_process:
            self._tell_closed(self)
            self._close(release)

    def _close(self, release: bool) -> bool:
        """False if nobody answered in time: the lease ends by itself."""
        self._closed = True
        try:
            closing = self._calls.start(self._engine.close(release), CLOSE_TIMEOUT_S, f"closing {self.name!r}")
            self._calls.result(closing)
        except ParameterServerError:
            return False
        return True

    def __enter__(self) -> Model:
        return self

    def __exit__(
        self, kind: type[BaseException] | None, error: BaseException | None, trace: TracebackType | None
    ) -> None:
        self.close()
