"""Backups and rescues at random moments of a seeded history, in all five modes and with tables.

Each one is compared with the history, restored, trained further and compared again (W11 rescued-state-existed, T11
undo-survives). The seeds in CI restore only some of them. Unlike `sim run --kind unattended`, this runs the commands
themselves, on the directory of a real server with several models.
"""

import random
import shutil
from collections import Counter
from pathlib import Path

import numpy as np
import pytest

import paramserver
from paramserver.admin import backup, backup_folder, status, survivors
from paramserver.cli import entry
from paramserver.consensus.storage.wal.recovery import read_log
from paramserver.errors import DeadlineExceeded, Gone
from paramserver.lab.cluster import ServerOptions
from paramserver.lab.simulation.unattended.history import BLOCKS, DELETE, MODES, STEP, WITH_TABLES, WRITE, History, Job
from paramserver.worker.checkpoint import files
from paramserver.worker.push.shard_push import ShardPush
from tests.abandoning import abandon_push
from tests.process.every_group import EveryGroupCluster
from tests.sampling import sample

GROUPS, LOG_BYTES = (1, 2, 3), "6000000"
SNAPSHOTS = ("--snapshot-log-bytes-min", LOG_BYTES, "--snapshot-log-bytes-max", LOG_BYTES)
OPTIONS = ServerOptions(flags=("--segment-bytes", str(4 << 20), "--groups", "3", *SNAPSHOTS))
RANDOM_RESCUES = 3
WRITE_TICK, DEATH_TICK = 5, 9
RESTORED_IN_CI = {0: ["half", "mixed"], 1: ["backup", "steps"]}
"""The seeds that CI runs, and the backups that each of them restores."""


@pytest.fixture(scope="module")
def target():
    with (
        EveryGroupCluster(1, options=OPTIONS) as cluster,
        paramserver.connect(cluster.endpoints, timeout=100) as client,
    ):
        yield cluster, client


def cause_snapshots(cluster, client):
    zeros = {"w": np.zeros(3 * 65536, np.float32)}
    with client.model("filler", zeros, optimizer=paramserver.sgd(1), rank=0, initial=zeros, block_bytes=65536) as model:
        while not all(any(cluster.data_folder(1).glob(f"snapshots/group-{group}/*.snapshot")) for group in GROUPS):
            model.push_pull(zeros).result()
    client.delete("filler", force=True)


def copy_directory(cluster, to):
    """Copy the server's directory as a crash would leave it."""
    cluster.pause(1)
    try:
        shutil.copytree(cluster.data_folder(1), to)
    finally:
        cluster.resume(1)


def create(cluster, to, *flags):
    return entry.run(["backup", "create", str(to), "--servers", cluster.endpoints, *flags])


def draw_kinds(seed):
    draw = random.Random(seed)

    def some_ticks():
        return draw.sample([STEP, STEP, draw.choice([WRITE, DELETE])], 3)

    return [STEP, STEP, *some_ticks(), WRITE, *some_ticks(), STEP, *some_ticks(), STEP]


def die_in_step(job, tick, cluster, monkeypatch):
    """Send a step to only one data group, and close the workers."""
    model, run_from = job.client.describe(job.name).model, ShardPush.run_from

    def rows_version():
        blocks = status.block_states(cluster.statuses(blocks=True), model)
        return max(replicas[1].version for (_, block), replicas in blocks.items() if block >= BLOCKS)

    before = rows_version()
    with monkeypatch.context() as patch:
        patch.setattr(ShardPush, "run_from", lambda self, *at: None if self.blocks.position else run_from(self, *at))
        job.start_step(tick)
        for rank in job.ranks:
            abandon_push(rank)
        cluster.wait_for(lambda: rows_version() > before, "half a step", 100)
        job.close()


def live(history, root, copy_ticks, backup_tick, monkeypatch):
    """Run the history. At `DEATH_TICK`, the workers die in mid-step, and the server restarts from snapshots."""
    with (
        EveryGroupCluster(1, options=OPTIONS) as cluster,
        paramserver.connect(cluster.endpoints, timeout=100) as client,
    ):
        jobs = {name: Job(client, name, history.seed) for name in MODES}
        for tick, kind in enumerate(history.kinds):
            for job in jobs.values():
                history.record(job, tick)
            if tick == backup_tick:
                assert create(cluster, root / "backup") == 0
            if tick == DEATH_TICK:
                jobs["rounds"].close()
                for name in WITH_TABLES:
                    die_in_step(jobs[name], tick, cluster, monkeypatch)
                cause_snapshots(cluster, client)
                cluster.kill(1)
                cluster.start_server(1)
                assert create(cluster, root / "half") == 0
                jobs = {name: Job(client, name, history.seed) for name in MODES}
            if tick in copy_ticks:
                copy_directory(cluster, root / f"data-{tick}")
            for job in jobs.values():
                job.run(tick, kind)
        for job in jobs.values():
            history.record(job, len(history.kinds))


def rescue(root, to, ticks, lags, monkeypatch, *flags):
    """Rescue each group from the copy of its tick, as if the groups had been on different servers.

    `lags` is the number of entries that each group loses at the end of its log.
    """

    def read(filesystem, path, identity):
        log = read_log(filesystem, path, identity)
        for group, tick in enumerate(ticks):
            if Path(path).parent.name != f"data-{tick}":
                del log.groups[group]
            elif lags[group]:
                log.groups[group]._drop_from(log.groups[group].last + 1 - lags[group])
        return log

    monkeypatch.setattr(survivors, "read_log", read)
    directories = [f"--data-dir={root / f'data-{tick}'}" for tick in sorted(set(ticks))]
    return entry.run(["backup", "rescue", str(to), *directories, *flags])


def checked(history, directory):
    """Return the backup's models by name. Each must be a state of the history, unless it is marked as mixed."""
    models = {one.name: one for one in backup_folder.read(directory).models if one.name in MODES}
    for model in models.values():
        if not model.mixed:
            history.tick_of(files.read(directory / model.stored.file))
    return models


def restore_and_train(history, directory, target):
    """A mixed model must train, and any other must repeat the history."""
    cluster, client = target
    for model in client.models():
        client.delete(model.name, force=True)
    assert entry.run(["backup", "restore", str(directory), "--servers", cluster.endpoints]) == 0
    for model in checked(history, directory).values():
        resume = history.resume_mixed if model.mixed else history.resume
        resume(client, files.read(directory / model.stored.file))


@pytest.mark.timeout(300)
@pytest.mark.parametrize("seed", sample(range(30), len(RESTORED_IN_CI)))
def test_every_backup_and_rescue_is_a_state_that_existed(seed, target, tmp_path, monkeypatch, capsys):
    """Copies of the data directory from several moments stand for servers that died at different times."""
    history, draw, outcomes = History(seed, draw_kinds(seed), tmp_path), random.Random(seed), Counter()
    write, death, last = WRITE_TICK, DEATH_TICK, len(history.kinds) - 1
    copies = sorted({2, write, write + 1, draw.randrange(3, death), death, draw.randrange(death, last), last})
    live(history, tmp_path, copies, draw.randrange(last), monkeypatch)
    assert checked(history, tmp_path / "backup").keys() == checked(history, tmp_path / "half").keys() == MODES.keys()

    def ages(old, new):
        """Return the ticks of the metadata group and the data groups."""
        return [draw.choice([old, new]), *draw.sample([old, new, draw.choice([old, new])], 3)]

    exact = [0, 0, 0, 0]
    cases = {
        "half a step": ([death] * 4, exact),
        "a write": (ages(write, write + 1), exact),
        "steps": (ages(2, write), exact),
        "a snapshot": (ages(2, last), exact),
    }
    for number in range(RANDOM_RESCUES):
        first = draw.randrange(len(copies) - 1)
        cases[f"random {number}"] = draw.choices(copies[first : first + 3], k=4), [0, *draw.choices(range(20), k=3)]
    cases["steps and a write"] = ages(2, write + 1), exact
    for case, (ticks, lags) in cases.items():
        capsys.readouterr()
        code = rescue(tmp_path, to := tmp_path / case, ticks, lags, monkeypatch)
        output = capsys.readouterr().out
        assert output.count(": age ") == len(set(ticks))
        if (to / backup_folder.MANIFEST).exists():
            models = checked(history, to)
        else:
            models = {}
            assert entry.run(["backup", "verify", str(to)]) == 2
            assert "run backup rescue again" in capsys.readouterr().err
        omitted = MODES.keys() - models.keys()
        assert all(f"{name}: NOT INCLUDED" in output for name in omitted)
        assert code == ("NOT INCLUDED" in output)
        assert not any(model.mixed for model in models.values())
        outcomes[case, "saved"], outcomes[case, "writes left out"] = len(models), output.count("LEFT OUT")
        outcomes[case, "steps left out"] = output.count("are incomplete")
    assert outcomes["half a step", "saved"] == outcomes["a write", "saved"] == outcomes["steps", "saved"] == len(MODES)
    assert outcomes["a write", "writes left out"] == len(WITH_TABLES)
    assert outcomes["steps and a write", "writes left out"] == len(WITH_TABLES)
    assert outcomes["steps", "steps left out"] == len(MODES)
    assert outcomes["a snapshot", "saved"] == 0

    assert rescue(tmp_path, tmp_path / "mixed", *cases["a snapshot"], monkeypatch, "--mixed-steps") == 0
    assert capsys.readouterr().out.count("MIXED STEPS") == len(MODES)
    assert all(model.mixed for model in checked(history, tmp_path / "mixed").values())

    finished = sorted(path.parent.name for path in tmp_path.glob(f"*/{backup_folder.MANIFEST}"))
    for name in RESTORED_IN_CI.get(seed, finished):
        restore_and_train(history, tmp_path / name, target)
        assert capsys.readouterr().out.count("MIXED STEPS") == (len(MODES) if name == "mixed" else 0)
    shutil.rmtree(tmp_path)  # The copies take several hundred megabytes.


@pytest.mark.parametrize(("error", "attempts"), [(Gone, 2), (DeadlineExceeded, 1)])
def test_a_model_that_cannot_be_read_does_not_block_the_others(error, attempts, target, tmp_path, monkeypatch, capsys):
    """The first of two models always fails. The backup has the second, names the first, and exits with 1."""
    (cluster, client), save, failures = target, backup._save, []
    for model in client.models():
        client.delete(model.name, force=True)
    for name in ("fixed", "asp"):
        Job(client, name, 0).close()

    def failing(client, to, cut, model, *rest):
        if model.spec.name == "fixed":
            failures.append(model)
            raise error("its rows are unreadable")
        return save(client, to, cut, model, *rest)

    monkeypatch.setattr(backup, "_save", failing)
    assert create(cluster, tmp_path, "--allow-partial") == 1
    assert "fixed: NOT INCLUDED, because its rows are unreadable" in capsys.readouterr().out
    assert ([one.name for one in backup_folder.read(tmp_path).models], len(failures)) == (["asp"], attempts)
    assert entry.run(["backup", "verify", str(tmp_path)]) == 0
    assert "NOT INCLUDED in this backup: fixed" in capsys.readouterr().out
