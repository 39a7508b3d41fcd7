"""Tests that the runbook lists every exit code."""

import re
from pathlib import Path

from paramserver.cli import codes
from paramserver.consensus.runtime.threads.fatal import EXIT_INVARIANT_BROKEN
from paramserver.consensus.storage.errors import EXIT_STORAGE_FAILED

PAGE = Path(__file__).resolve().parents[2] / "docs" / "operate" / "runbook.md"


def test_every_exit_code_is_documented() -> None:
    """Each exit code has a row in the manual, and the storage and internal error codes agree between packages."""
    documented = {int(code) for code in re.findall(r"^\| (\d+) \|", PAGE.read_text(), re.MULTILINE)}
    known = {value for name, value in vars(codes).items() if name.isupper() and isinstance(value, int)}
    assert known - documented == set()
    assert (EXIT_STORAGE_FAILED, EXIT_INVARIANT_BROKEN) == (codes.STORAGE, codes.INTERNAL)
