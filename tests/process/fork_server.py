"""A process that imports the product once, and forks to run `python -m MODULE ...` for each request. See `forks.py`.

Its standard input is a socket. A request is a JSON object with three descriptors: standard output, standard error, and
a socket on which the new process sends its id and its parent later sends the exit status. Each process here is killed
when its parent ends.
"""

from __future__ import annotations

import contextlib
import ctypes
import gc
import importlib
import json
import os
import runpy
import signal
import socket
import sys
from typing import Any

IMPORTS = (
    "paramserver.worker.bundled.training.train",  # Imported first, because it configures gRPC.
    "paramserver.server.process",
    "paramserver.cli.entry",
    "paramserver.cli.cluster.server",
    "paramserver.cli.jobs.worker",
)
REQUEST_BYTES_MAX = 1 << 20
PR_SET_PDEATHSIG = 1


def fork() -> int:
    parent = os.getpid()
    child = os.fork()
    if not child:
        ctypes.CDLL(None).prctl(PR_SET_PDEATHSIG, signal.SIGKILL)
        if os.getppid() != parent:
            os._exit(1)
    return child


def reap(*_: object) -> None:
    """Add the CPU time of finished children to this process's. The kernel discards it if SIGCHLD is ignored."""
    with contextlib.suppress(ChildProcessError):
        while os.waitpid(-1, os.WNOHANG)[0]:
            pass


def serve() -> tuple[dict[str, Any], list[int]]:
    """Fork for each request. Only the child returns, with the request and its descriptors."""
    signal.signal(signal.SIGCHLD, reap)
    with socket.socket(fileno=os.dup(0)) as requests:
        while True:
            request, descriptors, _, _ = socket.recv_fds(requests, REQUEST_BYTES_MAX, 3)
            if not request:
                sys.exit(0)
            if not fork():
                signal.signal(signal.SIGCHLD, signal.SIG_DFL)
                return json.loads(request), descriptors
            for descriptor in descriptors:
                os.close(descriptor)


def run(request: dict[str, Any], descriptors: list[int]) -> None:
    out, errors, reports = descriptors
    if child := fork():
        try:
            os.write(reports, b"%d" % os.waitstatus_to_exitcode(os.waitpid(child, 0)[1]))
        finally:
            os._exit(0)
    os.setsid()
    nothing = os.open(os.devnull, os.O_RDONLY)
    for standard, descriptor in enumerate((nothing, out, errors)):
        os.dup2(descriptor, standard)
    os.write(reports, b"%d" % os.getpid())
    for descriptor in (nothing, *descriptors):
        os.close(descriptor)
    os.environ.update(request["environment"])
    runpy.run_module("tests.mutations.startup.sitecustomize")  # A new interpreter would run it too.
    sys.argv = request["words"]
    runpy.run_module(sys.argv[0], run_name="__main__", alter_sys=True)


if __name__ == "__main__":
    importlib.import_module("paramserver.consensus.core.dataclass").ENFORCE_FROZEN = True
    for name in IMPORTS:
        importlib.import_module(name)
    assert len(os.listdir("/proc/self/task")) == 1, (
        "an import started a thread, which forked children would not inherit"
    )
    gc.freeze()  # Otherwise each garbage collection would copy the pages that the forks share.
    run(*serve())
