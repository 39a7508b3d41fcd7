"""Serves the Unix socket on which a test harness injects faults into this server.

Each request and each response is a JSON object on one line. A fault is in effect by the time its response arrives,
except that a stall begins right after its response. These are the requests:

    {"op": "disk", "slow_ms": 1000, "full": true, "sync_errors": 1, "bytes_per_s": 8e6}    (each setting is optional)
    {"op": "clock", "jump_s": 3600, "drift": 0.1}
    {"op": "stall", "seconds": 2, "what": "interpreter" | "loop"}
    {"op": "lanes", "how": "cut" | "dead" | "trickle", "direction": "to_server" | "to_worker", "bytes_per_s": 20000}
    {"op": "heal"}
    {"op": "state"}

Only the user who owns the socket file may connect. Separate threads serve the socket, so requests get a response even
while the event loop is stalled. Every request except `state` is logged.
"""

from __future__ import annotations

import asyncio
import ctypes
import json
import logging
import os
import socket
import stat
import threading
import time
from typing import Any

from paramserver.consensus.storage.interface import FileSystem
from paramserver.server.fault_injection.clock import DRIFT_MAX, JUMP_S_MAX, ClockFaults
from paramserver.server.fault_injection.disk import SLOW_MS_MAX, DiskFaults, FaultyFileSystem
from paramserver.server.fault_injection.lane_sockets import (
    BYTES_PER_S_MAX,
    CUT,
    DEAD,
    TO_SERVER,
    TO_WORKER,
    TRICKLE,
    LaneFaults,
)
from paramserver.server.fault_injection.volume import VARIABLE, Volume

log = logging.getLogger("paramserver.server.fault_injection")

STALL_S_MAX = 60.0
LINE_BYTES_MAX = 1 << 16
BACKLOG = 16
INTERPRETER, LOOP = "interpreter", "loop"


class Injection:
    """The faults of one server, and the control socket at `path`.

    Create it before the server opens its data directory. Raises `OSError` if the socket cannot be created.
    """

    def __init__(self, path: str) -> None:
        self.disk = DiskFaults(Volume(**json.loads(os.environ.get(VARIABLE, "{}"))))
        self.clock = ClockFaults()
        self.lanes = LaneFaults()
        self._path = path
        self._loop: asyncio.AbstractEventLoop | None = None
        self._listener = _listen(path)
        self.clock.install()
        log.warning("fault injection is on (control socket %s): this server is for tests only", path)
        threading.Thread(target=self._serve, name="fault injection", daemon=True).start()

    def filesystem(self, real: FileSystem) -> FileSystem:
        return FaultyFileSystem(real, self.disk)

    def watch(self, loop: asyncio.AbstractEventLoop) -> None:
        """Set the event loop that a `loop` stall blocks."""
        self._loop = loop

    def alarm(self) -> str:
        """Return the alarm that lists the active faults in the server's status."""
        state = self.state()
        wrong = [
            f"{name} {state[name]:g}" for name in ("slow_ms", "full", "sync_errors", "jump_s", "drift") if state[name]
        ]
        if state["lanes"]:
            wrong.append(f"lanes {state['lanes']}")
        return f"fault injection is on: this server is for tests only; active faults: {', '.join(wrong) or 'none'}"

    def close(self) -> None:
        self._listener.close()
        try:
            os.unlink(self._path)
        except OSError:
            pass

    # --- serving

    def _serve(self) -> None:
        while True:
            try:
                connection, _ = self._listener.accept()
            except OSError:
                return  # The listener was closed.
            threading.Thread(target=self._converse, args=(connection,), name="fault control", daemon=True).start()

    def _converse(self, connection: socket.socket) -> None:
        try:
            with connection, connection.makefile("rb") as lines:
                while line := lines.readline(LINE_BYTES_MAX):
                    after = ""
                    try:
                        request = json.loads(line)
                        answer = {"ok": True, **self._obey(request)}
                        after = request["op"]
                    except (ValueError, KeyError, TypeError) as error:
                        answer = {"ok": False, "error": f"{type(error).__name__}: {error}"}
                    connection.sendall(json.dumps(answer).encode() + b"\n")
                    if after == "stall":
                        self._stall(**{name: value for name, value in request.items() if name != "op"})
        except OSError:
            pass  # The harness disconnected.

    def _obey(self, request: dict[str, Any]) -> dict[str, Any]:
        op, what = request["op"], {name: value for name, value in request.items() if name != "op"}
        if op != "state":
            log.warning("fault injection: %s %s", op, what)
        match op:
            case "disk":
                _check("slow_ms", what.get("slow_ms", 0), 0, SLOW_MS_MAX)
                _check("sync_errors", what.get("sync_errors", 0), 0, 1)
                _check("bytes_per_s", what.get("bytes_per_s", 0), 0, 1e12)
                if not isinstance(what.get("full", False), bool):
                    raise ValueError(f"full is {what['full']!r}; expected true or false")
                self.disk.set(**what)
            case "clock":
                _check("jump_s", what.get("jump_s", 0), -JUMP_S_MAX, JUMP_S_MAX)
                _check("drift", what.get("drift", 0), -1, DRIFT_MAX)
                self.clock.set(**what)
            case "stall":
                _check("seconds", what.get("seconds"), 0, STALL_S_MAX)
                if what.get("what") not in (INTERPRETER, LOOP):
                    raise ValueError(f"what is {what.get('what')!r}; expected {INTERPRETER!r} or {LOOP!r}")
            case "lanes":
                if what.get("how") not in (CUT, DEAD, TRICKLE):
                    raise ValueError(f"how is {what.get('how')!r}; expected {CUT!r}, {DEAD!r} or {TRICKLE!r}")
                if what.get("direction") not in (TO_SERVER, TO_WORKER):
                    raise ValueError(f"direction is {what.get('direction')!r}; expected {TO_SERVER!r} or {TO_WORKER!r}")
                if what["how"] == TRICKLE:
                    _check("bytes_per_s", what.get("bytes_per_s"), 1, BYTES_PER_S_MAX)
                return {"chosen": self.lanes.set(**what)}
            case "heal":
                self.lanes.heal()
                self.disk.set(slow_ms=0.0, full=False, sync_errors=0, bytes_per_s=self.disk.usual_bytes_per_s)
                self.clock.heal()
            case "state":
                return self.state()
            case other:
                raise ValueError(f"op is {other!r}; expected disk, clock, stall, lanes, heal or state")
        return {}

    def state(self) -> dict[str, Any]:
        return {
            "slow_ms": self.disk.slow_ms,
            "full": self.disk.full,
            "sync_errors": self.disk.sync_errors,
            "jump_s": self.clock.jump_s,
            "drift": self.clock.drift,
            "counts": dict(self.disk.counts),
            **self.lanes.state(),
        }

    def _stall(self, *, seconds: float, what: str) -> None:
        if what == LOOP:
            if self._loop is not None:
                self._loop.call_soon_threadsafe(time.sleep, seconds)
            return
        # A call through PyDLL holds the GIL, so no other Python thread runs during the sleep.
        pause = ctypes.PyDLL(None).usleep
        end = time.monotonic() + seconds
        while (left := end - time.monotonic()) > 0:
            pause(ctypes.c_uint(min(999_999, max(1, int(left * 1e6)))))


def _check(name: str, value: Any, least: float, most: float) -> None:
    if isinstance(value, bool) or not isinstance(value, int | float) or not least <= value <= most:
        raise ValueError(f"{name} is {value!r}; expected a number from {least:g} to {most:g}")


def _listen(path: str) -> socket.socket:
    """Listen on a Unix socket at `path`, replacing any socket that an earlier process left there."""
    try:
        if stat.S_ISSOCK(os.lstat(path).st_mode):
            os.unlink(path)
    except FileNotFoundError:
        pass
    listener = socket.socket(socket.AF_UNIX, socket.SOCK_STREAM)
    try:
        listener.bind(path)
        os.chmod(path, 0o600)
        listener.listen(BACKLOG)
    except OSError:
        listener.close()
        raise
    return listener
