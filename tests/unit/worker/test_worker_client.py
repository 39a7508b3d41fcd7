"""Tests connecting, opening models, claiming ranks and resuming sessions on the fake cluster."""

from __future__ import annotations

import os
import subprocess
import sys
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path
from typing import Any

import numpy as np
import pytest

import paramserver
from paramserver import errors
from paramserver.common.errors import Reason, Refusal
from paramserver.worker.api.client import client as client_module
from paramserver.worker.api.client.client import connect, parse_servers
from paramserver.worker.transport.network import Method
from tests.unit.worker.fake import CLUSTER, FakeCluster, FakeNetwork
from tests.unit.worker.helpers import BLOCKS, SHAPES, applied_once, client_of, gradients, initial, model_of, until


def test_client_reports_cluster_nodes_leaders_and_unreachable_nodes() -> None:
    """A client reports the cluster ID, the node addresses and each group's leader. After node 3 is killed, it lists
    that node as unreachable.
    """
    cluster = FakeCluster()
    with client_of(cluster, name="trainer") as client:
        assert client.cluster == CLUSTER.hex()
        assert client.nodes == cluster.addresses
        assert {group: route.node for group, route in client.leaders().items()} == {0: 1, 1: 1, 2: 2, 3: 3}
        cluster.kill(3)
        assert list(client.unreachable()) == [3]


@pytest.mark.parametrize(
    "servers",
    [
        "",
        ",",
        "localhost",
        "localhost:",
        ":7001",
        "localhost:0",
        "localhost:70000",
        "::1:7001",
        "a b:1",
        "x\n:1",
        "1=a:1",
        "a/b:1",
        [],
    ],
)
def test_invalid_server_address_is_rejected(servers: str | list[str]) -> None:
    """A malformed address raises InvalidArgument, which shows the expected `host:port` form."""
    with pytest.raises(errors.InvalidArgument, match="host:port"):
        parse_servers(servers)


def test_server_addresses_are_trimmed_and_deduplicated() -> None:
    assert parse_servers(" a:1, b:2,a:1 ") == ("a:1", "b:2")
    assert parse_servers(["[::1]:7001"]) == ("[::1]:7001",)


@pytest.mark.usefixtures("client_time")
def test_an_unreachable_cluster_is_unavailable_with_the_reason() -> None:
    cluster = FakeCluster()
    for node in (1, 2, 3):
        cluster.kill(node)
    with pytest.raises(errors.Unavailable, match="node1:7000: connection refused"):
        client_of(cluster, timeout=0.3)


def test_connect_needs_only_one_reachable_server() -> None:
    cluster = FakeCluster()
    cluster.kill(1)
    cluster.kill(2)
    with client_of(cluster) as client:
        assert client.nodes == cluster.addresses


def test_calls_after_close_raise_closed() -> None:
    """Closing a model releases its rank. Closing twice is allowed, and other calls on a closed model or client raise
    Closed.
    """
    cluster = FakeCluster()
    client = client_of(cluster)
    model = model_of(client)
    model.close()
    model.close()
    with pytest.raises(errors.Closed, match="model 'demo' is closed"):
        model.pull()
    assert not cluster.models[1].ranks[0].held
    again = model_of(client)
    client.close()
    client.close()
    for call in (again.pull, again.wait, again.buffer, lambda: again.push_pull({}), lambda: model_of(client)):
        with pytest.raises(errors.Closed):
            call()


@pytest.mark.usefixtures("client_time")
def test_close_waits_only_once_for_unreachable_servers(monkeypatch: pytest.MonkeyPatch) -> None:
    """A client holds three ranks when all servers die. After the first release fails, it skips the other two."""
    original, released = FakeNetwork.call, set[int]()

    async def call(self: FakeNetwork, address: str, method: Method, request: Any, timeout_s: float) -> Any:
        if method is Method.RELEASE_RANK:
            released.add(request.rank)
        return await original(self, address, method, request, timeout_s)

    cluster = FakeCluster()
    monkeypatch.setattr(FakeNetwork, "call", call)
    with client_of(cluster) as client:
        for rank in range(3):
            model_of(client, ranks=3, rank=rank)
        for node in cluster.addresses:
            cluster.kill(node)
    assert released == {0}


def test_close_fails_an_in_flight_step_with_outcome_unknown() -> None:
    """The client closes while the servers hold step 0. The future's error lists the step and its unacknowledged
    blocks.
    """
    cluster = FakeCluster()
    cluster.hold = True
    client = client_of(cluster)
    model = model_of(client)
    future = model.push_pull(gradients(0))
    client.close(release=False)
    with pytest.raises(errors.OutcomeUnknown, match="step 0 was abandoned: the model was closed while") as caught:
        future.result(30)
    assert (caught.value.step, caught.value.blocks) == (0, tuple(range(BLOCKS)))


def test_client_raises_forked_when_the_process_id_changes(monkeypatch: pytest.MonkeyPatch) -> None:
    with client_of(FakeCluster()) as client:
        pid = os.getpid()
        with monkeypatch.context() as patch:
            patch.setattr(client_module.os, "getpid", lambda: pid + 1)
            with pytest.raises(errors.Forked, match="fork"):
                model_of(client)


# --- models


def test_a_model_is_initialized_once_and_never_reset() -> None:
    """A second client opens a trained model. It continues at step 1, and its initializer is never called
    (M3 initial-values-once).
    """
    cluster = FakeCluster()
    with client_of(cluster) as client:
        model_of(client).push_pull(gradients(0)).result()
    with client_of(cluster) as other:
        called = []
        model = model_of(other, initial=lambda: called.append(1))
        assert called == []
        assert model.step == 1
        assert model.push_pull(gradients(1)).result().version == 2
    assert applied_once(cluster, 2)


def test_initialization_survives_a_new_leader() -> None:
    cluster = FakeCluster()
    cluster.refuse = [Refusal(Reason.NOT_READY, "catching up"), Refusal(Reason.NOT_LEADER, "who knows", group=1)]
    with client_of(cluster) as client:
        model = model_of(client)
        assert np.array_equal(model.pull()["a"], initial()["a"])


def test_lost_initialization_lease_is_claimed_again() -> None:
    cluster = FakeCluster()
    cluster.refuse = [Refusal(Reason.STALE_LEASE, "another client initialises this model now")]
    with client_of(cluster) as client:
        model_of(client)
        assert cluster.models[1].init_epoch == 2


@pytest.mark.usefixtures("client_time")
def test_open_without_initial_values_waits_for_another_client() -> None:
    cluster = FakeCluster()
    with client_of(cluster) as client:
        with pytest.raises(errors.DeadlineExceeded, match="no values yet"):
            model_of(client, initial=None, timeout=0.2)


def test_another_spec_under_the_same_name_is_a_mismatch() -> None:
    """Reopening a model with another rank count or optimizer raises SpecMismatch with a hint to change or
    delete the model.
    """
    cluster = FakeCluster()
    with client_of(cluster) as client:
        model_of(client)
        with pytest.raises(
            errors.SpecMismatch, match=r"another spec.*to start over: paramserver model delete .*--servers"
        ):
            model_of(client, optimizer=paramserver.adam())
        with pytest.raises(errors.SpecMismatch, match=r"Change\(ranks=2\)"):
            model_of(client, ranks=2)


def test_a_mismatch_in_the_learning_rate_alone_explains_how_to_keep_the_training() -> None:
    with client_of(FakeCluster()) as client:
        model_of(client)
        with pytest.raises(errors.SpecMismatch, match=r"keep its training.*0\.5.*set_learning_rate\(0\.1\)"):
            model_of(client, optimizer=paramserver.sgd(0.1))
        with pytest.raises(errors.SpecMismatch) as raised:
            model_of(client, optimizer=paramserver.sgd(0.1, weight_decay=0.01))
        assert "set_learning_rate" not in str(raised.value)


def test_omitted_block_size_defaults_to_the_existing_model() -> None:
    """Opening without `block_bytes` succeeds. A different explicit size or another rank count is still a mismatch."""
    cluster = FakeCluster()
    with client_of(cluster) as client:
        created = model_of(client)
        assert model_of(client, rank=None, block_bytes=None).spec == created.spec
        with pytest.raises(errors.SpecMismatch):
            model_of(client, rank=None, block_bytes=2 * created.spec.block_bytes)
        with pytest.raises(errors.SpecMismatch):
            model_of(client, rank=None, block_bytes=None, ranks=2)


def test_existing_model_can_be_opened_by_name_alone() -> None:
    """The spec comes from the servers. An unknown name is an error, and so is passing only tensors or only an
    optimizer.
    """
    cluster = FakeCluster()
    with client_of(cluster) as client:
        with pytest.raises(errors.NotFound, match="no model"):
            client.model("nothing")
        model_of(client)
        assert client.model("demo").spec.optimizer == paramserver.sgd(0.5)
        with pytest.raises(errors.InvalidArgument, match="pass `tensors`"):
            client.model("demo", optimizer=paramserver.sgd(1))
        with pytest.raises(errors.InvalidArgument, match="no optimizer"):
            client.model("other", {"a": (1,)})


def test_arrays_can_be_passed_in_place_of_shapes() -> None:
    with client_of(FakeCluster()) as client:
        model = client.model("arrays", initial(), optimizer=paramserver.sgd(0.5), initial=initial)
        assert {tensor.name: tensor.shape for tensor in model.spec.tensors} == SHAPES


def test_all_spec_errors_are_reported_together() -> None:
    with client_of(FakeCluster()) as client:
        with pytest.raises(errors.InvalidArgument) as caught:
            client.model("../x", {"a": (0,)}, optimizer=paramserver.sgd(float("nan")), block_bytes=5)
        for field in ("name", "shape", "learning_rate", "block_bytes"):
            assert field in caught.value.cause


# --- gradients


def test_invalid_gradients_are_rejected_before_sending() -> None:
    """Missing or unknown tensors and a wrong shape, dtype or step send no frame. A valid push then succeeds."""
    cluster = FakeCluster()
    with client_of(cluster) as client:
        model = model_of(client)
        cluster.frames.clear()
        good = gradients(0)
        for wrong, pattern in (
            ({}, "nothing"),
            ({**good, "d": np.zeros(1, np.float32)}, "unknown"),
            ({**good, "b": np.zeros(5, np.float32)}, r"shape \(5,\)"),
            ({**good, "b": np.zeros(3000, np.int32)}, "int32"),
        ):
            with pytest.raises(errors.InvalidArgument, match=pattern):
                model.push_pull(wrong)
        with pytest.raises(errors.FailedPrecondition, match="the next step is 0"):
            model.push_pull(good, step=1)
        assert cluster.frames == []
        assert model.push_pull(good, step=0).result().version == 1


def test_non_finite_gradient_is_rejected_by_default() -> None:
    """An infinite value in the last block raises NonFinite before the first frame is sent
    (S10 whole-gradient-decisions).
    """
    cluster = FakeCluster()
    with client_of(cluster) as client:
        model = model_of(client)
        cluster.frames.clear()
        bad = gradients(0)
        bad["b"][2999] = np.inf
        with pytest.raises(errors.NonFinite, match="inf in tensor 'b' at element 2999") as caught:
            model.push_pull(bad)
        assert (caught.value.tensor, caught.value.step) == ("b", 0)
        assert cluster.frames == []
        assert model.push_pull(gradients(0)).result().version == 1


def test_skip_policy_skips_the_step_in_every_block() -> None:
    """One NaN makes the client send every block without a payload. The version advances and the weights are
    unchanged.
    """
    cluster = FakeCluster()
    with client_of(cluster) as client:
        model = model_of(client, non_finite=paramserver.NonFinite.SKIP)
        bad = gradients(0)
        bad["a"][0, 0] = np.nan
        cluster.payloads.clear()
        after = model.push_pull(bad).result()
        assert after.version == 1
        assert all(np.array_equal(after[name], initial()[name]) for name in SHAPES)
        assert [payload for _, _, payload in cluster.payloads] == [b""] * BLOCKS


# --- ranks and sessions


def test_claiming_a_held_rank_reports_its_holder_and_lease() -> None:
    """A second client claims rank 0 and gets RankTaken. It can still claim rank 1."""
    cluster = FakeCluster()
    with client_of(cluster) as client, client_of(cluster) as other:
        model_of(client, rank=0, ranks=2)
        with pytest.raises(errors.RankTaken) as caught:
            model_of(other, rank=0, ranks=2)
        assert "session 1" in caught.value.holder
        assert caught.value.lease_ends_ms == 7000
        assert model_of(other, rank=1, ranks=2).rank == 1


def test_restarted_worker_regains_its_rank_with_its_session_file(tmp_path: Path) -> None:
    """A worker dies with step 1 partly applied. After a restart, it pulls version 1 and repeats the step, which each
    block applies once (S7 restarted-rank, S9 view-changes).
    """
    cluster = FakeCluster()
    path = tmp_path / "w.session"
    killed = client_of(cluster, session_file=path)
    model = model_of(killed)
    model.push_pull(gradients(0)).result()
    cluster.hold = True
    model.push_pull(gradients(1))
    until(lambda: len(cluster.frames) == 3 * BLOCKS)
    # Apply two of the five blocks, then simulate a crash: the file lock is released, but the rank is not.
    fake = cluster.models[1]
    with cluster.lock:
        for block in (0, 1):
            cluster.apply(fake, block, fake.sums.pop(block))
        cluster.hold = False
    killed._file.close()
    killed._calls.thread.stop()
    with client_of(cluster, session_file=path) as again:
        model = model_of(again)
        assert fake.ranks[0].epoch == 2
        assert model.step == 1
        weights = model.pull()
        assert weights.versions == (1,) * BLOCKS
        assert np.array_equal(weights["b"], initial()["b"] - np.float32(0.5) * gradients(0)["b"])
        assert model.push_pull(gradients(1)).result().version == 2
    assert applied_once(cluster, 2)


def test_rank_any_takes_a_free_rank(tmp_path: Path) -> None:
    """Two elastic workers get ranks 0 and 1, and a third is rejected. A restarted worker regains its last rank
    (E1 elastic-ranks).
    """
    cluster, mode = FakeCluster(), paramserver.bsp(elastic=True)
    path = tmp_path / "w.session"
    with client_of(cluster, session_file=path) as client, client_of(cluster) as other:
        assert model_of(client, rank="any", ranks=2, mode=mode).rank == 0
        second = model_of(other, rank="any", ranks=2, mode=mode)
        assert second.rank == 1
        with pytest.raises(errors.ResourceExhausted, match="'demo' has 2 workers, which is its maximum"):
            model_of(other, rank="any", ranks=2, mode=mode)
        second.close()
        assert model_of(client, rank="any", ranks=2, mode=mode).rank == 1
        client._file.close()
        with client_of(cluster, session_file=path) as again:  # Restarts the first worker.
            assert model_of(again, rank="any", ranks=2, mode=mode).rank == 1, (
                "the last rank recorded in the session file"
            )


def test_concurrently_opened_models_regain_their_ranks_after_restart(tmp_path: Path) -> None:
    """Four threads open four elastic models with one session file. After a crash, each model gets rank 0 again."""

    def ranks(client: paramserver.Client) -> list[int | None]:
        def opened(name: str) -> int | None:
            options: dict[str, Any] = {"optimizer": paramserver.sgd(0.5), "mode": paramserver.bsp(elastic=True)}
            return client.model(name, SHAPES, initial=initial(), rank="any", ranks=2, **options).rank

        with ThreadPoolExecutor(4) as pool:
            return list(pool.map(opened, ["actor", "critic", "target", "reward"]))

    cluster, path = FakeCluster(), tmp_path / "w.session"
    with client_of(cluster, session_file=path) as killed:
        assert ranks(killed) == [0] * 4
        killed._file.close()
        with client_of(cluster, session_file=path) as again:
            assert ranks(again) == [0] * 4


@pytest.mark.parametrize("restarted", [False, True])
def test_concurrently_opened_handles_get_different_ranks(tmp_path: Path, restarted: bool) -> None:
    """Eight threads open one model with `rank="any"` and get ranks 0 to 7, with or without an earlier session file."""
    cluster, path = FakeCluster(), tmp_path / "w.session" if restarted else None
    options: dict[str, Any] = {"rank": "any", "ranks": 8, "mode": paramserver.bsp(elastic=True)}
    with client_of(cluster, session_file=path) as first:
        model_of(first, **options)
    with client_of(cluster, session_file=path) as client, ThreadPoolExecutor(8) as pool:
        models = list(pool.map(lambda _: model_of(client, **options), range(8)))
        assert sorted(model.rank for model in models) == list(range(8))


def test_non_elastic_model_requires_a_numeric_rank() -> None:
    with client_of(FakeCluster()) as client:
        with pytest.raises(errors.InvalidArgument, match=r"rank 'any' of a model with fixed ranks; expected 0 to 1"):
            model_of(client, rank="any", ranks=2)
        with pytest.raises(errors.InvalidArgument, match=r"rank 'all'; expected 0 to 1"):
            model_of(client, rank="all", ranks=2)


def test_sequence_numbers_increase_across_restarts(tmp_path: Path) -> None:
    """Each start of a session uses a higher range, because a reused number would get a cached response
    (A4 catalogue-deduplication).
    """
    cluster = FakeCluster()
    path = tmp_path / "w.session"
    for start in (1, 2):
        with client_of(cluster, session_file=path) as client:
            model_of(client)
            assert client.session_file == str(path)
        numbers = sorted(sequence >> 32 for _, sequence in cluster.answers)
        assert numbers[-1] == start
    assert len({session for session, _ in cluster.answers}) == 1


def test_a_session_file_may_be_a_function_of_the_cluster(tmp_path: Path) -> None:
    with client_of(FakeCluster(), session_file=lambda cluster: tmp_path / cluster) as client:
        assert client.session_file == str(tmp_path / CLUSTER.hex())


def test_retried_command_keeps_its_sequence_number() -> None:
    """The metadata leader changes and the response to a rank claim is lost. The retry does not claim the rank a
    second time.
    """
    cluster = FakeCluster()
    taken = []
    original = cluster._command

    def lose_first_answer(method: Method, request: object) -> object:
        response = original(method, request)
        if method is Method.CLAIM_RANK:
            taken.append(request.sequence)
            cluster.elect(0, 2)
            cluster.answers[(request.session, request.sequence)] = response
            raise _Lost
        return response

    def call(address: str, method: Method, request: object) -> object:
        try:
            return FakeCluster.call(cluster, address, method, request)
        except _Lost:
            raise Refusal(Reason.NOT_READY, "Socket closed", code="UNAVAILABLE") from None

    cluster._command = lose_first_answer
    cluster.call = call
    with client_of(cluster) as client:
        assert model_of(client).rank == 0
        assert len(taken) == 1
        assert cluster.models[1].ranks[0].epoch == 1


class _Lost(Exception):
    pass


def test_leases_are_renewed() -> None:
    cluster = FakeCluster()
    cluster.lease_ms = 100
    with client_of(cluster) as client:
        model_of(client)
        until(lambda: sum(method is Method.RENEW_LEASE for _, method in cluster.calls) >= 3)


def test_every_public_name_resolves_from_the_package() -> None:
    for name in paramserver.__all__:
        assert getattr(paramserver, name) is not None
    assert paramserver.connect is connect
    with pytest.raises(AttributeError):
        _ = paramserver.nothing


def test_finished_training_logs_how_to_start_over(caplog: pytest.LogCaptureFixture) -> None:
    """After three steps, `steps(3)` yields nothing and logs the command that deletes the model."""
    with client_of(FakeCluster()) as client:
        model = model_of(client)
        for step in model.steps(3):
            model.push({name: np.ones(array.shape) for name, array in model.pull().items()}, step=step).result()
        assert (model.step, caplog.messages) == (3, [])
        assert list(model.steps(3)) == []
    (message,) = caplog.messages
    assert message.startswith(f"nothing to train: model {model.name!r} is at step 3 of 3 already")
    assert f"paramserver model delete {model.name} --servers " in message


def test_absent_ranks_are_named() -> None:
    with client_of(FakeCluster()) as client:
        assert model_of(client, ranks=3).absent_ranks().result() == [1, 2]


def test_a_program_may_have_modules_called_worker_and_consensus(tmp_path: Path) -> None:
    for name in ("worker", "consensus"):
        (tmp_path / f"{name}.py").write_text("MINE = True\n")
    program = "import consensus, worker, paramserver; paramserver.connect; assert consensus.MINE and worker.MINE"
    subprocess.run([sys.executable, "-c", program], cwd=tmp_path, check=True)


def test_default_timeout_can_be_changed_after_connecting() -> None:
    """Later calls use the new timeout, and a negative value is rejected."""
    cluster = FakeCluster()
    with client_of(cluster) as client:
        client.timeout = 0.05
        cluster.down |= set(cluster.addresses)
        with pytest.raises(errors.DeadlineExceeded, match=r"within 0\.05 s"):
            client.models()
        with pytest.raises(errors.InvalidArgument):
            client.timeout = -1


def test_a_long_timeout_passes_on_the_virtual_clock(client_time) -> None:
    """On real time, `result` could time out before the call does, which the other tests of timeouts must not see."""
    cluster = FakeCluster()
    with client_of(cluster) as client:
        model = model_of(client)
        cluster.hold, began_s = True, client_time.now_s
        future = model.push_pull(gradients(0), timeout=2)
        assert isinstance(future.exception(), errors.DeadlineExceeded)
        assert client_time.now_s - began_s == pytest.approx(2)
