"""`hash_keys` uses Python's `hash`, which has another seed in each process."""

import pytest

from paramserver.worker.types import string_keys

NAME = "string_keys_differ_by_process"
HAZARD = "41: a restarted worker or a reader looks up other rows for the same strings"
CAUGHT_BY = [
    "tests/docs/test_docs_protocol.py::test_the_keys_of_strings",
]


def install(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(string_keys, "xxh64_intdigest", lambda encoded: hash(encoded) % 2**64)
