"""A mock call, address and key for tests of pulls over data connections (lanes)."""

from __future__ import annotations

from collections.abc import Callable

from paramserver.net import lanes

ADDRESS, KEY = "127.0.0.1:1", b"k" * lanes.KEY_BYTES


class Call:
    """A mock call whose reads raise `error`, or report the end of the stream if there is none."""

    def __init__(self, error: BaseException | None = None) -> None:
        self._error = error

    async def read(self) -> bytes | None:
        if self._error is not None:
            raise self._error
        return None

    async def write(self, data: bytes) -> None: ...

    def on_end(self, callback: Callable[[], None]) -> None: ...

    def cancel(self) -> None: ...
