"""The test vectors and the limits in docs/protocol.md agree with the Python code."""

import json
import re
from dataclasses import replace

import numpy as np
import pytest

import paramserver
from paramserver.common.checksum import crc32c
from paramserver.common.errors import CODES, RETRYABLE
from paramserver.model.layout import Layout
from paramserver.model.spec import ModelSpec, TensorSpec
from paramserver.numerics.tables import batches, keys
from paramserver.numerics.tables.spec import TableSpec
from paramserver.server.calls.limits import Limits
from paramserver.server.reads.by_name import attempts, reads
from paramserver.wire import table_frames
from paramserver.wire.frames import PAYLOAD_BYTES_MAX
from tests.docs.protocol_vectors import PAGE, VECTORS

SGD = paramserver.sgd(1.0)
TABLES = [TableSpec(optimizer=SGD, max_rows=100, **fields) for fields in VECTORS["tables"]]
USERS = TABLES[1]


@pytest.mark.parametrize("vector", VECTORS["crc32c"])
def test_checksums(vector):
    assert f"{crc32c(bytes.fromhex(vector['bytes'])):08x}" == vector["crc"]


def test_layout():
    vector = VECTORS["layout"]
    tensors = tuple(TensorSpec(**one | {"shape": tuple(one["shape"])}) for one in vector["tensors"])
    spec = ModelSpec(name="m", tensors=tensors, optimizer=SGD, ranks=1, block_bytes=vector["block_bytes"])
    layout = Layout(replace(spec, param_groups=(SGD,)))
    assert [[one.start, one.stop] for one in map(layout.block_slice, range(layout.blocks))] == vector["blocks"]


def test_the_json_of_a_table_has_the_documented_keys():
    for table, fields in zip(TABLES, VECTORS["tables"], strict=True):
        assert fields.items() <= json.loads(table.to_json()).items()


@pytest.mark.parametrize("vector", VECTORS["strings"])
def test_the_keys_of_strings(vector):
    assert paramserver.hash_keys(vector["string"]) == int(vector["key"])


@pytest.mark.parametrize("vector", VECTORS["parts"])
def test_hashes_and_parts(vector):
    hashes = keys.hashed(np.array([vector["key"]]))
    assert f"{int(hashes[0]):016x}" == vector["hash"]
    assert keys.buckets_of(USERS, hashes)[0] in USERS.part(vector["part"], 3)


@pytest.mark.parametrize("buckets", [1, 2, 8, 256])
def test_the_formula_for_a_part_holds_for_every_bucket(buckets):
    for parts in range(1, 12):
        for shift in (0, 1, 5):
            table = replace(USERS, buckets=buckets, shift=shift)
            assert all(one in table.part((one * parts // buckets + shift) % parts, parts) for one in range(buckets))


def test_the_keys_of_a_lookup():
    hashes = keys.distinct(np.array(VECTORS["lookup"]["keys"])).hashes
    assert table_frames.pack_keys([hashes[:0], hashes]) == bytes.fromhex(VECTORS["lookup"]["bytes"])


def test_the_rows_of_a_push():
    vector = VECTORS["push"]
    batch = batches.summed(USERS, keys.distinct(np.array(vector["keys"])), np.array(vector["gradients"], np.float32))
    assert b"".join(table_frames.pack([None, batch])) == bytes.fromhex(vector["bytes"])


def test_limits():
    for phrase in (
        f"up to {Limits().pull_blocks_max:,} of its `blocks`",
        f"{table_frames.LOOKUP_KEYS_MAX:,} hashes, and ask for {table_frames.LOOKUP_BYTES_MAX >> 20} MiB",
        f"{table_frames.LOOKUP_KEYS_MAX:,} keys and list {reads.ENTRIES_MAX:,} tables",
        f"at most {reads.RESPONSE_BYTES_MAX:,} bytes of values",
        f"up to {reads.TENSOR_BYTES_MAX >> 20} MiB per request",
        f"other replicas for up to {attempts.PATIENCE_S:g} s",
        f"A frame holds at most {PAYLOAD_BYTES_MAX >> 20} MiB",
        f"{table_frames.STEP_BYTES_MAX >> 20} MiB of rows",
    ):
        assert phrase in PAGE


def test_the_table_of_errors_covers_every_reason_that_allows_a_retry():
    listed = set(re.findall(r"`([A-Z_]+)`", PAGE.partition("| Error | What to do |")[2].partition("\n\n")[0]))
    assert [reason for reason in RETRYABLE if not {reason.name, CODES[reason]} & listed] == []
