"""Builds the record of a step that continues an iteration (`iterations.py`).

A restarted script can enter its loop only at the top. Such a step therefore stores the record of the iteration's first
step again, with that step's number and with the results that a restarted rank needs to get through the steps since.
"""

from __future__ import annotations

import sys
from collections.abc import Mapping
from typing import Any

from paramserver.wire.records import STATE_BYTES_MAX
from paramserver.worker import plain_data
from paramserver.worker.adapters.pytorch.optimizer.state.gathers import RememberedGathers

FIRST_STEP = "first step"
"""The key under which such a record holds the step with which its iteration began."""
_OMITTED = "gathers omitted before"


class Continuation:
    def __init__(self) -> None:
        self.gathers = RememberedGathers()
        self.first_step: int | None = None
        """The step with which the last completed step's iteration began."""
        self._record = b""

    def began(self, step: int, record: bytes) -> None:
        self.first_step, self._record = step, record
        self.gathers.forget_before(step)

    def resume(self, state: Mapping[str, Any]) -> None:
        self.gathers.restore(state.get("gathers", ()), state.get(_OMITTED, 0))

    def record(self, step: int, more: Mapping[str, Any], bytes_max: int) -> bytes:
        """Return the record of `step`, with the items of `more`. It omits the gathers if they exceed `bytes_max`."""
        assert self.first_step is not None
        state = {**plain_data.loads(self._record, lambda device: device), **more, FIRST_STEP: self.first_step}
        gathers = self.gathers.between(self.first_step, step)
        record = plain_data.dumps(state | {"gathers": gathers}, "the tracked state", sys.maxsize, devices=True)
        if len(record) <= bytes_max:
            return record
        return plain_data.dumps(state | {_OMITTED: step}, "the tracked state", STATE_BYTES_MAX, devices=True)
