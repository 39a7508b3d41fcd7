"""Plays an operator's months against the real store, and checks every promise after every action (J11, J12).

The model knows only what the user was told: the version to resume from, the milestones, and the versions that must
still be listed. An interrupted action must take effect completely or not at all.

To play more sequences than the tests do, in a directory or on MinIO (which needs the environment with PyTorch):

    python -m tests.unit.worker.runs.months directory|s3 SEQUENCES SEED
"""

from __future__ import annotations

import contextlib
import itertools
import logging
import os
import re
import shutil
import sys
import tempfile
from collections import Counter
from dataclasses import dataclass, field, replace
from pathlib import Path

import pytest
from hypothesis import HealthCheck, Phase, seed, settings
from hypothesis import strategies as st
from hypothesis.stateful import (
    RuleBasedStateMachine,
    initialize,
    invariant,
    rule,
    run_state_machine_as_test,
)

from paramserver import errors
from paramserver.processes.ports import ReservedPorts
from paramserver.worker.publish.runs import opening
from paramserver.worker.publish.runs.history import History
from paramserver.worker.publish.runs.lists import directories
from paramserver.worker.publish.runs.storage import Storage
from tests.adapters.torch.s3 import S3
from tests.unit.worker.runs import mocks
from tests.unit.worker.runs.mocks import Killed, MockLink, Servers, contents, upload

RUNS = st.sampled_from(["gpt", "gpt", "gpt", "fork"])
CLUSTERS = st.sampled_from([0, 0, 1, None])
PICK = st.integers(0, 11)
MOMENTS = st.sampled_from(range(30))
KILLS = st.none() | st.tuples(st.just("kill"), MOMENTS)
ACCIDENTS = st.none() | st.tuples(st.sampled_from(["kill", "error", "second job", "removal"]), MOMENTS)
NAMES = st.sampled_from([(), (), ("warm",), ("best",), ("best", "warm")])
FOREIGN = ("2026-01-15/notes.txt", "7-1-0badcafe/notes.txt")


@dataclass(frozen=True)
class Promise:
    """A version is identified by its step and a value that no other version has."""

    head: tuple | None = None
    names: dict = field(default_factory=dict)
    others: frozenset = frozenset()


@dataclass
class Job:
    run: str
    store: object
    head: tuple | None
    step: int
    current: bool | None = True
    """Whether the job may still store versions, or None if an interrupted action has left that open."""


class Operator(RuleBasedStateMachine):
    def __init__(self, root, faults, counts):
        super().__init__()
        self.root, self.faults, self.counts, self.values = root, faults, counts, itertools.count(1)
        faults.free, faults.countdown = None, -1
        self.home, self.stale = f"{root}/0", None
        self.clusters, self.snapshots = [Servers(), Servers()], [({}, {})]
        self.promises = {"gpt": Promise(), "fork": Promise()}
        self.jobs, self.pending = [], None
        self.readers = []
        """The processes that have opened a run and have not trained yet, with the head that they have restored."""
        self.known, self.damaged = {}, set()
        """The contents of each path that has been listed, and the paths with a damaged file."""
        self.fragile, self.foreign, self.strays = set(), {}, set()
        """The runs whose list may lack its copy, the user's own files, and the uploads of killed superseded jobs."""

    def link(self, cluster):
        return MockLink(None if cluster is None else self.clusters[cluster])

    def files(self, run):
        return next(iter(directories(self.home, run)), None)

    # --- the oracle

    def read(self, run):
        """Read every listed version with the storage alone. The result holds until any file changes."""
        if (run, self.home) not in self.faults.readings:
            self.faults.readings[run, self.home] = self.read_files(run)
        return self.faults.readings[run, self.home]

    def read_files(self, run):
        try:
            kept = opening.find_run(MockLink(), run, self.home)
        except errors.NotFound:
            return Promise()
        except errors.CheckpointError:
            assert run in self.strays, "only an upload into a deleted run leaves versions without a list"
            return Promise()
        for one in kept.versions:
            if one.path in self.damaged:
                with pytest.raises(errors.CheckpointError, match=one.path):
                    contents(kept.files, one)
            else:
                found = contents(kept.files, one)
                assert (found, found[0]) == (self.known.setdefault(one.path, found), one.step)
        names = {name: self.known[one.path] for one in kept.versions for name in one.names}
        head = kept.history.head and self.known[kept.history.head.path]
        return Promise(head, names, frozenset(self.known[one.path] for one in kept.versions))

    def settle(self):
        """Find out whether the pending action has taken effect."""
        if self.pending is not None:
            run, change = self.pending
            found, old = self.read(run), self.promises[run]
            if (found.head, found.names) != (old.head, old.names) or not old.others <= found.others:
                self.promises[run], self.pending = change(old), None

    @invariant()
    def promises_hold(self):
        for run, promise in self.promises.items():
            found = self.read(run)
            assert (found.head, found.names) == (promise.head, promise.names)
            assert promise.others <= found.others
        for files in self.foreign.values():
            assert [Storage(self.home, files.directory).read(one) for one in FOREIGN] == [b"mine"] * 2

    @invariant()
    def a_stale_copy_is_not_read(self):
        """The launcher's variable still names the old place."""
        for servers, run in itertools.product(self.clusters, self.promises):
            recorded = servers.lists.get(run)
            if self.stale and recorded and recorded.location == self.home and "://" not in self.home:
                with pytest.MonkeyPatch.context() as patch, contextlib.suppress(errors.CheckpointError):
                    patch.setenv("PARAMSERVER_STORAGE", self.stale)
                    found = opening.find_run(MockLink(servers), run, None).history
                    assert found.location == self.home or found.continues(recorded)

    def attempt(self, run, work, change=None, fault=None):
        """Run `work`, which must change the promise with `change`. Return what interrupted it, or None."""

        def fire():
            self.counts[fault[0]] += 1
            self.settle()
            pending, self.pending = self.pending, None
            if fault[0] == "second job":
                self.second_job(run, fault[1])
            else:
                self.remove(run, None, fault[1], None)
            self.pending = pending

        self.pending = change and (run, change)
        if fault:
            self.faults.countdown = fault[1]
            self.faults.fault = {"kill": mocks.kill, "error": mocks.fail}.get(fault[0], fire)
        outcome = None
        try:
            work()
        except (Killed, errors.ParameterServerError) as error:
            outcome = error
        self.interrupted = bool(fault) and self.faults.countdown < 0
        self.faults.countdown = -1
        if outcome is None and self.pending:
            self.promises[run], self.pending = change(self.promises[run]), None
        self.settle()
        self.pending = None
        if self.interrupted or outcome is not None or self.faults.free is not None:
            self.fragile.add(run)
        self.counts[type(outcome).__name__ if outcome else "succeeded"] += 1
        return outcome

    def fence(self, run, certain, spared=None):
        for job in self.jobs:
            if job.run == run and job is not spared and job.current is not False:
                job.current = False if certain else None

    # --- jobs

    @initialize(old=st.booleans(), cluster=CLUSTERS, keep=st.integers(1, 4))
    def begin(self, old, cluster, keep):
        if old:
            self.clusters[0].lists["gpt"] = History.of(mocks.old_run(self.home, "gpt-576d3c68-1", [1, 2]))
            self.promises["gpt"] = Promise((2, -2), {}, frozenset({(1, -1)}))
            self.fragile.add("gpt")
            self.promises_hold()
        self.start("gpt", cluster, keep, None)
        self.train(0, 2, (), False, None)

    @rule(run=RUNS, cluster=CLUSTERS, keep=st.integers(1, 4), fault=ACCIDENTS)
    def start_a_job(self, run, cluster, keep, fault):
        self.start(run, cluster, keep, fault)

    def start(self, run, cluster, keep, fault):
        before, stores, link = self.promises[run], [], self.link(cluster)
        reserve, others = run not in self.fragile and before != Promise(), self.counts["second job"]

        def work():
            stores.append(opening.open_store(link, run, self.home, keep))
            stores[0].take_over()

        self.fence(run, False)
        if (outcome := self.attempt(run, work, fault=fault)) is not None:
            self.fence(run, False)
            if isinstance(outcome, errors.ResourceExhausted):
                assert self.faults.free is not None
                assert not reserve or self.interrupted
            elif not self.interrupted:  # The run was deleted without these servers, or during an upload.
                assert before == Promise()
                assert run in self.strays or run in link.client.lists, outcome
                link.client and link.client.lists.pop(run, None)
                with contextlib.suppress(errors.NotFound):
                    opening.delete_run(MockLink(), run, self.home, force=True)
            return None
        store, rivals = stores[0], self.counts["second job"] > others
        head = store.head and self.known[store.head.path]
        job = Job(run, store, head, head[0] if head else 0, None if rivals else True)
        self.fence(run, not rivals)
        if not rivals:
            assert head == before.head
            assert opening.shares_at(link, store.address).is_visible()
        if store.head and store.head.path in self.damaged:  # `read` has checked that the error names the file.
            return None
        self.jobs.append(job)
        return job

    @rule(run=RUNS, cluster=CLUSTERS, keep=st.integers(1, 4))
    def start_a_process_that_only_reads(self, run, cluster, keep):
        """It writes nothing, and the running job stores its next version. Real servers reject it during a lease."""
        running = [job for job in self.jobs if job.run == run and job.current]
        link, changes = self.link(None if running or self.promises[run] == Promise() else cluster), self.faults.changes
        try:
            store = opening.open_store(link, run, self.home, keep)
        except errors.CheckpointError:
            assert run in self.strays
            return
        head = store.head and self.known[store.head.path]
        assert head == self.promises[run].head
        assert opening.shares_at(link, store.address).is_visible()
        assert self.faults.changes == changes
        self.counts["reader"] += 1
        self.readers.append(Job(run, store, head, head[0] if head else 0))
        for job in running[: keep % 2]:
            self.store(job, (), False, None)

    @rule(pick=PICK)
    def run_an_older_script(self, pick):
        """A script that opened the run earlier enters its loop. It continues the newest version, or changes nothing."""
        if not self.readers:
            self.start_a_process_that_only_reads("gpt", None, 1 + pick % 4)
        if not self.readers:
            return
        job, changes = self.readers.pop(pick % len(self.readers)), self.faults.changes
        outcome = self.attempt(job.run, job.store.take_over)
        self.counts["older script rejected" if outcome else "older script"] += 1
        if outcome is None:
            assert job.head == self.promises[job.run].head, "an older script undoes a version"
            self.fence(job.run, True)
            self.jobs.append(job)
            self.store(job, (), False, None)
        elif not isinstance(outcome, errors.ResourceExhausted):
            assert self.faults.changes == changes
            assert re.search("since this job opened it|holds the lease|disappeared", str(outcome))

    def second_job(self, run, pick):
        if self.start(run, [1, None][pick % 2], 1 + pick % 3, None):
            self.train(0, pick % 4, (), False, None)
        self.read(run)

    @rule(
        pick=st.sampled_from([0, 0, 0, 1, 2]),
        count=st.integers(1, 3),
        names=NAMES,
        within=st.booleans(),
        fault=ACCIDENTS,
    )
    def train(self, pick, count, names, within, fault):
        """The last of `count` versions gets the names. It may be kept within an iteration, and promoted later."""
        job = self.jobs[-1 - pick % len(self.jobs)] if self.jobs else None
        for left in reversed(range(count)):
            if job in self.jobs:
                self.store(job, *((), False, None) if left else (names, within and bool(names), fault))

    @rule(names=NAMES.filter(bool), within=st.booleans(), fault=ACCIDENTS)
    def keep(self, names, within, fault):
        self.train(0, 1, names, within, fault)

    def store(self, job, names, within, fault):
        run, job.step, paths = job.run, job.step + 1, []
        new, was_current, others = (job.step, next(self.values)), job.current, self.counts["second job"]

        def change(old, head=not within):
            assert job.current is not False, "a superseded job has stored a version"
            assert old.head == job.head
            job.head = new if head else job.head
            previous = {old.head} if head and job.store.keep > 1 and was_head else set()
            return Promise(
                job.head, old.names | dict.fromkeys(names, new), frozenset(previous) if head else old.others & still
            )

        # The previous version stays, unless it was kept within an iteration. A lower `keep` frees room first.
        was_head = job.store.head is not None and job.store.head.resumable
        still = {one for one in self.promises[run].others if job.head and one[0] > job.head[0]}
        if fault and job.current is not True:
            self.strays.add(run)
        if job.current is not False:
            still -= set(self.promises[run].names.values())
            self.promises[run] = replace(self.promises[run], others=frozenset(still))
        outcome = self.attempt(
            run, lambda: paths.append(upload(job.store, *new, names, resumable=not within)), change, fault
        )
        if outcome is None and not self.interrupted:
            self.fence(run, True, job)
            job.current = True
            self.check_tidy(job)
            assert within or sum(not one.names for one in job.store.versions) <= job.store.keep
            if within and new[1] % 2:
                promote = lambda: job.store.give_names(paths[0], (), None, promote=True)  # noqa: E731
                outcome = self.attempt(run, promote, lambda old: change(old, head=True))
                job.store.tidy()
        if isinstance(outcome, errors.ResourceExhausted):
            assert self.faults.free is not None
        elif outcome is not None and not self.interrupted:
            assert was_current is not True, outcome
            assert (
                isinstance(outcome, errors.RankTaken)
                or "it does not exist" in str(outcome)
                or "disappeared" in str(outcome)
            )
        if isinstance(outcome, Killed | errors.RankTaken):
            self.jobs.remove(job)
        elif outcome is not None and job.current and self.faults.free is None and self.counts["second job"] == others:
            assert job.store.stored_step() == (job.head[0] if job.head else 0)
            self.settle()

    def check_tidy(self, job):
        """An undisturbed version leaves the listed versions, the list, its copy and the user's files."""
        if self.faults.free is None:
            self.fragile.discard(job.run)
            names = set(self.files(job.run).names()) - {one.path for one in job.store.versions}
            left = sorted(one.partition("-")[0] for one in names - {one.partition("/")[0] for one in FOREIGN})
            assert left == ["history", "list"] or job.run in self.strays, names

    @rule(cluster=CLUSTERS, pick=PICK)
    def fork(self, cluster, pick):
        """A second run in the same storage begins with a version of the first."""
        if (
            (chosen := self.choose("gpt", pick))
            and self.promises["fork"] == Promise()
            and chosen[2] not in self.damaged
        ):
            with opening.open_version(self.link(cluster), "gpt", chosen[0], self.home) as reader:
                assert tuple(int(one.view("i8")[0]) for one in reader._read([0, 1]).values()) == chosen[1]
            if job := self.start("fork", cluster, 2, None):
                job.step = chosen[1][0]
                self.store(job, (), False, None)

    # --- commands

    def choose(self, run, pick):
        """Return a name or an unambiguous step, and that version's contents and path."""
        if self.promises[run] == Promise():
            return None
        versions = opening.find_run(MockLink(), run, self.home).versions
        steps = [one.step for one in versions]
        found = [(which, one) for one in versions for which in (*one.names, *[one.step] * (steps.count(one.step) == 1))]
        which, version = found[pick % len(found)]
        return which, self.known[version.path], version.path

    @rule(run=RUNS, cluster=CLUSTERS, pick=PICK, fault=KILLS)
    def roll_back(self, run, cluster, pick, fault):
        if chosen := self.choose(run, pick):
            (which, target, path), listed, reserve = chosen, self.read(run).others, run not in self.fragile
            self.fence(run, False)
            change = lambda old: Promise(target, old.names, listed)  # noqa: E731
            outcome = self.attempt(
                run, lambda: opening.roll_back(self.link(cluster), run, which, self.home), change, fault
            )
            if path in self.damaged:
                assert isinstance(outcome, Killed) or path in str(outcome)
            elif outcome is None:
                self.fence(run, True)
            else:
                assert isinstance(outcome, Killed) or (isinstance(outcome, errors.ResourceExhausted) and not reserve)

    @rule(run=RUNS, cluster=CLUSTERS, pick=PICK, fault=KILLS)
    def remove(self, run, cluster, pick, fault):
        if not (chosen := self.choose(run, pick)):
            return
        (which, target, path), before, reserve = chosen, self.read(run), run not in self.fragile
        names = {
            name: one
            for name, one in before.names.items()
            if name != which and (one != target or which in before.names)
        }
        last = opening.find_run(MockLink(), run, self.home).versions[-1].path == path
        stays = last or target in names.values()
        if fault and self.faults.free is not None and not reserve:
            fault = None  # The files then go first, and the user has given up this version.
        if cluster is not None:  # The mock gives the lease away, whereas real servers leave it with a running job.
            self.fence(run, False)
        work = lambda: opening.remove_version(self.link(cluster), run, which, self.home)  # noqa: E731
        self.promises[run] = replace(self.promises[run], others=self.promises[run].others - {target})
        outcome = self.attempt(run, work, lambda old: Promise(old.head, names, old.others), fault)
        if last and which not in before.names:
            assert isinstance(outcome, errors.FailedPrecondition | Killed)
        elif outcome is None:
            assert self.read(run).others == before.others - ({target} if not stays else set())
            assert stays or not self.files(run).names(path)
        else:
            assert isinstance(outcome, Killed) or (isinstance(outcome, errors.ResourceExhausted) and not reserve)

    @rule(run=RUNS, cluster=CLUSTERS, fault=KILLS)
    def delete(self, run, cluster, fault):
        """An interrupted deletion can be repeated with the storage alone."""
        if self.promises[run] != Promise():
            work = lambda: opening.delete_run(self.link(cluster), run, self.home, force=False)  # noqa: E731
            if (outcome := self.attempt(run, work, fault=fault)) is not None:
                assert isinstance(outcome, Killed)
                with contextlib.suppress(errors.NotFound):
                    opening.delete_run(MockLink(), run, self.home, force=False)
            self.promises[run] = Promise()
            self.fence(run, True)
            left = set(files.names()) if (files := self.files(run)) else set()
            assert left <= {one.partition("/")[0] for one in FOREIGN}

    # --- accidents

    @rule(move=st.booleans(), cluster=CLUSTERS)
    def move_or_copy_the_storage(self, move, cluster):
        old, self.home, self.jobs = self.home, f"{self.root}/{next(self.values)}", []
        self.stale, self.readers = None if move else old, []
        if (remote := Storage(old)._remote) is None:
            os.path.exists(old) and (os.rename if move else shutil.copytree)(old, self.home)
        for path in remote.find(old) if remote else ():
            remote.cp_file(path, self.home + path.removeprefix(remote._strip_protocol(old)))
            move and remote.rm_file(path)
        if self.start("gpt", cluster, 2, None):
            self.train(0, 1, (), False, None)

    @rule(action=st.sampled_from(["copy", "lose", "restore", "restore"]), cluster=st.integers(0, 1), pick=PICK)
    def copy_lose_or_restore_the_servers(self, action, cluster, pick):
        if action != "copy":
            lists = self.snapshots[pick % len(self.snapshots)][cluster] if action == "restore" else {}
            self.clusters[cluster].lists, self.clusters[cluster].leases = dict(lists), {}
            for run in self.promises:
                self.fence(run, False)
        self.snapshots.append(tuple(dict(one.lists) for one in self.clusters))

    @rule(free=st.sampled_from([None, None, 0, 0, 2, 4]))
    def fill_or_free_the_disk(self, free):
        self.faults.free = free

    @contextlib.contextmanager
    def unlimited(self):
        free, self.faults.free = self.faults.free, None
        yield
        self.faults.free = free

    @rule(run=RUNS, pick=st.integers(0, 999), how=st.sampled_from(["flip", "truncate", "delete"]))
    def damage_a_file(self, run, pick, how):
        if self.promises[run] == Promise():
            return
        kept = opening.find_run(MockLink(), run, self.home)
        lists = [] if run in self.fragile else [one for one in kept.files.names() if one.startswith(("list", "hist"))]
        intact = [one.path for one in kept.versions if one.path not in self.damaged]
        if not (found := sorted(lists) * 3 + [f"{path}/{one}" for path in intact for one in ("manifest", "share-0")]):
            return
        data = bytearray(kept.files.read(name := found[pick % len(found)]))
        data[pick % len(data)] ^= 1 << pick % 8
        with self.unlimited():
            kept.files.remove(name)
            if how != "delete":
                kept.files.write(name, data if how == "flip" else data[: pick % len(data)])
        self.damaged.add(path := name.partition("/")[0]) if "/" in name else self.fragile.add(run)
        for at in range(12 if "/" in name else 0):
            if self.choose(run, at)[2] == path:  # A rollback to this version must be rejected.
                self.roll_back(run, None, at, None)
                break

    @rule(run=RUNS)
    def add_files_of_the_user(self, run):
        if files := self.files(run):
            with self.unlimited():
                for name in FOREIGN:
                    files.write(name, b"mine")
            self.foreign[run] = files

    def teardown(self):
        self.counts["sequences"] += 1
        if "://" not in self.root:
            shutil.rmtree(Path(self.root), ignore_errors=True)


def play(location, monkeypatch, sequences, number, steps=30):
    """Play seeded sequences, each in a new subdirectory. Return how often each outcome occurred."""
    faults, counts, roots = mocks.install(monkeypatch), Counter(), itertools.count()
    limits = settings(
        max_examples=sequences,
        stateful_step_count=steps,
        deadline=None,
        database=None,
        suppress_health_check=list(HealthCheck),
        phases=[Phase.generate],
    )
    run_state_machine_as_test(
        seed(number)(lambda: Operator(f"{location}/{next(roots)}", faults, counts)), settings=limits
    )
    return counts


def main(kind, sequences, number):
    logging.disable(logging.WARNING)
    with contextlib.ExitStack() as stack:
        location = stack.enter_context(tempfile.TemporaryDirectory(dir="/dev/shm" if kind == "directory" else None))
        if kind == "s3":
            server = S3(Path(location, "s3"), stack.enter_context(ReservedPorts(1)).numbers[0])
            os.environ.update(server.environment)
            stack.callback(server.kill)
            server.start()
            location = "s3://bucket"
        print(dict(play(location, stack.enter_context(pytest.MonkeyPatch.context()), int(sequences), int(number))))


if __name__ == "__main__":
    main(*sys.argv[1:])
