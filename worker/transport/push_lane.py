"""Sends a push stream's runs and receives its replies on a data connection (lane), without blocking.

The lane has one thread, which sends and receives whenever the socket is ready. Waking that thread costs more than a
small step itself, so a script's thread may do the same work: it sends with `send_here`, and borrows the lanes in
`receive_here` while it waits. Payloads are sent from the gradient's memory, and received into their destination.

Ctrl-C can interrupt a script's thread anywhere. The lane's thread then continues at the same byte
(S34 interrupted-steps), for three reasons:

- `_CountingSocket` records the size of each transfer before Python can run a signal handler.
- One assignment moves either direction to its next `_Transfer`, after all other work is done.
- The methods of a `Conversation` may be repeated.

A TLS connection keeps further state in Python, so only the lane's thread uses it.
"""

from __future__ import annotations

import contextlib
import select
import socket
import threading
import time
from collections.abc import Callable, Iterable, Sequence, Sized
from functools import partial
from operator import itemgetter
from typing import Any, cast

from paramserver.common.errors import Refusal
from paramserver.errors import ParameterServerError
from paramserver.net import flow, lanes
from paramserver.wire.runs import RUN_BYTES_MAX, Reply, parse_reply, payload_of, run_header
from paramserver.worker.transport.network import Conversation
from paramserver.worker.transport.readiness import READABLE, WRITABLE, new_readiness

WAKE_BYTES_MIN, WAKE_BYTES_MAX = 32 << 10, 1 << 20
"""Within a large reply, a thread wakes only when this much more has arrived, and not for each packet."""
_SEND = int(socket.MSG_DONTWAIT)
_RECEIVE = int(socket.MSG_DONTWAIT | socket.MSG_WAITALL)  # The second flag lets TLS decrypt many records at once.
_COUNT, _NO_ANCILLARY, _AT_ONCE = itemgetter(0), (0,), (_SEND,)
_PREFIX, _HEADER, _PAYLOADS = range(3)


class _Transfer:
    """Buffers that the socket empties or fills in any number of calls. `content` describes them."""

    __slots__ = ("buffers", "content", "counts", "size")

    def __init__(self, buffers: Sequence[memoryview], content: Any) -> None:
        self.buffers, self.content, self.size = buffers, content, sum(map(len, buffers))
        self.counts: list[int] = []
        """The number of bytes that each call has transferred."""

    def rest(self) -> list[memoryview]:
        """Return what is left to transfer."""
        rest = list(self.buffers)
        lanes.advance(rest, sum(self.counts))
        return rest


class _CountingSocket:
    """A socket that records each call's bytes in the current transfer.

    `extend(map(...))` makes the call and stores its result within one call into C, so no interrupt can separate them.
    """

    def __init__(self, connection: socket.socket, outgoing: _Transfer, incoming: _Transfer) -> None:
        self._connection, self.outgoing, self.incoming = connection, outgoing, incoming

    def __getattr__(self, name: str) -> Any:
        return getattr(self._connection, name)

    def sendmsg(self, buffers: Sequence[memoryview], ancillary: Sequence[Any], flags: int) -> int:
        self.outgoing.counts.extend(map(self._connection.sendmsg, [buffers], [ancillary], [flags], strict=False))
        return self.outgoing.counts[-1]

    def recv_into(self, buffer: memoryview, nbytes: int, flags: int) -> int:
        self.incoming.counts.extend(map(self._connection.recv_into, [buffer], [nbytes], [flags], strict=False))
        return self.incoming.counts[-1]

    def scatter(self, buffers: Sequence[memoryview]) -> int:
        """Receive into several buffers with one system call."""
        self.incoming.counts.extend(
            map(_COUNT, map(self._connection.recvmsg_into, [buffers], _NO_ANCILLARY, _AT_ONCE, strict=False))
        )
        return self.incoming.counts[-1]


class PushLane:
    """The client's end of a push stream's lane. Any thread may call the methods.

    The lane's thread calls `ended` once, with the error that has ended the lane.
    """

    def __init__(self, lane: lanes.Lane, conversation: Conversation, ended: Callable[[Exception], None]) -> None:
        self._lane, self._conversation = lane, conversation
        self._prefix = memoryview(bytearray(lanes.PREFIX_BYTES))
        self._counted = _CountingSocket(lane.bare, _Transfer((), None), _Transfer([self._prefix], (_PREFIX, None)))
        self._socket = flow.controlled(cast(socket.socket, self._counted), flow.LANE_BYTES)
        self._is_plain = type(lane.bare) is socket.socket
        is_bare = self._is_plain and not isinstance(self._socket, flow.ControlledSocket)
        self._fill = self._counted.scatter if is_bare else partial(_fill_first, self._socket)
        self._descriptor = lane.bare.fileno()
        self._readiness = new_readiness(self._descriptor)
        self._lock = threading.Lock()
        """Held while a thread sends or receives."""
        self._watch_lock = threading.Lock()
        """Held while `_readiness` is changed or closed."""
        self._is_closed = False
        self._has_work = False
        """Whether the lane's thread must run as soon as it can send."""
        self._borrower: int | None = None
        """The thread that receives in place of the lane's thread."""
        self._wake_bytes = 1
        """The socket's SO_RCVLOWAT, or 0 while it is being changed."""
        self.replies = 0
        # The thread is a daemon, so that a training script can exit without calling close().
        threading.Thread(target=self._serve, args=(ended,), name="push lane", daemon=True).start()

    def wake(self) -> None:
        """Have the lane's thread send what has become ready."""
        self._has_work = True
        self._watch()

    def send_here(self) -> None:
        """Send on this thread what the socket accepts at once, and leave the rest to the lane's thread."""
        is_sent = False
        if self._is_plain:
            try:
                with self._lock:
                    is_sent = self._is_closed or self._send()
            except Exception as error:
                if not _recurs(error):
                    raise
        if not is_sent:
            self.wake()

    def end(self) -> None:
        """Shut the connection down. The replies that have arrived are still handled."""
        self._lane.end()

    def close(self) -> None:
        """End the lane. Once this returns, it uses neither the conversation nor the memory of a step."""
        self._is_closed = True
        with self._lock:
            self._lane.end()

    # --- Transfers, which need `_lock`

    def _send(self) -> bool:
        """Send what the socket accepts of one run, and return whether nothing is left to send."""
        outgoing = self._counted.outgoing
        if sum(outgoing.counts) == outgoing.size:
            if (frames := self._conversation.frames_after(outgoing.content, RUN_BYTES_MAX)) is None:
                return True
            buffers = []
            for run in frames.runs:
                buffers += lanes.framed(run_header(run), *map(payload_of, run.blocks))
            outgoing = self._counted.outgoing = _Transfer(buffers, frames)
            is_last = frames.is_last
        else:
            is_last = False  # More may have become ready since this run began.
        try:
            self._socket.sendmsg(outgoing.rest() if outgoing.counts else outgoing.buffers, (), _SEND)
        except BlockingIOError:
            return False
        return is_last and sum(outgoing.counts) == outgoing.size

    def _receive(self) -> None:
        """Receive and handle up to one reply."""
        counted = self._counted
        while True:
            incoming = counted.incoming
            try:
                while sum(incoming.counts) < incoming.size:
                    if not self._fill(incoming.rest() if incoming.counts else incoming.buffers):
                        raise lanes.LaneBroken("the server closed the connection")
            except BlockingIOError:
                missing = incoming.size - sum(incoming.counts)
                self._wake_after(min(missing, WAKE_BYTES_MAX) if missing >= WAKE_BYTES_MIN else 1)
                return
            stage, known = incoming.content
            if stage == _PREFIX:
                header_bytes, payload_bytes = lanes.sizes_in(self._prefix)
                counted.incoming = _Transfer([memoryview(bytearray(header_bytes))], (_HEADER, payload_bytes))
            elif stage == _HEADER:
                reply, sizes = parse_reply(bytes(incoming.buffers[0]), known)
                counted.incoming = _Transfer(self._conversation.make_room(reply, sizes), (_PAYLOADS, reply))
            else:
                self._deliver(known)
                return

    def _deliver(self, reply: Reply) -> None:
        if self._wake_bytes != 1:
            self._wake_after(1)
        self.replies += 1
        self._conversation.received(reply)
        self._counted.incoming = _Transfer([self._prefix], (_PREFIX, None))

    def _wake_after(self, size: int) -> None:
        if size != self._wake_bytes:
            self._wake_bytes = 0
            self._socket.setsockopt(socket.SOL_SOCKET, socket.SO_RCVLOWAT, size)
            self._wake_bytes = size

    @property
    def _is_within_reply(self) -> bool:
        incoming = self._counted.incoming
        return bool(incoming.content[0] != _PREFIX or incoming.counts)

    # --- Borrowing

    def _borrow(self, borrower: int) -> bool:
        """Take over receiving without waking the lane's thread, unless that thread is busy."""
        with self._lock:
            if not self._is_plain or self._has_work or self._borrower not in (None, borrower):
                return False
            self._borrower = borrower
            self._watch()
        return True

    def _receive_borrowed(self) -> bool:
        """Receive what has arrived, and return False if the lane is closed."""
        with self._lock:
            if not self._is_closed:
                self._receive()
        return not self._is_closed

    def _give_back(self, borrower: int) -> None:
        if self._borrower == borrower:
            self._borrower = None
        if self._is_within_reply:
            self._has_work = True
        self._watch()

    def _watch(self) -> None:
        with self._watch_lock:
            if not self._is_closed:
                self._readiness.watch((self._borrower is None) * READABLE | self._has_work * WRITABLE)

    # --- The lane's thread

    def _serve(self, ended: Callable[[Exception], None]) -> None:
        try:
            while True:
                self._take_turn()
        except Exception as error:
            ended(error.with_traceback(None) if isinstance(error, OSError) else error)
        with self._lock, self._watch_lock:
            self._is_closed = True
            self._lane.end()
            self._lane.close()
            self._readiness.close()
            del self._conversation  # It refers to the owner, which refers to this object.

    def _take_turn(self) -> None:
        """Wait until the socket is ready, and then receive and send."""
        incoming = self._counted.incoming
        received = sum(incoming.counts)
        is_buffered = not self._is_plain and cast(Any, self._socket).pending()
        timeout_s = 0 if is_buffered else lanes.REPLY_STALL_MS / 1000 if self._is_within_reply else None
        events = self._readiness.wait(timeout_s)
        with self._lock:
            if self._is_closed:
                raise lanes.LaneBroken("the connection was closed")
            # Any other event means that the connection has ended.
            if self._borrower is None or events & ~(READABLE | WRITABLE):
                self._receive()
            if timeout_s and not events and self._counted.incoming is incoming and sum(incoming.counts) == received:
                raise lanes.LaneBroken(lanes.STALLED)
            if self._has_work:
                self._has_work = False
                with contextlib.suppress(OSError):  # Receiving reports the error, after the replies that precede it.
                    if not self._send():
                        self._has_work = True
                self._watch()


def receive_here(awaited: Iterable[tuple[PushLane, Sized]], timeout_s: float) -> None:
    """Receive replies on this thread, for up to `timeout_s`.

    `awaited` pairs each lane with its unacknowledged blocks. A lane is given back when that collection is empty.
    """
    borrower, deadline_s, poll = threading.get_ident(), time.monotonic() + timeout_s, select.poll()
    borrowed: dict[int, tuple[PushLane, Sized]] = {}
    try:
        for lane, blocks in awaited:
            borrowed[lane._descriptor] = lane, blocks
            if lane._borrow(borrower) and blocks:
                poll.register(lane._descriptor, select.POLLIN)
            else:
                lane._give_back(borrower)
                del borrowed[lane._descriptor]
        while borrowed and (left_s := deadline_s - time.monotonic()) > 0:
            for descriptor, _ in poll.poll(1000 * left_s):
                lane, blocks = borrowed[descriptor]
                if not lane._receive_borrowed() or not blocks:
                    poll.unregister(descriptor)
                    lane._give_back(borrower)
                    del borrowed[descriptor]
        for lane, _ in borrowed.values():
            lane._give_back(borrower)
    except BaseException as error:
        for lane, _ in borrowed.values():
            lane._give_back(borrower)
        if not _recurs(error):
            raise


def _fill_first(connection: socket.socket, buffers: Sequence[memoryview]) -> int:
    """TLS and flow control receive into one buffer at a time."""
    return connection.recv_into(buffers[0], 0, _RECEIVE)


def _recurs(error: BaseException) -> bool:
    """Return whether the lane's thread will meet this error too, and report it. A signal handler's error does not."""
    of_socket = isinstance(error, OSError) and error.errno is not None
    return of_socket or isinstance(error, lanes.LaneBroken | Refusal | ParameterServerError)
