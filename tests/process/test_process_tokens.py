"""Access tokens on real servers: roles, model patterns, revocation and expiry."""

from __future__ import annotations

import json
import os
import re
import subprocess
import sys
from dataclasses import replace
from pathlib import Path
from typing import Any

import grpc
import numpy as np
import pytest

import paramserver
from paramserver.lab.cluster import Cluster, ServerOptions
from paramserver.net.channels import open_channel
from paramserver.net.tls import ACCESS_TOKEN, Tls, certificates_of
from paramserver.processes.child import Child
from paramserver.processes.ports import ReservedPorts
from paramserver.server.config import TOKEN_TRUST_MS_MIN
from paramserver.server.security import gate
from paramserver.v1 import paramserver_pb2 as pb
from paramserver.v1 import reader_pb2
from paramserver.v1.paramserver_pb2_grpc import CatalogueStub
from paramserver.v1.reader_pb2_grpc import ReaderStub
from tests.compat.archives import unpack
from tests.process.node_helpers import needs_node, run_main
from tests.process.raw_client import caught_up
from tests.process.small import SMALL
from tests.process.tls_helpers import CLIENT, HOST, await_logged, environment, files, flags
from tests.process.tokens_helpers import ONES, ZEROS, admin, await_known, is_denied, made
from tests.process.tokens_helpers import cluster as cluster
from tests.process.tokens_helpers import folder as folder

PAGE = Path(__file__).parents[2] / "docs" / "operate" / "security.md"
COLUMNS = ("reader", "worker", "admin", "node")
STORED = (
    ("pst_71a741ff_lSgfgRpUdzsldphQ2StRb_HzarFECAmkTaqwptsNOtg", "/paramserver.v1.Admin/Reshape", False),
    ("pst_fbc7aec3_458B20vH38_ubJ-qWYoVyi8dU1gmD1ZirnpEA6iqzlY", "/paramserver.v1.Admin/Status", False),
    ("pst_fbc7aec3_458B20vH38_ubJ-qWYoVyi8dU1gmD1ZirnpEA6iqzlY", "/paramserver.v1.Admin/Reshape", True),
    ("pst_fbc7aec3_another", "/paramserver.v1.Admin/Status", True),
)
"""Test cases for the stored data directory: a token, a method and whether the call is rejected."""


def secret_of(shown: Tls) -> str:
    return shown.access_token.split("_", 2)[2]


def documented() -> dict[str, set[str]]:
    """Return the roles that the security guide allows for each method."""
    table = {}
    for line in PAGE.read_text().splitlines():
        cells = [cell.strip() for cell in line.strip("|").split("|")]
        if len(cells) == 1 + len(COLUMNS) and set(cells[1:]) <= {"yes", "no"}:
            allowed = {name for name, cell in zip(COLUMNS, cells[1:], strict=True) if cell == "yes"}
            table.update(dict.fromkeys(re.findall(r"`([A-Za-z]+/[A-Za-z]+)`", cells[0]), allowed))
    return table


def methods() -> dict[str, tuple[str, bool, bool]]:
    """Return each served method's path, and whether its request and its response are streams."""
    by_name = {"Peer/Introduce": ("/consensus.v1.Peer/Introduce", False, False)}
    by_name["Health/Check"] = ("/grpc.health.v1.Health/Check", False, False)
    by_name["Health/Watch"] = ("/grpc.health.v1.Health/Watch", False, True)
    reflection = "ServerReflection/ServerReflectionInfo"
    by_name[reflection] = (f"/grpc.reflection.v1.{reflection}", True, True)
    for service in (*pb.DESCRIPTOR.services_by_name.values(), *reader_pb2.DESCRIPTOR.services_by_name.values()):
        for method in service.methods:
            streams = (method.client_streaming, method.server_streaming)
            by_name[f"{service.name}/{method.name}"] = (f"/{service.full_name}/{method.name}", *streams)
    return by_name


def test_method_permissions_match_documentation(cluster: Cluster, folder: Path) -> None:
    """Every method is called with each role, no token and an unknown token. Access matches the guide's table, and
    the audit log contains no secret.
    """
    served = methods()
    assert documented().keys() == served.keys()
    assert set(gate.LEAST) <= {path for path, *_ in served.values()}
    callers: dict[str, Tls] = {role: made(cluster, folder, role) for role in COLUMNS[:3]}
    callers["node"] = files(folder, HOST)
    callers["nobody"] = files(folder, CLIENT)
    callers["a stranger"] = replace(files(folder, CLIENT), access_token="pst_00000000_guessed")
    allowed: dict[str, set[str]] = {name: set() for name in served}
    for caller, shown in callers.items():
        with open_channel(cluster.addresses[1], (), certificates_of(shown)) as channel:
            for name, method in served.items():
                if not is_denied(channel, *method):
                    allowed[name].add(caller)
    assert allowed == documented()
    await_logged(cluster, "WARNING paramserver.audit: rejected /paramserver.v1.Catalogue/CreateModel")
    await_logged(cluster, f"(admin) from {HOST} calls /paramserver.v1.Admin/Reshape")
    log = cluster.servers[1].output()
    for shown in callers.values():
        assert not shown.access_token or secret_of(shown) not in log


def test_tokens_are_limited_by_role_and_model_pattern(cluster: Cluster, folder: Path) -> None:
    """A worker token trains and publishes only matching models. A reader token pulls matching models but creates
    none.
    """
    worker = made(cluster, folder, "worker", models="run1*")
    with paramserver.connect(cluster.endpoints, tls=worker) as client:
        model = client.model("run1_a", ZEROS, optimizer=paramserver.sgd(1.0), ranks=1, rank=0, initial=ZEROS)
        assert model.push_pull(ONES).result()["w"][0] == -1
        with pytest.raises(paramserver.errors.FailedPrecondition, match=r"models that match run1\*, so it cannot"):
            client.model("run2", ZEROS, optimizer=paramserver.sgd(1.0), ranks=1, rank=0, initial=ZEROS)
        with paramserver.Publisher(client, "run1_published") as publisher:
            publisher.publish(ONES, version=1)
    with paramserver.connect(cluster.endpoints, tls=made(cluster, folder, "reader")) as client:
        assert client.model("run1_a").pull(version=1)["w"][0] == -1
        follower = paramserver.Subscriber(client, "run1_published")
        assert follower.pull()["w"][0] == 1
        assert follower.lag == 0
        with pytest.raises(paramserver.errors.FailedPrecondition, match=r"\(reader\) may not call"):
            client.model("run1_b", ZEROS, optimizer=paramserver.sgd(1.0), ranks=1, rank=0, initial=ZEROS)
    with paramserver.connect(cluster.endpoints, tls=made(cluster, folder, "reader", models="run2*")) as client:
        with pytest.raises(paramserver.errors.FailedPrecondition, match=r"models that match run2\*"):
            client.model("run1_a").pull()


def test_the_status_shows_a_limited_token_only_its_own_jobs(cluster: Cluster, folder: Path) -> None:
    with paramserver.connect(cluster.endpoints) as client:
        for name in "watched", "unwatched":
            with client.model(name, optimizer=paramserver.sgd(1.0), rank=0, initial=ZEROS) as model:
                model.push(ONES, scalars={"loss": 1.0}).result()

    def jobs(models: str) -> set[str]:
        token = {ACCESS_TOKEN: made(cluster, folder, "reader", models=models).access_token}
        command = [sys.executable, "-m", "paramserver", "status", "--json", "--servers", cluster.endpoints]
        printed = subprocess.check_output([*command, "--timeout=60"], env=os.environ | token)
        return {job["name"] for job in json.loads(printed)["jobs"]}

    assert jobs("*watched") == {"watched", "unwatched"}
    assert jobs("watched") == {"watched"}


@needs_node
def test_the_node_example_uses_tls_and_tokens(cluster: Cluster, folder: Path) -> None:
    """With a reader's token, the example reads a model but cannot train it."""
    with paramserver.connect(cluster.endpoints) as client:
        client.model("for_node", ONES, optimizer=paramserver.sgd(1.0), initial=ONES, mode=paramserver.asp())
    reader = {ACCESS_TOKEN: made(cluster, folder, "reader").access_token}
    assert (
        f'"values":{[1] * 10}'.replace(" ", "") in run_main(cluster.endpoints, "tensors", "for_node", **reader).stdout
    )
    assert "FORBIDDEN" in run_main(cluster.endpoints, "train", "for_node", "0", "1", **reader).stderr


def test_reads_by_name_need_a_token_for_their_model(cluster: Cluster, folder: Path) -> None:
    """A stream checks each of its models. The error does not reveal whether another model exists."""
    tables = {"ids": paramserver.table(1, paramserver.sgd(1.0), max_rows=10)}
    with paramserver.connect(cluster.endpoints) as client:
        client.model("named", tables=tables)
        client.model("hidden", tables=tables)

    def read(tls: Tls, *names: str) -> list[object]:
        keys = [reader_pb2.TableKeys(table="ids", keys=[1])]
        requests = [reader_pb2.GetRowsRequest(model=name, tables=keys, bounded_ms=60_000) for name in names]
        with open_channel(cluster.addresses[1], (), certificates_of(tls)) as channel:
            return list(ReaderStub(channel).StreamRows(iter(requests)))

    assert len(read(made(cluster, folder, "reader"), "named", "hidden", "hidden")) == 3
    limited = made(cluster, folder, "reader", models="named*")
    assert len(read(limited, "named", "named")) == 2
    for other in ("hidden", "missing"):
        with pytest.raises(grpc.RpcError, match="limited to models that match named"):
            read(limited, "named", other)


def test_an_unconfirmed_description_needs_a_token_for_its_model(cluster: Cluster, folder: Path) -> None:
    """Followers serve this call too. Their errors do not reveal whether another model exists."""
    with paramserver.connect(cluster.endpoints) as client:
        for name in "described", "undescribed":
            client.model(name, ZEROS, optimizer=paramserver.sgd(1.0), initial=ZEROS)
    limited = made(cluster, folder, "reader", models="described")

    def outcome(address: str, name: str) -> str:
        with open_channel(address, (), certificates_of(limited)) as channel:
            try:
                CatalogueStub(channel).DescribeModel(pb.DescribeModelRequest(name=name, unconfirmed=True))
            except grpc.RpcError as error:
                return str(error.code().name)
        return "OK"

    def outcomes() -> set[tuple[str, ...]]:
        names = "described", "undescribed", "missing"
        return {tuple(outcome(address, name) for name in names) for address in cluster.addresses.values()}

    cluster.wait_for(lambda: outcomes() == {("OK", "PERMISSION_DENIED", "PERMISSION_DENIED")}, "all replicas to agree")


def test_tables_need_a_token_for_their_model(cluster: Cluster, folder: Path) -> None:
    """Authorized tokens train and read a table. A token for other models cannot read or load its rows."""
    keys, tables = np.arange(20_000), {"ids": paramserver.table(8, paramserver.sgd(1.0), max_rows=30_000)}
    rows = {"ids": (keys, np.ones((len(keys), 8), np.float32))}
    with paramserver.connect(cluster.endpoints, tls=made(cluster, folder, "worker", models="rows*")) as client:
        client.model("rows", tables=tables, rank=0, initial_rows=rows).push(rows=rows).result()
        description, cluster_id = client.describe("rows"), bytes.fromhex(client.cluster)
    with paramserver.connect(cluster.endpoints, tls=made(cluster, folder, "reader")) as client:
        assert not client.model("rows").tables["ids"].lookup(keys, version=1).any()
        assert client.model("rows").tables["ids"].contains([1, -1]).tolist() == [True, False]
    shown = certificates_of(made(cluster, folder, "worker", models="theirs*"))
    caught_up(cluster)
    lookup = pb.LookupRequest(cluster=cluster_id, group=1, model=description.model, min_version=0)
    prepare = pb.PreparedFrame(prepare=pb.PreparedModel(cluster=cluster_id, model=description.model, groups=[1]))
    find = pb.FindRowsRequest(cluster=cluster_id, group=1, model=description.model)
    load = pb.LoadRowsRequest(cluster=cluster_id, group=1, load=pb.LoadRows(model=description.model))
    with open_channel(cluster.addresses[1], (), shown) as channel:
        requests = {"Lookup": lookup, "PrepareLookups": prepare, "LoadRows": load, "FindRows": find}
        for method, request in requests.items():
            call: Any = channel.unary_stream(f"/paramserver.v1.Data/{method}")
            with pytest.raises(grpc.RpcError) as error:
                next(call(request.SerializeToString(), timeout=60))
            assert error.value.code() is grpc.StatusCode.PERMISSION_DENIED


def test_a_token_for_one_name_can_change_its_model(cluster: Cluster, folder: Path) -> None:
    table = paramserver.table(1, paramserver.sgd(1.0), max_rows=9)
    with paramserver.connect(cluster.endpoints, tls=made(cluster, folder, "worker", models="changed")) as client:
        client.model("changed", tables={"a": table})
        assert list(client.model("changed", tables={"b": table}, change=paramserver.Change({"a": "b"})).tables) == ["b"]


def test_a_token_for_a_name_covers_its_internal_models_and_no_others(
    cluster: Cluster, folder: Path, tmp_path: Path
) -> None:
    """A token for `llama-3` can use that run's fragments, buffers and parts, but not the separate model `llama-3.1`."""
    plain: dict[str, Any] = {"optimizer": paramserver.sgd(1.0), "initial": ZEROS}
    with paramserver.connect(cluster.endpoints) as client:
        client.model("llama-3.1", ZEROS, **plain).close()
    with paramserver.connect(cluster.endpoints, tls=made(cluster, folder, "worker", models="llama-3")) as client:
        with pytest.raises(paramserver.errors.NotFound):
            client.describe("llama-3.0")
        for name, mode in (("0", paramserver.rounds()), ("buffers", None)):
            client._creator.declare_internal(f"llama-3.{name}")
            with client.model(f"llama-3.{name}", ZEROS, mode=mode, **plain) as model:
                assert model.pull()["w"][0] == 0
        with paramserver.Publisher(client, "llama-3", part=(0, 1)) as publisher:
            publisher.publish(ONES, version=1)
        assert paramserver.Subscriber(client, "llama-3").pull()["w"][0] == 1
        client.save("llama-3.buffers", tmp_path / "saved.npz")
        client.load(tmp_path / "saved.npz")
        for call in (
            lambda: client.model("llama-3.1"),
            lambda: client.model("llama-3.1", ZEROS, mode=paramserver.rounds(), **plain),
            lambda: client.model("llama-3.2", ZEROS, **plain),
            lambda: client.model("llama-3.2", ZEROS, mode=paramserver.rounds(), **plain),
            lambda: client.describe("llama-3.final"),
        ):
            with pytest.raises(paramserver.errors.FailedPrecondition, match="models that match llama-3, so it"):
                call()


def test_locks_and_barriers_need_a_worker_whose_pattern_matches(cluster: Cluster, folder: Path) -> None:
    """A worker token for `job1*` can use matching locks and barriers. Names that start with `job2` are rejected."""
    with paramserver.connect(cluster.endpoints, tls=made(cluster, folder, "worker", models="job1*")) as client:
        with client.lock("job1-export"):
            assert client.barrier("job1-epoch", parties=1, step=0)
        with pytest.raises(paramserver.errors.FailedPrecondition, match=r"limited to names that match job1\*"):
            client.lock("job2-export").acquire()
        with pytest.raises(paramserver.errors.FailedPrecondition, match=r"limited to names that match job1\*"):
            client.barrier("job2-epoch", parties=1, step=0)


def test_worker_token_deletes_only_models_without_values(cluster: Cluster, folder: Path) -> None:
    """A worker can reuse an unpublished name and abandon a load. It cannot delete an initialized model."""
    with paramserver.connect(cluster.endpoints, tls=made(cluster, folder, "worker", models="reused")) as client:
        catalogue = client._catalogue

        def wait(work: Any) -> Any:
            return client._calls.result(client._calls.start(work, 60, "a call"))

        paramserver.Publisher(client, "reused").close()  # a name without versions makes room for a model
        client.model("reused", ZEROS, optimizer=paramserver.sgd(1.0), initial=ONES).close()
        description = client.describe("reused")
        wait(catalogue.give_up_load(wait(catalogue.load(description.spec, 0, ())).model))
        for options in ({"force": True}, {"force": False}, {"force": False, "unpublished": True}):
            with pytest.raises(paramserver.errors.FailedPrecondition, match="requires the admin role"):
                wait(catalogue.delete(description, **options))
        with pytest.raises(paramserver.errors.FailedPrecondition, match="the load is over"):
            wait(catalogue.give_up_load(description))
        assert client.model("reused").pull()["w"][0] == 1


def test_limited_reader_gets_not_found_for_deleted_model(cluster: Cluster, folder: Path) -> None:
    """The only model that a token covers is deleted. Pulls raise NotFound instead of a permission error."""
    shown = made(cluster, folder, "reader", models="deleted")
    with paramserver.connect(cluster.endpoints) as owner, paramserver.connect(cluster.endpoints, tls=shown) as client:
        owner.model("deleted", ZEROS, optimizer=paramserver.sgd(1.0), initial=ZEROS).close()
        model = client.model("deleted")
        owner.delete("deleted")
        with pytest.raises(paramserver.errors.NotFound):  # a follower that lags may still serve the model
            cluster.wait_for(lambda: model.pull() is None, "the pull to fail", 60)


def test_push_and_pull_enforce_model_pattern(cluster: Cluster, folder: Path) -> None:
    """A token for other models calls the data groups directly with a model's ID. No replica serves it."""
    with paramserver.connect(cluster.endpoints) as client:
        client.model("mine", ZEROS, optimizer=paramserver.sgd(1.0), ranks=1, rank=0, initial=ZEROS)
        number = next(model.model for model in client.models() if model.name == "mine")
        cluster_id = bytes.fromhex(client.cluster)
    shown = certificates_of(made(cluster, folder, "worker", models="theirs*"))
    caught_up(cluster)  # a replica that is behind would not know the model
    status_codes = set()
    for address in cluster.addresses.values():
        with open_channel(address, (), shown) as channel:
            for group in (1, 2, 3):
                hello = pb.PushHello(cluster=cluster_id, group=group, model=number, generation=1, protocol=1)
                frame = pb.PushFrame(header=pb.PushHeader(hello=hello)).SerializeToString()
                pull = pb.PullRequest(cluster=cluster_id, group=group, model=number, min_version=0).SerializeToString()
                push: Any = channel.stream_stream("/paramserver.v1.Data/PushPull")
                read: Any = channel.unary_stream("/paramserver.v1.Data/Pull")
                for call in (push(iter([frame]), timeout=60), read(pull, timeout=60)):
                    with pytest.raises(grpc.RpcError) as error:
                        next(call)
                    status_codes.add(error.value.code())
    assert grpc.StatusCode.PERMISSION_DENIED in status_codes
    assert status_codes <= {grpc.StatusCode.PERMISSION_DENIED, grpc.StatusCode.UNAVAILABLE}


def test_revoking_token_stops_training(cluster: Cluster, folder: Path) -> None:
    """A worker's token is revoked after one step. Its next push and a new connection both fail."""
    cluster.wait_for(lambda: admin(cluster).create_token("reader")[1].behind == (), "nodes to catch up", poll_s=1.0)
    shown = made(cluster, folder, "worker")
    with paramserver.connect(cluster.endpoints, tls=shown) as client:
        model = client.model("ended", ZEROS, optimizer=paramserver.sgd(1.0), ranks=1, rank=0, initial=ZEROS)
        assert model.push_pull(ONES).result()["w"][0] == -1
        known = admin(cluster).revoke_token(shown.access_token.split("_")[1])
        await_known(cluster, shown, known.behind, holds=False)
        with pytest.raises(paramserver.errors.ParameterServerError, match="revoked"):
            model.push_pull(ONES).result(timeout=20)
    with pytest.raises(paramserver.errors.Unavailable, match=r"or was revoked.*set PARAMSERVER_ACCESS_TOKEN"):
        paramserver.connect(cluster.endpoints, tls=shown, timeout=20)


def test_token_expires_after_its_lifetime(cluster: Cluster, folder: Path) -> None:
    shown = made(cluster, folder, "reader", life_s=8)  # Long enough to create and use the token.
    with paramserver.connect(cluster.endpoints, tls=shown) as client:
        assert client.cluster
    with open_channel(cluster.addresses[1], (), certificates_of(shown)) as channel:
        cluster.wait_for(lambda: is_denied(channel, "/paramserver.v1.Admin/Status", False, False), "expiry", poll_s=0.5)


def test_token_survives_restart_and_is_listed_without_secret(cluster: Cluster, folder: Path) -> None:
    """A restarted server still enforces a reader token's role. `token list` prints the ID but not the secret."""
    shown = made(cluster, folder, "reader")
    cluster.restart(3)
    with open_channel(cluster.addresses[3], (), certificates_of(shown)) as channel:
        assert not is_denied(channel, "/paramserver.v1.Admin/Status", False, False)
        assert is_denied(channel, "/paramserver.v1.Admin/Reshape", False, False)
    listing = cluster.command("token", "list")
    assert shown.access_token.split("_")[1] in listing.stdout
    assert secret_of(shown) not in listing.stdout
    assert cluster.command("token", "revoke", "nothing").returncode == 2


def test_stored_directory_with_tokens_requires_tls_and_enforces_them(folder: Path, tmp_path: Path) -> None:
    """Without certificates, the server exits with 2. With them, it accepts each stored token according to its role."""
    ports = ReservedPorts(1)
    address = f"{ports.host}:{ports.numbers[0]}"
    unpack(PAGE.parents[2] / "tests/compat/folder-tokens.tar.xz", tmp_path)
    command = [sys.executable, "-m", "paramserver", "server", "--node", "1", "--members", f"1={address}"]
    command += ["--data-dir", str(tmp_path / "1"), *SMALL.flags]
    plain = subprocess.run(command, env=os.environ | environment(None), capture_output=True, text=True, check=False)
    assert plain.returncode == 2
    assert "this cluster has access tokens, so its servers need certificates" in plain.stderr
    server = Child("stored", [*command, *flags(files(folder, HOST))], tmp_path / "log")
    server.start()
    try:
        server.await_line("ready", 60)
        for token, path, expected in STORED:
            shown = certificates_of(replace(files(folder, CLIENT), access_token=token))
            with open_channel(address, (), shown) as channel:
                assert is_denied(channel, path, False, False) is expected
    finally:
        server.kill()
        ports.close()


@pytest.mark.timeout(180)
def test_isolated_server_accepts_tokens_for_limited_time(folder: Path, tmp_path: Path) -> None:
    """A server without a quorum cannot learn of revocations. It rejects tokens after `--token-trust-ms`, until the
    quorum returns.
    """
    shown, path = files(folder, CLIENT), "/paramserver.v1.Admin/Status"
    trust = ("--token-trust-ms", str(TOKEN_TRUST_MS_MIN))
    options = ServerOptions(flags=(*SMALL.flags, *flags(files(folder, HOST)), *trust), environment={ACCESS_TOKEN: ""})
    with pytest.MonkeyPatch.context() as patch:
        for name, value in (environment(shown) | {ACCESS_TOKEN: ""}).items():
            patch.setenv(name, value)
        with Cluster(2, folder=tmp_path / "cluster", options=options) as cut:
            caught_up(cut)
            shown = made(cut, folder, "admin")
            patch.setenv(ACCESS_TOKEN, shown.access_token)
            with open_channel(cut.addresses[1], (), certificates_of(shown)) as channel:
                call: Any = channel.unary_unary(path)
                cut.kill(2)
                call(b"", timeout=60)

                def cause() -> str | None:
                    try:
                        call(b"", timeout=60)
                    except grpc.RpcError as error:
                        return str(error.details())  # type: ignore[attr-defined]
                    return None

                assert "cannot check the token" in cut.wait_for(cause, "the token to be rejected", 120, poll_s=0.5)
                cut.restart(2)
                cut.wait_for(lambda: cause() is None, "the token to be accepted again", 60, poll_s=0.5)
