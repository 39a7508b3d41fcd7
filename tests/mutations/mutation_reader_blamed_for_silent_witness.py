"""A lookup whose witness is silent avoids the server that read the rows, and asks the witness again."""

import pytest

from paramserver.worker.tables.prepared_lookups import PreparedRowReader

NAME = "reader_blamed_for_silent_witness"
HAZARD = "28: a frozen server delays more than one call of a reader (R12)"
CAUGHT_BY = [
    "tests/process/test_process_lookup_lanes.py::test_a_blocking_lookup_leaves_a_frozen_witness",
]


def install(monkeypatch: pytest.MonkeyPatch) -> None:
    avoid = PreparedRowReader._avoid

    def blames_the_reader(self, address, choice, **cause):
        avoid(self, choice.legs[0].servers.reader, choice, **cause)

    monkeypatch.setattr(PreparedRowReader, "_avoid", blames_the_reader)
