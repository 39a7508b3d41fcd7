"""Whatever `backup verify` accepts is restored with equal contents, into any number of servers (W12, Y2)."""

import dataclasses
import sys
from contextlib import closing
from unittest.mock import patch

import numpy as np
import pytest

import paramserver
from paramserver import Change, errors
from paramserver.admin import backup, backup_checks, backup_folder
from paramserver.cli.cluster.backup import ProgressLines
from paramserver.lab.simulation.unattended.programs import sleep
from paramserver.server.shard.machine.tables.alarms import overflows
from paramserver.worker.checkpoint import files
from paramserver.worker.push.shard_push import ShardPush
from paramserver.worker.tables.applied_rows import APPLIED_KEY
from tests.abandoning import abandon_push
from tests.process.every_group import divide_all_tables
from tests.sampling import sample
from tests.simulation.api.cluster import SimulatedCluster
from tests.simulation.seeds import new_seeds

MODES = {
    "fixed": paramserver.bsp(),
    "elastic": paramserver.bsp(elastic=True),
    "rounds": paramserver.rounds(),
    "asp": paramserver.asp(),
    "ssp": paramserver.ssp(2),
}
ASYNCHRONOUS = ("asp", "ssp")
DENSE_OPTIMIZERS = (paramserver.sgd, paramserver.adam, paramserver.adagrad, paramserver.rmsprop)
ROW_OPTIMIZERS = (paramserver.sgd, paramserver.adagrad, paramserver.ftrl)
HUGE_RATE = 3e38
"""With this rate, a gradient of 1 is the largest that a worker sends, and it overflows weights."""
GRADIENTS = np.array([0.0, -0.0, 1e-45, -1e-30, 1.0, -3.0, 1e17, -1e17], np.float32)
KEYS = np.array([*range(60), -1, 2**63 - 1, -(2**63)])
BLOCKS, BATCH = 3, 40
ELEMENTS = BLOCKS * 1024


class RandomModel:
    """A model whose pushes depend only on the seed, the rank and the position. The table `seen` counts its events."""

    def __init__(self, name, seed):
        self.name, self._seed = name, [seed, list(MODES).index(name)]
        draw = np.random.default_rng(self._seed)
        rate = draw.choice([0.1, HUGE_RATE, HUGE_RATE])
        self._gradients = GRADIENTS.clip(-1, 1) if rate == HUGE_RATE else GRADIENTS
        self.ranks = 3 if name in ASYNCHRONOUS else 1
        self._dense = name not in ASYNCHRONOUS or draw.random() < 0.7
        self._options = {"mode": MODES[name]}
        if self._dense:
            optimizer = draw.choice(DENSE_OPTIMIZERS)(rate)
            initial = {"w": draw.choice([3e38, -3e38, 1e-45, 1.0], ELEMENTS).astype(np.float32)}
            self._options |= {"optimizer": optimizer, "initial": initial, "block_bytes": 4096}
        if name != "rounds":
            limits = {"max_rows": 1000, "admit_after": int(draw.choice([1, 2])), "buckets": int(draw.choice([1, 4]))}
            self._options["ranks"] = self.ranks
            self._options["tables"] = {
                "seen": paramserver.table(1, paramserver.sgd(1.0), max_rows=1000, buckets=16, init_scale=0),
                "t": paramserver.table(2, draw.choice(ROW_OPTIMIZERS)(rate), **limits),
            }

    def open(self, client, rank, **more):
        return client.model(self.name, **self._options | more, **({} if self.name == "rounds" else {"rank": rank}))

    def push(self, model):
        draw = np.random.default_rng([*self._seed, model.rank if self.ranks > 1 else 0, model.step])
        dense = {"w": draw.choice(self._gradients, ELEMENTS)} if self._dense else None
        if self.name == "rounds":
            return model.contribute(dense)
        rows = {
            "seen": (draw.choice(KEYS, BATCH), np.full((BATCH, 1), -1.0)),
            "t": (draw.choice(KEYS, 10, replace=False), draw.choice(self._gradients, (10, 2))),
        }
        return model.push(dense, rows=rows, position=model.step + 1)

    def train(self, client, steps):
        """Let each rank push until it has made this many steps."""
        for rank in range(self.ranks):
            with self.open(client, rank) as model:
                if self.name == "rounds":
                    model.join()
                while model.step < steps:
                    self.push(model).result()

    def push_partly(self, client, draw):
        """Let each rank's next push reach a random choice of the data groups, but not all."""
        run_from = ShardPush.run_from
        for rank in range(self.ranks):
            with self.open(client, rank) as model:
                shards = range(len(client.describe(self.name).shards))
                chosen = draw.choice(shards, draw.integers(min(1, len(shards) - 1), len(shards)), replace=False)
                reached = {(BLOCKS if self._dense else 0) + part for part in chosen}

                def some_frames(step, *at, reached=reached):
                    return run_from(step, *at) if reached & set(step.unacknowledged) else None

                with patch.object(ShardPush, "run_from", some_frames):
                    self.push(model)
                    abandon_push(model)
                    sleep(0.2)
                    model.close()


def on_cluster(work, nodes=1, groups=3):
    with closing(SimulatedCluster(nodes, groups)) as cluster:
        cluster.run(cluster.start)
        return cluster.run(lambda: work(cluster, cluster.connect()))


def create(cluster, client, directory):
    with backup_folder.open_new(directory) as to:
        backup.create(client, cluster.admin(), to, timeout_s=60, report=ProgressLines(sys.stdout))
    return backup_checks.check(directory, to.manifest, lambda _done, _total: None)


def restore(cluster, client, directory):
    manifest, report = backup_folder.read(directory), ProgressLines(sys.stdout)
    return backup.restore(client, cluster.admin(), directory, manifest, timeout_s=60, report=report).failed


def contents(client, directory):
    """Return the models' arrays and records. A row's `last_step` counts the pushes of its part, so it may differ."""
    found, path = {}, directory / "now.npz"
    for name in MODES:
        client.save(name, path)
        found[name] = {one for one in files.read(path).records if one.key != APPLIED_KEY}
        with np.load(path) as arrays:
            compared = (one for one in arrays if not one.startswith(("/", "state/")) and not one.endswith("last_step"))
            found |= {(name, one): arrays[one].tobytes() for one in compared}
    return found


def overflowed(cluster):
    shards = [shard for machine in cluster.machines for shard in machine.server.parts.shards_here()]
    return {shard.info.create.spec.name for shard in shards if any(overflows([shard]))}


@pytest.fixture(autouse=True)
def _all_groups(monkeypatch):
    divide_all_tables(monkeypatch.setattr)


@pytest.mark.parametrize("seed", [*new_seeds("restores"), *sample(range(24), 0)])
def test_verified_backups_are_restored_into_one_and_five_servers(seed, tmp_path):
    """Models of every mode have extreme values and half pushes. Restored, they continue like the originals.

    With an even seed, the five servers get a backup of the restored server, in which the half pushes are still open.
    """
    models, steps = [RandomModel(name, seed) for name in MODES], 2

    def finish(client):
        for model in models:
            model.train(client, steps + 1)
        for model in (one for one in models if one.name != "rounds"):
            counted = client.model(model.name).tables["seen"].lookup(KEYS, consistency=paramserver.LINEARIZABLE)
            assert counted.sum() == (steps + 1) * model.ranks * BATCH, model.name
        return contents(client, tmp_path)

    def original(cluster, client):
        for model in models:
            model.train(client, steps)
            if model.name in ASYNCHRONOUS:
                model.push_partly(client, np.random.default_rng(seed))
        return create(cluster, client, tmp_path / "first"), contents(client, tmp_path), finish(client)

    warnings, saved, finished = on_cluster(original)
    assert any(len(set(files.read(one).part_clocks)) > 1 for one in (tmp_path / "first").glob("*.npz"))

    def restored(source, target):
        def work(cluster, client):
            assert not restore(cluster, client, tmp_path / source)
            assert contents(client, tmp_path) == saved
            assert overflowed(cluster) == {warning.split("'")[1] for warning in warnings}
            assert create(cluster, client, tmp_path / target) == warnings
            assert finish(client) == finished

        return work

    on_cluster(restored("first", "second"), nodes=1, groups=1)
    on_cluster(restored("first" if seed % 2 else "second", "third"), nodes=5, groups=5)


def test_half_of_a_repeated_push_survives_a_second_load(tmp_path):
    """Three parts become two, where the repeated push is interrupted again. One part then completes it exactly."""
    model = RandomModel("asp", 1)

    def interrupt(cluster, client):
        if path.exists():
            client.load(path)
        model.push_partly(client, draw)
        client.save(model.name, path)

    def complete(cluster, client):
        client.load(path)
        with pytest.raises(errors.FailedPrecondition, match="only a part of the last batch"):
            model.open(client, 0, change=Change(name="too early"))
        model.train(client, 2)
        assert client.model(model.name).tables["seen"].lookup(KEYS).sum() == 2 * model.ranks * BATCH

    path, draw = tmp_path / "half.npz", np.random.default_rng(0)
    on_cluster(interrupt, groups=3)
    on_cluster(interrupt, groups=2)
    on_cluster(complete, groups=1)


def test_half_a_push_without_a_position_rejects_a_position_after_its_parts_were_merged(tmp_path):
    """The single part's clock does not show that some of its rows have the push."""
    table = paramserver.table(1, paramserver.sgd(1.0), max_rows=1000, buckets=16)
    rows, path = {"t": (KEYS, np.ones((len(KEYS), 1), np.float32))}, tmp_path / "half.npz"

    def interrupt(cluster, client):
        model = (victim := cluster.connect()).model("m", tables={"t": table}, mode=paramserver.asp(), rank=0)
        victim.mute(model.groups[0])
        model.push(rows=rows)
        sleep(0.5)
        victim.kill()
        client.save("m", path)

    def resume(_cluster, client):
        client.load(path)
        with pytest.raises(errors.FailedPrecondition, match="an interrupted push without a position"):
            client.model("m", rank=0).push(rows=rows, position=1)

    on_cluster(interrupt, groups=3)
    on_cluster(resume, groups=1)


def test_half_a_push_survives_a_load_with_more_buckets(tmp_path):
    """The number of parts stays, but a higher `max_rows` moves their borders."""
    model = RandomModel("asp", 1)

    def work(cluster, client):
        model.push_partly(client, np.random.default_rng(0))
        client.save(model.name, tmp_path / "half.npz")
        client.delete(model.name, force=True)
        client.load(tmp_path / "half.npz", max_rows={"seen": 1_000_000})
        for rank in range(model.ranks):
            with client.model(model.name, rank=rank) as again:
                model.push(again).result()
        assert client.model(model.name).tables["seen"].lookup(KEYS).sum() == model.ranks * BATCH

    on_cluster(work)


def test_restore_continues_after_a_corrupt_file(tmp_path):
    """The first model's file is corrupt. The others are restored, and a second run completes the restore."""

    def original(cluster, client):
        for name in ("fixed", "asp"):
            RandomModel(name, 0).train(client, 1)
        with paramserver.Publisher(client, "policy") as publisher:
            publisher.publish({"w": np.ones(3)}, version=1)
        create(cluster, client, tmp_path)

    def new(cluster, client):
        first = backup_folder.read(tmp_path).models[0]
        intact = (tmp_path / first.stored.file).read_bytes()
        (tmp_path / first.stored.file).write_bytes(b"")
        assert list(restore(cluster, client, tmp_path)) == [first.name]
        assert {one.name for one in client.models()} == {"fixed", "asp", "policy", "policy@1"} - {first.name}
        (tmp_path / first.stored.file).write_bytes(intact)
        assert not restore(cluster, client, tmp_path)
        assert len(client.models()) == 4

    on_cluster(original)
    on_cluster(new)


def test_only_a_checkpoint_may_bring_weights_that_are_not_finite(tmp_path):
    """A change keeps an overflowed tensor but adds none."""
    options = {"optimizer": paramserver.sgd(HUGE_RATE), "rank": 0}

    def work(cluster, client):
        with client.model("m", initial={"w": np.ones(2)}, **options) as model:
            for _ in range(2):
                model.push({"w": np.ones(2)}).result()
        with pytest.raises(errors.NonFinite, match="tensor 'b'"):
            client.model("m", initial={"w": np.ones(2), "b": np.full(1, np.nan)}, change=Change(), **options)
        with client.model("m", initial={"w": np.ones(2), "b": np.ones(1)}, change=Change(), **options) as model:
            assert np.isinf(model.pull()["w"]).all()
            model.save(tmp_path / "m.npz")
        files.write(tmp_path / "untrained.npz", dataclasses.replace(files.read(tmp_path / "m.npz"), step=0))
        with pytest.raises(errors.NonFinite, match="finite numbers"):
            client.load(tmp_path / "untrained.npz", name="untrained")

    on_cluster(work)
