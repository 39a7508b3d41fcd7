"""Computes the expected weights of a model whose steps have hyperparameters, in plain NumPy.

A rank may compute a different gradient after a restart, so the result does not depend on the seed alone. Workers
therefore report each attempt at a step to this reference. When any replica first updates a block, the reference
computes the same update.

To do so, the reference must know which attempts the servers summed. A worker holds its rank under a lease, and leases
are numbered. Each update names a *view*, which lists the lease number of every rank. For each rank, the reference
selects the last attempt that began under that lease or an earlier one.

The reference shares only the layout and the optimizers' `textbook` methods with the servers.
"""

from __future__ import annotations

import math
import random
from collections import Counter, defaultdict
from collections.abc import Callable, Sequence
from dataclasses import dataclass

import numpy as np

from paramserver.consensus.simulation.errors import Violated
from paramserver.consensus.simulation.schedule import stream
from paramserver.lab.simulation.reference import Array, Codecs, Training, rounded, tree_sum
from paramserver.model.plan import StepPlan, decode_plan
from paramserver.model.spec import ModelSpec
from paramserver.numerics.norms import NO_NORM, SKIPPED
from paramserver.numerics.optimizers import OptimizerSpec
from paramserver.numerics.optimizers.adam import Adam
from paramserver.numerics.optimizers.interface import State
from paramserver.server.shard.machine.commands import UpdateBlock
from paramserver.wire.protos import RankView


@dataclass(slots=True)
class Attempt:
    """One attempt by a rank to send a step. It is valid under the lease numbered `lease_epoch` and any later lease.

    `values` holds the gradient followed by the buffers, or is None if the rank skips the step. `absent` holds the
    positions of the tensors without a value.
    """

    lease_epoch: int
    values: Array | None
    absent: frozenset[int]
    submitted: bool = False


class Recipe(Training):
    def __init__(self, seed: int, spec: ModelSpec, codecs: Codecs, *, clips: bool) -> None:
        super().__init__(seed, spec, codecs)
        self.views: dict[int, RankView] = {}
        self.attempts: defaultdict[tuple[int, int], list[Attempt]] = defaultdict(list)
        """The attempts for each (rank, step), oldest first."""
        self.norms: dict[int, float] = {}
        """The gradient norm that the ranks must report for each step."""
        self.counts: Counter[str] = Counter()
        self.other_squares: Callable[[int, Sequence[int]], list[float]] = lambda _step, _ranks: []
        """Returns the squared norms of a step's gradients outside the dense blocks, such as table rows."""
        self.tracked = ""
        """The value of `StepPlan.tracked`: the names of the objects whose state the ranks store with each step."""
        self._clips = clips
        self._updates: defaultdict[int, dict[int, list[Attempt]]] = defaultdict(dict)
        """The attempts that were summed, by step and block."""
        self._parts: dict[tuple[int, int], tuple[int, State]] = {}
        """The number of updates and the optimizer state for each (block, tensor)."""

    def plan(self, step: int) -> StepPlan:
        source = stream(self._seed, f"plan {step}")
        groups = tuple(_varied(group, source) for group in self.spec.groups)
        return StepPlan(groups, source.choice((1.0, 30.0, 1000.0)) if self._clips else None, self.tracked)

    def at(self, version: int) -> Array:
        if not self.known(version):
            raise Violated(f"version {version} was seen before every block had it")
        return self._weights[version]

    def known(self, version: int) -> bool:
        return not version or self.updated(version - 1) == self.layout.blocks

    def updated(self, step: int) -> int:
        """Return the number of blocks for which some replica has applied the step."""
        return len(self._updates[step])

    def seen(self, rank: int, version: int) -> Array:
        """Return the weights as the rank receives them. Its codec rounds the parameters but not the buffers."""
        trained = self.layout.trained_elements
        return np.concatenate((super().seen(rank, version)[:trained], self.at(version)[trained:]))

    def applied(self, command: UpdateBlock, weights: Array | None) -> None:
        """Check an update that a replica has applied, and the weights that it produced."""
        step, block, grouped = command.step, command.block, command.grouped
        what, plan = f"block {block}, step {step}", self.plan(step)
        if grouped is None or decode_plan(grouped.plan, self.spec) != plan:
            raise Violated(f"{what} was applied with the wrong step plan (S14 one-plan)")
        if block not in self._updates[step]:
            self._update(step, block, self._summed(step, self.views[command.view]), plan)
        if self._clips and grouped.norm != self.norms[step]:
            raise Violated(f"{what} has the norm {grouped.norm}, the step has {self.norms[step]} (S16 one-norm)")
        if weights is None or weights.tobytes() != self._weights[step + 1][self.layout.block_slice(block)].tobytes():
            raise Violated(f"{what}: the weights differ from the reference run's")

    def decisions(self, command: UpdateBlock) -> tuple[bool, float]:
        """Return whether an update of table rows is skipped, and its clipping factor."""
        step, limit = command.step, self.plan(command.step).max_grad_norm
        attempts = self._summed(step, self.views[command.view])
        self._decide_norm(step, attempts)
        if self._clips and (command.grouped is None or command.grouped.norm != self.norms[step]):
            raise Violated(f"block {command.block}, step {step} lacks the norm {self.norms[step]} (S16 one-norm)")
        if _skips(attempts) and not self._clips:
            self.norms[step] = SKIPPED
        skipped = _skips(attempts) or (self._clips and self.norms[step] == SKIPPED)
        return skipped, max(1.0, (self.norms[step] + 1e-6) / limit) if limit else 1.0

    def _decide_norm(self, step: int, attempts: dict[int, Attempt]) -> None:
        """Compute the step's gradient norm, unless an earlier update of the step has already fixed it."""
        if step not in self.norms:
            self.norms[step] = self._norm(step, attempts) if self._clips else NO_NORM

    def _summed(self, step: int, view: RankView) -> dict[int, Attempt]:
        """Return the attempt of each rank that the servers must have summed.

        `view` gives the rank's lease. The result is the rank's last attempt that began under that lease or an earlier
        lease.
        """
        found = {}
        for rank, epoch in enumerate(view.lease_epochs):
            if epoch:
                attempts = [one for one in self.attempts[rank, step] if one.lease_epoch <= epoch]
                if not attempts or not attempts[-1].submitted:
                    raise Violated(f"step {step} was applied before rank {rank} submitted it (S15 held-sums)")
                found[rank] = attempts[-1]
        return found

    def _update(self, step: int, block: int, attempts: dict[int, Attempt], plan: StepPlan) -> None:
        layout, updates = self.layout, self._updates[step]
        if not updates:
            self._weights.append(self.at(step).copy())
            self._decide_norm(step, attempts)
        elif len(first := next(iter(updates.values()))) != len(attempts):
            self.counts["blocks with other ranks than the step's first"] += 1
        elif any(one is not other for one, other in zip(first, attempts.values(), strict=True)):
            self.counts["blocks with other gradients than the step's first"] += 1
        updates[block] = list(attempts.values())
        if layout.holds_buffers(block):
            lowest = attempts[min(attempts)]
            for position in layout.tensors_in(block):
                if lowest.values is not None and position not in lowest.absent:
                    place = self._place(block, position)
                    self._weights[step + 1][place] = lowest.values[place]
                    self.counts["buffers replaced"] += 1
        elif _skips(attempts) or (self._clips and self.norms[step] == SKIPPED):
            self.counts["blocks skipped"] += 1
            if not self._clips:
                self.norms[step] = SKIPPED
        else:
            self._train(step, block, attempts, plan)

    def _train(self, step: int, block: int, attempts: dict[int, Attempt], plan: StepPlan) -> None:
        total, weights = rounded(self.spec.log_codec, self._total(attempts)), self._weights[step + 1]
        factor = max(1.0, (self.norms[step] + 1e-6) / plan.max_grad_norm) if plan.max_grad_norm else 1.0
        self.counts["blocks clipped" if factor > 1 else "blocks not clipped"] += 1
        for position in self.layout.tensors_in(block):
            if all(position in one.absent for one in attempts.values()):
                self.counts["tensors without a gradient"] += 1
                continue
            place, group = self._place(block, position), plan.groups[self.spec.tensors[position].group]
            count, state = self._parts.get((block, position), (0, group.first_state(place.stop - place.start)))
            # As in PyTorch, the bias correction of a parameter group uses powers of the current betas.
            if isinstance(group, Adam) and self.spec.param_groups:
                state = state[0], (_power(group.beta1, count), _power(group.beta2, count))
            mean = total[place] / np.float32(len(attempts) * factor)
            weights[place], state = group.textbook(weights[place], mean, state, group.learning_rate)
            self._parts[block, position] = count + 1, state

    def _place(self, block: int, position: int) -> slice:
        one, other = self.layout.block_slice(block), self.layout.tensor_slice(position)
        return slice(max(one.start, other.start), min(one.stop, other.stop))

    def _total(self, attempts: dict[int, Attempt]) -> Array:
        """Return the sum of the gradients before the log's codec rounds it."""
        push = self.codecs.push
        total = tree_sum([rounded(push[rank], one.values) for rank, one in attempts.items() if one.values is not None])
        if total is None:
            raise ValueError("a skipped step has no sum")
        return total

    def _norm(self, step: int, attempts: dict[int, Attempt]) -> float:
        """Return the norm of the mean gradient, with float32 squares and exact sums.

        The servers compute the same value for blocks of up to 4 KiB. They use float32 additions only for larger blocks.
        """
        if _skips(attempts):
            return SKIPPED
        squares = np.square(self._total(attempts))
        sums = (math.fsum(squares[self.layout.block_slice(one)].tolist()) for one in range(self.layout.trained_blocks))
        norms = [math.sqrt(one) / len(attempts) for one in sums]
        return math.sqrt(math.fsum([*(norm * norm for norm in norms), *self.other_squares(step, list(attempts))]))


def _skips(attempts: dict[int, Attempt]) -> bool:
    return any(one.values is None for one in attempts.values())


def _varied(group: OptimizerSpec, source: random.Random) -> OptimizerSpec:
    """Return the group with each numeric hyperparameter scaled by its own random factor."""
    numbers = group.numbers().items()
    return group.of({name: one if isinstance(one, bool) else one * source.uniform(0.5, 1) for name, one in numbers})


def _power(base: float, exponent: int) -> float:
    """Return `base ** exponent` by repeated squaring, multiplying from the lowest bit of the exponent."""
    squares = [base]
    while len(squares) < exponent.bit_length():
        squares.append(squares[-1] * squares[-1])
    return math.prod((square for bit, square in enumerate(squares) if exponent >> bit & 1), start=1.0)
