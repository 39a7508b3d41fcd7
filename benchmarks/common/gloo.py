"""Ends a process that has used gloo, without the teardown that makes PyTorch 2.13 hang or abort.

A gloo thread needs the GIL to free the tensors of its last collective call. After `destroy_process_group()`, freeing a
DDP module joins that thread while holding the GIL, which deadlocks. If the group is never destroyed, the thread can ask
for the GIL while the interpreter shuts down, which aborts the process.
"""

from __future__ import annotations

import os
import sys
from typing import NoReturn


def exit_without_teardown() -> NoReturn:
    """Exit with status 0. Call this in place of `destroy_process_group()`, after closing all files and clients."""
    sys.stdout.flush()
    sys.stderr.flush()
    os._exit(0)
