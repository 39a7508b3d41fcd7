"""Which ranks have released the held sums of a step, and with which norm (S15 held-sums, S16 one-norm).

This is state of a leader, not of the log. It is dropped together with the sums, and the ranks then send both again.
"""

from __future__ import annotations

from paramserver.wire.errors import Reason, Refusal


class Releases:
    def __init__(self) -> None:
        self._latest: dict[int, tuple[int, float]] = {}
        """By rank: the step that it released last, and the norm."""

    def add(self, rank: int, step: int, norm: float) -> None:
        """Raises `Refusal` if another rank has released the step with another norm."""
        for other, (other_step, other_norm) in self._latest.items():
            if other_step == step and other_norm != norm:
                message = f"step {step}: rank {rank} has the gradient norm {norm!r}, rank {other} has {other_norm!r}"
                raise Refusal(Reason.CONFLICT, message, field="norm", hint="restart the workers to repeat the step")
        self._latest[rank] = step, norm

    def awaited(self, step: int, holders: int) -> bool:
        """Whether a rank in the bit mask `holders` has yet to release the step."""
        return bool(holders and self.missing(step, holders))

    def missing(self, step: int, holders: int) -> int:
        """The ranks in the bit mask `holders` that have yet to release the step."""
        return holders & ~sum(1 << rank for rank, (latest, _) in self._latest.items() if latest == step)

    def norm(self, holders: int) -> float:
        """The norm with which all `holders` have released the step."""
        return self._latest[holders.bit_length() - 1][1]

    def clear(self) -> None:
        self._latest.clear()
