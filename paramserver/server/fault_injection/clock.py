"""Makes the wall clock of this process jump and drift.

`ClockFaults.install` replaces `time.time` and `time.time_ns`, and nothing changes before it is called. The server uses
the wall clock for log timestamps and for the expiry of tokens and certificates. Timeouts use the monotonic clock, which
stays unchanged, as it does when an operator sets the system time.

gRPC's Python code keeps the real clock. That code computes deadlines, which gRPC's C code then compares with the
kernel's clock. When the system time really changes, the Python code and the C code both see the change. An injected
fault cannot reach the C code, so it must not reach gRPC's Python code either.
"""

from __future__ import annotations

import sys
import time
from types import ModuleType, SimpleNamespace

JUMP_S_MAX = 10 * 365 * 86_400.0
DRIFT_MAX = 1000.0

_real_ns = time.time_ns


class ClockFaults:
    def __init__(self) -> None:
        self.jump_s = 0.0
        """The sum of all injected jumps, in seconds."""
        self.drift = 0.0
        """The seconds that the clock gains per second. A negative value makes it slow."""
        self._since_ns = _real_ns()
        self._offset_ns = 0

    def set(self, *, jump_s: float | None = None, drift: float | None = None) -> None:
        """Jump by `jump_s` seconds and change the drift rate. The offset that has accumulated so far remains."""
        now = _real_ns()
        self._offset_ns = self._offset(now)
        self._since_ns = now
        if jump_s is not None:
            self._offset_ns += int(jump_s * 1e9)
            self.jump_s += jump_s
        if drift is not None:
            self.drift = drift

    def heal(self) -> None:
        """Jump back to the real time and stop drifting."""
        self.jump_s = self.drift = 0.0
        self._offset_ns = 0

    def _offset(self, now_ns: int) -> int:
        return self._offset_ns + int((now_ns - self._since_ns) * self.drift)

    def time_ns(self) -> int:
        now = _real_ns()
        return now + self._offset(now)

    def time(self) -> float:
        return self.time_ns() / 1e9

    def install(self) -> None:
        real = SimpleNamespace(**vars(time))
        for name, module in tuple(sys.modules.items()):
            if name.partition(".")[0] == "grpc" and isinstance(getattr(module, "time", None), ModuleType):
                module.time = real  # type: ignore[attr-defined]
        time.time = self.time
        time.time_ns = self.time_ns
