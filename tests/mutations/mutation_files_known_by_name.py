"""A stream takes any file that has a known name for the known file."""

import pytest

from paramserver.worker.api.streams.survey import Survey

NAME = "files_known_by_name"
HAZARD = "39: a renamed file counts twice (S28)"
CAUGHT_BY = [
    "tests/simulation/api/test_api_stream_files.py::test_a_file_stays_with_its_rank_under_the_name_of_another_rank",
    "tests/simulation/api/test_api_stream_files.py::test_each_line_counts_once_or_an_error_names_the_cause",
]


def install(monkeypatch: pytest.MonkeyPatch) -> None:
    def by_name(self, known):
        return filter(None, [self.listing.files.get(known.name)])

    monkeypatch.setattr(Survey, "_matches", by_name)
