"""Access tokens on real servers: who may call what, which models, and how a token ends."""

from __future__ import annotations

import os
import re
import subprocess
import sys
import tarfile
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
from tests.process.raw_client import caught_up
from tests.process.small import SMALL
from tests.process.tls_helpers import CLIENT, HOST, await_said, environment, files, flags
from tests.process.tokens_helpers import ONES, ZEROS, admin, await_known, made, refused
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
"""Tokens of the folder that is stored, what they call, and whether that is refused."""


def secret_of(shown: Tls) -> str:
    return shown.access_token.split("_", 2)[2]


def documented() -> dict[str, set[str]]:
    """Method -> the columns that say yes."""
    table = {}
    for line in PAGE.read_text().splitlines():
        cells = [cell.strip() for cell in line.strip("|").split("|")]
        if len(cells) == 1 + len(COLUMNS) and set(cells[1:]) <= {"yes", "no"}:
            allowed = {name for name, cell in zip(COLUMNS, cells[1:], strict=True) if cell == "yes"}
            table.update(dict.fromkeys(re.findall(r"`([A-Za-z]+/[A-Za-z]+)`", cells[0]), allowed))
    return table


def methods() -> dict[str, tuple[str, bool, bool]]:
    """All that servers serve: path, whether the request and the answer are streams."""
    found = {"Peer/Introduce": ("/consensus.v1.Peer/Introduce", False, False)}
    for service in pb.DESCRIPTOR.services_by_name.values():
        for method in service.methods:
            streams = (method.client_streaming, method.server_streaming)
            found[f"{service.name}/{method.name}"] = (f"/{service.full_name}/{method.name}", *streams)
    return found


def test_every_method_is_open_to_the_roles_that_the_docs_say(cluster: Cluster, folder: Path) -> None:
    served = methods()
    assert documented().keys() == served.keys()
    assert set(gate.LEAST) <= {path for path, *_ in served.values()}
    callers: dict[str, Tls] = {role: made(cluster, folder, role) for role in COLUMNS[:3]}
    callers["node"] = files(folder, HOST)
    callers["nobody"] = files(folder, CLIENT)
    callers["a stranger"] = replace(files(folder, CLIENT), access_token="pst_00000000_guessed")
    found: dict[str, set[str]] = {name: set() for name in served}
    for who, shown in callers.items():
        with open_channel(cluster.addresses[1], (), certificates_of(shown)) as channel:
            for name, method in served.items():
                if not refused(channel, *method):
                    found[name].add(who)
    assert found == documented()
    await_said(cluster, "WARNING paramserver.audit: rejected /paramserver.v1.Catalogue/CreateModel")
    await_said(cluster, f"(admin) from {HOST} calls /paramserver.v1.Admin/Reshape")
    log = cluster.servers[1].output()
    for shown in callers.values():
        assert not shown.access_token or secret_of(shown) not in log


def test_a_reader_pulls_and_a_worker_trains_the_models_it_names(cluster: Cluster, folder: Path) -> None:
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


def test_tables_need_a_token_for_their_model(cluster: Cluster, folder: Path) -> None:
    keys, tables = np.arange(20_000), {"ids": paramserver.table(8, paramserver.sgd(1.0), max_rows=30_000)}
    rows = {"ids": (keys, np.ones((len(keys), 8), np.float32))}
    with paramserver.connect(cluster.endpoints, tls=made(cluster, folder, "worker", models="rows*")) as client:
        client.model("rows", tables=tables, rank=0, initial_rows=rows).push(rows=rows).result()
        found, cluster_id = client.describe("rows"), bytes.fromhex(client.cluster)
    with paramserver.connect(cluster.endpoints, tls=made(cluster, folder, "reader")) as client:
        assert not client.model("rows").tables["ids"].lookup(keys, version=1).any()
    shown = certificates_of(made(cluster, folder, "worker", models="theirs*"))
    caught_up(cluster)
    lookup = pb.LookupRequest(cluster=cluster_id, group=1, model=found.model, min_version=0)
    load = pb.LoadRowsRequest(cluster=cluster_id, group=1, load=pb.LoadRows(model=found.model))
    with open_channel(cluster.addresses[1], (), shown) as channel:
        for method, request in (("Lookup", lookup), ("LoadRows", load)):
            call: Any = channel.unary_stream(f"/paramserver.v1.Data/{method}")
            with pytest.raises(grpc.RpcError) as error:
                next(call(request.SerializeToString(), timeout=60))
            assert error.value.code() is grpc.StatusCode.PERMISSION_DENIED


def test_a_token_for_a_name_covers_its_internal_models_and_no_others(
    cluster: Cluster, folder: Path, tmp_path: Path
) -> None:
    plain: dict[str, Any] = {"optimizer": paramserver.sgd(1.0), "initial": ZEROS}
    with paramserver.connect(cluster.endpoints) as client:
        client.model("llama-3.1", ZEROS, **plain).close()
    with paramserver.connect(cluster.endpoints, tls=made(cluster, folder, "worker", models="llama-3")) as client:
        with pytest.raises(paramserver.errors.NotFound):
            client.describe("llama-3.0")
        for name, mode in (("0", paramserver.rounds()), ("buffers", None), ("lightning", None)):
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
            lambda: client.describe("llama-3.final"),
        ):
            with pytest.raises(paramserver.errors.FailedPrecondition, match="models that match llama-3, so it"):
                call()


def test_locks_and_barriers_need_a_worker_whose_pattern_matches(cluster: Cluster, folder: Path) -> None:
    with paramserver.connect(cluster.endpoints, tls=made(cluster, folder, "worker", models="job1*")) as client:
        with client.lock("job1-export"):
            assert client.barrier("job1-epoch", parties=1, step=0)
        with pytest.raises(paramserver.errors.FailedPrecondition, match=r"limited to names that match job1\*"):
            client.lock("job2-export").acquire()
        with pytest.raises(paramserver.errors.FailedPrecondition, match=r"limited to names that match job1\*"):
            client.barrier("job2-epoch", parties=1, step=0)


def test_a_worker_removes_only_models_without_values(cluster: Cluster, folder: Path) -> None:
    with paramserver.connect(cluster.endpoints, tls=made(cluster, folder, "worker", models="reused")) as client:
        catalogue = client._catalogue

        def wait(work: Any) -> Any:
            return client._calls.result(client._calls.start(work, 60, "a call"))

        paramserver.Publisher(client, "reused").close()  # a name without versions makes room for a model
        client.model("reused", ZEROS, optimizer=paramserver.sgd(1.0), initial=ONES).close()
        found = client.describe("reused")
        wait(catalogue.give_up_load(wait(catalogue.load(found.spec, 0, ())).model))
        for options in ({"force": True}, {"force": False}, {"force": False, "unpublished": True}):
            with pytest.raises(paramserver.errors.FailedPrecondition, match="requires the admin role"):
                wait(catalogue.delete(found, **options))
        with pytest.raises(paramserver.errors.FailedPrecondition, match="the load is over"):
            wait(catalogue.give_up_load(found))
        assert client.model("reused").pull()["w"][0] == 1


def test_a_reader_with_a_limited_token_learns_that_its_model_was_deleted(cluster: Cluster, folder: Path) -> None:
    shown = made(cluster, folder, "reader", models="deleted")
    with paramserver.connect(cluster.endpoints) as owner, paramserver.connect(cluster.endpoints, tls=shown) as client:
        owner.model("deleted", ZEROS, optimizer=paramserver.sgd(1.0), initial=ZEROS).close()
        model = client.model("deleted")
        owner.delete("deleted")
        with pytest.raises(paramserver.errors.NotFound):  # a follower that lags may still serve the model
            cluster.wait_for(lambda: model.pull() is None, "the pull to fail", 60)


def test_the_path_of_gradients_and_weights_asks_for_the_model_too(cluster: Cluster, folder: Path) -> None:
    """Whoever knows a model's number, and leaves group 0 out, gets no further."""
    with paramserver.connect(cluster.endpoints) as client:
        client.model("mine", ZEROS, optimizer=paramserver.sgd(1.0), ranks=1, rank=0, initial=ZEROS)
        number = next(one.model for one in client.models() if one.name == "mine")
        cluster_id = bytes.fromhex(client.cluster)
    shown = certificates_of(made(cluster, folder, "worker", models="theirs*"))
    caught_up(cluster)  # a replica that is behind would not know the model
    said = set()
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
                    said.add(error.value.code())
    assert grpc.StatusCode.PERMISSION_DENIED in said
    assert said <= {grpc.StatusCode.PERMISSION_DENIED, grpc.StatusCode.UNAVAILABLE}


def test_a_revoked_token_ends_the_training_under_it(cluster: Cluster, folder: Path) -> None:
    cluster.wait_for(lambda: admin(cluster).create_token("reader")[1].behind == (), "nobody to be behind", poll_s=1.0)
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


def test_a_token_ends_at_its_time(cluster: Cluster, folder: Path) -> None:
    shown = made(cluster, folder, "reader", life_s=8)  # it has to be made and used in that time
    with paramserver.connect(cluster.endpoints, tls=shown) as client:
        assert client.cluster
    with open_channel(cluster.addresses[1], (), certificates_of(shown)) as channel:
        cluster.wait_for(lambda: refused(channel, "/paramserver.v1.Admin/Status", False, False), "its end", poll_s=0.5)


def test_tokens_are_known_after_a_restart_and_bar_plain_servers(cluster: Cluster, folder: Path) -> None:
    shown = made(cluster, folder, "reader")
    cluster.restart(3)
    with open_channel(cluster.addresses[3], (), certificates_of(shown)) as channel:
        assert not refused(channel, "/paramserver.v1.Admin/Status", False, False)
        assert refused(channel, "/paramserver.v1.Admin/Reshape", False, False)
    told = cluster.command("token", "list")
    assert shown.access_token.split("_")[1] in told.stdout
    assert secret_of(shown) not in told.stdout
    assert cluster.command("token", "revoke", "nothing").returncode == 2


def test_a_stored_folder_with_tokens(folder: Path, tmp_path: Path) -> None:
    ports = ReservedPorts(1)
    address = f"{ports.host}:{ports.numbers[0]}"
    with tarfile.open(PAGE.parents[2] / "tests/compat/folder-tokens.tar.xz") as stored:
        stored.extractall(tmp_path, filter="data")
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
                assert refused(channel, path, False, False) is expected
    finally:
        server.kill()
        ports.close()


@pytest.mark.slow
@pytest.mark.timeout(180)
def test_a_server_that_is_cut_off_honours_tokens_for_a_while_only(folder: Path, tmp_path: Path) -> None:
    """Nobody could tell it that one was revoked."""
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

                assert "cannot check the token" in cut.wait_for(cause, "its end", 120, poll_s=0.5)
                cut.restart(2)
                cut.wait_for(lambda: cause() is None, "word from the others", 60, poll_s=0.5)
