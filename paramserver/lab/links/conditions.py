"""Defines `Condition`, the set of faults on one direction of a proxied link.

TCP hides lost and duplicated packets from applications, so the proxy emulates their visible effects:

- `loss` is the probability that a chunk of bytes is lost, on each attempt to send it. A loss delays the chunk and all
  later bytes by RETRANSMIT_MS, doubled for each further loss. For example, three losses add 200 + 400 + 800 ms.
  LOSSES_MAX losses in a row break the connection.
- `duplicate` is the probability that a chunk is delivered and the connection then breaks. The sender reconnects and
  sends its message again, so the receiver sees it twice. On each connection, this random choice is made at most once
  per DUPLICATE_EVERY_MS, so that some traffic still gets through.
"""

from __future__ import annotations

import math
from collections.abc import Mapping
from dataclasses import asdict, dataclass, fields
from typing import Any

CLEAR = "clear"
DROP = "drop"
BLACK_HOLE = "black_hole"
RESET = "reset"
CLOG = "clog"
MODES = (CLEAR, DROP, BLACK_HOLE, RESET, CLOG)

RETRANSMIT_MS = 200
"""The minimum time that Linux waits before it retransmits a segment."""
LOSSES_MAX = 5
DUPLICATE_EVERY_MS = 250
MS_MAX = 600_000.0
RATE_MIN, RATE_MAX = 1.0, 1e12


@dataclass(frozen=True, slots=True, kw_only=True)
class Condition:
    """The faults on one direction of a link. The default is a healthy link."""

    mode: str = CLEAR
    """One of MODES.

    - drop: Packets vanish, as with a firewall. Connections stay open, new ones get no response, and pending bytes
      arrive when the link heals.
    - black_hole: Bytes are read and discarded. Connections that lost bytes are reset when the link heals.
    - reset: Existing and new connections are reset.
    - clog: The proxy accepts connections but stops reading, so senders experience back-pressure.
    """
    delay_ms: float = 0.0
    jitter_ms: float = 0.0
    """The delay varies uniformly by up to this much in either direction. Bytes stay in order."""
    loss: float = 0.0
    duplicate: float = 0.0
    bytes_per_s: float = 0.0
    """The rate limit, or 0 for no limit."""

    def __post_init__(self) -> None:
        problems = self.problems()
        if problems:
            raise ValueError("; ".join(problems))

    def problems(self) -> list[str]:
        problems = []
        if self.mode not in MODES:
            problems.append(f"mode is {self.mode!r}; expected one of {', '.join(MODES)}")
        highest = {"delay_ms": MS_MAX, "jitter_ms": MS_MAX, "loss": 1.0, "duplicate": 1.0}
        for name, most in highest.items():
            value = getattr(self, name)
            if not _is_number(value) or not 0 <= value <= most:
                problems.append(f"{name} is {value!r}; expected a number from 0 to {most:g}")
        if not _is_number(self.bytes_per_s) or (self.bytes_per_s != 0 and not RATE_MIN <= self.bytes_per_s <= RATE_MAX):
            problems.append(
                f"bytes_per_s is {self.bytes_per_s!r}; expected {RATE_MIN:g} to {RATE_MAX:g}, or 0 for no limit"
            )
        return problems

    @property
    def passes(self) -> bool:
        """Whether packets reach the other side, so that a connection can be established."""
        return self.mode in (CLEAR, CLOG)

    @property
    def shaped(self) -> bool:
        """Whether the proxy must delay or disturb the bytes. If not, the kernel copies them between the sockets."""
        return bool(self.delay_ms or self.jitter_ms or self.loss or self.duplicate or self.bytes_per_s)

    def as_dict(self) -> dict[str, Any]:
        return asdict(self)

    @classmethod
    def from_dict(cls, found: Mapping[str, Any]) -> Condition:
        known = {field.name for field in fields(cls)}
        odd = sorted(set(found) - known)
        if odd:
            raise ValueError(f"unknown {', '.join(odd)}; expected {', '.join(sorted(known))}")
        return cls(**found)


def _is_number(value: Any) -> bool:
    return isinstance(value, int | float) and not isinstance(value, bool) and math.isfinite(value)
