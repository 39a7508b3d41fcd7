"""Which ranks have released the held sums of a step, and with which norm (S15 held-sums, S16 one-norm).

This is state of a leader, not of the log. It is dropped when the streams end, and the ranks then send it again.
"""

from __future__ import annotations

from paramserver.common.errors import Reason, Refusal
from paramserver.server.shard.masks import ranks_in


class Releases:
    """No method's cost grows with the number of ranks, except that of `view_changed`."""

    def __init__(self) -> None:
        self._latest: dict[int, int] = {}
        """By rank: the step that it released last."""
        self._steps: dict[int, tuple[int, float]] = {}
        """By step: the ranks that released it last, as a bit mask, and their norm."""
        self._of_view = 0
        """The ranks whose release is valid in the current view only."""

    def add(self, rank: int, step: int, norm: float, *, of_view: bool = False) -> None:
        """`of_view`: the norm was computed from the sums of the current view. Raises `Refusal` if another rank has
        released the step with another norm."""
        ranks, known = self._steps.get(step, (0, norm))
        if known != norm:
            other = ranks.bit_length() - 1
            message = f"step {step}: rank {rank} has the gradient norm {norm!r}, rank {other} has {known!r}"
            raise Refusal(Reason.CONFLICT, message, field="norm", hint="restart the workers to repeat the step")
        self._forget(rank)
        self._latest[rank], self._steps[step] = step, (ranks | 1 << rank, norm)
        self._of_view |= of_view << rank

    def missing(self, step: int, holders: int) -> int:
        """The ranks in the bit mask `holders` that have yet to release the step."""
        return holders & ~self._steps[step][0] if step in self._steps else holders

    def norm(self, step: int) -> float:
        """The norm with which the step was released."""
        return self._steps[step][1]

    def view_changed(self, changed: int) -> None:
        """Forget the releases of the ranks in the bit mask `changed`, and those that named the previous view. Their
        ranks send new ones when they have seen the new view's sums."""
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
