"""End the process after a storage failure or a broken invariant."""

from __future__ import annotations

import os
import sys
from typing import NoReturn

from paramserver.consensus.storage.errors import EXIT_STORAGE_FAILED, StorageError

EXIT_INVARIANT_BROKEN = 70
"""The process exit code after a broken invariant or another bug (EX_SOFTWARE)."""


def end_process(error: BaseException) -> NoReturn:
    """Print the error and exit immediately. This is the default `fatal` handler.

    No cleanup code runs, because it could write to the disk.
    """
    if isinstance(error, StorageError):
        line, code = f"storage failed, so this server is exiting: {error}", EXIT_STORAGE_FAILED
    else:
        line, code = (
            f"an invariant is broken, so this server is exiting: {type(error).__name__}: {error}",
            (EXIT_INVARIANT_BROKEN),
        )
    sys.stderr.write(f"fatal: {line} (exit code {code})\n")
    if code == EXIT_INVARIANT_BROKEN:
        import traceback

        traceback.print_exception(error, file=sys.stderr)
    sys.stderr.flush()
    os._exit(code)
