"""Lookups on prepared connections, against real servers."""

import asyncio
import math
from collections import Counter
from concurrent.futures import ThreadPoolExecutor

import numpy as np
import pytest

import paramserver
import paramserver.aio
from paramserver.admin import certificates
from paramserver.admin.status import reached
from paramserver.lab.chaos import asynchronous
from paramserver.lab.cluster import Cluster, ServerOptions, wait_for
from paramserver.numerics.tables.keys import hashed
from paramserver.v1 import paramserver_pb2 as pb
from paramserver.wire import prepared
from paramserver.wire.prepared import PROBE, decode_request
from paramserver.worker.tables import prepared_lookups
from paramserver.worker.tables.lookup import RowReader
from paramserver.worker.transport.channels import GrpcNetwork
from paramserver.worker.transport.prepared_connections import LaneConnection, Waiter
from tests.process import tls_helpers
from tests.process.small import SMALL
from tests.process.tables_helpers import ones, opened, table
from tests.process.timeouts import CALM

FEW_KEYS, MANY_KEYS = np.arange(100), np.arange(40_000)
FLAGS = (*SMALL.flags, *CALM)


@pytest.fixture(scope="module")
def cluster():
    with Cluster(options=ServerOptions(flags=FLAGS)) as started:
        yield started


@pytest.fixture
def client(cluster):
    with paramserver.connect(cluster.endpoints, timeout=100) as connected:
        yield connected


@pytest.fixture
def sent(monkeypatch):
    """The server of each request for rows that this process sends on a lane, or "gRPC". No lane times out."""
    requests, send, ask = [], LaneConnection.send, RowReader._ask

    def noted(connection, request, *rest):
        if not decode_request(request).flags & PROBE:
            requests.append(connection.address)
        return send(connection, request, *rest)

    monkeypatch.setattr(prepared_lookups, "SILENCE_S", 60)
    monkeypatch.setattr(LaneConnection, "send", noted)
    monkeypatch.setattr(RowReader, "_ask", lambda *arguments: requests.append("gRPC") or ask(*arguments))
    return requests


def costs_one_request(sent, look_up):
    """Wait until a lookup makes one request on a lane. Before that, the client may be unaware of some servers."""

    def counted():
        sent.clear()
        look_up()
        return len(sent) == 1 and sent != ["gRPC"]

    wait_for(counted, "a lookup with one request", 60)


def trained(client, name):
    """Return a reader's table whose rows for FEW_KEYS are -1."""
    opened(client, name, ranks=1).push({"w": np.zeros(3)}, rows=ones(FEW_KEYS)).result()
    return client.model(name).tables["ids"]


def test_lanes_return_the_same_rows_as_grpc_for_every_size(cluster, client, sent):
    ids = opened(client, name := "sizes", tables={"ids": table(dim=32)}, ranks=1).tables["ids"]
    with paramserver.connect(cluster.endpoints, timeout=100, transport="grpc") as plain:
        expected = plain.model(name).tables["ids"].lookup(MANY_KEYS)

    def served_on_lanes(keys):
        sent.clear()
        np.testing.assert_array_equal(ids.lookup(keys), expected[keys])
        return "gRPC" not in sent

    wait_for(lambda: all(map(served_on_lanes, (FEW_KEYS, MANY_KEYS, FEW_KEYS[::-1] // 2))), "lanes", 60)


def test_a_reader_asks_one_server_for_all_parts_at_every_consistency(client, sent):
    ids = trained(client, "one-server")
    for options in ({}, {"consistency": paramserver.bounded(1000)}, {"version": 1}, {"timeout": 3}):
        costs_one_request(sent, lambda: np.testing.assert_array_equal(ids.lookup(FEW_KEYS, **options), -1))  # noqa: B023


def test_readers_spread_over_the_replicas(cluster, client, sent):
    trained(client, "spread")

    def servers_of_new_readers():
        sent.clear()
        for _ in range(6):
            client.model("spread").tables["ids"].lookup(FEW_KEYS)
        return Counter(sent) == dict.fromkeys(cluster.addresses.values(), 2)

    wait_for(servers_of_new_readers, "two readers per server", 60)


def test_large_lookups_spread_over_the_replicas_of_a_single_part(cluster, client, sent):
    opened(client, "one-part", ranks=16, mode=paramserver.asp())
    assert client.describe("one-part").parts == 1

    def servers_of_new_readers():
        sent.clear()
        for _ in range(3):
            client.model("one-part").tables["ids"].lookup(MANY_KEYS)
        return Counter(sent) == dict.fromkeys(cluster.addresses.values(), 1)

    wait_for(servers_of_new_readers, "one reader per server", 60)


def test_threads_and_tasks_that_share_a_handle_get_their_own_rows(cluster, client, sent):
    keys = np.arange(40 * 30).reshape(40, 30)
    rows = keys.astype(np.float32).reshape(-1, 1).repeat(4, axis=1)
    opened(client, "shared", ranks=1, initial_rows={"ids": (keys.reshape(-1), rows)})

    async def in_tasks():
        async with await paramserver.aio.connect(cluster.endpoints, timeout=100) as connected:
            ids = (await connected.model("shared")).tables["ids"]
            return await asyncio.gather(*map(ids.lookup, keys))

    def in_threads():
        with ThreadPoolExecutor(len(keys)) as threads:
            return list(threads.map(client.model("shared").tables["ids"].lookup, keys))

    def served_on_lanes(look_up):
        sent.clear()
        np.testing.assert_array_equal(np.array(look_up())[:, :, 0], keys)
        return "gRPC" not in sent

    wait_for(lambda: served_on_lanes(in_threads) and served_on_lanes(lambda: asyncio.run(in_tasks())), "lanes", 60)


def test_a_lookup_right_after_a_synchronous_push_contains_it(client):
    """The lookup must wait for a push that the client's event loop has not begun yet."""
    model = opened(client, "own-push", ranks=1)
    for step in range(20):
        model.push({"w": np.zeros(3)}, rows=ones(FEW_KEYS))
        np.testing.assert_array_equal(model.tables["ids"].lookup(FEW_KEYS), -1 - step)
        model.wait()


def test_a_lookup_is_sent_while_its_workers_push_waits(client, sent):
    """With staleness 0, rank 0's push is not acknowledged before rank 1 has pushed. The lookup then has both."""
    first, second = (opened(client, "ahead", rank, ranks=2, mode=paramserver.ssp(0)) for rank in range(2))
    first.tables["ids"].lookup(FEW_KEYS)

    def sent_ahead():
        step = first.step
        pushed = first.push({"w": np.zeros(3)}, rows=ones(FEW_KEYS))
        sent.clear()
        rows = first.tables["ids"].lookup_later(FEW_KEYS)
        client.models()  # The event loop begins calls in order.
        ahead = bool(sent) and not pushed.done()
        second.push({"w": np.zeros(3)}, rows=ones(FEW_KEYS)).result()
        np.testing.assert_array_equal(rows.result(), -2 * (step + 1))
        pushed.result()
        return ahead

    wait_for(sent_ahead, "a lookup that is sent ahead", 60)


def test_asynchronous_workers_share_entries_and_count_exactly(cluster, client):
    """Small pushes are followed by one so large that the servers move its lanes to threads, and by small ones again."""
    ranks = 8
    asynchronous.open_model(client, "counted", ranks, None).close()
    client.grow("counted", {asynchronous.TABLE: 20_000})

    def work(rank):
        model = asynchronous.open_model(client, "counted", ranks, rank)
        problems = [asynchronous.step_of(model, rank) for _ in range(10)]
        rows = np.zeros((20_000, 2 * ranks), np.float32)
        rows[: len(asynchronous.KEYS)] = asynchronous.gradient(ranks, rank, model.step)
        model.push(rows={asynchronous.TABLE: (np.arange(len(rows)), rows)}).result()
        return problems + [asynchronous.step_of(model, rank) for _ in range(4)]

    with ThreadPoolExecutor(ranks) as threads:
        assert {one for problems in threads.map(work, range(ranks)) for one in problems} == {""}
    assert sum(node.counters.get("push_batches", 0) for node in reached(cluster.statuses()))


def test_a_lane_declines_invalid_requests_and_ends_after_a_malformed_one(cluster, client):
    """Keys of another part get no rows, because the server would otherwise send memory that it has not written."""
    trained(client, "invalid")
    model, hashes = client.describe("invalid"), hashed(FEW_KEYS)
    groups = [shard.group for shard in model.shards]
    wanted = pb.PreparedModel(
        cluster=bytes.fromhex(client.cluster),
        model=model.model,
        generation=model.generation,
        placement_epoch=model.placement_epoch,
        groups=groups,
        blocks=1,
    )
    parts = [(part, 1, 0) for part in range(model.parts)]
    size = prepared.response_bytes(len(parts), quorum=False) + 16 * len(hashes)

    async def main():
        network = GrpcNetwork()
        connection = await network.prepare_lookups(cluster.addresses[1], wanted)

        async def respond(message):
            await connection.send(message, size, Waiter(60))
            return (await connection.receive(Waiter(60))).tobytes()

        valid = prepared.encode_request(0, 0, parts, (), [(0, hashes)])
        assert (np.frombuffer((await respond(valid))[-16 * len(hashes) :], np.float32) == -1).all()
        for own, clocks, position in [
            (parts[:1], (), 0),
            (parts[:1] * len(parts), (), 0),
            ([(len(groups), 0, 0)], (), 0),
            ([], (), 0),
            (parts, (), 1),
            (parts, (1, 2), 0),
        ]:
            assert await respond(prepared.encode_request(0, 0, own, clocks, [(position, hashes)])) == prepared.DECLINED
        assert len(await respond(valid)) == size
        with pytest.raises(ConnectionError):
            await respond(valid[:24] + b"\xff" * 8 + valid[32:])
        connection.close()
        await network.close()

    assert len(parts) > 1
    asyncio.run(main())


def test_lookups_use_lanes_with_tls(tmp_path, sent):
    certificates.create(tmp_path, [tls_helpers.HOST], days=2)
    options = ServerOptions(flags=(*FLAGS, *tls_helpers.flags(tls_helpers.files(tmp_path, tls_helpers.HOST))))
    tls = tls_helpers.files(tmp_path, tls_helpers.CLIENT)
    with Cluster(1, options=options) as secured, paramserver.connect(secured.endpoints, timeout=100, tls=tls) as client:
        ids = trained(client, "secured")
        costs_one_request(sent, lambda: np.testing.assert_array_equal(ids.lookup(FEW_KEYS), -1))
        costs_one_request(sent, lambda: np.testing.assert_array_equal(ids.lookup(MANY_KEYS)[:100], -1))
        costs_one_request(sent, lambda: np.testing.assert_array_equal(ids.lookup_later(MANY_KEYS).result()[:100], -1))


def test_a_reader_leaves_a_paused_server_and_sees_the_newest_rows(cluster, client, sent, monkeypatch):
    model = opened(client, "paused", ranks=1)
    ids = client.model("paused").tables["ids"]
    costs_one_request(sent, lambda: ids.lookup(FEW_KEYS))
    (node,) = (node for node, address in cluster.addresses.items() if address in sent)
    monkeypatch.setattr(prepared_lookups, "SILENCE_S", 0.5)
    cluster.pause(node)
    try:
        model.push({"w": np.zeros(3)}, rows=ones(FEW_KEYS)).result()
        np.testing.assert_array_equal(ids.lookup(FEW_KEYS), -1)
    finally:
        cluster.resume(node)


def test_a_blocking_lookup_leaves_a_frozen_witness(cluster, client, sent, monkeypatch):
    """The server that reads the rows responds, but its witness is frozen. The client must avoid the witness."""
    ids, frozen, waits = trained(client, "witness"), [], []
    receive, watch, avoided = LaneConnection.receive, client._replicas.watch, []

    def noted(connection, waiter):
        if waiter.address:  # Otherwise, the pool is reading a late response.
            waits.append((connection.address, waiter.blocks))
            if connection.address in frozen:
                assert [address for address, _ in waits].count(connection.address) == 1
                waiter.patience_s, waiter.deadline_s = 0.01, 0
        return receive(connection, waiter)

    def blocks_with_a_witness():
        waits.clear()
        ids.lookup(FEW_KEYS)
        choices = list(ids._tables._model.reader.rows._choices.values())
        return [blocks for _, blocks in waits] == [True, True] and all(math.isinf(one.until_s) for one in choices)

    monkeypatch.setattr(LaneConnection, "receive", noted)
    wait_for(blocks_with_a_witness, "a blocking lookup with a witness", 60)
    (node,) = (node for node, address in cluster.addresses.items() if address == waits[1][0])
    frozen.append(cluster.addresses[node])
    waits.clear()
    monkeypatch.setattr(client._replicas, "watch", lambda *given: avoided.append(given[0]) or watch(*given))
    cluster.pause(node)
    try:
        for _ in range(3):
            np.testing.assert_array_equal(ids.lookup(FEW_KEYS), -1)
        assert avoided[:1] == frozen
    finally:
        cluster.resume(node)
