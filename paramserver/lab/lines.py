"""Sends requests to a process of the harness over its Unix socket. Request and answer are a JSON object in a line each.

Owns the client's side, and the paths of such sockets. Invariant: a request has taken effect when the call returns. Must
not know: what is requested.
"""

from __future__ import annotations

import json
import os
import secrets
import shutil
import socket
import tempfile
import weakref
from pathlib import Path
from typing import Any

from paramserver.processes.errors import ProcessError

ASK_TIMEOUT_S = 10.0
PATH_BYTES_MAX = 107
"""Of a Unix socket (sun_path)."""


class LineClient:
    """Opens a connection for each request, because the process may have been restarted."""

    def __init__(self, path: str, what: str) -> None:
        self.path = path
        self._what = what

    def ask(self, request: dict[str, Any], timeout_s: float = ASK_TIMEOUT_S) -> dict[str, Any]:
        """The answer. Raises `ProcessError` if there is none, or if it is a refusal."""
        try:
            line = self._exchange(json.dumps(request).encode() + b"\n", timeout_s)
        except OSError as error:
            raise ProcessError(f"{self._what} does not answer: {error}", f"its socket: {self.path}") from None
        answer = json.loads(line)
        if not answer.pop("ok", False):
            raise ProcessError(f"{self._what} refuses {request.get('op')}: {answer.get('error')}", "see its log")
        return dict(answer)

    def _exchange(self, line: bytes, timeout_s: float) -> bytes:
        with socket.socket(socket.AF_UNIX, socket.SOCK_STREAM) as connection:
            connection.settimeout(timeout_s)
            connection.connect(self.path)
            connection.sendall(line)
            answer = b""
            while not answer.endswith(b"\n"):
                data = connection.recv(1 << 16)
                if not data:
                    raise OSError("it closed the connection")
                answer += data
            return answer


class SocketFolder:
    """Paths for sockets: in `folder`, or if that makes them too long, in a folder of their own with a short name."""

    def __init__(self, folder: Path) -> None:
        self.folder, self._remove = folder, None
        if len(os.fsencode(folder)) + 32 > PATH_BYTES_MAX:
            # The removal is registered before the directory exists, because Ctrl-C may arrive between any two lines.
            self.folder = Path(tempfile.gettempdir(), f"ps-{secrets.token_urlsafe(6)}")
            self._remove = weakref.finalize(self, shutil.rmtree, self.folder, True)
            self.folder.mkdir(mode=0o700)

    def path(self, name: str) -> str:
        return str(self.folder / f"{name}.socket")

    def close(self) -> None:
        if self._remove is not None:
            shutil.rmtree(self.folder, ignore_errors=True)  # if this is interrupted, the finalizer completes it
            self._remove.detach()
