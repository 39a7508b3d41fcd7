"""Defines what `Model.stream` needs from a source of events."""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from typing import Any, Protocol


class Source(Protocol):
    """A set of append-only partitions, in which each event has a permanent integer offset.

    Implement this protocol to train on another system than files or Kafka. A partition is identified by an integer or a
    string. Offsets increase within a partition, and may have gaps. The stream calls the methods on background threads,
    and may call `partitions` while another method runs.

    Attributes:
        name: Identifies the events. A model rejects a source with another name, because its offsets would not apply.
            Give other data another name, because the stream cannot recognize it.
    """

    name: str

    def partitions(self) -> Mapping[int | str, range]:
        """Return every partition, with the range from its oldest offset to the offset after its last readable event.

        Raises:
            Unavailable: The source cannot be reached. It must not appear to be empty instead.
        """

    def read(
        self, starts: Mapping[int | str, int], count: int, stops: Mapping[int | str, int]
    ) -> Mapping[int | str, tuple[Sequence[Any], int]]:
        """Return events that have already arrived, without waiting for more.

        Args:
            starts: The partitions to read, each with the offset at which to start.
            count: The most events to return from all partitions together.
            stops: For some partitions, the offset at which an interrupted batch ended. Return no event from there on.

        Returns:
            For each partition that advanced, its events in order and the offset at which to continue.

        Raises:
            Gone: A partition no longer has the offset in `starts`.
        """

    def close(self) -> None:
        """Release connections and buffers when a loop ends, and raise nothing. Another loop may follow."""
