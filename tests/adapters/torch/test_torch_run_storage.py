"""A `Run` that has only a storage: other jobs on it, its local copies, and a storage that hangs."""

from __future__ import annotations

import contextlib
import os
import re
import shutil
import signal
import subprocess
import sys
import threading
import types
from concurrent.futures import ThreadPoolExecutor

import pytest
import torch
import torch.distributed as dist

from paramserver import errors
from paramserver.cli.jobs.launcher.memory import WorkerMemory
from paramserver.common import stop_notes
from paramserver.lab.cluster import wait_for
from paramserver.torch import Run, Versions
from paramserver.worker.adapters.pytorch.run.job import groups, pacing
from paramserver.worker.adapters.pytorch.run.store import local, places, slots, watch
from paramserver.worker.publish.runs.storage import Storage
from tests.adapters.torch.processes import Processes
from tests.adapters.torch.runs import Crash, Training, train


def count(storage, steps, name="job", after=lambda run, step: None, by=1, **options):
    """Add `by` to a weight in each step. Return the first step, and the weight with which the job began."""
    with Run(name, storage=storage, weight=(weight := torch.zeros(())), **options) as run, contextlib.suppress(Crash):
        first = run.step, weight.item()
        for step in run.steps(steps):
            weight += by
            after(run, step + 1)
    return first


def in_another_thread(function, *arguments, **options):
    with ThreadPoolExecutor(1) as pool:
        return pool.submit(function, *arguments, **options).result()


@pytest.fixture(scope="module")
def two(tmp_path_factory):
    with contextlib.closing(Processes(2, tmp_path_factory.mktemp("two"))) as processes:
        yield processes


def train_in(storage, **settings):
    os.environ["PARAMSERVER_STORAGE"] = storage
    try:
        return train("job", None, **settings)
    finally:
        del os.environ["PARAMSERVER_STORAGE"]


def test_two_ranks_resume_exactly_without_servers(two, tmp_path):
    two.run(train_in, storage=str(tmp_path), wrap="ddp", crash=8)
    expected = [(7, result) for _, result in two.run(train, wrap="ddp")]
    assert two.run(train_in, storage=str(tmp_path), wrap="ddp") == expected


def in_own_directory(parent):
    os.chdir(os.path.join(parent, str(dist.get_rank())))
    count("/proc/self/cwd/store", 9)


@pytest.mark.parametrize("case", ["new", "copied", "outdated"])
def test_a_directory_that_only_rank_0_sees_is_rejected(two, tmp_path, case):
    """Rank 1 sees nothing, its own copy of the run, or an earlier state, as on a mount that caches listings."""
    (store := tmp_path / "0" / "store").mkdir(parents=True)
    count(store, int(case != "new"))
    shutil.copytree(store.parent, tmp_path / "1")
    count(store, 2 * (case == "outdated"))
    for error in two.errors(in_own_directory, parent=str(tmp_path)):
        assert re.search(r"rank 1 does not see the files.*must not cache listings", error)


@pytest.mark.parametrize("stored", [False, True])
def test_a_start_that_takes_no_step_leaves_the_running_job_alone(tmp_path, stored):
    """The other scripts evaluate, have fewer steps than the run, or are rejected."""

    def check_storage():
        Run("job", storage=tmp_path, keep=1, weight=torch.zeros(())).close()
        assert count(tmp_path, int(stored)) == (2 * stored, 2 * stored)
        with pytest.raises(errors.SpecMismatch) if stored else contextlib.nullcontext():
            Run("job", storage=tmp_path, other=torch.zeros(2)).close()

    def after(run, step):
        if step == 3:
            run._job.wait()
            before = sorted(tmp_path.rglob("*"))
            in_another_thread(check_storage)
            assert sorted(tmp_path.rglob("*")) == before

    count(tmp_path, 5, after=after, every=1 if stored else 9)
    assert count(tmp_path, 5) == (5, 5)


@pytest.mark.parametrize("write", [lambda run: next(run.steps(9)), lambda run: run.keep("old")], ids=["loop", "keep"])
def test_a_job_whose_restored_version_is_outdated_writes_nothing_and_may_restart(tmp_path, stop_note, write):
    count(tmp_path, 1)
    with Run("job", storage=tmp_path, weight=torch.zeros(())) as late:
        in_another_thread(count, tmp_path, 3)
        with pytest.raises(errors.FailedPrecondition, match="since this job opened it"):
            write(late)
    assert (count(tmp_path, 3), stop_note()) == ((3, 3), "")


@pytest.mark.parametrize("options", [{}, {"storage": "servers"}])
def test_a_run_needs_servers_or_a_storage(options):
    with pytest.raises(errors.InvalidArgument, match="PARAMSERVER_SERVERS is not set") as raised:
        Run("job", values={}, **options)
    assert "storage=" in raised.value.hint


def test_two_jobs_of_a_sweep_fork_each_other_while_both_run(tmp_path):
    def after(run, step):
        if step == 2:
            run.keep("warm")
        if step == 4:
            assert count(tmp_path, 5, "b", by=10, start_from="a@warm") == (2, 2)

    count(tmp_path, 6, "a", after)
    assert count(tmp_path, 6, "c", start_from="b") == (5, 32)
    assert [count(tmp_path, 6, name, start_from="c") for name in "ab"] == [(6, 6), (5, 32)]


@pytest.fixture
def memory(monkeypatch):
    with contextlib.closing(WorkerMemory(1)) as one:
        monkeypatch.setenv("PARAMSERVER_MEMORY", one.paths)
        yield one


@pytest.fixture
def stop_note(monkeypatch, tmp_path_factory):
    """A function that returns why the launcher would not restart this process."""
    session = tmp_path_factory.mktemp("launcher") / "rank0.session"
    monkeypatch.setattr("paramserver.worker.environment.launched_session", lambda: session)
    return lambda: stop_notes.read([session])


@pytest.mark.parametrize("with_servers", [False, True])
def test_a_job_that_loses_its_run_stops_with_the_cause_and_forbids_a_restart(
    tmp_path, stop_note, request, with_servers
):
    def after(run, step):
        if step == 3:
            run._job.wait()
            assert not stop_note()
            assert in_another_thread(count, tmp_path, 4, by=10, every=1) == (2, 2)

    with pytest.raises(errors.RankTaken, match="has taken over run 'job'"):
        count(
            tmp_path, 9, after=after, every=1, servers=request.getfixturevalue("one_server") if with_servers else None
        )
    assert "has taken over run 'job'" in stop_note()
    assert count(tmp_path, 4) == (4, 22)


@pytest.mark.parametrize("flags", [[], ["--restart-together"]])
def test_the_launcher_does_not_restart_a_job_that_has_lost_its_run(one_server, flags):
    script = """
from paramserver.common import stop_notes
from paramserver.worker.environment import launched_session
stop_notes.write(launched_session(), "another job has taken over the run")
exit(1)
"""
    line = [sys.executable, "-m", "paramserver", "launch", *flags, "--servers", one_server, "--max-restarts", "3"]
    done = subprocess.run([*line, "--", sys.executable, "-c", script], capture_output=True, text=True, check=False)
    assert done.returncode == 1
    assert "no restart, because another job has taken over" in done.stderr
    assert "restart 1 of" not in done.stderr


@pytest.fixture
def copies(memory, monkeypatch):
    """Every step gets a local copy, and only `flush` stores a durable version."""
    monkeypatch.setattr(pacing.Pacer, "local_due", lambda *_: True)
    monkeypatch.setattr(pacing.Pacer, "due", lambda *_, **__: False)


def flush_2_and_crash_in_6(run, step):
    if step == 2:
        run.flush()
    if step == 6:
        raise Crash


@pytest.mark.parametrize(
    ("event", "expected"),
    [
        ("nothing", (5, 5)),
        ("moved", (5, 5)),
        ("rolled back", (2, 2)),
        ("another job", (3, 12)),
        ("deleted", (0, 0)),
        ("another storage", (0, 0)),
        ("another name", (0, 0)),
    ],
)
def test_a_local_copy_is_used_only_if_it_descends_from_the_durable_version(tmp_path, copies, event, expected):
    """The copy is at step 5, and the durable version at step 2."""
    store, name = tmp_path / "store", "other" if event == "another name" else "job"
    count(store, 9, after=flush_2_and_crash_in_6)
    if event == "rolled back":
        Versions("job", storage=store).rollback(2)
    elif event == "another job":
        count(store, 3, by=10, every=1)
    elif event == "deleted":
        Versions("job", storage=store).delete()
    elif event in ("moved", "another storage"):
        store = shutil.move(store, tmp_path / "new") if event == "moved" else tmp_path / "new"
    assert count(store, 9, name) == expected


def test_a_large_tensor_that_is_not_finite_spoils_no_local_copy_and_raises_at_the_next(tmp_path, copies):
    """Such a tensor is checked in the copy, after the pause. The bytes before it misalign it there."""
    net = torch.nn.ParameterList([torch.nn.Parameter(torch.zeros(3, dtype=torch.uint8), False), torch.zeros(1 << 17)])

    def train(run):
        for step in run.steps(9):
            net[1].data[-1] = step + 1 if step < 4 else torch.nan

    with Run("job", storage=tmp_path, net=net) as run, pytest.raises(errors.NonFinite, match="after 5 steps"):
        train(run)
    assert run.step == 6
    with Run("job", storage=tmp_path, net=net) as run:
        assert run.step == net[1][-1] == 4


def copy_without_room_for_mirrors(storage):
    with contextlib.closing(WorkerMemory(1)) as memory, pytest.MonkeyPatch.context() as patch:
        patch.setenv("PARAMSERVER_MEMORY", memory.paths)
        patch.setattr(pacing.Pacer, "local_due", lambda *_: True)
        patch.setattr(pacing.Pacer, "due", lambda *_, **__: False)
        patch.setattr(local.log, "warning", lambda text, *_: warnings.append(text))
        patch.setattr(slots.Slots, "has_room", lambda _, size: size == sizes.setdefault("share", size))
        warnings, sizes = [], {}
        count(storage, 9, after=flush_2_and_crash_in_6)
        return count(storage, 9), sum("after a lost machine" in one for one in warnings)


def test_machines_without_room_for_mirrors_warn_and_keep_their_own_copies(two, tmp_path):
    assert two.run(copy_without_room_for_mirrors, storage=str(tmp_path)) == [((5, 5), 2), ((5, 5), 0)]


def signal_during_a_transfer(storage, grace_s):
    """The mirror of step 2 advances only once it is told to stop. Return the durable step, and the complete mirrors."""
    shares, received = places.Transfer.shares, []

    def slow(transfer, size, stops):
        received.append(shares(transfer, size, lambda: wait_for(lambda: stops() or None, "the signal", 30)))
        return received[-1]

    with contextlib.closing(WorkerMemory(1)) as memory, pytest.MonkeyPatch.context() as patch:
        patch.setenv("PARAMSERVER_MEMORY", memory.paths)
        patch.setenv("PARAMSERVER_GRACE_S", grace_s)
        patch.setattr(pacing.Pacer, "local_due", lambda *_: run.step <= 2)
        patch.setattr(pacing.Pacer, "due", lambda *_, **__: False)
        patch.setattr(places, "_PIECE_BYTES", 100)
        patch.setattr(places.Transfer, "shares", slow)
        with Run("job", storage=storage, weight=torch.zeros(9)) as run, pytest.raises(SystemExit):
            [signal.raise_signal(signal.SIGTERM) for step in run.steps(9) if step == 4]
    return run.durable_step, list(map(bool, received))


@pytest.mark.parametrize(("grace_s", "copies"), [("0", 1), ("3600", 2)])
def test_after_a_signal_the_durable_version_comes_before_the_mirrors(two, tmp_path, grace_s, copies):
    assert two.run(signal_during_a_transfer, storage=str(tmp_path), grace_s=grace_s) == [(5, [False] * copies)] * 2


def open_as_another_release(storage):
    with pytest.MonkeyPatch.context() as patch:
        patch.setattr(groups, "_RELEASE", str(dist.get_rank()))
        count(storage, 1)


def test_ranks_of_different_releases_raise_instead_of_hanging(two, tmp_path):
    assert all(
        "the release of paramserver" in one for one in two.errors(open_as_another_release, storage=str(tmp_path))
    )


def test_a_copy_never_overwrites_the_slot_that_is_being_uploaded_or_the_only_complete_one(memory):
    with contextlib.closing(slots.Slots()) as own:
        assert [own.next() for _ in range(3)] == [1, 0, 1]
        own.uploading = own.newest
        assert [own.next() for _ in range(2)] == [0, 0]


@pytest.mark.parametrize(
    ("groups", "place", "files"),
    [
        ("4:memory:/slurm/job/step\n0::/", "memory/slurm/job", ("limit_in_bytes", "usage_in_bytes", "total_")),
        ("4:cpu,memory:/docker/1", "memory", ("limit_in_bytes", "usage_in_bytes", "total_")),
        ("0::/slurm/job/step", "slurm/job", ("max", "current", "")),
    ],
)
def test_the_memory_limit_of_an_enclosing_control_group_counts(tmp_path, monkeypatch, groups, place, files):
    (tmp_path / "own").write_text(groups + "\n")
    (tmp_path / place).mkdir(parents=True)
    for name, text in {files[0]: "1000", files[1]: "900", "stat": f"{files[2]}inactive_file 50"}.items():
        (tmp_path / place / f"memory.{name}").write_text(text + "\n")
    monkeypatch.setattr(slots, "_GROUPS", tmp_path)
    monkeypatch.setattr(slots, "_OWN_GROUPS", tmp_path / "own")
    assert slots.available_bytes() == 150


def test_only_the_training_thread_locks_memory_for_the_gpu(memory, monkeypatch):
    """A call from another thread would invalidate a CUDA graph that the script is capturing."""
    threads, gpu = [], torch.device("cuda", 0)
    runtime = types.SimpleNamespace(cudaHostUnregister=lambda _: threads.append(threading.current_thread()))
    runtime.cudaHostRegister = lambda *_: threads.append(threading.current_thread()) or 0
    monkeypatch.setattr(torch.cuda, "cudart", lambda: runtime)
    monkeypatch.setattr(torch.cuda, "device", contextlib.nullcontext)
    with contextlib.closing(slots.Slots()) as own:
        for size in (100, 1 << 22):
            own.prepare(size)
            own.join()
            for one in own.buffers * 2:
                one.memory(size, gpu)
                assert one.locked
    assert threads == [threading.current_thread()] * 8


@contextlib.contextmanager
def hanging(method, stall_s=0.05):
    """Yield an event. While it is clear, that method of the storage blocks."""
    (responds := threading.Event()).set()
    original = getattr(Storage, method)
    with pytest.MonkeyPatch.context() as patch:
        patch.setattr(watch, "STALL_S", stall_s)
        patch.setattr(Storage, method, lambda *all_, **more: responds.wait() and original(*all_, **more))
        try:
            yield responds
        finally:
            responds.set()


@pytest.mark.parametrize(("method", "every"), [("write", 2), ("write", None), ("create", 2), ("remove", 2)])
@pytest.mark.each_value
def test_training_continues_with_a_warning_while_the_storage_hangs(tmp_path, caplog, monkeypatch, method, every):
    monkeypatch.setattr(pacing, "TIME_SHARE", 1e9)

    def after(run, step):
        if step == 1:
            responds.clear()
        if step == 20:
            wait_for(lambda: f"no response from {tmp_path}" in caplog.text or None, "the warning", 60)
            assert run.durable_step == 0
            responds.set()

    with hanging(method) as responds:
        count(tmp_path, 30, after=after, every=every)
    assert count(tmp_path, 30) == (30, 30)


def hang_on_rank_1(storage):
    job = Training("ddp")
    with hanging("write") as responds, job.run("job", None, storage=storage, every=1) as run:
        job.by_steps(run, lambda steps: responds.clear() if dist.get_rank() and steps < 9 else responds.set())
    return run.durable_step


def test_all_ranks_continue_if_the_storage_hangs_for_one(two, tmp_path):
    assert two.run(hang_on_rank_1, storage=str(tmp_path)) == [15, 15]


@pytest.mark.parametrize("call", ["start", "keep", "flush", "end"])
def test_a_wait_for_hanging_storage_ends_after_the_timeout(tmp_path, caplog, exit_failures, call):
    def after(run, step):
        responds.clear()
        run._job.destination.timeout = run._job._timeout = 0.1
        {"keep": lambda: run.keep("one"), "flush": run.flush}.get(call, lambda: None)()

    raises = pytest.raises(errors.DeadlineExceeded, match="no response") if call != "end" else contextlib.nullcontext()
    with hanging("create") as responds, raises:
        responds.clear() if call == "start" else None
        count(tmp_path, 1, after=after, timeout=0.1 if call == "start" else 60)
    assert ("no response" in caplog.text, len(exit_failures())) == (True, call == "end")
