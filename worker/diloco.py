"""For PyTorch: many local steps between two exchanges, as DiLoCo and local SGD train over slow links.

    with paramserver.torch.DiLoCo(net, inner, name="mine", sync_every=500):
        ...  # the usual loop: loss.backward(), inner.step(), inner.zero_grad()

After `sync_every` steps of the inner optimizer each worker contributes what they changed in its parameters to a round
of the model, whose servers run the outer optimizer over the mean; then it goes on from the weights after the round.

Owns the count of local steps, and what becomes of those that no round has counted. Invariants: parameters change only
within the inner optimizer's step, in place; what local steps changed is contributed once, and again only if no round
counted it; the inner optimizer's state is never touched. Must not know: rosters, blocks, streams, servers.
"""

from __future__ import annotations

import itertools
import logging
from collections.abc import Collection, Iterator, Mapping, Sequence
from types import TracebackType
from typing import Any

import torch

from paramserver.wire.optimizers import EXPECTED, OptimizerSpec, momentum
from paramserver.wire.spec import WEIGHT_MAX, Mode
from paramserver.worker.arguments import given_fields
from paramserver.worker.client import Client, connect
from paramserver.worker.errors import DeadlineExceeded, InvalidArgument, NotFound
from paramserver.worker.futures import Future
from paramserver.worker.model import Model
from paramserver.worker.pytorch.weights import checked
from paramserver.worker.spec import rounds
from paramserver.worker.tensors import Contributed, Tensors

__all__ = ["DiLoCo"]

LATE = ("drop", "carry")
PATIENCE_S = 5.0
"""Beside the grace: how long local steps wait for an exchange, before they go on beside it."""
EXCHANGE_S_MAX = 86_400.0
"""The longest that a call may take. Then the inner optimizer's step raises DeadlineExceeded."""

log = logging.getLogger("paramserver.diloco")


class _Fragment:
    """Some of the parameters, which are exchanged at the same time: a model of their own on the servers."""

    def __init__(self, model: Model, parameters: Mapping[str, torch.nn.Parameter], phase: int) -> None:
        self.model = model
        self.parameters = parameters
        self.phase = phase
        """At which local step, of `sync_every`, it is exchanged."""
        self.base = model.join()
        """The weights that local steps started from."""
        self.steps = 0
        """Local steps that no round has counted."""
        self.sent: dict[str, torch.Tensor] = {}
        """Of the contribution that is on its way: base - parameters."""
        self.sent_steps = 0
        self.future: Future[Contributed] | None = None
        self.age = 0
        """Local steps since it was sent."""
        self.overdue = False
        """Local steps went on without it, and are kept."""

    def moved(self) -> dict[str, torch.Tensor]:
        """base - parameters, as float32 on the host."""
        return {name: here - one.detach().cpu().float() for name, one, here in self._pairs(self.base)}

    def set(self, weights: Tensors, kept: Mapping[str, torch.Tensor] | None = None) -> None:
        """Parameters = weights, less what `kept` says. Local steps start from `weights` then."""
        for name, parameter, value in self._pairs(weights):
            parameter.copy_(value if kept is None else value - kept[name])
        self.base = weights

    def _pairs(self, weights: Tensors) -> list[tuple[str, torch.nn.Parameter, torch.Tensor]]:
        return [(name, one, torch.from_numpy(weights[name])) for name, one in self.parameters.items()]


class DiLoCo:
    """Exchanges the parameters of `net` in rounds while `inner` trains them. A context manager. Workers may come, die
    and leave at any time."""

    def __init__(
        self,
        net: torch.nn.Module,
        inner: torch.optim.Optimizer,
        *,
        name: str,
        servers: str | Sequence[str] | Client | None = None,
        sync_every: int = 500,
        outer: OptimizerSpec | None = None,
        codec: str = "bf16",
        fragments: int = 1,
        delay: int = 0,
        alpha: float = 0.0,
        min_workers: int = 1,
        grace: float = 1.0,
        weight: int | None = None,
        late: str = "drop",
        timeout: float | None = None,
        **options: Any,
    ) -> None:
        """Open the model, join its rounds, and set all trained parameters to its newest weights, which at first are
        those of the worker that came first.

        inner: any optimizer of torch. Its state is this worker's own: a worker that is started again begins with a new
            one, unless it loads what it saved.
        name: the model's name; of several fragments NAME.0, NAME.1 and so on.
        servers: as for `paramserver.connect`, or a `paramserver.Client`, which stays open when this is closed. None:
            from the environment, as `paramserver launch` sets it.
        sync_every: local steps between two exchanges of a parameter.
        outer: what the servers do with the mean of what the workers changed. None: momentum(0.7, 0.9, nesterov=True).
            sgd(1.0) takes the mean of the workers' weights: local SGD.
        codec: how it travels: "bf16", "fp32", "fp16", "int8", "topk".
        fragments: parts of the parameters that are exchanged one after the other, spread over `sync_every` steps. It
            stays the same for as long as the run exists.
        delay: local steps that go on while a fragment is exchanged.
        alpha: how much of the local weights is kept when it was exchanged: 0 none, also of what changed meanwhile; 1
            all.
        min_workers, grace: as of `paramserver.rounds`.
        weight: how much this worker counts. None: the number of its local steps.
        late: what becomes of local steps that came too late for their round: "drop" forgets them, "carry" takes them
            into the next one. A warning is logged then.
        timeout: seconds for opening the model; None: the client's.
        options: those of `Client.model`: weights_codec, log_codec, clip_norm, reject_norm, non_finite, block_bytes.

        Raises InvalidArgument, SpecMismatch (the model exists and is another), ResourceExhausted (there are as many
        workers as there can be), Unavailable, DeadlineExceeded."""
        _check(inner, sync_every, fragments, delay, alpha, weight, late)
        outer = momentum(0.7, 0.9, nesterov=True) if outer is None else outer
        if not isinstance(outer, OptimizerSpec):
            raise InvalidArgument(f"outer {type(outer).__name__}", f"expected {EXPECTED}")
        mode = rounds(min_workers=min_workers, grace=grace)
        self._name = name
        trained = {
            one: parameter for one, parameter in checked(net.named_parameters()).items() if parameter.requires_grad
        }
        parts = _split(trained, fragments)
        self._sync_every, self._delay, self._alpha = sync_every, delay, alpha
        self._weight, self._late = weight, late
        self._patience_s = grace + PATIENCE_S
        self._steps = 0
        self._fragments: list[_Fragment] = []
        self._owns_client = not isinstance(servers, Client)
        self._client = servers if isinstance(servers, Client) else connect(servers, **given_fields(timeout=timeout))
        try:
            there = _fragments_of(self._client, name, trained)
            if there not in (0, fragments):
                raise InvalidArgument(
                    f"fragments {fragments}: the run {name!r} has {there}",
                    f"pass fragments={there} to go on with it, or another name to begin a new one",
                )
            for number, part in enumerate(parts):
                model = self._client.model(
                    name if fragments == 1 else f"{name}.{number}",
                    {one: tuple(parameter.shape) for one, parameter in part.items()},
                    optimizer=outer,
                    mode=mode,
                    initial={one: parameter.detach().cpu().float().numpy() for one, parameter in part.items()},
                    codec=codec,
                    timeout=timeout,
                    **options,
                )
                phase = (number + 1) * sync_every // fragments % sync_every
                self._fragments.append(_Fragment(model, part, phase))
            with torch.no_grad():
                for fragment in self._fragments:
                    fragment.set(fragment.base)
            self._hook = inner.register_step_post_hook(self._stepped)
        except BaseException:
            self._close_models()
            raise

    @property
    def models(self) -> tuple[Model, ...]:
        """The `paramserver.Model` of each fragment. Its `round` is the next one; `why()` says what an exchange waits
        for."""
        return tuple(fragment.model for fragment in self._fragments)

    @property
    def round(self) -> int:
        """The next round of the fragment that is furthest behind: what a loop may run up to."""
        return min(model.round for model in self.models)

    def steps(self, *, rounds: int) -> Iterator[int]:
        """Counts this worker's local steps from 0, until the run has made so many rounds: `for step in
        diloco.steps(rounds=20)`. If all were made before, a warning says so, and how to start over. Raises Forked."""
        if self.round >= rounds:
            log.warning(
                "nothing to train: run %r is at round %d of %d already. To go on, ask for more rounds; to start over, "
                "take another name",
                self._name,
                self.round,
                rounds,
            )
        return itertools.takewhile(lambda _: self.round < rounds, itertools.count())

    # --- local steps

    @torch.no_grad()
    def _stepped(self, *_: Any) -> None:
        """The hook, called after each step of the inner optimizer."""
        self._steps += 1
        phase = self._steps % self._sync_every
        for fragment in self._fragments:
            fragment.steps += 1
            fragment.age += 1
            if fragment.future is not None:
                if fragment.age == self._delay or (fragment.overdue and fragment.future.done()):
                    self._finish(fragment)
            if phase == fragment.phase:
                if fragment.future is not None:
                    self._wait(fragment)  # one exchange may be overdue, not two
                self._send(fragment)
                if not self._delay:
                    self._finish(fragment)

    def _send(self, fragment: _Fragment) -> None:
        fragment.sent, fragment.sent_steps = fragment.moved(), fragment.steps
        fragment.age, fragment.overdue = 0, False
        moved = {name: one.numpy() for name, one in fragment.sent.items()}
        weight = fragment.sent_steps if self._weight is None else self._weight
        # One call, however long it takes: a thin link may need minutes for it.
        fragment.future = fragment.model.contribute(moved, weight=weight, timeout=EXCHANGE_S_MAX)

    def _finish(self, fragment: _Fragment) -> None:
        """Go on from the weights after the round; or, while they do not come, with local steps."""
        future = fragment.future
        assert future is not None
        try:
            done = future.result(timeout=self._patience_s)
        except DeadlineExceeded as error:
            if future.done():
                raise
            fragment.overdue = True
            log.warning("%s: the exchange goes on beside local steps: %s", fragment.model.name, error)
        else:
            self._take(fragment, done)

    def _wait(self, fragment: _Fragment) -> None:
        """As `_finish`, but however long it takes."""
        while fragment.future is not None:
            self._finish(fragment)

    def _take(self, fragment: _Fragment, done: Contributed) -> None:
        fragment.future = None
        fragment.steps -= fragment.sent_steps
        if fragment.overdue:
            self._steps = fragment.phase  # the others count from the end of this round, too
        since = {name: one - fragment.sent[name] for name, one in fragment.moved().items()}
        """What local steps changed after it was sent."""
        if not done.counted:
            log.warning(
                "%s: %d local steps came too late for their round, and are %s. If this goes on, this worker is slower "
                "than the others: give it a smaller sync_every",
                fragment.model.name,
                fragment.sent_steps,
                "taken into the next one" if self._late == "carry" else "forgotten",
            )
        if not done.counted and self._late == "carry":
            fragment.steps += fragment.sent_steps
            fragment.set(done.weights, fragment.moved())
        elif fragment.overdue or not done.counted:
            fragment.set(done.weights, since)
        elif self._alpha:
            local = {name: one.detach().cpu().float() for name, one in fragment.parameters.items()}
            away = {name: self._alpha * (torch.from_numpy(done.weights[name]) - one) for name, one in local.items()}
            fragment.set(done.weights, away)
        else:
            fragment.set(done.weights)

    # --- the end

    def close(self) -> None:
        """Leave the rounds, remove the hook, and close the client unless it was passed to the constructor. Local steps
        since the last exchange stay in the parameters, and reach nobody else. Raises FailedPrecondition in a callback
        of the client."""
        self._hook.remove()
        self._close_models()

    def _close_models(self) -> None:
        for fragment in self._fragments:
            fragment.model.close()
        if self._owns_client:
            self._client.close()

    def __enter__(self) -> DiLoCo:
        return self

    def __exit__(
        self, kind: type[BaseException] | None, error: BaseException | None, trace: TracebackType | None
    ) -> None:
        try:
            if kind is None:
                with torch.no_grad():
                    for fragment in self._fragments:
                        self._wait(fragment)
        finally:
            self.close()


def _check(inner: Any, sync_every: Any, fragments: Any, delay: Any, alpha: Any, weight: Any, late: Any) -> None:
    """Raises InvalidArgument."""
    if not isinstance(inner, torch.optim.Optimizer):
        raise InvalidArgument(f"inner {type(inner).__name__}", "expected an optimizer of torch.optim")
    for field, value, least, most in (
        ("sync_every", sync_every, 1, WEIGHT_MAX),
        ("fragments", fragments, 1, sync_every),
        ("delay", delay, 0, sync_every - 1 if isinstance(sync_every, int) else 0),
        ("weight", 1 if weight is None else weight, 1, WEIGHT_MAX),
    ):
        if isinstance(value, bool) or not isinstance(value, int) or not least <= value <= most:
            raise InvalidArgument(f"{field} {value!r}", f"expected a whole number from {least} to {most}")
    if isinstance(alpha, bool) or not isinstance(alpha, int | float) or not 0 <= alpha <= 1:
        raise InvalidArgument(f"alpha {alpha!r}", "expected a number from 0 to 1")
    if late not in LATE:
        raise InvalidArgument(f"late {late!r}", f"expected one of {', '.join(map(repr, LATE))}")


def _fragments_of(client: Client, name: str, parameters: Collection[str]) -> int:
    """How many the run of that name has; 0: there is no such run."""

    def tensors(model: str) -> set[str]:
        try:
            found = client.describe(model)
        except NotFound:
            return set()
        return {one.name for one in found.spec.tensors} if found.open and found.spec.mode is Mode.ROUNDS else set()

    wanted, seen = set(parameters), set[str]()
    if tensors(name) == wanted:
        return 1
    for number in itertools.count():
        more = tensors(f"{name}.{number}")
        if not more:
            break
        seen |= more
    return number if seen == wanted else 0


def _split(parameters: dict[str, torch.nn.Parameter], fragments: int) -> list[dict[str, torch.nn.Parameter]]:
    """Runs of whole tensors, of about as many elements each. Raises InvalidArgument if there are not enough."""
    if len(parameters) < fragments:
        raise InvalidArgument(
            f"fragments {fragments}", f"expected at most {len(parameters)}, the tensors that require a gradient"
        )
    parts: list[dict[str, torch.nn.Parameter]] = [{}]
    left = sum(parameter.numel() for parameter in parameters.values())
    names = list(parameters)
    size = 0
    for position, name in enumerate(names):
        parts[-1][name] = parameters[name]
        size += parameters[name].numel()
        missing = fragments - len(parts)
        if missing and (size >= left / (missing + 1) or len(names) - position - 1 == missing):
            left, size = left - size, 0
            parts.append({})
    return parts
