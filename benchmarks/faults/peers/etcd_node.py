"""One rank on etcd. Each push is a transaction that increments the rank's counter in every block.

Each value includes the last step, and the transaction checks the revision that was read. A retry can therefore detect
whether the push was already applied. Calls time out after `TIMEOUT_S`. After an error, the rank tries the next
member.
"""

from __future__ import annotations

import argparse
import struct
from pathlib import Path

import grpc

from benchmarks.faults.peers.ledger import BLOCKS, Ledger, OutcomeUnknown
from benchmarks.peers.etcd import fields_of, put_request, varint
from paramserver.net.channels import open_channel

RANGE, TXN = "/etcdserverpb.KV/Range", "/etcdserverpb.KV/Txn"
TIMEOUT_S = 1.0
"""A write that is forwarded to a dead leader waits for this long, so etcdctl's 5 s would hide etcd's own failover."""
VALUE = struct.Struct("<Qq")
"""The counter, and the last step that it includes."""


def field(number: int, data: bytes) -> bytes:
    """Encode a length-delimited protobuf field."""
    return varint(number << 3 | 2) + varint(len(data)) + data


def number(at: int, value: int) -> bytes:
    """Encode an integer as the protobuf field with the number `at`."""
    return varint(at << 3) + varint(value)


class Rank:
    def __init__(self, rank: int, addresses: list[str]) -> None:
        self._key = [f"block-{block}/rank-{rank}".encode() for block in range(BLOCKS)]
        options = [("grpc.initial_reconnect_backoff_ms", 100), ("grpc.max_reconnect_backoff_ms", 1000)]
        self._channels = [open_channel(address, options) for address in addresses]
        self._at = rank % len(addresses)

    def _call(self, method: str, request: bytes) -> dict[int, int | bytes]:
        call: grpc.UnaryUnaryMultiCallable[bytes, bytes] = self._channels[self._at].unary_unary(method)
        try:
            return fields_of(call(request, timeout=TIMEOUT_S))
        except grpc.RpcError as error:
            self._at = (self._at + 1) % len(self._channels)
            raise OutcomeUnknown(f"gRPC {error.code().name}: {error.details()}") from None

    def get(self, block: int) -> tuple[int, int, int]:
        """Return the counter, its last step and its revision, using a linearizable read."""
        result = self._call(RANGE, field(1, self._key[block])).get(2)
        if not isinstance(result, bytes):
            return 0, -1, 0
        pair = fields_of(result)
        revision, value = pair[3], pair[5]
        total, step = VALUE.unpack(value if isinstance(value, bytes) else b"")
        return total, step, int(revision) if isinstance(revision, int) else 0

    def push(self, step: int) -> None:
        compares, puts = b"", b""
        for block, key in enumerate(self._key):
            total, last, revision = self.get(block)
            if last >= step:
                return  # An earlier attempt already updated all blocks in one transaction.
            # Compare: result EQUAL (0, left out), target MOD (2), key (3), mod_revision (6).
            compares += field(1, number(2, 2) + field(3, key) + number(6, revision))
            puts += field(2, field(2, put_request(key, VALUE.pack(total + 1, step))))
        if not self._call(TXN, compares + puts).get(2):
            raise OutcomeUnknown(f"step {step}: a concurrent write changed the key")


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--rank", type=int, required=True)
    parser.add_argument("--record", type=Path, required=True)
    parser.add_argument("--stop", type=Path, required=True)
    parser.add_argument("--address", required=True)
    options = parser.parse_args()
    rank = Rank(options.rank, options.address.split(","))
    ledger = Ledger(options.record, options.stop)
    ledger.write("start", step=ledger.next_step)
    ledger.insist(rank.push, OutcomeUnknown)
    ledger.final({options.rank: [rank.get(block)[0] for block in range(BLOCKS)]})


if __name__ == "__main__":
    main()
