"""Sends control requests to a child process over its Unix socket.

A request and its response are each one line of JSON. The request has taken effect when the call returns.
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
"""The maximum length of a Unix socket's path (sun_path)."""


class _ClosedError(OSError):
    """The process read the request, and closed the connection without a response."""


class LineClient:
    """Opens a connection for each request, because the process may have been restarted."""

    def __init__(self, path: str, what: str) -> None:
        self.path = path
        self._what = what

    def ask(
        self, request: dict[str, Any], timeout_s: float = ASK_TIMEOUT_S, *, may_exit: bool = False
    ) -> dict[str, Any]:
        """Send a request and return the response. Raises `ProcessError` on a rejection or a missing response.

        With `may_exit`, the request itself can end the process before it responds. The response is then empty.
        """
        try:
            line = self._exchange(json.dumps(request).encode() + b"\n", timeout_s)
        except OSError as error:
            if may_exit and isinstance(error, _ClosedError):
                return {}
            raise ProcessError(f"{self._what} does not respond: {error}", f"its socket: {self.path}") from None
        answer = json.loads(line)
        if not answer.pop("ok", False):
            raise ProcessError(f"{self._what} rejected {request.get('op')}: {answer.get('error')}", "see its log")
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
                    raise _ClosedError("it closed the connection")
                answer += data
            return answer


class SocketFolder:
    """Provides socket paths in `folder`, or in a temporary directory if these paths would be too long."""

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
            shutil.rmtree(self.folder, ignore_errors=True)  # If this is interrupted, the finalizer completes it.
            self._remove.detach()
