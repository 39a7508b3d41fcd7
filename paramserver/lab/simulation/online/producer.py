"""Appends events to the stream, and carries out what happens to the data."""

from __future__ import annotations

import random

from paramserver.consensus.simulation.schedule import stream
from paramserver.lab.simulation.online.data import EVENTS_MAX
from paramserver.lab.simulation.online.stage import Stage

USUAL_S, RUSH_S = 0.4, 0.025
"""The time between two events. Simulated pushes are expensive, so most of them happen around the story's events."""
EVENTS_FOR_ENDINGS = 32


class Producer:
    def __init__(self, stage: Stage) -> None:
        self._stage, self._stream = stage, stage.stream
        self._random = stream(stage.world.seed, "online data")
        self._paused_until_s = 0.0
        self._is_stopped = False

    def start(self) -> None:
        if not self._is_stopped:
            self._produce()
            self._stage.after(USUAL_S, self.start)

    def stop(self) -> None:
        self._is_stopped = True

    def hold(self, seconds: float) -> None:
        self._paused_until_s = max(self._paused_until_s, self._stage.now_s + seconds)

    def rush(self, events: int) -> None:
        """Produce events in quick succession, so that pushes are in flight."""
        for number in range(events):
            self._stage.after(number * RUSH_S, self._produce)

    def add_event(self) -> None:
        """Produce one event, even during a pause."""
        if self._has_room():
            self._append()

    def fill_each_partition(self) -> None:
        for partition in range(len(self._stream.partitions)):
            if self._stream.size < EVENTS_MAX:
                self._stream.append(partition)

    def _produce(self) -> None:
        if self._has_room() and not self._is_stopped and self._stage.now_s >= self._paused_until_s:
            self._append()

    def _has_room(self) -> bool:
        return self._stream.size < EVENTS_MAX - EVENTS_FOR_ENDINGS

    def _append(self) -> int:
        return self._stream.append(self._random.randrange(len(self._stream.partitions)))

    # --- events

    def add_partition(self, _source: random.Random) -> None:
        self._stage.tell(f"the stream gains partition {len(self._stream.partitions)}")
        self._stream.partitions.append([])

    def pause(self, source: random.Random) -> None:
        seconds = source.choice((0.5, 2))
        self._stage.tell(f"the stream pauses for {seconds} s")
        self.hold(seconds)

    def add_bad_event(self, _source: random.Random) -> None:
        if self._has_room():
            event = self._append()
            self._stream.bad.add(event)
            self._stage.tell(f"event {event} has a NaN")

    def overflow_row(self, _source: random.Random) -> None:
        """A story has one such event, because two in a batch could exceed the limit of a gradient."""
        if self._has_room() and not self._stream.huge:
            event = self._append()
            self._stream.huge.add(event)
            self._stage.tell(f"event {event} overflows a row")
