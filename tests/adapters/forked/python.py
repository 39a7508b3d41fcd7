"""Provides `python()`, a program that runs a script or a module in a process that has already imported PyTorch.

Those imports take several seconds, which is more than the rest of most test jobs. Use `sys.executable` if a test is
about imports, warm restarts or process IDs: a launcher sees only `client.py`, and restarts it cold.
"""

import contextlib
import os
import shlex
import socket
import subprocess
import sys
import tempfile
from pathlib import Path

from paramserver.processes.child import tied

VARIABLE = "PARAMSERVER_TEST_PYTHON"
HERE = Path(__file__).parent
SERVERS = 2
"""Even and odd ranks come from different servers, so that they do not share a hash seed."""


def python():
    return os.environ.get(VARIABLE, sys.executable)


@contextlib.contextmanager
def serving(modules):
    """Start the servers, which also import `modules`. Subprocesses, such as those of pytest-xdist, share them."""
    with tempfile.TemporaryDirectory(prefix="forked-") as directory, contextlib.ExitStack() as stack:
        command = tied([sys.executable, "-u", "-m", "tests.adapters.forked.server", *modules])
        # Threads would not survive a fork.
        environment = os.environ | {"OMP_NUM_THREADS": "1", "JE_ARROW_MALLOC_CONF": "background_thread:false"}
        for number in range(SERVERS):
            with socket.socket(socket.AF_UNIX, socket.SOCK_SEQPACKET) as listener:
                listener.bind(f"{directory}/{number}")
                listener.listen()
                server = subprocess.Popen(
                    command, stdin=listener, env=environment, cwd=HERE.parents[2], start_new_session=True
                )
            stack.enter_context(server)
            stack.callback(server.kill)
        program = Path(directory, "python")
        client = shlex.join([sys.executable, "-IS", str(HERE / "client.py"), directory])
        program.write_text(f'#!/bin/sh\nexec {client} "$@"\n')
        program.chmod(0o700)
        os.environ[VARIABLE] = str(program)
        stack.callback(os.environ.pop, VARIABLE)
        yield
