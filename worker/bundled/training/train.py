"""Runs one rank of the bundled training loop, which trains a network on a data set of images.

    train(TrainConfig(servers="127.0.0.1:7101", rank=0, ranks=2), on_event=print)

The rank pulls the weights once. In each step it then computes a gradient, pushes it, and receives the new weights. A
background thread prepares the batches.

A gradient depends only on (weights, data, seed, step, rank), so a restarted rank computes the same gradient again.
During an outage, the loop reports why it is waiting and retries for up to `patience_s`.
"""

from __future__ import annotations

import contextlib
import os
import time
from collections.abc import Callable
from dataclasses import dataclass, replace
from functools import partial
from typing import TypeVar

from paramserver.common.allocator import keep_memory
from paramserver.common.listing import listed
from paramserver.errors import DeadlineExceeded, DeviceOutOfMemory, InvalidArgument, RankTaken
from paramserver.model.spec import Mode
from paramserver.worker import device as devices
from paramserver.worker.api.arguments import ANY_RANK
from paramserver.worker.api.client.client import Client, SessionPlace, connect, waits_for_opening
from paramserver.worker.api.link import Link
from paramserver.worker.api.model.model import Model, steps_of
from paramserver.worker.bundled.data.batches import ImageBatch
from paramserver.worker.bundled.data.prefetch import Prefetch
from paramserver.worker.bundled.training import provenance
from paramserver.worker.bundled.training.card import Card
from paramserver.worker.bundled.training.config import EVALUATE_EVERY_MIN, TrainConfig
from paramserver.worker.bundled.training.evaluate import Evaluation, evaluate
from paramserver.worker.bundled.training.events import (
    Connected,
    DataLoaded,
    Ended,
    LeaderChanged,
    OnEvent,
    Resumed,
    Started,
    StepDone,
    Waiting,
)
from paramserver.worker.cluster.session import SessionInUse, default_path
from paramserver.worker.concurrency.futures import Future
from paramserver.worker.push.diagnostics import ABSENT_HINT
from paramserver.worker.transport.retry import DefaultLimit
from paramserver.worker.types.spec import mode_of
from paramserver.worker.types.tensors import Tensors

T = TypeVar("T")

ATTEMPT_S = 5.0
"""The timeout of one call. A call that times out is retried until `patience_s` has passed."""
REPORT_S = 1.0
"""The time without progress after which the loop reports why it is waiting."""
REMIND_S = 10.0
"""How often to repeat the same reason."""


@dataclass(frozen=True, slots=True)
class TrainResult:
    """The result of one rank.

    `first_step` is the step at which this process started. `digest` identifies the final weights, and `evaluation`
    measures them on the held-out images.
    """

    first_step: int
    step: int
    evaluation: Evaluation
    digest: str
    seconds: float
    bit_identical_claimed: bool

    @property
    def accuracy(self) -> float:
        return self.evaluation.accuracy


def train(config: TrainConfig, on_event: OnEvent = lambda _: None) -> TrainResult:
    """Train this rank to the last step, and call `on_event` on the calling thread for each event.

    Raises InvalidArgument for an invalid configuration, and DeadlineExceeded after `patience_s` without progress. Other
    errors of `connect`, `Client.model` and `Model.push_pull` propagate.
    """
    if problems := config.validate():
        raise InvalidArgument(listed(problems))
    keep_memory()
    return _Run(config, on_event).run()


class _Run:
    def __init__(self, config: TrainConfig, on_event: OnEvent) -> None:
        self._config = config
        self._emit = on_event
        self._device = devices.get(config.device)
        self._data = config.load()
        self._network = config.build(self._device.xp)
        self._evaluate_every = config.evaluate_every or max(
            EVALUATE_EVERY_MIN, len(self._data.training) // (config.batch * config.ranks)
        )
        self._leaders: dict[int, tuple[str, int]] = {}

    def _connect(self) -> Client:
        config = self._config

        def with_session(path: SessionPlace) -> Client:
            timeout = config.connect_timeout_s
            return connect(config.servers, timeout=timeout, session_file=path, transport=config.transport)

        if config.session_file is not None:
            return with_session(config.session_file)
        if config.rank is not None:
            return with_session(partial(default_path, model=config.model_name, rank=config.rank))
        # An asynchronous rank counts its own steps, so the worker continues the first session that is not in use.
        for number in range(config.ranks if config.mode == "asp" else 0):
            with contextlib.suppress(SessionInUse):
                return with_session(partial(default_path, model=config.model_name, rank=number, any_rank=True))
        return with_session(None)

    def run(self) -> TrainResult:
        config = self._config
        data = self._data
        loaded = DataLoaded(
            time_s=time.monotonic(),
            name=data.name,
            training=len(data.training),
            held_out=len(data.held_out),
            image=data.image,
            classes=data.classes,
            digest=data.digest(),
            bad_rows=tuple(map(str, data.bad_rows)),
            class_names=data.class_names,
            ignored=data.ignored,
        )
        self._emit(loaded)
        with self._connect() as client:
            self._emit(
                Connected(
                    time_s=time.monotonic(),
                    cluster=client.cluster,
                    nodes=client.nodes,
                    session_file=client.session_file,
                    device=self._device.name,
                    hardware=self._device.description,
                )
            )
            while True:
                with self._open(client) as model:
                    try:
                        return self._train(client, model, loaded)
                    except RankTaken:
                        # This worker stalled until its lease expired, and another worker took its rank. Unless the
                        # configuration requires a specific rank, join again.
                        if config.rank is not None:
                            raise

    def _open(self, client: Client) -> Model:
        config = self._config
        spec = config.spec()
        client._creator.declare_card(spec.name, Card.of(config.load(), config.network, config.hidden).to_json())

        def attempt() -> Model:
            return client.model(
                spec.name,
                spec.tensors,
                optimizer=spec.optimizer,
                ranks=spec.ranks,
                mode=mode_of(spec),
                rank=ANY_RANK if config.rank is None else config.rank,
                initial=lambda: self._network.initial(config.seed),
                block_bytes=spec.block_bytes,
                log_codec=spec.log_codec,
                non_finite=spec.non_finite,
                codec=config.codec,
                weights_codec=config.weights_codec,
                timeout=ATTEMPT_S,
            )

        is_default = isinstance(config.patience_s, DefaultLimit)
        return _Patience(self, 0, lambda: is_default and waits_for_opening(client)).calls(attempt)

    def _train(self, client: Client, model: Model, loaded: DataLoaded) -> TrainResult:
        config = replace(self._config, rank=model.rank)
        warning = _Patience(self, model.step).calls(lambda: provenance.compare(model, config.data, loaded, ATTEMPT_S))
        if model.spec.card:
            self._data = Card.from_json(model.spec.card).applied_to(self._config.load())
        began = time.monotonic()
        first_step = model.step
        self._emit(
            Started(
                time_s=began,
                rank=config.rank or 0,
                ranks=config.ranks,
                first_step=first_step,
                steps=config.steps,
                parameters=model.spec.parameters,
                pid=os.getpid(),
                warning=warning,
            )
        )
        link = Link(model, self._device)
        _Patience(self, first_step).calls(lambda: link.pull(timeout=ATTEMPT_S))
        found: Evaluation | None = None
        with Prefetch(config.batches(self._data).make, first_step, config.steps) as ahead:
            made = first_step
            while (step := model.step) < config.steps:
                for _ in range(made, step):
                    ahead.get(made)  # Discard the batches of steps that ran without this worker.
                    made += 1
                if config.pace_ms:
                    time.sleep(config.pace_ms / 1000)
                loss, future = self._push(link, ahead.get(step), step)
                made += 1
                _Patience(self, step).future(model, future)
                done_s = time.monotonic()
                link.load()
                # Use `model.step` instead of `step + 1`, because in elastic training the other workers may have
                # finished the run without this worker.
                last = model.step >= config.steps
                found = self._evaluate(link) if last or (step + 1) % self._evaluate_every == 0 else None
                if found is not None:  # The last evaluation has no later push that could carry it.
                    steps_of(model).meter.scalars.add(step, {"accuracy": float(found.accuracy)})
                self._emit(
                    StepDone(done_s, step, loss, found.accuracy if found else None, found.loss if found else None)
                )
                self._check_leaders(client)
        if found is None:
            found = self._evaluate(link)
        claimed = self._device.name == "numpy" and not model.spec.mode.asynchronous
        ended = Ended(time.monotonic(), model.step, found, link.landed.digest(), claimed)
        self._emit(ended)
        return TrainResult(first_step, model.step, found, ended.digest, ended.time_s - began, claimed)

    def _push(self, link: Link, batch: ImageBatch, step: int) -> tuple[float, Future[Tensors]]:
        """Compute this rank's gradient and start pushing it. Return the loss and the future of the step.

        If the device runs out of memory, free its unused memory and retry once. Nothing has been sent at that point.
        """
        try:
            loss = self._gradient(link, batch)
        except DeviceOutOfMemory:
            link.discard()
            self._device.free()
            loss = self._gradient(link, batch)
        return loss, link.push_pull(step=step, timeout=min(self._config.patience_s, ATTEMPT_S), scalars={"loss": loss})

    def _gradient(self, link: Link, batch: ImageBatch) -> float:
        """Compute the gradient and return the loss. `link` copies each tensor's gradient to the host when ready."""
        device = self._device
        with device.guarded("computing a gradient"):
            images, labels = device.from_host(batch.images), device.from_host(batch.labels)
            loss, _ = self._network.loss_and_gradient(link.weights, images, labels, into=link)
            return float(loss)

    def _evaluate(self, link: Link) -> Evaluation:
        data, device = self._data, self._device
        with self._device.guarded("evaluating"):
            return evaluate(
                self._network,
                link.weights,
                data.held_out.pixels,
                data.held_out.labels,
                classes=data.classes,
                names=data.class_names,
                xp=device.xp,
                prepare=lambda pixels: device.from_host(data.prepared(pixels)),
            )

    def _check_leaders(self, client: Client) -> None:
        for group, route in client.leaders().items():
            if self._leaders.get(group) != (route.address, route.term):
                first = group not in self._leaders
                self._leaders[group] = (route.address, route.term)
                # If the client learned of the leader from a redirect, it knows only the leader's address.
                node = route.node or next((one for one, at in client.nodes.items() if at == route.address), 0)
                self._emit(LeaderChanged(time.monotonic(), group, node, route.address, route.term, first))


class _Patience:
    """Waits for one result, reports why it takes long, and gives up after the configured time."""

    def __init__(self, run: _Run, step: int, is_excused: Callable[[], bool] = bool) -> None:
        """The configured time starts again whenever `is_excused` returns True."""
        self._run = run
        self._is_excused = is_excused
        self._step = step
        self._began = self._counted_from = time.monotonic()
        self._said: tuple[str, float] | None = None
        self._asked: Future[list[int]] | None = None
        self._absent: list[int] = []

    def calls(self, call: Callable[[], T]) -> T:
        """Return the result of `call`, and retry it whenever it raises DeadlineExceeded."""
        while True:
            try:
                result = call()
            except DeadlineExceeded as error:
                self._late(error)
            else:
                self._resumed()
                return result

    def future(self, model: Model, future: Future[Tensors]) -> Tensors:
        """Wait for the result of a step, for up to `patience_s`."""
        late = False
        while True:
            try:
                # Wait in short intervals. After the first timeout, the code below asks the servers which ranks are
                # missing. After the second timeout, it reports their response.
                result = future.result(timeout=REPORT_S / 2)
            except DeadlineExceeded as error:
                if future.done():
                    future = model.resume(timeout=ATTEMPT_S)
                absent = self._absent_ranks(model)
                if late:
                    self._late(error, absent)
                late = True
            else:
                self._resumed()
                return result

    def _late(self, error: DeadlineExceeded, remark: str = "") -> None:
        now = time.monotonic()
        if self._is_excused():
            self._counted_from = now
        if now - self._counted_from > self._run._config.patience_s:
            raise error
        # The error may advise the user to look for absent ranks. Remove that advice, because this class looks for them
        # itself.
        why = (error.why or error.cause).replace(f" ({ABSENT_HINT})", "")
        why = f"{remark}; {why}" if remark else why
        if self._said is not None and self._said[0] == why and now - self._said[1] < REMIND_S:
            return
        self._said = (why, now)
        self._run._emit(Waiting(now, self._step, why, now - self._began))

    def _absent_ranks(self, model: Model) -> str:
        """Describe the missing ranks, which are the usual cause of a stalled step.

        The description uses the servers' response to the previous request. This method also sends a new request, but
        does not wait for its response.
        """
        if self._asked is None or self._asked.done():
            if self._asked is not None:
                self._absent = [] if self._asked.exception() is not None else self._asked.result()
            self._asked = model.absent_ranks(timeout=REPORT_S)
        spec = model.spec
        if spec.mode is Mode.ASP:
            return ""
        if spec.mode is Mode.ELASTIC:
            there = spec.ranks - len(self._absent)
            few = f"{there} worker{'s' * (there != 1)} present, but a step needs {spec.min_workers}: start more"
            return few if there < spec.min_workers else ""
        ranks = ", ".join(map(str, self._absent))
        return f"rank{'s' * (len(self._absent) > 1)} {ranks} not held by any worker: start it" if ranks else ""

    def _resumed(self) -> None:
        if self._said is not None:
            now = time.monotonic()
            self._run._emit(Resumed(now, self._step, now - self._began))
