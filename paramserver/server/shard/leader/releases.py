"""Tracks which ranks have released a step, and with which gradient norm (S15 held-sums, S16 one-norm).

A rank can ask the leader to hold the sums of a step, for example to clip them by their total norm. The rank then sends
a release to let the leader apply them.

Only the leader has this state, and it is not logged. It is dropped when the streams end, and the ranks then send their
releases again.
"""

from __future__ import annotations

from paramserver.common.errors import Reason, Refusal
from paramserver.server.shard.machine.masks import ranks_in


class Releases:
    """The latest release of each rank. Only `view_changed` takes time proportional to the number of ranks."""

    def __init__(self) -> None:
        self._latest: dict[int, int] = {}
        """The step that each rank released last."""
        self._steps: dict[int, tuple[int, float]] = {}
        """For each step, a bit mask of the ranks whose latest release is for that step, and their norm."""
        self._of_view = 0
        """A bit mask of the ranks whose release is valid only in the current view (the current set of workers)."""

    def add(self, rank: int, step: int, norm: float, *, of_view: bool = False) -> None:
        """Record a release. Raises `Refusal` if another rank has released the step with a different norm.

        `of_view` is true if the norm was computed from the sums of the current view.
        """
        ranks, known = self._steps.get(step, (0, norm))
        if known != norm:
            other = ranks.bit_length() - 1
            message = f"step {step}: rank {rank} has the gradient norm {norm!r}, rank {other} has {known!r}"
            raise Refusal(Reason.CONFLICT, message, field="norm", hint="restart the workers to repeat the step")
        self._forget(rank)
        self._latest[rank], self._steps[step] = step, (ranks | 1 << rank, norm)
        self._of_view |= of_view << rank

    def missing(self, step: int, holders: int) -> int:
        """Return the ranks in the bit mask `holders` that have not released the step yet."""
        return holders & ~self._steps[step][0] if step in self._steps else holders

    def norm(self, step: int) -> float:
        """Return the norm with which the step was released."""
        return self._steps[step][1]

    def view_changed(self, changed: int) -> None:
        """Discard the releases of the ranks in the bit mask `changed`, and those valid only in the previous view.

        The affected ranks release the step again after they have received the sums of the new view.
        """
        for rank in ranks_in(changed | self._of_view):
            self._forget(rank)

    def clear(self) -> None:
        self._latest.clear()
        self._steps.clear()
        self._of_view = 0

    def _forget(self, rank: int) -> None:
        if (step := self._latest.pop(rank, None)) is not None:
            self._of_view &= ~(1 << rank)
            ranks, norm = self._steps.pop(step)
            if others := ranks & ~(1 << rank):
                self._steps[step] = others, norm
