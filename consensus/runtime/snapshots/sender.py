"""Send a snapshot to a peer that has requested one, or that lacks entries which were compacted out of the log.

There is at most one transfer per peer. Chunks are read at a limited rate on the worker thread for files
(`FILES_THREAD`), and stay in memory until the peer acknowledges them. Unacknowledged chunks are resent, and a transfer
without progress is eventually aborted. The snapshot and offset of an aborted transfer are remembered for a while, so
that the transfer can resume (bug: transfer_starts_over).

The peer decides where a transfer continues, because each response states how many bytes the peer has. For example, a
peer restarts after receiving 60 MiB of a 100 MiB snapshot, and finds that 56 MiB reached its disk. It responds to the
next chunk with offset 56 MiB, and the sender continues from there.

A peer may also restart after receiving everything but before installing the snapshot, and it would not report that. The
sender therefore periodically resends the end of the snapshot until the peer confirms the installation.

Invariants:

* A node holds at most `transfers_max` * `transfer_window_chunks` outgoing chunks in memory.
* Receiving chunks and installing the snapshot have separate timeouts.
* The consensus core is told about the end of every transfer, unless leadership ends first.
"""

from __future__ import annotations

from collections import Counter, deque
from collections.abc import Callable, Iterator
from dataclasses import field

from paramserver.consensus.core.checksum import crc32c
from paramserver.consensus.core.dataclass import dataclass
from paramserver.consensus.core.interface import Core, GroupId, ReplicaId, Role, SnapshotMeta
from paramserver.consensus.runtime.services import FILES_THREAD, Services
from paramserver.consensus.runtime.snapshots.rate_limit import RateLimit
from paramserver.consensus.runtime.snapshots.reasons import SnapshotReason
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
    rate_limit: RateLimit
    chunks: Iterator[memoryview]
    """An iterator over the content from `read_bytes` onwards. Only the files thread advances it."""
    asked: bool = False
    """Whether the peer requested the snapshot to replace an incorrect state.

    Such a peer has a complete log, so its match index does not show whether the transfer succeeded. Only the peer's
    response can confirm success.
    """
    started: bool = False
    ended: bool = False
    reading: bool = False
    position: int = 0
    """A counter that increases with each `_jump`, so that reads started before the jump can be discarded."""
    read_bytes: int = 0
    acked: int = 0
    """The offset up to which the peer has acknowledged the content."""
    said: int = 0
    """The offset in the peer's last response. It can be below `acked` after a peer restart or a corrupt chunk."""
    incarnation: int = 0
    """The incarnation (start count) in the peer's last response."""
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
    """The snapshot sender of one replica.

    It is used while the replica is the leader, or while a Paxos proposer is recovering the log from this replica.
    `idle` is called when no transfer needs a file any longer, so that older files can be deleted. `refresh` returns
    whether a peer's transfer should wait for a fresh snapshot.
    """

    def __init__(
        self,
        services: Services,
        *,
        group: GroupId,
        replica: ReplicaId,
        core: Core,
        newest: Callable[[], SnapshotMeta | None],
        send: Callable[[SnapshotChunk], None],
        has_backlog: Callable[[ReplicaId], bool],
        want_new: Callable[[SnapshotReason], None],
        refresh: Callable[[ReplicaId], bool],
        idle: Callable[[], None],
    ) -> None:
        self._services = services
        self._group = group
        self._replica = replica
        self._core = core
        self._newest = newest
        self._send = send
        self._has_backlog = has_backlog
        self._want_new = want_new
        self._refresh = refresh
        self._idle = idle
        self.acknowledged_bytes: Counter[ReplicaId] = Counter()
        """Each peer's progress since `Followers` last collected it."""
        self._transfers: dict[ReplicaId, _Transfer] = {}
        self._broken_off: dict[ReplicaId, _BrokenOff] = {}
        self._retries: dict[ReplicaId, int] = {}
        """For each peer whose transfer failed, the time at which to report the failure to the core."""
        self._away: set[ReplicaId] = set()
        """The peers that are currently disconnected."""
        self._held_back = False
        self.started = 0
        """The number of transfers started since this replica began running."""

    @property
    def active(self) -> bool:
        """Whether any transfer is in progress or may still be resumed."""
        return bool(self._transfers or self._broken_off)

    def snapshot_ids(self) -> set[str]:
        """Return the snapshots whose files the transfers need, including those that may still be resumed."""
        transfers = [transfer.meta for transfer in self._transfers.values()]
        broken_off = [each.meta for each in self._broken_off.values()]
        return {meta.snapshot_id for meta in (*transfers, *broken_off)}

    def is_sending(self, replica: ReplicaId) -> bool:
        """Return whether the peer has chunks to store."""
        transfer = self._transfers.get(replica)
        return transfer is not None and bool(transfer.window)

    def kept_for(self) -> int | None:
        """Return the lowest log index that any peer will need after its snapshot, or None if there is no transfer."""
        sent = [transfer.meta.index for transfer in self._transfers.values()]
        broken_off = [each.meta.index for each in self._broken_off.values()]
        return min((index + 1 for index in (*sent, *broken_off)), default=None)

    def start(self, replica: ReplicaId) -> None:
        """Start a transfer to a peer that, according to the core, needs a snapshot."""
        if replica in self._transfers or replica in self._retries:
            return
        meta = self._newest()
        if meta is None or self._held_back or replica in self._away:
            # The transfer cannot start now, for one of three reasons. No snapshot may be available, for example while
            # this replica is installing one itself. Transfers may be paused by `hold`. Or the peer may be disconnected,
            # and a transfer to it would only keep log entries from being released. The core retries when the peer
            # responds to a heartbeat.
            self._fail_later(replica)
        elif replica not in self._broken_off and self._refresh(replica):
            self._fail_later(replica)
        else:
            self._begin_soon(replica, meta, asked=False)

    def handle_request(self, replica: ReplicaId, at_least: int) -> None:
        """Handle a peer's request for a snapshot at index `at_least` or later. The peer retries until it gets one."""
        present = self._transfers.get(replica)
        if present is not None and not (present.asked and present.meta.index < at_least):
            present.asked |= present.meta.index >= at_least
            return
        if present is not None:
            # The peer asks for a newer snapshot. It has therefore finished the current transfer, and its final response
            # was lost.
            self._end(present, ok=True)
        meta = self._newest()
        if self._core.status().applied_index < at_least:
            return  # This replica has not applied that index yet. The peer will ask again.
        if meta is None or meta.index < at_least:
            self._want_new(SnapshotReason.PEER_ASKED)
        else:
            self._begin_soon(replica, meta, asked=True)

    def _begin_soon(self, replica: ReplicaId, meta: SnapshotMeta, *, asked: bool) -> None:
        broken_off = self._broken_off.pop(replica, None)
        acked = 0
        if broken_off is not None and self._can_go_on(broken_off.meta, meta, asked=asked):
            meta, acked = broken_off.meta, broken_off.acked
        rate_limit = RateLimit(self._services.options.transfer_bytes_per_s)
        transfer = _Transfer(
            replica, meta, rate_limit, _no_chunks(), asked=asked, read_bytes=acked, acked=acked, said=acked
        )
        self._transfers[replica] = transfer
        self._services.sending.acquire(lambda: self._begin(transfer))

    def _can_go_on(self, before: SnapshotMeta, newest: SnapshotMeta, *, asked: bool) -> bool:
        """Return whether an interrupted transfer of snapshot `before` can resume.

        It always can if `before` is still the newest snapshot. Otherwise, two conditions must hold. The peer must not
        have requested the transfer, and the log must still hold the entries after `before`.
        """
        if before == newest:
            return True
        return not asked and self._core.status().first_index <= before.index + 1

    def _begin(self, transfer: _Transfer) -> bool:
        if transfer.ended:
            return False
        if not transfer.acked:
            transfer.meta = self._newest() or transfer.meta  # A newer snapshot may have been written during the wait.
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
        if not transfer.rate_limit.may(self._services.clock.now_ms()):
            return  # A later tick resumes reading.
        transfer.reading = True
        chunks, offset, total, position = (
            transfer.chunks,
            transfer.read_bytes,
            transfer.meta.size_bytes,
            transfer.position,
        )

        def work() -> _Piece | None:
            """Read the next piece, or return None if the file is corrupt or truncated.

            An empty snapshot has one empty piece.
            """
            try:
                data = next(chunks, None)
            except SnapshotDamaged, UnknownFormat:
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
            self._want_new(SnapshotReason.UNREADABLE)
            self._end(transfer, ok=False, resumable=False)
            return
        transfer.read_bytes = piece.end
        transfer.rate_limit.took(len(piece.data), self._services.clock.now_ms())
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

    # --- responses and timeouts -------------------------------------------------------------------------------------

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
            self.acknowledged_bytes[transfer.replica] += max(0, held - transfer.acked)
            transfer.acked = held
            transfer.progress_ms = self._services.clock.now_ms()
        elif held < transfer.acked:
            # The peer reports less data than it acknowledged before. Either this response is stale, or the peer needs
            # an earlier chunk again. In the second case, the transfer stalls, and `_send_again` then rewinds to the
            # reported offset, `said`.
            return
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
        status = self._core.status()
        for transfer in list(self._transfers.values()):
            if status.role is Role.LEADER and transfer.replica not in status.match:
                # The peer was removed from the group. Its successor may be waiting for this turn.
                self._end(transfer, ok=False, resumable=False)
            elif not transfer.asked and status.match.get(transfer.replica, 0) >= transfer.meta.index:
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
        elif self._has_backlog(transfer.replica):
            transfer.sent_ms = now_ms  # The chunks may not have left yet, and copies would only congest a slow link.
        elif transfer.acked >= transfer.meta.size_bytes and not transfer.window:
            self._ask(transfer)
        else:
            self._send_again(transfer)

    def _ask(self, transfer: _Transfer) -> None:
        """Resend the last byte, to make the peer report how much of the snapshot it has."""
        self._jump(transfer, max(transfer.meta.size_bytes - 1, 0))

    def _send_again(self, transfer: _Transfer) -> None:
        if transfer.window and transfer.said < transfer.window[0].offset:
            transfer.acked = transfer.said
            self._jump(transfer, transfer.said)
        for piece in transfer.window:
            self._send_piece(transfer, piece)
        self._read(transfer)

    def _patience_ms(self, transfer: _Transfer) -> int:
        """Return the timeout for the current phase. Installing a snapshot takes longer than acknowledging a chunk."""
        options = self._services.options
        held = transfer.acked >= transfer.meta.size_bytes
        return options.install_timeout_ms if held else options.transfer_timeout_ms

    def connection(self, replica: ReplicaId, *, closed: bool) -> None:
        """Handle a change in a peer's connection. A disconnect ends the transfer, but it can resume later."""
        if not closed:
            self._away.discard(replica)
            if replica in self._retries:
                self._retries[replica] = self._services.clock.now_ms()
            return
        self._away.add(replica)
        transfer = self._transfers.get(replica)
        if transfer is not None:
            self._end(transfer, ok=False)

    # --- ending transfers -------------------------------------------------------------------------------------------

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
        """Report a failed transfer to the core after a delay.

        The core requests a new transfer at the peer's next response. Without the delay, a peer that rejects the
        snapshot would be retried in a tight loop.
        """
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
            # Close the iterator on the files thread, because a read may be in progress there.
            self._services.threads.run(FILES_THREAD, close, lambda _: None)

    def hold(self, *, held: bool) -> None:
        """Pause or resume transfers. They are paused while it is uncertain whether this replica's state is correct.

        Peers that request a snapshot still get one, because their own state is known to be incorrect.
        """
        self._held_back = held
        for transfer in list(self._transfers.values()):
            if held and not transfer.asked:
                self._end(transfer, ok=False, resumable=False)

    def abandon_before(self, index: int) -> None:
        """End the transfers of snapshots before `index`, because the log that followed them has been released."""
        was_active = self.active
        self._broken_off = {replica: one for replica, one in self._broken_off.items() if one.meta.index >= index}
        for transfer in list(self._transfers.values()):
            if transfer.meta.index < index and not transfer.asked:
                self._end(transfer, ok=False, resumable=False)
        if was_active and not self.active:
            self._idle()

    def give_up(self) -> None:
        """End all transfers, because this replica's state is incorrect. The core will request new transfers."""
        for transfer in list(self._transfers.values()):
            self._end(transfer, ok=False, resumable=False)
        self._broken_off.clear()

    def stop(self) -> None:
        """End all transfers without notifying the core, which resets its peers when leadership or the term ends."""
        transfers, self._transfers = self._transfers, {}
        self._retries.clear()
        self._broken_off.clear()
        for transfer in transfers.values():
            self._release(transfer)
