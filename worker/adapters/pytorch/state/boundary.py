"""Judges whether a script that exits between two steps has finished its last iteration (S22 step-boundary).

An optimizer on the workers stores its result when the next step begins. If no step follows, it stores the result when
the script ends. But the script may have been interrupted, for example while its module holds an average for validation.
Storing nothing is always safe, because the next run then repeats the last step from its stored mean gradient.
"""

from __future__ import annotations

import dis
import operator
import sys
import traceback
from collections.abc import Callable, Mapping
from types import FrameType
from typing import Any, NamedTuple

import torch

from paramserver.worker.adapters.pytorch import internals
from paramserver.worker.adapters.pytorch.state.snapshot import digests_of, leaves
from paramserver.worker.adapters.pytorch.weights.changes import sample

_TENSORS = 4
"""The number of tensors of each object whose values are sampled, to notice writes through `.data`."""


class _Look(NamedTuple):
    writes: int
    exchanges: int
    parts: dict[str, Any]


class Boundary:
    """Compares what the script has done since its last `step()` with what it did in earlier iterations."""

    def __init__(
        self, parameters: Mapping[str, torch.Tensor], others: Callable[[], tuple[int, dict[str, Any]]]
    ) -> None:
        """`others` returns the number of gradient exchanges, and the other shared state by name."""
        self._parameters, self._others = parameters, others
        self._frames = _stack()
        """After the first step, only the innermost frame that contains both the constructor's call and the loop."""
        self._after_step: _Look | None = None
        self._edits: set[tuple[bool, int, int]] = set()
        self._always: set[str] | None = None
        """The parts of the state that every iteration has changed after its step."""

    def _look(self) -> _Look:
        exchanges, parts = self._others()
        trained = [one for one in self._parameters.values() if one.requires_grad]
        summaries = {name: _summary(value) for name, value in {**parts, "": trained}.items()}
        return _Look(sum(map(internals.version, trained)), exchanges, summaries)

    def _since_step(self, before: _Look) -> tuple[tuple[bool, int, int], set[str]]:
        now = self._look()
        changed = {name for name, value in now.parts.items() if value != before.parts.get(name)}
        return ("" in changed, now.writes - before.writes, now.exchanges - before.exchanges), changed

    def stepped(self) -> None:
        if len(self._frames) > 1:
            current = _stack()
            self._frames = [one for one in self._frames if one in current][:1]
        self._after_step = self._look()

    def reached(self) -> None:
        """Note that the next step has begun, so the iteration is complete."""
        if self._after_step is not None:
            edit, changed = self._since_step(self._after_step)
            self._edits.add(edit)
            self._always = changed if self._always is None else self._always & changed
        self._after_step = None

    @property
    def interrupted(self) -> bool:
        """Whether an exception, such as SystemExit, has ended the function that contains the training."""
        if self._after_step is None and not self._edits:
            return False
        running = {one for top in sys._current_frames().values() for one, _ in traceback.walk_stack(top)}
        last = (dis.opname[one.f_code.co_code[one.f_lasti]] for one in self._frames if one not in running)
        return any(not name.startswith(("RETURN", "YIELD", "RESUME")) for name in last)

    @property
    def complete(self) -> bool:
        if self._after_step is None:
            return True
        (edited, writes, exchanges), changed = self._since_step(self._after_step)
        if self._always is None:
            # There is no earlier iteration. Accept a change to some tensors, but not a swap of all weights.
            before, now = self._after_step.parts[""], self._look().parts[""]
            return not edited or any(map(operator.eq, before, now))
        if not changed >= self._always:
            return False
        if not edited and not any(one[0] or one[2] for one in self._edits):
            return writes >= min(one[1] for one in self._edits)
        return {one[1:] for one in self._edits} == {(writes, exchanges)} and (edited, writes, exchanges) in self._edits

    def close(self) -> None:
        self._frames = []


def _stack() -> list[FrameType]:
    return [frame for frame, _ in traceback.walk_stack(sys._getframe(2))]


def _summary(state: Any) -> list[Any]:
    found = leaves(state).values()
    tensors = [one for one in found if torch.is_tensor(one)]
    samples = [sample(one) for one in tensors[:: len(tensors) // _TENSORS + 1]]
    return [one for one in found if isinstance(one, int | float)] + digests_of(samples)
