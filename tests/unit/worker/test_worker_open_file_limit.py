"""Tests that a low file descriptor limit raises an error instead of letting gRPC abort the process."""

from __future__ import annotations

import subprocess
import sys

import pytest

PROGRAM = """
import resource, sys, paramserver
resource.setrlimit(resource.RLIMIT_NOFILE, (int(sys.argv[1]),) * 2)
try:
    paramserver.connect("127.0.0.1:1", timeout=0.2)
except paramserver.errors.ParameterServerError as error:
    print(type(error).__name__, error)
"""


@pytest.mark.parametrize(
    ("limit", "message"), [(4, "ulimit -n"), (8, "ulimit -n"), (10, "ulimit -n"), (64, "no server")]
)
def test_low_open_file_limit_raises_an_error_that_names_ulimit(limit: int, message: str) -> None:
    """With up to 10 descriptors, `connect` suggests `ulimit -n`. With 64, it gets as far as finding no server."""
    result = subprocess.run([sys.executable, "-c", PROGRAM, str(limit)], capture_output=True, text=True, check=False)
    assert result.returncode == 0, result.stderr
    assert message in result.stdout
    assert "Traceback" not in result.stderr
