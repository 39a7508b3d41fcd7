"""Sends snapshots to peers whose next entry was compacted away, or that ask for one.

Owns one transfer for each peer. Chunks are read ahead on the files thread at a limited speed, and a bounded number of
them stay in memory until the peer has answered. After a silence they are sent again, after a longer one the transfer is
given up. For a while after that it is remembered which snapshot it was and how far it came, so that the peer can go on
from there (bug: transfer_starts_over). Invariants: a node holds at most `transfers_max` x `transfer_window_chunks`
chunks in memory; waiting for chunks and waiting for the installation have separate time limits; the core always hears
of the end of a transfer, unless leadership ended first. Must not know: the peer's log.

The state of a transfer is (snapshot id, offset). The peer decides where it continues: each answer says how much the
peer holds, also from before a restart. A peer that holds everything may restart before it has installed the snapshot,
and says nothing of that by itself. Therefore the last chunk is sent to it again from time to time, until it answers
that the snapshot is installed.
"""

from __future__ import annotations

from collections import deque
from collections.abc import Callable, Iterator
from dataclasses import field

from paramserver.consensus.core.checksum import crc32c
from paramserver.consensus.core.dataclass import dataclass
from paramserver.consensus.core.interface import Core, GroupId, ReplicaId, SnapshotMeta
from paramserver.consensus.runtime.services import FILES_THREAD, Services
from paramserver.consensus.runtime.snapshots.pace import Pace
from paramserver.consensus.storage.errors import SnapshotDamaged, UnknownFormat
from paramserver.consensus.transport.interface import SnapshotAnswer, SnapshotChunk


@dataclass(frozen=True, slots=True)
class _Piece:
    offset: int
    data: memoryview
    crc: int

    @property
    def end(self) -> int:
        return self.offset + len(self.data)


@dataclass(slots=True)
class _Transfer:
    replica: ReplicaId
    meta: SnapshotMeta
    pace: Pace
    chunks: Iterator[memoryview]
    """The content from `read_bytes` on. Used on the files thread only."""
    asked: bool = False
    """The peer asked for it, although its log lacks nothing: only the peer's answer ends the transfer."""
    started: bool = False
    ended: bool = False
    reading: bool = False
    position: int = 0
    """Rises with each jump to another offset. Chunks that were read before the jump are dropped."""
    read_bytes: int = 0
    acked: int = 0
    """The peer said that it holds everything below this offset."""
    said: int = 0
    """The offset in the peer's last answer. It may be lower than `acked` after a restart of the peer, or when a chunk
    was damaged on its way."""
    incarnation: int = 0
    """The peer's incarnation in its last answer."""
    window: deque[_Piece] = field(default_factory=deque)
    progress_ms: int = 0
    sent_ms: int = 0

    @property
    def read_all(self) -> bool:
        return self.read_bytes >= self.meta.size_bytes


@dataclass(frozen=True, slots=True)
class _BrokenOff:
    meta: SnapshotMeta
    acked: int
    until_ms: int


def _no_chunks() -> Iterator[memoryview]:
    return iter(())


class SnapshotSender:
    """Sends for one replica while it leads, or while a Paxos proposer recovers from it. `idle`: nothing is being sent
    any more, so older files may be deleted."""

    def __init__(
        self,
        services: Services,
        *,
        group: GroupId,
        replica: ReplicaId,
        core: Core,
        newest: Callable[[], SnapshotMeta | None],
        send: Callable[[SnapshotChunk], None],
        want_new: Callable[[], None],
        idle: Callable[[], None],
    ) -> None:
        self._services = services
        self._group = group
        self._replica = replica
        self._core = core
        self._newest = newest
        self._send = send
        self._want_new = want_new
        self._idle = idle
        self._transfers: dict[ReplicaId, _Transfer] = {}
        self._broken_off: dict[ReplicaId, _BrokenOff] = {}
        self._retries: dict[ReplicaId, int] = {}
        """Peers whose transfer failed, and when to tell the core of that."""
        self._away: set[ReplicaId] = set()
        """Peers whose node's connection is closed."""
        self._held_back = False
        self.started = 0
        """Transfers begun since the start."""

    @property
    def active(self) -> bool:
        """Whether files are being read, or kept for a peer that may go on."""
        return bool(self._transfers or self._broken_off)

    def kept_for(self) -> int | None:
        """The first index of the log that a peer will need after its snapshot; None: there is no such peer."""
        sent = [transfer.meta.index for transfer in self._transfers.values()]
        broken_off = [each.meta.index for each in self._broken_off.values()]
        return min((index + 1 for index in (*sent, *broken_off)), default=None)

    def start(self, replica: ReplicaId) -> None:
        """The core says that this peer needs one."""
        if replica in self._transfers or replica in self._retries:
            return
        meta = self._newest()
        if meta is None or self._held_back or replica in self._away:
            # There is no snapshot while the one that the log begins with is still being installed here. And no log is
            # kept for a peer that is disconnected. The core asks again when that peer answers a heartbeat.
            self._fail_later(replica)
            return
        self._begin_soon(replica, meta, asked=False)

    def handle_request(self, replica: ReplicaId, at_least: int) -> None:
        """The peer asks for a snapshot of at least that index. It asks again until it gets one."""
        present = self._transfers.get(replica)
        if present is not None and not (present.asked and present.meta.index < at_least):
            present.asked |= present.meta.index >= at_least
            return
        if present is not None:
            # The peer has finished with that snapshot, and its last answer was lost.
            self._end(present, ok=True)
        meta = self._newest()
        if self._core.status().applied_index < at_least:
            return  # The state here does not go that far yet; the peer will ask again.
        if meta is None or meta.index < at_least:
            self._want_new()
        else:
            self._begin_soon(replica, meta, asked=True)

    def _begin_soon(self, replica: ReplicaId, meta: SnapshotMeta, *, asked: bool) -> None:
        broken_off = self._broken_off.pop(replica, None)
        acked = 0
        if broken_off is not None and self._can_go_on(broken_off.meta, meta, asked=asked):
            meta, acked = broken_off.meta, broken_off.acked
        pace = Pace(self._services.options.transfer_bytes_per_s)
        transfer = _Transfer(replica, meta, pace, _no_chunks(), asked=asked, read_bytes=acked, acked=acked, said=acked)
        self._transfers[replica] = transfer
        self._services.sending.acquire(lambda: self._begin(transfer))

    def _can_go_on(self, before: SnapshotMeta, newest: SnapshotMeta, *, asked: bool) -> bool:
        """Whether an interrupted transfer can continue. With an older snapshot it can while the log after that is still
        here."""
        if before == newest:
            return True
        return not asked and self._core.status().first_index <= before.index + 1

    def _begin(self, transfer: _Transfer) -> bool:
        if transfer.ended:
            return False
        transfer.started = True
        self.started += 1
        transfer.progress_ms = transfer.sent_ms = self._services.clock.now_ms()
        self._jump(transfer, transfer.acked)
        return True

    # --- reading ahead ----------------------------------------------------------------------------------------------

    def _jump(self, transfer: _Transfer, offset: int) -> None:
        """Continue the transfer at that offset."""
        self._close(transfer)
        transfer.position += 1
        transfer.window.clear()
        transfer.read_bytes = offset
        transfer.reading = False
        if not transfer.read_all or not transfer.meta.size_bytes:
            transfer.chunks = self._services.store.read(self._group, transfer.meta.snapshot_id, offset)
            self._read(transfer)

    def _read(self, transfer: _Transfer) -> None:
        full = len(transfer.window) >= self._services.options.transfer_window_chunks
        done = transfer.read_all and (transfer.window or transfer.meta.size_bytes)
        if transfer.ended or not transfer.started or transfer.reading or done or full:
            return
        if not transfer.pace.may(self._services.clock.now_ms()):
            return  # A tick goes on.
        transfer.reading = True
        chunks, offset, total, position = (
            transfer.chunks,
            transfer.read_bytes,
            transfer.meta.size_bytes,
            transfer.position,
        )

        def work() -> _Piece | None:
            """The next piece, an empty one of an empty snapshot; None when the file fails its checks or ends early."""
            try:
                data = next(chunks, None)
            except (SnapshotDamaged, UnknownFormat):
                return None
            if data is None:
                return _Piece(offset, memoryview(b""), 0) if offset == total else None
            return _Piece(offset, data, crc32c(data))

        self._services.run(FILES_THREAD, work, lambda piece: self._was_read(transfer, piece, position))

    def _was_read(self, transfer: _Transfer, piece: _Piece | None, position: int) -> None:
        if transfer.ended or transfer.position != position:
            return
        transfer.reading = False
        if piece is None:
            self._services.dropped["snapshot_unreadable"] += 1
            self._want_new()
            self._end(transfer, ok=False, resumable=False)
            return
        transfer.read_bytes = piece.end
        transfer.pace.took(len(piece.data), self._services.clock.now_ms())
        transfer.window.append(piece)
        self._send_piece(transfer, piece)
        self._read(transfer)

    def _send_piece(self, transfer: _Transfer, piece: _Piece) -> None:
        transfer.sent_ms = self._services.clock.now_ms()
        self._send(
            SnapshotChunk(
                sender=self._replica,
                to=transfer.replica,
                term=self._core.status().term,
                incarnation=self._services.incarnation,
                meta=transfer.meta,
                offset=piece.offset,
                data=piece.data,
                crc=piece.crc,
                last=piece.end >= transfer.meta.size_bytes,
            )
        )

    # --- answers and time -------------------------------------------------------------------------------------------

    def handle_answer(self, answer: SnapshotAnswer) -> None:
        transfer = self._transfers.get(answer.sender)
        if transfer is None or not transfer.started or transfer.meta.snapshot_id != answer.snapshot_id:
            self._services.dropped["snapshot_answer_unasked"] += 1
            return
        if answer.incarnation < transfer.incarnation or answer.next_offset > transfer.meta.size_bytes:
            self._services.dropped["snapshot_answer_stale"] += 1
        elif answer.refused:
            self._end(transfer, ok=False, resumable=False)
        elif answer.installed:
            self._end(transfer, ok=True)
        else:
            self._held(transfer, answer)

    def _held(self, transfer: _Transfer, answer: SnapshotAnswer) -> None:
        held = transfer.said = answer.next_offset
        new_life = answer.incarnation > transfer.incarnation
        transfer.incarnation = answer.incarnation
        if held > transfer.acked or new_life:
            transfer.acked = held
            transfer.progress_ms = self._services.clock.now_ms()
        elif held < transfer.acked:
            return  # Either a late answer, or the peer needs a chunk again; then it falls silent and is sent it again.
        while transfer.window and transfer.window[0].end <= held:
            transfer.window.popleft()
        at = transfer.window[0].offset if transfer.window else transfer.read_bytes
        if at != held and (new_life or held > at):
            self._jump(transfer, held)
        else:
            self._read(transfer)

    def tick(self, now_ms: int) -> None:
        for replica in [replica for replica, at_ms in self._retries.items() if now_ms >= at_ms]:
            del self._retries[replica]
            self._core.snapshot_sent(replica, None, ok=False)
        expired = [replica for replica, broken_off in self._broken_off.items() if now_ms >= broken_off.until_ms]
        for replica in expired:
            del self._broken_off[replica]
        if expired and not self.active:
            self._idle()
        if not self._transfers:
            return
        match = self._core.status().match
        for transfer in list(self._transfers.values()):
            if not transfer.asked and match.get(transfer.replica, 0) >= transfer.meta.index:
                self._end(transfer, ok=True)
            elif transfer.started:
                self._watch(transfer, now_ms)

    def _watch(self, transfer: _Transfer, now_ms: int) -> None:
        options = self._services.options
        quiet_ms = now_ms - transfer.progress_ms
        if quiet_ms >= self._patience_ms(transfer):
            self._services.dropped["snapshot_transfer_timeout"] += 1
            self._end(transfer, ok=False)
        elif now_ms - transfer.sent_ms < options.transfer_resend_ms:
            self._read(transfer)
        elif transfer.acked >= transfer.meta.size_bytes and not transfer.window:
            self._ask(transfer)
        else:
            self._send_again(transfer)

    def _ask(self, transfer: _Transfer) -> None:
        """Send the last byte again: the answer says how much the peer holds."""
        self._jump(transfer, max(transfer.meta.size_bytes - 1, 0))

    def _send_again(self, transfer: _Transfer) -> None:
        if transfer.window and transfer.said < transfer.window[0].offset:
            transfer.acked = transfer.said
            self._jump(transfer, transfer.said)
        for piece in transfer.window:
            self._send_piece(transfer, piece)
        self._read(transfer)

    def _patience_ms(self, transfer: _Transfer) -> int:
        """How long the peer may make no progress. Installing the snapshot takes longer than answering a chunk."""
        options = self._services.options
        held = transfer.acked >= transfer.meta.size_bytes
        return options.install_timeout_ms if held else options.transfer_timeout_ms

    def connection(self, replica: ReplicaId, *, closed: bool) -> None:
        """End the transfer to a peer whose connection closed. What the peer holds by then still counts."""
        if not closed:
            self._away.discard(replica)
            if replica in self._retries:
                self._retries[replica] = self._services.clock.now_ms()
            return
        self._away.add(replica)
        transfer = self._transfers.get(replica)
        if transfer is not None:
            self._end(transfer, ok=False)

    # --- ending -----------------------------------------------------------------------------------------------------

    def _end(self, transfer: _Transfer, *, ok: bool, resumable: bool = True) -> None:
        self._release(transfer)
        del self._transfers[transfer.replica]
        if ok:
            self._core.snapshot_sent(transfer.replica, transfer.meta, ok=True)
        else:
            if resumable and transfer.started:
                until_ms = self._services.clock.now_ms() + self._services.options.transfer_resume_ms
                self._broken_off[transfer.replica] = _BrokenOff(transfer.meta, transfer.acked, until_ms)
            self._fail_later(transfer.replica)
        if not self.active:
            self._idle()

    def _fail_later(self, replica: ReplicaId) -> None:
        """Tell the core after a pause. It would ask for another transfer at the peer's next answer, and a peer that
        refuses must not be tried again and again without a pause."""
        self._retries[replica] = self._services.clock.now_ms() + self._services.options.transfer_retry_ms

    def _release(self, transfer: _Transfer) -> None:
        transfer.ended = True
        transfer.window.clear()
        self._close(transfer)
        if transfer.started:
            self._services.sending.release()

    def _close(self, transfer: _Transfer) -> None:
        chunks, transfer.chunks = transfer.chunks, _no_chunks()
        close = getattr(chunks, "close", None)
        if close is not None:
            # On the files thread, because a read may be under way there.
            self._services.threads.run(FILES_THREAD, close, lambda _: None)

    def hold(self, *, held: bool) -> None:
        """While it is in doubt whether the state here is right, send it only to peers that ask, because they know that
        their own state is wrong."""
        self._held_back = held
        for transfer in list(self._transfers.values()):
            if held and not transfer.asked:
                self._end(transfer, ok=False, resumable=False)

    def give_up(self) -> None:
        """The state here was found wrong: end all transfers. The core asks for new ones."""
        for transfer in list(self._transfers.values()):
            self._end(transfer, ok=False, resumable=False)
        self._broken_off.clear()

    def stop(self) -> None:
        """Leadership or the term ended: the core has forgotten its peers."""
        transfers, self._transfers = self._transfers, {}
        self._retries.clear()
        self._broken_off.clear()
        for transfer in transfers.values():
            self._release(transfer)
