"""Imports PyTorch once, and forks for each `client.py`. Its standard input is the listening socket.

Its arguments are further modules to import. It imports nothing until the first client connects.
"""

import ast
import contextlib
import fcntl
import gc
import importlib
import os
import runpy
import select
import signal
import socket
import sys
import types

from tests.adapters.forked.python import VARIABLE
from tests.process.fork_server import REQUEST_BYTES_MAX, fork

IMPORTS = (
    "tests.adapters.devices",
    "torch._dynamo",  # The first optimizer imports it.
    "torch.distributed.fsdp",
    "torch.distributed.checkpoint.state_dict",
    "paramserver.torch",
)


def serve(listener):
    """Return in each fork that must run a command, with the client's request and descriptors."""
    signal.signal(signal.SIGCHLD, signal.SIG_IGN)  # The kernel then reaps the children.
    while True:
        with listener.accept()[0] as client:
            if fork():
                continue
            listener.close()
            signal.signal(signal.SIGCHLD, signal.SIG_DFL)
            request, descriptors, _, _ = socket.recv_fds(client, REQUEST_BYTES_MAX, 4)
            if not request:
                os._exit(0)
            if not (child := fork()):
                os.setsid()
                tie_to(descriptors.pop(), client)
                return ast.literal_eval(request.decode()), descriptors
            try:
                for descriptor in descriptors:
                    os.close(descriptor)
                _, status, usage = os.wait4(child, 0)
                record_cpu_time(usage.ru_utime + usage.ru_stime, ast.literal_eval(request.decode())[2])
                client.send(b"%d" % os.waitstatus_to_exitcode(status))
            finally:
                os._exit(0)


def record_cpu_time(seconds, environment):
    """A fork does not descend from its test, so tests/cpu_time.py cannot count it."""
    if (path := environment.get("PYTEST_CPU")) and (test := environment.get("PYTEST_CURRENT_TEST")):
        with contextlib.suppress(OSError), open(path, "a", encoding="utf-8", errors="backslashreplace") as file:
            file.write(f"{seconds:.2f}\t{test.rpartition(' ')[0]}\n")


def tie_to(lifeline, client):
    """Let the kernel kill this process group as soon as the client's end of a pipe closes."""
    fcntl.fcntl(lifeline, fcntl.F_SETOWN, -os.getpid())
    fcntl.fcntl(lifeline, fcntl.F_SETSIG, signal.SIGKILL)
    fcntl.fcntl(lifeline, fcntl.F_SETFL, os.O_ASYNC)
    try:
        client.send(b"%d" % os.getpid())
    except OSError:  # The client has already exited.
        os._exit(1)


def run(request, descriptors):
    directory, words, environment = request
    for standard, descriptor in enumerate(descriptors):
        os.dup2(descriptor, standard)
        os.close(descriptor)
    os.chdir(directory)
    os.environ.clear()
    os.environ.update(environment)
    os.environ["PYTHON_EXEC"] = environment[VARIABLE]  # torchrun then forks its workers too.
    # The launcher's hook must not act in a subprocess of the script.
    if os.environ.pop("PARAMSERVER_HOOK", None):
        os.environ["PYTHONPATH"] = os.environ["PYTHONPATH"].partition(os.pathsep)[2]
    sys.path[1:1] = filter(None, os.environ.get("PYTHONPATH", "").split(os.pathsep))
    # Otherwise all ranks would draw the same numbers, which would hide a missing broadcast.
    sys.modules["torch"].default_generator.seed()
    sys.modules["numpy"].random.seed()
    sys.orig_argv = [sys.executable, *words]
    words = list(words[words[0] == "-u" :])
    if words[0] == "-m":
        sys.path[0], sys.argv = directory, words[1:]
        runpy.run_module(words[1], run_name="__main__", alter_sys=True)
    elif words[0] == "-c":
        sys.path[0], sys.argv = "", ["-c", *words[2:]]
        sys.modules["__main__"] = main = types.ModuleType("__main__")
        exec(words[1], vars(main))
    else:
        sys.path[0], sys.argv = os.path.dirname(os.path.realpath(words[0])), words
        runpy.run_path(words[0], run_name="__main__")


if __name__ == "__main__":
    listener = socket.socket(fileno=os.dup(0))
    select.select([listener], [], [])
    gc.disable()
    for name in (*IMPORTS, *sys.argv[1:]):
        importlib.import_module(name)
    assert len(os.listdir("/proc/self/task")) == 1, "an import started a thread, which a fork would not inherit"
    gc.freeze()  # Otherwise each garbage collection would copy the pages that the forks share.
    gc.enable()
    run(*serve(listener))
