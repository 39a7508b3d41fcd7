"""`backup rescue` turns the data directories of killed servers into the backup that a running cluster would give.

It leaves them unchanged (W10 rescue-only-reads).
"""

import os
import random
import re
import shutil
from dataclasses import replace
from pathlib import Path

import numpy as np
import pytest

import paramserver
from paramserver.admin import backup_folder, survivors
from paramserver.cli import entry
from paramserver.consensus.storage.wal.recovery import read_log
from paramserver.lab.cluster import Cluster
from paramserver.worker.checkpoint import contents, files
from paramserver.worker.publish.runs.opening import write_bytes
from paramserver.worker.publish.runs.store import BlockingCalls
from tests.compat.archives import unpack
from tests.process.raw_client import caught_up
from tests.process.small import SMALL

COMPAT, STEPS = Path(__file__).parents[1] / "compat", 7
DENSE = {"w": np.ones(24_000, np.float32)}


def cause_snapshots(cluster, client):
    """Write just enough for a first snapshot of each data group, so that no later step causes another."""
    zeros = {"w": np.zeros(3 * 32768, np.float32)}
    with client.model("filler", zeros, optimizer=paramserver.sgd(1), rank=0, initial=zeros, block_bytes=65536) as model:
        while not all(any(cluster.data_folder(1).glob(f"snapshots/group-{group}/*")) for group in (1, 2, 3)):
            model.push_pull(zeros).result()


def fill(cluster, client, root):
    """Create every kind of model, and save each step of "dense" and "table"."""
    client.load(COMPAT / "checkpoint-2-shared.npz", name="shared")
    client.load(COMPAT / "checkpoint-6-async.npz", name="asynchronous")
    write_bytes(BlockingCalls(client, 60), "run", np.fromfile(COMPAT / "run-1.bin", np.uint8), None)
    with paramserver.Publisher(client, "policy") as publisher:
        weights = np.arange(200_000)
        for version in (1, 2):
            weights[version] = 0
            publisher.publish({"w": weights}, version=version)
    options = {"optimizer": paramserver.adam(0.1), "rank": 0, "initial": DENSE, "block_bytes": 16384}
    items = paramserver.table(dim=4, optimizer=paramserver.adagrad(0.1), max_rows=10_000)
    dense, table = client.model("dense", DENSE, **options), client.model("table", DENSE, tables={"t": items}, **options)
    dense.set_learning_rate(0.05, from_step=STEPS - 1)
    for step in range(1, STEPS + 1):
        draw = np.random.default_rng(step)
        dense.push_pull(gradient := {"w": draw.normal(size=24_000)}).result()
        table.push_pull(gradient, rows={"t": (draw.integers(500, size=99), draw.normal(size=(99, 4)))}).result()
        for name in ("dense", "table"):
            client.save(name, root / f"{name}-{step}.npz")
        if step == 1:
            cause_snapshots(cluster, client)


@pytest.fixture(scope="module", params=["raft", pytest.param("paxos", marks=pytest.mark.long)])
def root(request, tmp_path_factory):
    """A directory with the killed servers' directories "1" to "3", and their last backup, "online"."""
    root = tmp_path_factory.mktemp("rescue")
    flags = ("--protocol", request.param, "--snapshot-log-bytes-min", "6000000", "--snapshot-log-bytes-max", "6000000")
    with Cluster(3, options=replace(SMALL, flags=(*SMALL.flags, *flags))) as cluster:
        with paramserver.connect(cluster.endpoints) as client:
            fill(cluster, client, root)
        assert entry.run(["backup", "create", str(root / "online"), "--servers", cluster.endpoints]) == 0
        assert rescue(root / "early", cluster.data_folder(1)) == 3
        caught_up(cluster)
        for node in (1, 2, 3):
            cluster.kill(node)
            shutil.move(cluster.data_folder(node), root / str(node))
    return root


def rescue(target, *directories, flags=()):
    return entry.run(["backup", "rescue", str(target), *(f"--data-dir={one}" for one in directories), *flags])


def described(path):
    """Return a checkpoint's JSON text, which has the digest of every array."""
    return contents.packed(replace(files.read(path), origin=""))[1]


def everything(backup):
    made = backup_folder.read(backup)
    return {one.name: described(backup / one.stored.file) for one in made.models}, set(made.published)


def change_logs(monkeypatch, change):
    def read(filesystem, path, identity):
        change((log := read_log(filesystem, path, identity)).groups, Path(path).parent.name)
        return log

    monkeypatch.setattr(survivors, "read_log", read)


def test_one_survivor_gives_the_online_backup_and_stays_unchanged(root, tmp_path):
    def listing():
        return {path: path.stat().st_mtime_ns for path in (root / "1", *(root / "1").rglob("*"))}

    before = listing()
    assert rescue(root / "1" / "inside", root / "1") == 2
    assert rescue(tmp_path, root / "1") == 0
    assert everything(tmp_path) == everything(root / "online")
    assert listing() == before
    assert {path.stat().st_mode & 0o777 for path in tmp_path.iterdir()} == {0o600}
    with Cluster(1, options=SMALL) as new:
        assert entry.run(["backup", "restore", str(tmp_path), "--servers", new.endpoints]) == 0


def test_logs_that_end_anywhere_give_an_exact_step(root, tmp_path, monkeypatch):
    """Each data group loses the end of its log. A saved model equals the checkpoint that was taken at its step."""
    draw, earlier = random.Random(0), set()

    def shorten(groups, _):
        for group in (1, 2, 3):
            groups[group]._drop_from(groups[group].last - draw.randrange(35))

    change_logs(monkeypatch, shorten)
    for attempt in range(4):
        code = rescue(backup := tmp_path / str(attempt), root / "1")
        saved = [one for one in backup_folder.read(backup).models if one.name in ("dense", "table")]
        assert code == (len(saved) < 2)
        for one in saved:
            found, expected = backup / one.stored.file, root / f"{one.name}-{one.step}.npz"
            assert files.read(found).weights.tobytes() == files.read(expected).weights.tobytes()
            assert files.read(found).unfinished or described(found) == described(expected)
            earlier |= {one.name} if one.step < STEPS else set()
    assert earlier == {"dense", "table"}


def test_a_model_without_a_common_step_needs_a_flag(root, tmp_path, monkeypatch, capsys):
    """Group 1 is behind, and the others cannot return to its step, as if their snapshots were later."""
    change_logs(monkeypatch, lambda groups, _: groups[1]._drop_from(groups[1].last - 35))
    monkeypatch.setattr("paramserver.admin.rescue.Rescue._passed", lambda *_: False)
    assert rescue(tmp_path / "exact", root / "1") == 1
    assert "table: NOT INCLUDED, because its parts are at versions" in capsys.readouterr().out
    assert rescue(tmp_path / "mixed", root / "1", flags=["--mixed-steps"]) == 0
    assert f"table: version {STEPS}; MIXED STEPS" in capsys.readouterr().out
    assert "table" in everything(tmp_path / "mixed")[0]


def test_a_second_survivor_makes_up_for_a_corrupt_snapshot(root, tmp_path, capsys):
    broken = shutil.copytree(root / "1", tmp_path / "1")
    for path in broken.glob("snapshots/group-2/*.snapshot"):
        path.write_bytes(b"corrupt")
    assert rescue(tmp_path / "alone", broken) == 1
    assert "table: NOT INCLUDED, because its data in group 2 did not survive" in capsys.readouterr().out
    assert rescue(tmp_path / "both", broken, root / "2") == 0
    assert everything(tmp_path / "both") == everything(root / "online")


def test_directories_of_different_ages_cause_a_warning(root, tmp_path, monkeypatch, capsys):
    """The second directory is a day older, or it lacks committed entries."""
    first, second = (shutil.copytree(root / "1", tmp_path / name) for name in ("first", "second"))

    def report():
        survivors.Survivors([str(first), str(second)], print)
        return capsys.readouterr().out

    assert "WARNING" not in report()
    with monkeypatch.context() as patch:
        change_logs(patch, lambda groups, name: name == "second" and groups[1]._drop_from(groups[1].last - 35))
        assert re.search(r"second: age .* lacks \d+ committed entries.*\nWARNING: the directories differ", report())
    for file in (second / "wal").iterdir():
        os.utime(file, (day_before := file.stat().st_mtime - 86_400, day_before))
    assert re.search(r"second: age 1 day, .*\nWARNING: the directories differ in age", report())


def test_the_fragments_of_a_run_stop_at_the_same_turn(tmp_path):
    """Fragment 1 has one round, as if its group were behind. Fragment 0 then keeps two of its four rounds."""
    with Cluster(1, options=SMALL) as cluster, paramserver.connect(cluster.endpoints) as client:
        for index, rounds in enumerate((4, 1)):
            ones = {f"w{index}": np.ones(8, np.float32)}
            options = {"optimizer": paramserver.sgd(1), "mode": paramserver.rounds(), "initial": ones}
            (model := client.model(f"run.{index}", ones, **options)).join()
            for _ in range(rounds):
                model.contribute(ones).result()
        client.close()
        cluster.kill(1)
        assert rescue(tmp_path, cluster.data_folder(1)) == 0
    assert [(one.name, one.step) for one in backup_folder.read(tmp_path).models] == [("run.0", 2), ("run.1", 1)]


def test_trained_models_survive_without_the_metadata_group(root, tmp_path, monkeypatch, capsys):
    change_logs(monkeypatch, lambda groups, _: groups.pop(0))
    assert rescue(tmp_path, root / "1") == 1
    assert "fencing tokens may repeat" in capsys.readouterr().out
    assert everything(tmp_path) == (everything(root / "online")[0], set())


def test_directories_of_earlier_releases_are_read_but_never_mixed(tmp_path):
    found = {}
    for name in ("0.1", "paxos", "rounds"):
        unpack(COMPAT / f"folder-{name}.tar.xz", tmp_path / name)
        found[name] = next((tmp_path / name).rglob("identity")).parent
        assert rescue(tmp_path / f"backup-{name}", found[name]) == 0
    models = backup_folder.read(tmp_path / "backup-rounds").models
    assert {one.name: (one.step, len(one.rounds)) for one in models} == {"rounds": (2, 2), "elastic": (1, 0)}
    assert rescue(tmp_path / "mixed", *found.values()) == 2
