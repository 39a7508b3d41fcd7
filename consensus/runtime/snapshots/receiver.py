"""Receive a snapshot from the leader, chunk by chunk, into a file.

Each group receives at most one snapshot at a time. The partial file and its progress are called a *receipt*. Chunks are
verified and written in order on the worker thread for files (`FILES_THREAD`).

Invariants:

* A snapshot is offered to the consensus core only when its file is complete, durable and renamed. Until then, the old
  state stays intact on disk.
* A receipt survives changes of connection, leader and term, so any sender of the same snapshot can resume it. A receipt
  also survives a restart, after which the file's content is verified again.
* A receipt and its file are deleted when a different snapshot arrives, or after `receive_lease_ms` without progress.
"""

from __future__ import annotations

from collections.abc import Callable
from dataclasses import field

from paramserver.consensus.core.checksum import crc32c
from paramserver.consensus.core.dataclass import dataclass
from paramserver.consensus.core.interface import GroupId, ReplicaId, SnapshotMeta
from paramserver.consensus.runtime.services import FILES_THREAD, Services
from paramserver.consensus.storage.errors import SnapshotDamaged, StorageFull
from paramserver.consensus.storage.interface import SnapshotFileReceiver
from paramserver.consensus.transport.interface import SnapshotAnswer, SnapshotChunk


@dataclass(slots=True)
class _Receipt:
    meta: SnapshotMeta
    progress_ms: int
    """The time at which data was last added. Duplicate chunks do not count."""
    opened: bool = False
    """Whether the file is open. Only then is it known how much data an earlier transfer left in the file."""
    early: list[tuple[SnapshotChunk, int]] = field(default_factory=list)
    """The chunks that arrived before the file was open, each with its term."""
    expected: int = 0
    """The offset of the next chunk to accept."""
    waiting: int = 0
    """The number of accepted chunks that have not been written yet."""
    whole: bool = False
    # Only the files thread changes these fields.
    writer: SnapshotFileReceiver | None = None
    written: int = 0
    closed: bool = False


class SnapshotReceiver:
    """The snapshot receiver of one replica.

    When a file is complete and durable, `offer` is called with its metadata and its last chunk.
    """

    def __init__(
        self,
        services: Services,
        *,
        group: GroupId,
        replica: ReplicaId,
        answer: Callable[[SnapshotAnswer], None],
        offer: Callable[[SnapshotMeta, SnapshotChunk], None],
    ) -> None:
        self._services = services
        self._group = group
        self._replica = replica
        self._answer = answer
        self._offer = offer
        self._receipt: _Receipt | None = None
        self._sweep_at_ms = services.clock.now_ms() + services.options.receive_lease_ms
        """The time at which to delete the partial files that an earlier process run left, unless a transfer starts
        first.

        It is 0 once that cleanup is no longer needed.
        """

    @property
    def active(self) -> bool:
        return self._receipt is not None

    def snapshot_ids(self) -> set[str]:
        """Return the snapshot that is being received, if any. Its file may be complete before it is offered."""
        return set() if self._receipt is None else {self._receipt.meta.snapshot_id}

    def moves(self, now_ms: int, *, within_ms: int) -> bool:
        """Return whether a transfer has made progress within the last `within_ms`."""
        return self._receipt is not None and now_ms - self._receipt.progress_ms < within_ms

    def handle_chunk(self, message: SnapshotChunk, *, term: int) -> None:
        """Handle a chunk from the leader. `term` is this replica's current term."""
        reason = self._refusal(message)
        if reason:
            self._services.dropped[reason] += 1
            self._send_answer(message, term=term, next_offset=0, refused=True)
            return
        receipt = self._receipt_for(message)
        if receipt.opened:
            self._accept(receipt, message, term)
        elif len(receipt.early) < self._services.options.receive_window_chunks:
            receipt.early.append((message, term))

    def _refusal(self, message: SnapshotChunk) -> str:
        options = self._services.options
        size, end = len(message.data), message.offset + len(message.data)
        if size > options.chunk_bytes_max or message.meta.size_bytes > options.snapshot_bytes_max:
            return "snapshot_chunk_too_long"
        if message.offset < 0 or end > message.meta.size_bytes or message.last != (end == message.meta.size_bytes):
            return "snapshot_chunk_out_of_range"
        if not size and message.meta.size_bytes:
            return "snapshot_chunk_empty"
        if size < options.chunk_bytes_min and not message.last:
            return "snapshot_chunk_too_short"
        return ""

    def _receipt_for(self, message: SnapshotChunk) -> _Receipt:
        """Return the receipt for the chunk's snapshot, replacing the receipt of any other snapshot.

        Snapshots with equal metadata have equal content, regardless of the sender.
        """
        receipt = self._receipt
        if receipt is not None and receipt.meta == message.meta:
            return receipt
        self.remove()
        self._sweep_at_ms = 0
        receipt = self._receipt = _Receipt(message.meta, self._services.clock.now_ms())
        self._services.run(FILES_THREAD, lambda: self._open(receipt), lambda failed: self._was_opened(receipt, failed))
        return receipt

    def _accept(self, receipt: _Receipt, message: SnapshotChunk, term: int) -> None:
        if receipt.whole or message.offset != receipt.expected or self._full(receipt):
            # The chunk is a duplicate or arrived too early. The response tells the sender which offset is needed next.
            if not receipt.waiting:
                self._send_answer(message, term=term, next_offset=receipt.expected)
            return
        receipt.expected += len(message.data)
        receipt.whole = message.last
        receipt.waiting += 1
        self._services.writer.note_load(len(message.data))
        self._services.run(
            FILES_THREAD,
            lambda: self._write(receipt, message),
            lambda failed: self._was_written(receipt, message, term, failed),
        )

    def _full(self, receipt: _Receipt) -> bool:
        return receipt.waiting >= self._services.options.receive_window_chunks

    # --- on the files thread ------------------------------------------------------------------------------------------

    def _open(self, receipt: _Receipt) -> str:
        """Open the file, keeping any data received earlier, and delete the partial files of other snapshots.

        Returns the reason for a failure, or an empty string.
        """
        if receipt.closed:
            return "snapshot_receipt_closed"
        try:
            self._services.store.sweep(self._group, receipt.meta.snapshot_id)
            receipt.writer = self._services.store.receive(self._group, receipt.meta)
        except (StorageFull, ValueError) as error:
            receipt.closed = True
            return _reason_of(error)
        receipt.written = receipt.writer.held_bytes
        return ""

    def _write(self, receipt: _Receipt, message: SnapshotChunk) -> str:
        """Verify and write one chunk. Return the reason for a failure, or an empty string."""
        if receipt.closed or receipt.writer is None:
            return "snapshot_receipt_closed"
        if message.offset != receipt.written:
            return "snapshot_chunk_out_of_order"
        if crc32c(message.data) != message.crc:
            return "snapshot_chunk_damaged"
        try:
            receipt.writer.write(message.data)
            receipt.written += len(message.data)
            if message.last:
                receipt.closed = True
                receipt.writer.commit()
        except (StorageFull, SnapshotDamaged, ValueError) as error:
            receipt.closed = True
            return _reason_of(error)
        return ""

    # --- on the event loop thread -----------------------------------------------------------------------------------

    def _was_opened(self, receipt: _Receipt, failed: str) -> None:
        if receipt is not self._receipt:
            return
        early, receipt.early = receipt.early, []
        if failed:
            self._services.dropped[failed] += 1
            self._receipt = None
            for message, term in early[:1]:
                self._send_answer(message, term=term, next_offset=0, refused=True)
            return
        receipt.opened = True
        receipt.expected = receipt.written
        for message, term in early:
            self._accept(receipt, message, term)

    def _was_written(self, receipt: _Receipt, message: SnapshotChunk, term: int, failed: str) -> None:
        receipt.waiting -= 1
        if not failed:
            self._services.share.received_bytes += len(message.data)
        if receipt is not self._receipt:
            return
        if failed:
            self._services.dropped[failed] += 1
            if failed in ("snapshot_chunk_damaged", "snapshot_chunk_out_of_order"):
                # Request this chunk again, along with all chunks that were accepted after it.
                receipt.expected = min(receipt.expected, message.offset)
                receipt.whole = False
                self._send_answer(message, term=term, next_offset=receipt.expected)
            else:
                self._receipt = None
                self._send_answer(message, term=term, next_offset=0, refused=True)
            return
        receipt.progress_ms = self._services.clock.now_ms()
        end = message.offset + len(message.data)
        self._services.recovered.received_up_to(self._group, end)
        self._send_answer(message, term=term, next_offset=end)
        if message.last:
            self._services.recovered.snapshot_stored(self._group)
            self._receipt = None
            self._offer(receipt.meta, message)

    def _send_answer(self, message: SnapshotChunk, *, term: int, next_offset: int, refused: bool = False) -> None:
        self._answer(
            SnapshotAnswer(
                sender=self._replica,
                to=message.sender,
                term=term,
                incarnation=self._services.incarnation,
                snapshot_id=message.meta.snapshot_id,
                next_offset=next_offset,
                refused=refused,
                index=message.meta.index,
            )
        )

    def tick(self, now_ms: int) -> None:
        receipt = self._receipt
        if receipt is not None and now_ms - receipt.progress_ms >= self._services.options.receive_lease_ms:
            self._services.dropped["snapshot_receipt_expired"] += 1
            self.remove()
        elif self._sweep_at_ms and now_ms >= self._sweep_at_ms:
            self._sweep_at_ms = 0
            store = self._services.store
            self._services.threads.run(FILES_THREAD, lambda: store.sweep(self._group, ""), lambda _: None)

    # --- stopping ---------------------------------------------------------------------------------------------------

    def remove(self) -> None:
        """Abandon the partially received snapshot, and delete its file."""
        self._close(keep=False)

    def stop(self) -> None:
        """Stop receiving but keep the file, so that the transfer can resume after a restart."""
        self._close(keep=True)

    def _close(self, *, keep: bool) -> None:
        receipt, self._receipt = self._receipt, None
        if receipt is None:
            return

        def close() -> None:
            writer = receipt.writer
            if writer is not None and not receipt.closed:
                if keep:
                    writer.leave()
                else:
                    writer.abort()
            receipt.closed = True

        self._services.threads.run(FILES_THREAD, close, lambda _: None)


def _reason_of(error: Exception) -> str:
    """Return the name under which a failure is counted. A lack of space is evidence for the node's verdict."""
    return "snapshot_no_space" if isinstance(error, StorageFull) else "snapshot_not_stored"
