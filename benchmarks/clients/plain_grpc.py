"""Looks up rows as a client in another language would, with only gRPC and the protocol's messages."""

from __future__ import annotations

import importlib
import importlib.util
import queue
from typing import Any

import numpy as np

from benchmarks.clients.workload import DIM, Operation
from paramserver.net import tls
from paramserver.net.channels import open_channel
from paramserver.numerics.tables.keys import cut, distinct
from paramserver.v1 import paramserver_pb2 as pb
from paramserver.wire.frames import decode_block
from paramserver.wire.methods import Method
from paramserver.wire.table_frames import pack_keys

READER_MESSAGES = "paramserver.v1.reader_pb2"


def reader(model: Any, address: str) -> Operation:
    """Return a linearizable lookup at one server, in the cheapest way that this version's protocol offers."""
    channel = open_channel(address, certificates=tls.certificates(tls.from_environment()))
    return _on_a_stream(channel, model.name) if importlib.util.find_spec(READER_MESSAGES) else _by_parts(channel, model)


def _on_a_stream(channel: Any, name: str) -> Operation:
    messages, requests = importlib.import_module(READER_MESSAGES), queue.SimpleQueue[bytes]()
    responses = channel.stream_stream("/paramserver.v1.Reader/StreamRows")(iter(requests.get, b""))

    def look_up(keys: np.ndarray, _: np.ndarray) -> np.ndarray:
        request = messages.GetRowsRequest(model=name, tables=[messages.TableKeys(table="t", keys=keys.tolist())])
        requests.put(request.SerializeToString())
        values = messages.GetRowsResponse.FromString(next(responses)).tables[0].values
        return np.array(values, np.float32).reshape(-1, DIM)

    return look_up


def _by_parts(channel: Any, model: Any) -> Operation:
    """Before 0.12.0, a client hashes the keys and makes one call per part of the table."""
    engine = model._handle.engine
    found, table = engine.model, engine.model.spec.tables[0]
    call = channel.unary_stream(Method.LOOKUP.path, pb.LookupRequest.SerializeToString)
    same = {"cluster": engine._cluster.identity, "model": found.model, "generation": found.generation}
    same |= {"placement_epoch": found.placement_epoch, "min_version": 0, "linearizable": True}

    def look_up(given: np.ndarray, _: np.ndarray) -> np.ndarray:
        keys, calls = distinct(given), []
        for part, shard in enumerate(found.shards):
            hashes = keys.hashes[cut(table, keys.hashes, table.part(part, found.parts))]
            calls.append(call(pb.LookupRequest(group=shard.group, block=part, keys=pack_keys([hashes]), **same)))
        rows = b"".join(decode_block(frame).payload for one in calls for frame in one)
        return keys.expand(np.frombuffer(rows, np.float32).reshape(-1, DIM))

    return look_up
