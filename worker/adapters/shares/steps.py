"""Runs synchronous and asynchronous steps for a group of processes that act as one rank.

Each process pushes and pulls only its share of the model's blocks. A step finishes only when the servers have applied
it to every share. No process begins the next step before then (S6 two-versions).
"""

from __future__ import annotations

from collections.abc import Collection, Mapping
from dataclasses import dataclass
from typing import Any

from paramserver.common.checksum import crc32c
from paramserver.model.plan import StepPlan, encode_plan
from paramserver.numerics.codecs import Codec
from paramserver.numerics.norms import NO_NORM
from paramserver.numerics.types import Flat
from paramserver.wire.frames import PushKind
from paramserver.worker.adapters.shares.checks import Checks
from paramserver.worker.adapters.shares.connections import Connections
from paramserver.worker.adapters.shares.engines import SharedControl
from paramserver.worker.adapters.shares.rank import SharedRank
from paramserver.worker.api.model.model import Model, components, steps_of
from paramserver.worker.pull.puller import Puller, PullTarget
from paramserver.worker.push.control import NO_CHECKSUM, Selection
from paramserver.worker.push.gradients import Norms
from paramserver.worker.transport.retry import Budget
from paramserver.worker.types.param_groups import Hyperparameters, plan_of


@dataclass(slots=True)
class ShareTarget:
    """The destination (a `Target`) into which a pull or a step writes the weights of one share."""

    flat: Any
    version: int = 0
    versions: tuple[int, ...] = ()
    clocks: tuple[int, ...] = ()
    age_ms: int = 0
    confirmed: bool = True


class SharedSteps(SharedRank):
    """Pushes the gradients and pulls the weights of one process's share."""

    def __init__(self, connections: Connections, model: Model | None, norms: Norms) -> None:
        super().__init__(connections, model)
        self._checks = Checks(self, norms)
        self.gradient = self.share.new()
        """This process's share of the gradients and buffers. The caller fills it before `push`."""
        self.weights = self.share.new()
        """This process's share of the weights. Pulls and steps write into it."""
        self._received = ShareTarget(self.share.addressed(self.weights))
        self._checksums: dict[int, int] = {}
        """For each block that the last step left unchanged, the checksum of its values in `weights`."""
        self._pulled_apart: set[int] = set()
        self._filled: set[str] = set()
        """The tensors that may have nonzero values in `gradient`."""
        self._unsent: tuple[Any, ...] | None = None
        self._mixed = False
        """Whether the processes have different versions of the weights."""
        self._lend()

    def _what(self, call: str) -> str:
        return f"{call} of {self.share.layout.spec.name!r}"

    def select(self, codec: Codec | None, others: Collection[int]) -> None:
        """Choose the codec in which steps receive their weights. None selects the model's codec.

        The blocks in `others` do not use that codec, and are pulled separately after each step.
        """
        self._pulled_apart = set(others)
        if self._engine is not None:
            self._on_loop(self._engine.select(codec or self.weights_codec))

    def pull(self, timeout: float | None, version: int | None = None) -> None:
        """Fill `weights` with the given version, or by default with the weights for the next step."""

        async def work(_: Budget) -> int:
            await self.engine.pull(self._received, version=version)
            return self.engine.step

        self._checksums, self._control = {}, None
        # In elastic training, the other ranks may advance the model while the shares are being pulled. Repeat the pull
        # until all shares are at the same step.
        while len(set(steps := self._run(work, timeout, self._what("pull")))) > 1:
            self._set_step(max(steps))
        self._set_step(steps[0])
        self._mixed = False

    def pull_exactly(self, version: int, timeout: float | None) -> Flat:
        """Return this process's share of a version as a new float32 array, regardless of the rank's codec."""
        values = self.share.new()

        async def work(_: Budget) -> None:
            client, model = self._connections.client, self.engine.model
            parts: dict[str, Any] = {"network": client._network, "cluster": client._cluster, "routes": client._routes}
            puller = Puller(model=lambda: model, layout=self.share.layout, **parts)
            await puller.pull(PullTarget(version), self.share.addressed(values))

        self._run(work, timeout, self._what("pull"))
        return values

    def seek(self, step: int) -> None:
        """Make `step` the next step, to repeat it after a restart."""
        self._set_step(step)

    def push(
        self,
        names: Collection[str],
        buffers: Collection[str],
        hyperparameters: Hyperparameters | None,
        *,
        skip: bool,
        codecs: Mapping[int, Codec],
        resting: Collection[int],
    ) -> None:
        """Validate and prepare the step. The caller must then call `wait`, which sends it.

        Args:
            names: The tensors that have a gradient.
            buffers: The buffers that have new values.
            skip: Whether to skip the step on all ranks.
            codecs: The gradient codec of each block that does not use the rank's codec.
            resting: The blocks that are expected to stay unchanged. They are downloaded only if they do change.

        Raises:
            InvalidArgument, NonFinite, NormTooLarge: The step was rejected, and nothing was sent.
        """
        share, layout, step = self.share, self.share.layout, self.step

        def plan() -> list[Any]:
            components(self.model).handle.check()
            made = plan_of(layout.spec, components(self.model).handle.plan, hyperparameters)
            return [encode_plan(made), made.max_grad_norm]

        given = {*names, *buffers}
        empty = {block for block in share.blocks if given.isdisjoint(share.names_in(block))}
        for name in self._filled - given:
            self.gradient[share.parts[name]] = 0
        self._filled = given
        encoded, max_grad_norm = self.group.decide(plan)
        values = self._checks.judged(self.gradient, step, max_grad_norm=max_grad_norm) if names and not skip else None
        kind = PushKind.GRADIENT if values is not None else PushKind.SKIP if names or skip else PushKind.EMPTY
        self._control = control = SharedControl(
            layout,
            StepPlan(max_grad_norm=max_grad_norm),
            len(share.blocks),
            self._report_soon,
        )
        control.plan = encoded
        self._checksums = {block: self._checksum(block) for block in resting if block in share.blocks}
        control.selection = Selection(dict(codecs), dict.fromkeys(self._pulled_apart, NO_CHECKSUM) | self._checksums)
        absent = {at for at, name in enumerate(share.places) if name not in given}
        control.submit(absent, share.addressed(self.gradient, layout.trained_elements) if buffers else None)
        gradient = None if values is None else share.addressed(values)
        self._unsent = step, kind, gradient, self._received, empty, None, control

    def _report_soon(self) -> None:
        self._connections.client._calls.thread.call_soon(self._news.set)

    def _checksum(self, block: int) -> int:
        return self._checksums.get(block) or crc32c(self.weights[self.share.blocks[block]].data.cast("B"))

    def wait(self, timeout: float | None) -> set[int]:
        """Wait until the step is applied and `weights` holds its result. After an error, call this again.

        Returns:
            The blocks from the `resting` argument of `push` whose weights have not changed.
        """

        async def work(budget: Budget) -> list[Any]:
            engine, control = self.engine, self._control
            if self._unsent is not None:
                unsent, self._unsent = self._unsent, None
                engine.begin(*unsent)
            await engine.wait(budget, names_ranks=True)
            reported = {} if control is None else control.selection.reported
            kept = [block for block, checksum in self._checksums.items() if reported.get(block) == checksum]
            return [engine.step, engine.norm, engine.identical, kept]

        self._begin(work, timeout, self._what(f"step {self.step}"), ends=False)
        steps, norms, identical, kept = zip(*self._results() or (), strict=True)
        unchanged = {block for blocks in kept for block in blocks} if set(steps) == {self.step + 1} else set()
        self._checksums = {block: one for block, one in self._checksums.items() if block in unchanged}
        self._mixed |= len(set(steps)) > 1
        self._set_step(max(steps))
        if self._mixed:
            self.pull(timeout)
        if self.group.leads:
            self._holder.norm = next((norm for norm in norms if norm != NO_NORM), NO_NORM)
            self._holder.identical = all(identical)
            steps_of(self.model).pushed = self.step
        return unchanged
