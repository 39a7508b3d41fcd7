"""Coordinates several processes, such as a DDP group, that act as one worker (E10 one-group-one-worker).

Some decisions depend on the servers or on time. Either the first process makes such a decision for the group, or the
processes exchange their results. All processes therefore take the same path through the code and make the same
collective calls.

NCCL kills a process if a collective call exceeds its timeout. To keep each call short, a busy process sends regular
keepalive messages while the others wait for it.
"""

from __future__ import annotations

import threading
from collections.abc import Callable, Mapping
from typing import Any, TypeVar

from paramserver import errors
from paramserver.errors import InvalidArgument, ParameterServerError
from paramserver.worker import plain_data

T = TypeVar("T")

MESSAGE_BYTES_MAX = 64 << 20
KEEPALIVE_S = 1.0

_WORKING = b"-"


class WorkerGroup:
    """A group of one process. Subclasses for larger groups implement `_broadcast`, `_all_gather` and `_meet`."""

    size = 1
    index = 0
    """The position of this process in the group."""

    @property
    def leads(self) -> bool:
        return self.index == 0

    def decide(self, function: Callable[[], T]) -> T:
        """Call `function` in the first process, and return its result or raise its error in every process.

        The result must be a value that `plain_data.dumps` can serialize.
        """
        if self.size == 1:
            return function()
        outcome, error = _with_keepalive(function, self._broadcast) if self.leads else (b"", None)
        while (received := self._broadcast(outcome)) == _WORKING:
            pass
        return _result(received, error, 0)

    def collect(self, function: Callable[[], T]) -> list[T]:
        """Call the function in every process, and return all results. If it fails anywhere, every process raises."""
        if self.size == 1:
            return [function()]
        outcome, error = _with_keepalive(function, self._all_gather)
        while _WORKING in (outcomes := self._all_gather(outcome)):
            pass
        if error is not None:
            raise error
        return [_result(one, None, index) for index, one in enumerate(outcomes)]

    def agree(self, what: str, settings: Mapping[str, Any], timeout: float | None) -> None:
        """Wait until every process has made this call.

        Raises:
            InvalidArgument: The processes have different settings.
            FailedPrecondition: A process did not make the call in time.
        """
        if self.size == 1:
            return
        own = plain_data.dumps({key: repr(value) for key, value in settings.items()}, what, MESSAGE_BYTES_MAX)
        first, *others = map(plain_data.loads, self._meet(what, own, timeout))
        for index, other in enumerate(others, 1):
            for key in (key for key in first | other if first.get(key) != other.get(key)):
                raise InvalidArgument(
                    f"the processes of the group create {what} with different settings: {key} is "
                    f"{first.get(key, 'missing')} in process 0 and {other.get(key, 'missing')} in process {index}",
                    "a process group is one worker, so pass the same module and arguments in all of its processes",
                )

    def _broadcast(self, data: bytes) -> bytes:
        return data

    def _all_gather(self, data: bytes) -> list[bytes]:
        return [data]

    def _meet(self, what: str, data: bytes, timeout: float | None) -> list[bytes]:
        """Like `_all_gather`, but safe to call while another process is making different collective calls."""
        return [data]


def _with_keepalive(function: Callable[[], Any], send: Callable[[bytes], object]) -> tuple[bytes, Exception | None]:
    """Call the function while another thread sends the keepalive messages.

    The function must not make a collective call.
    """
    done, failures = threading.Event(), []

    def keep_alive() -> None:
        try:
            while not done.wait(KEEPALIVE_S):
                send(_WORKING)
        except Exception as error:
            failures.append(error)

    thread = threading.Thread(target=keep_alive, name="paramserver-group", daemon=True)
    thread.start()
    try:
        outcome = _attempt(function)
    finally:
        done.set()
    thread.join()
    if failures:
        raise failures[0]
    return outcome


def _attempt(function: Callable[[], Any]) -> tuple[bytes, Exception | None]:
    try:
        return plain_data.dumps({"result": function()}, "the result", MESSAGE_BYTES_MAX), None
    except Exception as error:
        if isinstance(error, ParameterServerError):
            plain = {key: value for key, value in vars(error).items() if isinstance(value, str | int | float)}
            fields = dict.fromkeys(vars(error)) | plain
        else:
            fields = {"cause": f"{type(error).__name__}: {error}", "hint": ""}
        return plain_data.dumps({"error": type(error).__name__, **fields}, "the error", MESSAGE_BYTES_MAX), error


def _result(outcome: bytes, own_error: Exception | None, sender: int) -> Any:
    if own_error is not None:
        raise own_error
    found = plain_data.loads(outcome)
    if "result" in found:
        return found["result"]
    kind = getattr(errors, found.pop("error"), ParameterServerError)
    error = kind.__new__(kind)
    ParameterServerError.__init__(error, found["cause"], found["hint"])
    vars(error).update(found)
    error.add_note(f"This error occurred in process {sender} of the group.")
    raise error
