"""Defines `Profile`, the latencies and loss rates of a run's network, disks and threads.

A profile is immutable. When the faults end, the network replaces its profile with `Profile.calm()`.
"""

from __future__ import annotations

import random
from dataclasses import replace

from paramserver.consensus.core.dataclass import dataclass
from paramserver.consensus.simulation.schedule import MS


@dataclass(frozen=True, slots=True, kw_only=True)
class Profile:
    """The conditions of a run. Each pair is an inclusive (minimum, maximum) in microseconds. Each `_permille` field is
    a probability out of 1000.
    """

    ordered: bool = True
    """If True, each channel delivers in order and loses messages only when its connection breaks. If False, each
    message is delivered independently.
    """
    delay_us: tuple[int, int] = (100, 1000)
    """The one-way delay between two nodes."""
    late_permille: int = 0
    late_us: tuple[int, int] = (20 * MS, 200 * MS)
    """Extra delay of a late message."""
    loss_permille: int = 0
    """The loss rate of messages between nodes. It is ignored if `ordered` is set."""
    duplicate_permille: int = 0
    """The duplication rate of messages between nodes. It is ignored if `ordered` is set."""
    client_loss_permille: int = 0
    """The loss rate of requests and responses between clients and nodes."""
    write_us: tuple[int, int] = (20, 200)
    sync_us: tuple[int, int] = (100, 2000)
    slow_sync_permille: int = 0
    slow_sync_us: tuple[int, int] = (50 * MS, 500 * MS)
    work_us: tuple[int, int] = (10, 300)
    """The duration of one task on a worker thread."""
    post_us: tuple[int, int] = (1, 50)
    """The delay until a worker thread's result reaches the main thread."""
    drift_ppm_max: int = 0
    """The maximum drift of a node's clock in either direction, in parts per million."""
    codec: bool = False
    """If True, every message passes through the real wire encoder and decoder."""

    def calm(self) -> Profile:
        """Return this profile without loss, duplication, late messages or slow syncs."""
        return replace(
            self,
            delay_us=(min(self.delay_us[0], 500), min(self.delay_us[1], 2 * MS)),
            late_permille=0,
            loss_permille=0,
            duplicate_permille=0,
            client_loss_permille=0,
            slow_sync_permille=0,
        )


def draw_profile(source: random.Random) -> Profile:
    """Draw good conditions, or a network that loses, duplicates, reorders and delays messages."""
    ordered = source.random() < 0.5
    kind = source.choice(("lan", "lan", "slow", "lossy", "wild"))
    profile = Profile(
        ordered=ordered,
        codec=source.random() < 0.4,
        drift_ppm_max=source.choice((0, 0, 500, 20_000)),
        slow_sync_permille=source.choice((0, 0, 5, 30)),
        client_loss_permille=source.choice((0, 10, 50)),
        sync_us=source.choice(((50, 300), (100, 2000), (2 * MS, 12 * MS), (5 * MS, 40 * MS))),
    )
    if kind == "slow":
        return replace(profile, delay_us=(2 * MS, 20 * MS), late_permille=10)
    if kind == "lossy":
        return replace(profile, loss_permille=source.choice((20, 100, 300)), duplicate_permille=50, late_permille=20)
    if kind == "wild":
        return replace(
            profile,
            delay_us=(500, 60 * MS),
            late_permille=30,
            late_us=(50 * MS, 5000 * MS),
            loss_permille=source.choice((0, 50, 300)),
            duplicate_permille=source.choice((0, 200, 500)),
        )
    return profile


def between(source: random.Random, span: tuple[int, int]) -> int:
    return source.randrange(span[0], span[1] + 1)
