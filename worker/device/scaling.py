"""Implements dynamic loss scaling for training in float16.

The loss is multiplied by the scale, and the gradients are divided by it before they are sent. If a gradient is not
finite, the step is skipped and the scale is halved.

Every rank must push in every step, so a rank with a non-finite gradient pushes a skip marker. With NonFinite.SKIP, the
servers then leave the weights unchanged for all ranks and count the step as done.

Each rank has its own scale. Scales are powers of two, so they change a gradient's bits only on overflow or underflow.
A restarted rank starts again from the initial scale, unless the script passes its `LossScale` to `Model.track`.
"""

from __future__ import annotations

import math
from collections.abc import Mapping

from paramserver.errors import InvalidArgument


class LossScale:
    """Dynamic loss scaling for mixed precision with a `Link`.

    Args:
        value: The initial scale, a power of two. The attribute `value` holds the current scale.
        grow_after: The scale doubles after this many finite steps. It halves after a step that is not finite.
        least: The minimum scale, a power of two.
        most: The maximum scale, a power of two.

    Raises:
        InvalidArgument: A value is out of range or is not a power of two.
    """

    def __init__(
        self, value: float = 2.0**15, *, grow_after: int = 2000, least: float = 1.0, most: float = 2.0**24
    ) -> None:
        for field, one in (("value", value), ("least", least), ("most", most)):
            if not (isinstance(one, int | float) and math.isfinite(one) and one > 0 and math.frexp(one)[0] == 0.5):
                raise InvalidArgument(f"{field} {one!r}", "expected a power of two")
        if not least <= value <= most:
            raise InvalidArgument(f"value {value:g}", f"expected {least:g} to {most:g}")
        if grow_after < 1:
            raise InvalidArgument(f"grow_after {grow_after}", "expected at least 1")
        self.value = float(value)
        self._grow_after = grow_after
        self._least = float(least)
        self._most = float(most)
        self._finite = 0

    def state_dict(self) -> dict[str, float]:
        """Return the state that `Model.track` stores. This method never raises."""
        return {"value": self.value, "finite": self._finite}

    def load_state_dict(self, state: Mapping[str, float]) -> None:
        """Restore a result of `state_dict`. This method never raises for such a result."""
        self.value, self._finite = state["value"], int(state["finite"])

    def update(self, skipped: bool) -> None:
        """Adjust the scale after a step. `skipped` is true if the step was skipped because a gradient was not finite.

        `Link` calls this method, which never raises.
        """
        if skipped:
            self.value = max(self._least, self.value / 2)
            self._finite = 0
            return
        self._finite += 1
        if self._finite >= self._grow_after:
            self.value = min(self._most, self.value * 2)
            self._finite = 0
