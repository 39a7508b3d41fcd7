"""A run in files: older releases, competing jobs, deletion, and storage that is not a local disk."""

from __future__ import annotations

import contextlib
import errno
import json
import os
import shutil
from pathlib import Path
from types import SimpleNamespace

import pytest

from paramserver import errors
from paramserver.cli import codes, main
from paramserver.common import rehearsal
from paramserver.worker.publish.export import write_file
from paramserver.worker.publish.runs import opening
from paramserver.worker.publish.runs.history import History
from paramserver.worker.publish.runs.lists import default_storage
from paramserver.worker.publish.runs.storage import Storage, normalized
from tests.unit.worker.runs import mocks
from tests.unit.worker.runs.mocks import MockLink, Servers, contents, old_run, upload, version_of

COMPAT = Path(__file__).parents[3] / "compat"


@pytest.fixture(autouse=True)
def faults(monkeypatch):
    monkeypatch.delenv("PARAMSERVER_SERVERS", raising=False)
    return mocks.install(monkeypatch)


@pytest.fixture
def place(tmp_path):
    return str(tmp_path / "runs")


def job(place, servers=None, steps=(), keep=None, name="gpt"):
    (store := opening.open_store(MockLink(servers), name, place, keep)).take_over()
    for step in steps:
        upload(store, step, step)
    return store


def listed(place, servers=None, name="gpt"):
    """Return each version's step and names, after checking its files."""
    kept = opening.find_run(MockLink(servers), name, place)
    assert [contents(kept.files, one)[0] for one in kept.versions] == [one.step for one in kept.versions]
    return [(one.step, *one.names) for one in kept.versions]


def refuse(code):
    def raising(*_, **__):
        raise OSError(code, os.strerror(code))

    return raising


@pytest.mark.parametrize("servers", ["new", "older", "none"])
def test_a_job_resumes_from_the_storage_whatever_its_servers_know(place, servers):
    store, older = job(place, own := Servers(), [1]), Servers()
    older.lists = dict(own.lists)
    upload(store, 2, 2, ["warm"])
    upload(store, 3, 3)
    store = job(place, {"new": Servers(), "older": older, "none": None}[servers], keep=1)
    assert store.head.step == 3
    upload(store, 4, 4)
    assert listed(place) == [(2, "warm"), (4,)]


def test_a_run_of_the_last_release_is_adopted_with_the_newer_list_of_its_servers(place):
    """That release committed on the servers first. Once the storage has a new list, such a record no longer counts."""
    (servers := Servers()).lists["gpt"] = record = History.of(old_run(place, "gpt-576d3c68-1", [1, 2, 9], listed=2))
    shutil.copytree(place, copy := f"{place}-copy")
    assert job(place, servers).head.step == 9
    assert listed(place) == [(1,), (2,), (9,)]
    job(copy, None, [3], keep=1)
    servers.lists["gpt"] = record
    assert job(copy, servers).head.step == 3
    assert sorted(one.name.partition("-")[0] for one in Path(copy).glob("*/[0-9]*")) == ["3", "9"]


def test_a_job_of_the_last_release_may_continue_the_run(place):
    job(place, None, [1, 2])
    old_run(place, "gpt-00000000-0", [3])
    assert job(place).head.step == 3


def test_several_runs_of_one_name_are_listed_unless_the_servers_or_the_user_choose(place):
    old_run(place, "gpt-aaaaaaaa-1", [1])
    (servers := Servers()).lists["gpt"] = History.of(old_run(place, "gpt-bbbbbbbb-7", [5]))
    with pytest.raises(errors.InvalidArgument, match="gpt-aaaaaaaa-1 at step 1, gpt-bbbbbbbb-7 at step 5"):
        job(place)
    assert (job(place, servers).head.step, job(f"{place}/gpt-aaaaaaaa-1").head.step) == (5, 1)


def test_the_lists_of_this_release_stay_readable(place):
    shutil.copytree(COMPAT / "run-lists-2", place)
    assert listed(place) == [(1, "warm"), (3, "best"), (2,)]
    store = job(place)
    assert [(one.metric, one.resumable) for one in store.versions] == [(None, True), (0.5, False), (None, True)]


@pytest.mark.parametrize("versions", [0, 3])
@pytest.mark.parametrize("moment", range(8))
def test_a_job_that_is_taken_over_during_its_commit_changes_nothing_after_that(place, faults, moment, versions):
    """After three versions, the list that the first job is about to create has been created and deleted."""
    first, second = job(place, Servers(), [1]), []
    (manifest, blocks), target = version_of(2, 2), first.begin(version_of(2, 2)[0])
    opening.shares_at(None, first.address).write(target, 0, blocks.reshape(-1), manifest)

    def take_over():
        second.extend([job(place, Servers(), range(10, 10 + versions)), listed(place)])

    faults.countdown, faults.fault = moment, take_over
    with pytest.raises(errors.RankTaken, match="another job"):  # noqa: PT012
        first.commit(target, manifest)
        first.tidy()
        upload(first, 3, 3)
    assert listed(place) == second[1]
    upload(second[0], 20, 20)
    assert len(list(Path(place).glob("*/*"))) == len(listed(place)) + 2


@pytest.mark.parametrize("moment", range(8))
def test_a_commit_that_was_abandoned_while_the_storage_hung_never_lists_deleted_files(place, faults, moment):
    store = job(place, None, [1])
    (manifest, blocks), target = version_of(2, 2), store.begin(version_of(2, 2)[0])
    opening.shares_at(None, store.address).write(target, 0, blocks.reshape(-1), manifest)
    store._lock = SimpleNamespace(
        acquire=lambda timeout, lock=store._lock: lock.acquire(False), release=store._lock.release
    )
    faults.countdown, faults.fault = moment, lambda: store.abandon(target)
    with contextlib.suppress(errors.Unavailable):
        store.commit(target, manifest)
    assert listed(place)[-1] == (store.stored_step(),) == (1 + (moment >= 4),)


def test_only_replaced_versions_and_unfinished_uploads_are_deleted(place, caplog):
    store = job(place, None, [1])
    unknown = ["2026-01-15/notes", "5-0-0123456789abcdef/manifest", f"{store.head.path}/notes"]
    for name in (*unknown, f"{store.begin(version_of(2, 2)[0])}/share-0"):
        store.files.write(name, b"")
    store = job(place, None, [2], keep=1)
    found = {str(one.relative_to(store.files.url)) for one in Path(store.files.url).glob("*/*")}
    assert found == {*unknown, *(f"{store.head.path}/{one}" for one in ("manifest", "share-0", "share-1"))}
    assert "not in its list, and will stay: 5-0-0123456789abcdef" in caplog.text


def test_a_refused_deletion_is_reported_and_repeated_by_the_next_job(place, monkeypatch, caplog):
    store = job(place, None, [1, 2], keep=2)
    with monkeypatch.context() as patch:
        patch.setattr(os, "unlink", refuse(errno.EACCES))
        for step in range(3, 20):
            upload(store, step, step)
        with pytest.raises(errors.CheckpointError, match="cannot delete"):
            opening.remove_version(MockLink(), "gpt", 18, place)
        with pytest.raises(errors.CheckpointError, match=r"files of run 'gpt' remain.*Permission denied"):
            opening.delete_run(MockLink(), "gpt", place, force=False)
    assert "could not delete" in caplog.text
    job(place)
    assert (listed(place), len(list(Path(place).glob("*/*")))) == ([(19,)], 3)


def test_a_rollback_verifies_its_target_and_can_be_undone_until_the_next_version(place):
    store = job(place, None, [1, 2, 3, 4])
    Path(store.files.url, store.versions[0].path, "share-1").write_bytes(b"short")
    with pytest.raises(errors.CheckpointError, match="share-1 is truncated"):
        opening.roll_back(MockLink(), "gpt", 1, place)
    opening.remove_version(MockLink(), "gpt", 1, place)
    upload(store, 5, 5)  # Neither command has stopped the job.
    for step in (2, 5, 3):
        opening.roll_back(MockLink(), "gpt", step, place)
        assert job(place).head.step == step
    assert listed(place) == [(2,), (4,), (5,), (3,)]
    job(place, None, [9])
    assert listed(place) == [(2,), (3,), (9,)]


def test_a_full_disk_is_freed_by_a_lower_keep_and_by_removing_a_milestone(place, faults):
    upload(store := job(place), 1, 1, ["warm"])
    [upload(store, step, step) for step in range(2, 7)]
    faults.free = 0
    job(place, None, [7], keep=2)
    faults.free = 0
    opening.roll_back(MockLink(), "gpt", 6, place)
    next(Path(place).glob("*/history-*")).unlink()  # Now there is no reserve.
    faults.free = 0
    opening.remove_version(MockLink(), "gpt", "warm", place)
    assert listed(place) == [(7,), (6,)]


def test_versions_without_a_list_are_not_taken_for_a_new_run(place):
    files = job(place, None, [1]).files
    for name in ("list-2", "history-1"):
        assert listed(place) == [(1,)]
        Path(files.url, name).write_bytes(files.read(name).replace(b'"step":1', b'"step":7'))
    with pytest.raises(errors.CheckpointError, match="list of them is missing or corrupted"):
        job(place)
    opening.delete_run(MockLink(), "gpt", place, force=True)
    assert os.listdir(place) == []


def test_readers_follow_a_move_although_the_environment_names_the_old_copy(place, monkeypatch, caplog):
    job(place, servers := Servers(), [1])
    shutil.copytree(place, new := f"{place}-new")
    job(new, servers, [2])
    monkeypatch.setenv("PARAMSERVER_STORAGE", place)
    assert (listed(None, servers), job(None, servers).head.step, caplog.text) == ([(1,), (2,)], 2, "")
    assert (listed(place, servers), "last saw step 2" in caplog.text) == ([(1,)], True)


def test_nothing_is_written_or_forgotten_while_the_mount_is_gone(place):
    store = job(place, servers := Servers(), [1])
    os.rename(place, f"{place}-gone")
    with pytest.raises(errors.CheckpointError, match="does not exist"):
        upload(store, 2, 2)
    with pytest.raises(errors.CheckpointError, match=r"nothing was deleted.*are missing"):
        opening.delete_run(MockLink(servers), "gpt", None, force=False)
    os.rename(f"{place}-gone", place)
    upload(store, 3, 3)
    assert listed(None, servers) == [(1,), (3,)]


@pytest.mark.parametrize("link", [errno.EPERM, errno.EIO])
def test_a_mounted_bucket_needs_no_links_renames_or_figures_of_free_space(place, monkeypatch, caplog, link):
    for name, code in {"link": link, "rmdir": errno.EPERM, "replace": errno.ENOSYS}.items():
        monkeypatch.setattr(os, name, refuse(code))
    monkeypatch.setattr(os, "statvfs", lambda _: os.statvfs_result((4096, 4096, 0, 0, 0, 0, 0, 0, 0, 255)))
    files = job(place, None, [1, 2, 3], keep=1).files
    assert (listed(place), len(list(Path(place).glob("*/*/manifest"))), caplog.text) == ([(3,)], 1, "")
    assert not files.create("list-4", b"")
    write_file(Path(place, "saved.pt"), lambda file: file.write(b"weights"))
    assert Path(place, "saved.pt").read_bytes() == b"weights"


@pytest.mark.parametrize(("kind", "known"), [("fuse.blobfuse2", False), ("ext4", True)])
def test_the_free_space_of_a_fuse_mount_is_not_believed(tmp_path, monkeypatch, kind, known):
    device = tmp_path.stat().st_dev
    mounts = f"7 1 0:0 / /a rw - fuse a rw\n8 1 {os.major(device)}:{os.minor(device)} / /b rw shared:1 - {kind} b rw\n"
    monkeypatch.setattr(Path, "read_text", lambda *_, **__: mounts)
    assert (Storage(str(tmp_path)).free_bytes() is not None) == known


def test_a_cached_listing_is_named_if_it_is_outdated_but_may_hide_the_jobs_own_list(place, monkeypatch):
    """The other rank's mount reports no free space, and keeps the listing from which it has opened the run."""
    monkeypatch.setattr(Storage, "free_bytes", lambda _: None)
    cached, store = job(place, None, [1]).files.names(), job(place)
    later = opening.open_store(MockLink(), "gpt", place, None)
    Path(store.files.url, "list-3").unlink()
    monkeypatch.setattr(Storage, "names", lambda *_: cached)
    assert opening.shares_at(None, store.address).is_visible()
    with pytest.raises(errors.CheckpointError, match="must not cache listings"):
        opening.shares_at(None, later.address).is_visible()


def test_a_url_in_a_path_object_is_rejected():
    with pytest.raises(errors.InvalidArgument, match="pass a URL as a string"):
        normalized(Path("s3://bucket") / "runs")


def test_a_rehearsal_does_not_see_the_storage_of_the_real_run(place, monkeypatch, tmp_path):
    monkeypatch.setenv("PARAMSERVER_STORAGE", place)
    monkeypatch.setenv(rehearsal.VARIABLE, json.dumps(rehearsal.Agenda(str(tmp_path / "rehearsal"), 4, [], "")))
    assert default_storage() == normalized(tmp_path / "rehearsal/runs")


def test_commands_need_only_the_storage(place, capsys):
    def command(*words, code=codes.OK):
        assert main(["model", *words, "--storage", place]) == code
        return "".join(capsys.readouterr())

    upload(store := job(place), 1, 1, ["warm", "best"], 0.5)
    [upload(store, step, step) for step in (2, 3)]
    job(place, None, [7], name="sweep/lr=1")
    runs = json.loads(command("list", "--json"))["stored_runs"]
    assert [(one["name"], one["step"]) for one in runs] == [("gpt", 3), ("sweep/lr=1", 7)]
    assert command("list").split()[:3] == ["run", "step", "age"]
    assert [one["step"] for one in json.loads(command("versions", "gpt@warm", "--json"))["versions"]] == [1]
    assert "resume at step 2" in command("rollback", "gpt@2")
    assert "deletes these steps: 3" in command("versions", "gpt")
    assert "must name one version" in command("rollback", "gpt@2", "--to", "3", code=codes.USAGE)
    assert "must name one version" in command("delete", "gpt@", "--yes", code=codes.USAGE)
    assert "resumes from step 2" in command("delete", "gpt@2", "--yes", code=codes.REFUSED)
    command("delete", "gpt@best", "--yes")
    assert listed(place) == [(1, "warm"), (3,), (2,)]
    command("delete", "gpt@warm", "--yes")
    assert listed(place) == [(3,), (2,)]
    command("delete", "gpt", "--yes")
    assert "no version of run" in command("versions", "gpt", code=codes.USAGE)
    assert os.listdir(place) == ["sweep%2Flr%3D1-00000000-0"]
