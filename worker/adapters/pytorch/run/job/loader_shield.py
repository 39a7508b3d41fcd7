"""Keeps a DataLoader's workers alive when a scheduler signals all processes, so that the current step can finish.

Each worker starts with the signals blocked, which it inherits with every start method. It still exits when the training
process itself sends one, or has ended.
"""

from __future__ import annotations

import contextlib
import os
import signal
import threading
import weakref
from collections.abc import Callable, Iterator
from functools import partial
from multiprocessing import forkserver, process
from typing import Any

SIGNALS = (signal.SIGUSR1, signal.SIGTERM)

_owners: weakref.WeakSet[Any] = weakref.WeakSet()
_PROCESS: Any = process.BaseProcess
_FORKSERVER: Any = forkserver
_original_start = _PROCESS.start
_own_server: Any = forkserver.ForkServer()
"""A worker exits when its fork server dies, so that server blocks the signals too. Other processes must not use it."""


def shield_while_alive(owner: object) -> None:
    """Shield the workers that start before `owner` is collected."""
    _owners.add(owner)
    if hasattr(signal, "sigtimedwait") and _PROCESS.start is _original_start:
        _PROCESS.start = _start


def _start(child: Any) -> None:
    target: Any = vars(child).get("_target")
    if not _owners or getattr(target, "__name__", "") != "_worker_loop":
        _original_start(child)
        return
    vars(child)["_target"] = partial(_work, target, os.getpid())
    with _blocked():
        _original_start(child)


@contextlib.contextmanager
def _blocked() -> Iterator[None]:
    connect, mask = _FORKSERVER.connect_to_new_process, signal.pthread_sigmask(signal.SIG_BLOCK, SIGNALS)
    _own_server.set_forkserver_preload(_FORKSERVER._forkserver._preload_modules)
    _FORKSERVER.connect_to_new_process = _own_server.connect_to_new_process
    try:
        yield
    finally:
        _FORKSERVER.connect_to_new_process = connect
        signal.pthread_sigmask(signal.SIG_SETMASK, mask)


def _work(loop: Callable[..., None], parent: int, *arguments: Any, **named: Any) -> None:
    def exit_when_parent_asks() -> None:
        # PyTorch's own watchdog sees only the fork server, which lives as long as any worker.
        while (trainer := process.parent_process()) and trainer.is_alive():
            if (received := signal.sigtimedwait(SIGNALS, 1)) and received.si_pid == parent:
                break
        os._exit(0)

    threading.Thread(target=exit_when_parent_asks, daemon=True).start()
    loop(*arguments, **named)
