"""Defines which iterations of a training loop a restart can repeat exactly, and warns about any other loop.

A restart restores the state from the beginning of an iteration, and runs that iteration again. This is exact if:

1. **The beginning is known.** The script marks it, or fetches a batch from a tracked loader there.
2. **Each optimizer steps at most once.** The servers keep the weights of only one earlier step (S6 two-versions).
3. **No step uses gradients from before the beginning.** A record does not hold gradients.

A loop that breaks one of these conditions keeps running, and each of its processes logs one warning. If the tracked
optimizer steps again within an iteration, that step *continues* the iteration. A restart then still returns to the
beginning, so the rank stays in phase with the others. See docs/adr/0110-one-rule-for-exact-iterations.md.
"""

from __future__ import annotations

import logging
from collections.abc import Sequence
from typing import NamedTuple

from paramserver.common import rehearsal
from paramserver.worker.adapters.pytorch.resume import stacks
from paramserver.worker.adapters.pytorch.resume.stacks import Stack

log = logging.getLogger("paramserver")


class Limit(NamedTuple):
    """The reason why a restart cannot repeat a loop's iterations exactly."""

    finding: str
    condition: str
    """When the result of a restart differs."""
    alternative: str


_UNMARKED = Limit(
    "steps model {!r} in a loop that does not mark where an iteration begins",
    "an iteration has several steps, or draws random numbers or changes counters after step()",
    "loop over optimizer.model.steps(), call optimizer.begin_step() first in each iteration, or use "
    "paramserver.torch.Run",
)
_SEVERAL_STEPS = Limit(
    "steps model {!r} more than once per iteration, but the servers keep the weights of only one earlier step",
    "the loop keeps values that it computed from older weights, such as a rollout, a total or a target network",
    "use paramserver.torch.Run, or make each step an iteration of its own",
)
_CARRIED_GRADIENTS = Limit(
    "steps model {!r} with gradients of an earlier iteration, which are not stored",
    "the interrupted iteration began with such gradients",
    "call zero_grad() in each iteration, call track() first on the optimizer that steps least often, or use "
    "paramserver.torch.Run",
)


class Iterations:
    """Follows the iterations of one script's loop."""

    def __init__(self) -> None:
        self.checked = True
        """False in elastic and asynchronous training, where any fault changes the result."""
        self.stored_limit: list[str] | None = None
        """The first `Limit` that this process has found. Records store it, so that a restart can report it."""
        self._warned: Limit | None = None
        self._resumed = False
        self._set_up = stacks.current()
        """The place of the `track()` call. A loop around it, such as one over folds, is not the training loop."""
        self._mark: Stack = ()
        self._step: Stack = ()
        """The place of the tracked optimizer's last step, if that step had no mark."""
        self._continued: set[stacks.Lines] = set()
        """The places of the unmarked steps that another step of the same iteration has followed."""
        self._followers: set[str] = set()
        """The other models that have stepped in this iteration."""

    # --- where the script is

    def marked(self) -> None:
        self._mark = stacks.current()

    def begun(self) -> None:
        self._followers.clear()

    def stepped(self, place: Stack) -> None:
        self._step = place

    def follower_stepped(self, model: str) -> None:
        self._followers.add(model)

    def is_in_marked_loop(self, place: Stack) -> bool:
        """Return whether the loop that made the last mark is still running."""
        running = set(stacks.loops(place)).difference(stacks.loops(self._set_up)) if self._mark else set()
        return not running.isdisjoint(stacks.innermost_loops(self._mark))

    def follows_last_step(self, place: Stack) -> bool:
        """Return whether an unmarked step comes after the last one in the body of the same loop."""
        if not stacks.follows(self._step, place) or set(stacks.loops(place)) <= set(stacks.loops(self._set_up)):
            return False
        self._continued.add(stacks.lines(self._step))
        return True

    @property
    def expects_another_step(self) -> bool:
        """Whether an earlier iteration has continued after the place of the last step."""
        return bool(self._continued) and stacks.lines(self._step) in self._continued

    # --- the rule

    def check_step(self, model: str, *, has_beginning: bool = True, continues: bool = False, carries: bool) -> None:
        """Warn if the step that the script is making breaks a condition."""
        if not self.checked or self.stored_limit is not None:
            return
        if not has_beginning:
            limit = _UNMARKED
        elif continues or model in self._followers:
            limit = _SEVERAL_STEPS
        elif carries:
            limit = _CARRIED_GRADIENTS
        else:
            return
        limit = limit._replace(finding=f"{stacks.script_line()} {limit.finding.format(model)}")
        self.stored_limit = list(limit)
        self._warn(limit)

    def resume(self, stored: Sequence[str] | None) -> None:
        """Note that this process resumes a run. `stored` is the limit that the previous process had found."""
        self._resumed = True
        if stored is not None:
            self._warn(Limit(*stored))

    @property
    def cause(self) -> str:
        """Why a restart may put this loop out of phase and what to do about that, or ""."""
        if (limit := self._warned) is None:
            return ""
        return f"a restart can cause this, because {limit.finding}; {limit.alternative}"

    def _warn(self, limit: Limit) -> None:
        if self._warned is not None:
            return
        self._warned = limit
        when = "this restart" if self._resumed else "a restart"
        finding, condition, alternative = limit
        message = f"{finding}; after {when}, the result is not bit-identical if {condition}; {alternative}"
        log.warning("%s", message)
        rehearsal.append(rehearsal.LIMITS, f"{finding}; {alternative}")
