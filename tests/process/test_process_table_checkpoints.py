"""Checkpoints, backups, exports and imports of models with tables, on real servers."""

from pathlib import Path

import numpy as np
import pytest
from safetensors.numpy import load_file

import paramserver
from paramserver import errors
from paramserver.lab.cluster import Cluster, ServerOptions
from paramserver.worker.checkpoint import files, save
from paramserver.worker.push.pusher import GroupPusher
from tests.abandoning import abandon_push
from tests.process.every_group import EveryGroupCluster
from tests.process.small import SMALL
from tests.process.timeouts import CALM

COMPAT = Path(__file__).parents[1] / "compat" / "checkpoint-6.npz"
DENSE = {name: np.ones(1024, np.float32) for name in "abc"}
TABLES = {
    "users": paramserver.table(3, paramserver.adam(0.1), max_rows=80, buckets=8, admit_after=2, expire_after_steps=3),
    "items": paramserver.table(2, paramserver.rowwise_adagrad(0.1), max_rows=1000),
}
KEYS = np.arange(-100, 100)


@pytest.fixture(scope="module")
def clusters():
    """Three groups on three nodes, and two groups on one node."""
    with (
        Cluster(3, options=ServerOptions(flags=(*SMALL.flags, *CALM))) as first,
        EveryGroupCluster(1, options=ServerOptions(flags=(*SMALL.flags, *CALM, "--groups", "2"))) as second,
    ):
        yield first, second


@pytest.fixture
def clients(clusters):
    with paramserver.connect(clusters[0].endpoints, timeout=100) as source:
        with paramserver.connect(clusters[1].endpoints, timeout=100) as target:
            yield source, target
            for client in (source, target):
                for model in client.models():
                    client.delete(model.name, force=True)


def create(client, name, dense=DENSE, tables=TABLES, **options):
    settings = {"optimizer": paramserver.adam(0.1), "initial": dense, "block_bytes": 4096} if dense else {}
    return client.model(name, dense or None, rank=0, tables=tables, **settings, **options)


def rows_of(model):
    """Gradients that depend on the rows, so that any wrong row changes all later steps."""
    keys = np.random.default_rng(model.step).choice(KEYS, 150)
    return {name: (keys, rows + 1) for name, rows in model.tables.lookup(dict.fromkeys(model.tables, keys)).items()}


def train(model, until):
    while model.step < until:
        model.push_pull(DENSE if model.spec.tensors else {}, rows=rows_of(model)).result()
    return model.pull().digest(), [table.lookup(KEYS).tobytes() for table in model.tables.values()]


@pytest.mark.parametrize(("suffix", "dense"), [(".safetensors", DENSE), (".npz", {})])
def test_checkpoint_is_consistent_and_resumes_with_other_group_count(clients, tmp_path, suffix, dense):
    """Training continues during a save of step 5. A cluster with two groups instead of three resumes it exactly."""
    source, target = clients
    with create(source, "saved", dense) as model:
        at_five, ends = train(model, 5), []

        def overtake(done, total):
            ends.append(train(model, 12))

        saved = source.save("saved", tmp_path / f"first{suffix}", progress=overtake)
    assert (saved.step, target.load(saved.path).step) == (5, 5)
    again = target.save("saved", tmp_path / f"again{suffix}")
    digests = [[table.digests for table in files.read(Path(file.path)).tables] for file in (saved, again)]
    assert digests[0] == digests[1]
    with target.model("saved", rank=0) as model:
        assert (train(model, 5), train(model, 12)) == (at_five, ends[0])
    assert len(list(tmp_path.iterdir())) == 2


def test_the_stored_checkpoint_resumes_like_a_new_run(clients):
    source, _ = clients
    assert source.load(COMPAT, name="stored").step == 5
    with source.model("stored", rank=0) as stored, create(source, "new") as new:
        assert train(stored, 9) == train(new, 9)


def test_a_backup_restores_tables_and_verifies_their_digests(clusters, clients, tmp_path):
    """Three models with tables are restored, and a second restore is a no-op. The trained ones resume exactly."""
    source, target = clients
    with (
        create(source, "mixed", max_grad_norm=1.0) as mixed,
        create(source, "only", {}) as only,
        create(source, "empty", {}),
    ):
        train(mixed, 4)
        train(only, 2)
        created = clusters[0].command("backup", "create", str(tmp_path / "backup"), timeout_s=100)
        assert created.returncode == 0, created.stderr
        expected = {"mixed": train(mixed, 7), "only": train(only, 7)}
    for message in ("equal digests on nodes 1", "already restored"):
        restored = clusters[1].command("backup", "restore", str(tmp_path / "backup"), timeout_s=100)
        assert (restored.returncode, (restored.stdout + restored.stderr).count(message)) == (0, 3), restored.stderr
    for name, options in (("mixed", {"max_grad_norm": 1.0}), ("only", {})):
        with target.model(name, rank=0, **options) as model:
            assert train(model, 7) == expected[name]


def test_an_unfinished_step_is_saved_as_the_step_before(clusters, clients, tmp_path, monkeypatch):
    """A worker exits after its sixth step reached all groups but one. The save has version 5 and resumes exactly."""
    source, target = clients
    with create(source, "reference") as model:
        expected = train(model, 5), train(model, 9)
    with paramserver.connect(clusters[0].endpoints, timeout=100) as worker, create(worker, "ended") as model:
        train(model, 5)
        submit, rows, late = GroupPusher.submit, rows_of(model), source.describe("ended").shards[1].group
        with monkeypatch.context() as patch:
            patch.setattr(
                GroupPusher, "submit", lambda self, push, **_: None if self.group == late else submit(self, push)
            )
            model.push_pull(DENSE, rows=rows)
            abandon_push(model)
            source.model("ended").pull(["a", "c"], min_version=6)
            source.model("ended").tables["items"].lookup(KEYS, min_version=6)
    monkeypatch.setattr(save.Saver.__init__, "__kwdefaults__", {"stall_s": 0.2})
    assert target.load(source.save("ended", tmp_path / "ended.npz").path).step == 5
    with target.model("ended", rank=0) as model:
        assert (train(model, 5), train(model, 9)) == expected


def test_an_export_has_keys_and_weights_and_can_be_imported(clusters, clients, tmp_path):
    """A weights-only save works as `initial_rows` for a new table. A table with a different width rejects it."""
    source, target = clients
    wide = {"ids": paramserver.table(4096, paramserver.adagrad(0.1), max_rows=1000, buckets=2, admit_after=2)}
    keys, path = np.arange(-300, 300) * 2**50, tmp_path / "export.safetensors"
    with create(source, "exported", tables=wide) as model:
        model.push_pull(DENSE, rows={"ids": (np.tile(keys, 2), np.ones((1200, 4096), np.float32))}).result()
        source.save("exported", path, weights_only=True)
        arrays, expected = load_file(path), model.tables["ids"].lookup(keys)
    assert set(arrays) == {*DENSE, "tables/ids/keys", "tables/ids/weights"}
    assert np.array_equal(np.sort(arrays["tables/ids/keys"]), keys)
    assert np.array_equal(arrays["tables/ids/weights"][arrays["tables/ids/keys"].argsort()], expected)
    narrow = {"ids": paramserver.table(8, paramserver.sgd(0.1), max_rows=1000)}
    with pytest.raises(errors.CheckpointError, match=r"expected weights of shape \(rows, 8\)"):
        create(target, "imported", {}, narrow, initial_rows={"ids": path})
    assert not target.models()
    with create(target, "imported", {}, wide, initial_rows={"ids": path}) as model:
        assert np.array_equal(model.tables["ids"].lookup(keys), expected)


def test_a_save_continues_on_another_replica_when_its_server_dies(clusters, clients, tmp_path, monkeypatch):
    """The server that streams the rows is killed midway. The file still has all 500 rows with correct values."""
    source, _ = clients
    wide = {"ids": paramserver.table(4096, paramserver.sgd(0.1), max_rows=1000)}
    rows = np.random.default_rng(0).standard_normal((500, 4096), np.float32)
    attempt, killed = save.PageReader._attempt, []

    async def dying(reader, address, *arguments):
        if reader._last and not killed:
            killed.extend(node for node, own in clusters[0].addresses.items() if own == address)
            clusters[0].kill(killed[0])
        await attempt(reader, address, *arguments)

    monkeypatch.setattr(save.PageReader, "_attempt", dying)
    create(source, "wide", {}, wide, initial_rows={"ids": (np.arange(500), rows)}).close()
    arrays = load_file(source.save("wide", tmp_path / "wide.safetensors").path)
    clusters[0].start_server(killed[0])
    assert np.array_equal(arrays["tables/ids/weights"], rows[arrays["tables/ids/keys"]])
    assert len(arrays["tables/ids/keys"]) == 500


@pytest.mark.parametrize("mode", [paramserver.bsp(), paramserver.asp()], ids=["bsp", "asp"])
@pytest.mark.rotating(1)
def test_small_tables_are_spread_over_the_groups_and_survive_a_backup(clusters, clients, tmp_path, mode):
    """Six small tables start in different groups. Their rows are unchanged after a load and after a restore.

    The dense blocks keep the asynchronous model from staying in one group.
    """
    tables = {
        f"t{at}": paramserver.table(2, paramserver.adagrad(0.1), max_rows=500, buckets=1 + at % 2) for at in range(6)
    }
    source, target = clients
    with create(source, "spread", DENSE, tables, mode=mode, ranks=1) as model:
        trained = train(model, 3)
        assert {table.shift for table in model.spec.tables} == {0, 1, 2}
    saved = source.save("spread", tmp_path / "saved.npz")
    assert any(table.spec.shift for table in files.read(Path(saved.path)).tables) == (mode == paramserver.asp())
    assert clusters[0].command("backup", "create", str(tmp_path / "backup"), timeout_s=100).returncode == 0
    restored = clusters[1].command("backup", "restore", str(tmp_path / "backup"), timeout_s=100)
    assert restored.returncode == 0, restored.stderr
    source.load(saved.path, replace=True)
    for client in (source, target):
        with create(client, "spread", DENSE, tables, mode=mode, ranks=1) as model:
            assert train(model, 3)[1] == trained[1]
