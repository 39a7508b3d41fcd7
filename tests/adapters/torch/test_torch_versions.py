"""A `Run` in one process whose versions are in files: its history, its readers, and faults of the storage."""

from __future__ import annotations

import errno
import json
import os
import pickle
import re
import shutil
import subprocess
import urllib.request
import uuid
from concurrent.futures import ThreadPoolExecutor
from dataclasses import replace
from pathlib import Path

import pytest
import torch
import torch.distributed.checkpoint as dcp
from torch import nn
from torch.distributed.checkpoint.state_dict import get_state_dict, set_state_dict

import paramserver
from paramserver import errors
from paramserver.cli import main
from paramserver.lab.cluster import PARAMSERVER, Cluster, ServerOptions, wait_for
from paramserver.torch import Run, Versions
from paramserver.worker.publish.runs import opening
from paramserver.worker.publish.runs import storage as storage_module
from paramserver.worker.publish.runs.server_store import ServerStore
from paramserver.worker.publish.runs.storage import Storage
from paramserver.worker.publish.runs.store import BlockingCalls
from tests.adapters.forked.python import python
from tests.adapters.torch.runs import Crash, Training, digest, train
from tests.adapters.torch.s3 import KEY, SECRET
from tests.adapters.torch.s3 import s3 as s3
from tests.unit.worker.runs.mocks import upload
from tests.unit.worker.runs.months import play

COMPAT = Path(__file__).parents[2] / "compat"
PIPELINE = """
import os, sys, torch, torch.distributed as dist
from paramserver.torch import Run, Versions

dist.init_process_group("gloo")
rank, name = dist.get_rank(), sys.argv[1]

def stage():
    net = torch.nn.ModuleDict({str(rank): torch.nn.Linear(2, rank + 1)})
    return {"net": net, "optimizer": torch.optim.Adam(net.parameters())}

with Run(name, **(job := stage())) as run:
    for _ in run.steps(2):
        job["net"][str(rank)](torch.ones(2)).sum().backward()
        job["optimizer"].step()
        job["optimizer"].zero_grad()
if rank == 0:
    Versions(name).save("saved.pt")
dist.barrier()
Run(name + "-new", start_from="saved.pt", **(new := stage())).close()
torch.testing.assert_close(new["net"].state_dict(), job["net"].state_dict())
torch.testing.assert_close(new["optimizer"].state_dict()["state"], job["optimizer"].state_dict()["state"])
dist.barrier()
os._exit(0)
"""


@pytest.fixture
def name():
    return f"run-{uuid.uuid4().hex[:8]}"


@pytest.fixture
def store(tmp_path):
    return tmp_path / "store"


@pytest.fixture
def command(one_server, capsys):
    def run(*words, code=0, servers=one_server):
        assert main([*map(str, words), *(["--servers", servers] if servers else [])]) == code, capsys.readouterr().err
        return "".join(capsys.readouterr())

    return run


def small(lr=0.1):
    torch.manual_seed(0)
    net = nn.Sequential(nn.Linear(4, 4), nn.BatchNorm1d(4), nn.Linear(4, 1))
    return {"net": net, "optimizer": torch.optim.Adam(net.parameters(), lr=lr)}


def take_step(net, optimizer):
    net(torch.randn(3, 4)).square().sum().backward()
    optimizer.step()
    optimizer.zero_grad()


def fit(name, servers, steps, after=lambda run, step: None, lr=0.1, **options):
    """Train up to `steps`. Return the first step, and the digest of the weights after each step."""
    job, seen = small(lr), {}
    with Run(name, servers=servers, **{"every": 1} | options, **job) as run:
        first = run.step
        for step in run.steps(steps):
            take_step(**job)
            seen[step + 1] = digest(job["net"].state_dict().values())
            after(run, step + 1)
    return first, seen


def kept(name, servers, **options):
    with Versions(name, servers=servers, **options) as versions:
        return [(one.step, *one.names) for one in versions.list()]


def steps_in(store):
    return sorted(int(one.name.partition("-")[0]) for one in store.glob("*/[0-9]*"))


def test_a_history_has_milestones_and_the_best_version_and_only_their_files(one_server, name, store):
    def after(run, step):
        run.keep_best({3: 0.5, 5: 0.1, 7: float("nan")}.get(step, 1.0))
        if step == 2:
            run.keep("warm")

    seen = fit(name, one_server, 12, after, storage=store, keep=2)[1]
    assert [one for one in kept(name, one_server) if len(one) > 1] == [(2, "warm"), (5, "best")]
    assert steps_in(store) == [one[0] for one in kept(name, one_server)] == [2, 5, 11, 12]
    with Versions(name, storage=store) as alone, paramserver.connect(one_server) as client:
        assert digest(alone.read("best")["net"].values()) == seen[5]
        weights = paramserver.Subscriber(client, name).pull(version=2)
        assert torch.equal(weights.torch()["0.weight"], alone.read(2)["net"]["0.weight"])
        with pytest.raises(errors.Gone, match=r"2 \(warm\)"):
            alone.read(4)


def test_a_rollback_resumes_exactly_and_keeps_later_milestones(one_server, name, store, command):
    """Steps repeat after the rollback. A subscriber follows, and a lower rate applies with `accept_changes`."""
    seen = fit(name, one_server, 5, lambda run, step: step == 4 and run.keep("late"), storage=store)[1]
    with paramserver.connect(one_server) as client:
        following = paramserver.Subscriber(client, name).follow()
        assert next(following).version == 5
        assert "model rollback" in command("weights", "rollback", name, "--to", 2, code=3)
        assert "resume at step 2" in command("model", "rollback", name, "--to", 2)
        assert next(following).version == 2
    assert (kept(name, one_server), steps_in(store)) == ([(1,), (3,), (4, "late"), (5,), (2,)], [1, 2, 3, 4, 5])
    assert fit(name, one_server, 3) == (2, {3: seen[3]})
    assert (kept(name, one_server), steps_in(store)) == ([(1,), (4, "late"), (2,), (3,)], [1, 2, 3, 4])
    assert fit(name, one_server, 4, lr=0.01, accept_changes=True)[1][4] != seen[4]
    with Versions(name, servers=one_server) as versions:
        assert digest(versions.read("late")["net"].values()) == seen[4]
        assert versions.read(4)["optimizer"]["param_groups"][0]["lr"] == 0.01


def test_a_run_on_the_servers_rolls_back_and_moves_to_files(one_server, name, store):
    seen = fit(name, one_server, 4, keep=3)[1]
    with pytest.raises(errors.FailedPrecondition, match="keep no milestones"):
        fit(name, one_server, 5, lambda run, _: run.keep("one"))
    with Versions(name, servers=one_server) as versions:
        assert [one.step for one in versions.list()] == [2, 3, 4]
        versions.rollback(2)
    assert fit(name, one_server, 4, storage=store) == (2, {3: seen[3], 4: seen[4]})
    assert steps_in(store) == [3, 4]
    for other in ("servers", store.with_name("other")):
        with pytest.raises(errors.InvalidArgument, match="keeps its versions in"):
            fit(name, one_server, 5, storage=other)


@pytest.mark.parametrize("way", ["run", "saved.pt", "directory", "load saved.pt", "load directory"])
@pytest.mark.rotating(2)
def test_a_new_run_continues_a_version_within_its_epoch(one_server, name, store, command, monkeypatch, way):
    """The version or its file supplies the step, the data position and the random state."""
    monkeypatch.setenv("PARAMSERVER_STORAGE", str(store))
    train(name, one_server, crash=8)
    source, job = f"{name}@7", Training()
    if way != "run":
        command("model", "save", name, source := store.with_name(way.split()[-1]), "--step", 7)
    if way.startswith("load"):
        command("model", "load", source, "--name", f"{name}-new")
        assert "already exists" in command("model", "load", source, "--name", name, code=3)
        source = None
    with job.run(f"{name}-new", one_server, start_from=source) as run:
        assert run.step == 7
        job.by_epochs(run, lambda _: None)
    assert job.result() == train()[1]


def test_a_fork_without_its_optimizer_begins_with_new_moments(one_server, name, store):
    seen, job = fit(name, one_server, 2, storage=store)[1], small(lr=0.5)
    with Run(f"{name}-new", servers=one_server, start_from=name, without=["optimizer"], **job) as run:
        assert (run.step, digest(job["net"].state_dict().values())) == (2, seen[2])
        assert (dict(job["optimizer"].state), job["optimizer"].param_groups[0]["lr"]) == ({}, 0.5)
    with pytest.raises(errors.InvalidArgument, match="no such object"):
        Run(f"{name}-new", servers=one_server, start_from=name, without="adam", **job)


def test_plain_pytorch_loads_a_distributed_checkpoint_that_was_saved_without_servers(one_server, name, store, command):
    seen, job = fit(name, one_server, 3, storage=store)[1], small()
    command("model", "save", name, path := store.with_name("out"), "--step", 2, "--storage", store, servers=None)
    state = dict(zip(job, get_state_dict(*job.values()), strict=True)) | {"random": [{"torch": torch.get_rng_state()}]}
    with pytest.warns(UserWarning, match="single process"):
        dcp.load(state, checkpoint_id=path)
    set_state_dict(*job.values(), model_state_dict=state["net"], optim_state_dict=state["optimizer"])
    torch.set_rng_state(state["random"][0]["torch"])
    take_step(**job)
    assert digest(job["net"].state_dict().values()) == seen[3]


class Touch:
    def __init__(self, path):
        self.path = path

    def __reduce__(self):
        return os.mkdir, (str(self.path),)


class Attribute:
    def __init__(self, owner, name):
        self.arguments = owner, name

    def __reduce__(self):
        return getattr, self.arguments


def test_a_directory_whose_enums_were_pickled_by_name_is_read(one_server, name, store, tmp_path, command, monkeypatch):
    """Python 3.11.2 pickles a member of an enum as a call of `getattr`. Any other call of it is rejected."""
    from torch.distributed.checkpoint.metadata import _MEM_FORMAT_ENCODING

    monkeypatch.setattr(_MEM_FORMAT_ENCODING, "__reduce_ex__", lambda self, _: (getattr, (type(self), self.name)))
    fit(name, one_server, 1, storage=store)
    command("model", "save", name, saved := tmp_path / "directory")
    assert b"getattr" in (saved / ".metadata").read_bytes()
    assert fit(f"{name}-new", one_server, 2, start_from=saved)[0] == 1
    for owner, attribute in ((tmp_path, "rmdir"), (_MEM_FORMAT_ENCODING, "__init__")):
        (saved / ".metadata").write_bytes(pickle.dumps(Attribute(owner, attribute)))
        with pytest.raises(errors.CheckpointError, match=r"would run builtins\.getattr"):
            Run(f"{name}-other", servers=one_server, start_from=saved, **small())


def test_foreign_edited_and_executable_files_are_rejected(one_server, name, store, tmp_path, command):
    fit(name, one_server, 1, storage=store)
    command("model", "save", name, tmp_path / "edited.pt")
    (edited := torch.load(tmp_path / "edited.pt"))["optimizer"]["param_groups"][0]["lr"] = 1.0
    for file, state in {"edited": edited, "foreign": {"net": {}}, "code": Touch(tmp_path / "ran")}.items():
        torch.save(state, tmp_path / f"{file}.pt")
    (tmp_path / "short.pt").write_bytes((tmp_path / "edited.pt").read_bytes()[:999])
    (tmp_path / "code").mkdir()
    (tmp_path / "code" / ".metadata").write_bytes(pickle.dumps(Touch(tmp_path / "ran")))
    causes = {"edited.pt": "was edited", "foreign.pt": "not a complete run", "short.pt": "cannot be read"}
    for file, cause in (causes | {"code.pt": "running its code", "code": "would run posix.mkdir"}).items():
        with pytest.raises(errors.CheckpointError, match=cause):
            Run(f"{name}-new", servers=one_server, start_from=tmp_path / file, **small())
    assert not (tmp_path / "ran").exists()


@pytest.mark.parametrize("width", [4, 1 << 21])
def test_a_saved_file_has_small_frozen_parameters_and_names_the_others(one_server, name, store, caplog, command, width):
    job = small()
    job["net"].base = nn.Parameter(torch.ones(width), requires_grad=False)
    with Run(name, servers=one_server, storage=store, **job) as run:
        [take_step(**job) for _ in run.steps(1)]
    with Versions(name, storage=store) as versions:
        versions.save(store / "weights.pt", weights_only=True)
    command("model", "export", f"{name}@1", store / "weights.safetensors", "--storage", store, servers=None)
    assert paramserver.load_weights(store / "weights.safetensors").keys() == torch.load(store / "weights.pt").keys()
    missing = job["net"].load_state_dict(torch.load(store / "weights.pt"), strict=False).missing_keys
    assert (
        missing * 2 == ["base"] * 2 * (width > 4) == re.findall(r"lacks 1 large frozen .* such as '(\w+)'", caplog.text)
    )


def test_objects_may_have_the_names_of_options(one_server, name):
    def objects(value):
        return {"storage": {"rollouts": value}, "keep": torch.tensor(value), "start_from": [value], "without": [value]}

    with Run(name, servers=one_server, **objects(1)) as run:
        list(run.steps(1))
    Run(name, servers=one_server, **(restored := objects(0))).close()
    assert restored == objects(1)


@pytest.mark.parametrize(
    ("options", "message"),
    [
        ({"keep": 0}, "number of versions"),
        ({"storage": ""}, "is empty"),
        ({"storage": f"s3://key:{SECRET}@bucket/runs"}, "contains credentials"),
        ({"storage": "unheard-of://bucket"}, "cannot open unheard-of://"),
        ({"without": "optimizer"}, "also pass start_from"),
        ({"start_from": "missing.pt"}, "does not exist"),
    ],
)
def test_invalid_options_name_the_cause(one_server, name, options, message):
    with pytest.raises(errors.InvalidArgument, match=message) as raised:
        Run(name, servers=one_server, **options, **small())
    assert SECRET not in str(raised.value)


def test_a_milestone_must_follow_the_step_or_the_loop(one_server, name, store):
    """A call after the loop names the final version. A restart that skips this loop does not move the name."""
    for stop in (3, 4):
        with Run(name, servers=one_server, storage=store, every=9, **(job := small())) as run:
            for count in (2, stop):
                [take_step(**job) for _ in run.steps(count)]
                run.keep(f"after-{count}")
    assert kept(name, one_server) == [(2, "after-2"), (3, "after-3"), (4, "after-4")]


@pytest.mark.parametrize("tensor", ["running_var", "exp_avg_sq"])
def test_non_finite_buffers_and_moments_replace_no_version_but_a_mask_may_be_infinite(one_server, name, tensor):
    (net := (job := small())["net"]).register_buffer("mask", torch.tensor(-torch.inf))

    def spoil(step):
        take_step(**job)
        if step == 2:
            {"running_var": net[1].running_var, **job["optimizer"].state[net[0].bias]}[tensor][0] = torch.inf

    with Run(name, servers=one_server, every=1, **job) as run, pytest.raises(errors.NonFinite, match=tensor):
        [spoil(step) for step in run.steps(4)]
    assert kept(name, one_server) == [(2,)]


@pytest.mark.parametrize("file", ["share-0", "manifest"])
@pytest.mark.parametrize("how", ["is missing", "is corrupted", "is truncated"])
@pytest.mark.each_value
def test_a_damaged_file_is_named_and_an_older_version_resumes(one_server, name, store, command, file, how):
    seen = fit(name, one_server, 2, storage=store)[1]
    data = (path := next(store.glob(f"*/2-*/{file}"))).read_bytes()
    path.unlink() if how == "is missing" else path.write_bytes(data[:9] if "truncated" in how else data[::-1])
    with pytest.raises(errors.CheckpointError, match=f"{file} is (missing|corrupted|truncated).*model rollback"):
        fit(name, one_server, 3)
    command("model", "rollback", name, "--to", 1)
    assert fit(name, one_server, 2) == (1, {2: seen[2]})


def test_a_full_disk_fails_a_job_at_once_and_later_only_warns(one_server, name, store, monkeypatch, caplog):
    with monkeypatch.context() as patch:
        patch.setattr(storage_module.Storage, "free_bytes", lambda _: 100_000)
        with pytest.raises(errors.ResourceExhausted, match="needs room for 21 times"):
            fit(name, one_server, 9, storage=store, keep=20)

    def no_space(*_):
        raise OSError(errno.ENOSPC, "No space left on device")

    def after(run, step):
        if step == 2:
            wait_for(lambda: run.durable_step or None, "the version", 60)
            run._job.wait()
            monkeypatch.setattr(os, "posix_fadvise", no_space)
        if step == 4:
            raise Crash

    with pytest.raises(Crash):
        fit(name, one_server, 9, after, storage=store)
    assert "No space left" in caplog.text
    assert (kept(name, one_server), steps_in(store)) == ([(1,)], [1])


@pytest.mark.rotating(2, among="stored runs")
def test_leaders_that_die_at_each_stage_lose_no_version(name, store, monkeypatch):
    """The leaders of the metadata and the data are killed after a share, a manifest, a commit and a deletion."""
    stages = ["share", "manifest", "history", "remove"]

    def kill_after(method):
        original = getattr(storage_module.Storage, method)

        def observed(files, path, *arguments):
            result = original(files, path, *arguments)
            if stages and steps_in(store) and stages[0] in f"{method} {path}":
                stages.pop(0)
                for group in (0, 1):
                    cluster.kill(leader := cluster.leader_of(group))
                    starter.submit(cluster.start_server, leader).result()  # A server dies with its thread.
            return result

        monkeypatch.setattr(storage_module.Storage, method, observed)

    def after(run, step):
        run.keep("first" if step == 1 else "last")

    with ThreadPoolExecutor(1) as starter, Cluster(options=ServerOptions(flags=("--groups", "1"))) as cluster:
        kill_after("write")
        kill_after("remove")
        seen = fit(name, cluster.endpoints, 4, after, storage=store, keep=1)[1]
        assert (stages, steps_in(store)) == ([], [1, 4])
        with Versions(name, servers=cluster.endpoints) as versions:
            assert [digest(versions.read(one)["net"].values()) for one in ("first", "last")] == [seen[1], seen[4]]


def test_a_rank_notices_that_it_sees_another_directory(store, tmp_path):
    (own := opening.open_store(BlockingCalls(None, 1), "job", str(store), None)).take_over()
    assert opening.shares_at(None, own.address).is_visible()
    assert not opening.shares_at(None, (str(tmp_path), *own.address[1:])).is_visible()


def test_a_job_on_another_cluster_takes_over_and_the_first_stops_with_the_cause(one_server, name, store):
    """The second cluster knows nothing of the run. Afterwards, the first cluster has an old copy of the list."""
    with Cluster(1) as cluster, Run(name, servers=one_server, storage=store, every=1, **(job := small())) as old:
        [take_step(**job) for _ in old.steps(1)]
        old.keep("warm")
        assert fit(name, cluster.endpoints, 3, storage=store)[0] == 1
        with pytest.raises(errors.RankTaken, match=r"another job .* at step 3"):
            [take_step(**job) for _ in old.steps(9)]
    assert (kept(name, one_server), steps_in(store)) == ([(1, "warm"), (2,), (3,)], [1, 2, 3])
    assert fit(name, one_server, 3) == (3, {})
    with paramserver.connect(one_server) as client:
        assert paramserver.Subscriber(client, name).pull().version == 3


def test_a_version_counts_although_the_servers_miss_it(one_server, name, store, monkeypatch, caplog):
    def unreachable(*_):
        raise errors.Unavailable("no leader")

    fit(name, one_server, 1, storage=store, keep=1)
    monkeypatch.setattr(ServerStore, "report", unreachable)
    fit(name, one_server, 2, keep=1)
    assert (kept(name, one_server), "could not report" in caplog.text) == ([(2,)], True)
    with paramserver.connect(one_server) as client, pytest.raises(errors.CheckpointError, match="no longer does"):
        paramserver.Subscriber(client, name).pull()


def test_a_run_on_the_servers_is_not_replaced_by_a_namesake_in_the_storage(one_server, name, store):
    fit(name, one_server, 2)
    (other := opening.open_store(BlockingCalls(None, 1), name, str(store), None)).take_over()
    upload(other, 5, 5)
    with pytest.raises(errors.FailedPrecondition, match=r"at step 2 on the servers.*at step 5"):
        fit(name, one_server, 3, storage=store)
    assert kept(name, one_server) == [(2,)]


def test_a_version_is_deleted_while_its_job_runs(one_server, name, store, command):
    def after(run, step):
        if step == 4:
            run.flush()
            command("model", "delete", f"{name}@1", "--yes")

    fit(name, one_server, 5, after, storage=store)
    assert steps_in(store) == [one[0] for one in kept(name, one_server)] == [2, 3, 4, 5]


def test_readers_open_a_url_or_a_remote_clusters_path_only_with_consent(
    one_server, name, command, monkeypatch, tmp_path
):
    url = f"memory://{name}"
    fit(name, one_server, 1, storage=url)
    assert "PARAMSERVER_STORAGE" in command("model", "export", name, tmp_path / "w.safetensors", code=3)
    assert "PARAMSERVER_STORAGE" in command("model", "delete", name, "--yes", code=3)
    fit(f"{name}-local", one_server, 1, storage=tmp_path)
    with paramserver.connect(one_server) as client:
        remote = replace(opening.on_servers(BlockingCalls(client, 60), f"{name}-local"), local=False)
        with pytest.raises(errors.FailedPrecondition, match="keeps its versions in"):
            remote.in_storage(None)
    monkeypatch.setenv("PARAMSERVER_STORAGE", url)
    command("model", "export", name, tmp_path / "w.safetensors")
    command("model", "delete", name, "--yes")


def test_a_run_is_shown_backed_up_and_deleted(one_server, name, store, tmp_path, command, monkeypatch):
    """The backup moves the run to other storage. A later restore leaves that storage's newer step alone."""
    with Cluster(1, options=ServerOptions(metrics=True)) as cluster:
        own = {"servers": cluster.endpoints}
        seen = fit(name, cluster.endpoints, 4, storage=store)[1]
        fit("elsewhere", cluster.endpoints, 1, storage=f"memory://{name}")
        command("model", "rollback", name, "--to", 3, **own)
        shown = json.loads(command("model", "show", name, "--json", **own))
        assert (shown["step"], [one["step"] for one in shown["versions"]], shown["active"]) == (3, [1, 2, 4, 3], False)
        assert [one["step"] for one in json.loads(command("status", "--json", **own))["runs"]] == [1, 3]
        assert re.search(rf"{name} +3 +\d+ \w+ +4 ", command("status", **own))
        rows = [one.split()[:2] for one in command("model", "list", **own).splitlines()]
        assert rows == [["run", "step"], ["elsewhere", "1"], [name, "3"]]
        opener, address = urllib.request.build_opener(urllib.request.ProxyHandler({})), cluster.metrics_addresses[1]
        with opener.open(f"http://{address}/metrics") as page:
            metrics = dict(line.rsplit(" ", 1) for line in page.read().decode().splitlines() if f'"{name}"' in line)
        figures = (
            metrics[f'paramserver_run_{one}{{model="{name}"}}']
            for one in ("step", "versions", "version_timestamp_seconds")
        )
        assert list(map(float, figures)) == [3, 4, int(shown["versions"][-1]["time"])]
        with opener.open(f"http://{address}/state") as page:
            (card,) = (one for one in json.load(page)["models"] if one["name"] == name)
        assert [one["version"] for one in card["versions"]] == [3, 4, 2, 1]
        printed = command("backup", "create", tmp_path / "backup", code=1, **own)
        assert re.search(r"(?s)elsewhere: NOT INCLUDED.* is partial.*lacks these runs: elsewhere\n", printed)
        assert "is partial" in command("backup", "create", tmp_path / "partial", "--allow-partial", **own)
        command("model", "delete", name, "--yes", **own)
    assert os.listdir(store) == []
    monkeypatch.setenv("PARAMSERVER_STORAGE", str(tmp_path / "new"))
    with Cluster(1) as cluster:
        for _ in range(2):
            command("backup", "restore", tmp_path / "backup", servers=cluster.endpoints)
        assert fit(name, cluster.endpoints, 4) == (3, {4: seen[4]})
    with Cluster(1) as cluster:
        for _ in range(2):
            assert "step 4 of a run" in command("backup", "restore", tmp_path / "backup", servers=cluster.endpoints)
    assert steps_in(tmp_path / "new") == [3, 4]
    command("model", "load", next(tmp_path.glob("backup/run-*")), "--name", f"{name}-copy")
    assert fit(f"{name}-copy", one_server, 4) == (3, {4: seen[4]})


@pytest.mark.rotating(2, among="stored runs")
def test_a_run_survives_kills_of_its_s3_server(one_server, name, s3, monkeypatch, caplog, command):
    """MinIO is killed before a share, a manifest, a list and a deletion, and returns after each failure."""
    url, stages = "s3://bucket/runs", ["write share", "write manifest", "create list", "remove -0-"]

    def failing(method):
        def call(files, path="", *data):
            verb, _, part = stages[0].partition(" ") if stages else ("", "", "")
            if verb != method.__name__ or part not in path or path == "list-1":
                return method(files, path, *data)
            stages.pop(0)
            s3.kill()
            try:
                return method(files, path, *data)
            finally:
                s3.start()

        return call

    for method in (Storage.write, Storage.create, Storage.remove):
        monkeypatch.setattr(storage_module.Storage, method.__name__, failing(method))
    seen = fit(f"{name}-plain", one_server, 7)[1]
    for count in range(1, 7):
        assert fit(name, one_server, count, storage=url, keep=1) == (count - 1, {count: seen[count]})
    assert (stages, "could not store" in caplog.text, "could not delete" in caplog.text) == ([], True, True)
    assert fit(name, one_server, 7, storage=url, keep=1) == (6, {7: seen[7]})
    files = opening.find_run(BlockingCalls(None, 1), name, url).files
    assert sorted(one.partition("-")[0] for one in files.names()) == ["7", "history", "list"]
    assert SECRET not in caplog.text + command("model", "show", name, "--json") + command("status")
    command("model", "delete", name, "--yes", "--storage", url)
    assert files.names() == []


@pytest.mark.parametrize("protocol", ["local", "memory"])
def test_versions_expire_at_a_url_with_directories_or_brackets(tmp_path, protocol):
    url = f"{protocol}://{tmp_path}/layers=[1,2]"
    (own := opening.open_store(BlockingCalls(None, 1), "job", url, 1)).take_over()
    [upload(own, step, step) for step in (1, 2)]
    assert sorted(one.partition("-")[0] for one in own.files.names()) == ["2", "history", "list"]
    opening.delete_run(BlockingCalls(None, 1), "job", url, force=False)
    assert own.files.names() == []


def test_s3_creates_exclusively_gets_equal_parts_reports_refusals_and_rereads_credentials(s3, tmp_path, monkeypatch):
    """The credentials move to a file, which first has a secret that the server rejects."""
    monkeypatch.setenv("AWS_SHARED_CREDENTIALS_FILE", str(file := tmp_path / "credentials"))
    monkeypatch.delenv("AWS_ACCESS_KEY_ID")
    monkeypatch.delenv("AWS_SECRET_ACCESS_KEY")
    file.write_text(f"[default]\naws_access_key_id = {KEY}\naws_secret_access_key = expired\n")
    files = Storage("s3://bucket/runs")
    with pytest.raises(errors.CheckpointError, match="cannot delete"):
        files.remove("list-1")
    file.write_text(file.read_text().replace("expired", SECRET))
    assert [files.create("list-1", b"first"), files.create("list-1", b"second")] == [True, False]
    files.write("empty", b"")
    assert [files.read("list-1"), files.read("list-1", 8, 8), files.read("empty")] == [b"first", b"", b""]
    monkeypatch.setattr(storage_module, "PART_BYTES", 5 << 20)
    files.write("share-0", bytes(11 << 20))
    assert files._remote.info(f"{files.url}/share-0")["ETag"].endswith('-3"')


@pytest.mark.long
def test_no_sequence_of_actions_and_accidents_breaks_a_promise_on_s3(s3, monkeypatch):
    assert play("s3://bucket", monkeypatch, 8, 0)["sequences"] >= 8


@pytest.mark.parametrize("path", ["saved.pt", "directory"])
@pytest.mark.rotating(1)
def test_a_version_is_saved_to_a_mount_that_cannot_rename(one_server, name, store, monkeypatch, path):
    def rename(source, target, real=os.rename):
        if str(target).startswith(str(store)):
            raise OSError(errno.ENOSYS, "Function not implemented")
        real(source, target)

    seen = fit(name, one_server, 2, storage=store)[1]
    for function in ("rename", "replace"):
        monkeypatch.setattr(os, function, rename)
    with Versions(name, storage=store) as versions:
        versions.save(store / path, 1)
    assert fit(f"{name}-new", one_server, 2, start_from=store / path) == (1, {2: seen[2]})


def test_files_in_the_first_formats_are_read(one_server, name, store):
    shutil.copytree(COMPAT / "run-files-2", store)
    with Versions("old", storage=store) as versions:
        assert [(one.step, one.names) for one in versions.list()] == [(1, ("first",)), (2, ())]
        assert versions.read("first")["values"]["weights"].tolist() == [1, 2, 3]
    with Run(name, servers=one_server, start_from=COMPAT / "run-saved-1.pt", values=(values := {})) as run:
        assert (run.step, values["weights"].tolist()) == (2, [2, 3, 4])
    with Run("old", servers=one_server, storage=store, values=(values := {})) as run:
        assert (run.step, values["weights"].tolist()) == (2, [2, 3, 4])


def test_the_stages_of_a_pipeline_are_saved_as_one_model(one_server, name, tmp_path):
    """The file's module and optimizer fit the complete model, and the stages resume from the file."""
    (tmp_path / "job.py").write_text(PIPELINE)
    launch = [*PARAMSERVER, "launch", "--restart-together", "-n", "2", "--max-restarts", "0", "--servers", one_server]
    subprocess.run([*launch, "--", python(), "job.py", name], cwd=tmp_path, check=True)
    saved, net = torch.load(tmp_path / "saved.pt"), nn.Sequential(nn.Linear(2, 1), nn.Linear(2, 2))
    net.load_state_dict(saved["net"])
    (optimizer := torch.optim.Adam(net.parameters())).load_state_dict(saved["optimizer"])
    assert [optimizer.state[one]["exp_avg"].shape for one in net.parameters()] == [(1, 2), (1,), (2, 2), (2,)]
