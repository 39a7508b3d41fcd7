"""A state machine that trains, changes, edits, saves and kills a model, and compares it with plain dictionaries.

python -m tests.process.change_sequences SEED SEQUENCES SERVERS [LEASE_MS]

The change after a kill waits for the dead worker's lease, so a LEASE_MS of 2000 saves time unless the machine is busy.
"""

import copy
import gc
import itertools
import random
import shutil
import sys
import tempfile
import threading
from collections import Counter
from concurrent.futures import ThreadPoolExecutor
from contextlib import closing, suppress
from dataclasses import dataclass, field, replace
from pathlib import Path

import numpy as np
from hypothesis import HealthCheck, Phase, seed, settings
from hypothesis import strategies as st
from hypothesis.stateful import (
    RuleBasedStateMachine,
    initialize,
    invariant,
    precondition,
    rule,
    run_state_machine_as_test,
)

import paramserver
from paramserver import Change, cli
from paramserver.errors import InvalidArgument, ParameterServerError, SpecMismatch
from paramserver.lab.cluster import ServerOptions
from paramserver.numerics.tables.optimizers import rule_of, updated
from paramserver.numerics.tables.spec import Member
from paramserver.worker.checkpoint.change import declared
from paramserver.worker.tables.names import MergedKeys, shared_name
from tests.process.every_group import EveryGroupCluster

KEYS = np.arange(6)
DIM, EXPIRY = 2, 3
ADAM = paramserver.adam(0.125)
NAMES = (f"sequence-{number}" for number in itertools.count())
RANDOM = st.integers(0, 2**32).map(random.Random)
SOME_KEYS = st.lists(st.sampled_from(KEYS.tolist()), min_size=1, max_size=3, unique=True)


@dataclass
class Script:
    """`layers` has sizes, and `tables` has the options of `paramserver.table`. `changes` are numbered."""

    layers: dict
    tables: dict
    workers: int
    changes: dict = field(default_factory=dict)


@dataclass
class Rows:
    """`rows` maps a key to its weights with their optimizer state, and the number of updates before its last one."""

    rows: dict = field(default_factory=dict)
    updates: int = 0
    expires: bool = False


@dataclass
class Expected:
    layers: dict = field(default_factory=dict)
    tables: dict = field(default_factory=dict)
    had: dict = field(default_factory=dict)
    scripts: list = field(default_factory=list)
    step: int = 0

    def migrate(self, script):
        if script not in self.scripts:
            self.scripts.append(script)
        for number, change in script.changes.items():
            if self.had.setdefault(number, None) is None:
                self.had[number] = change
                self.tables = {change.rename.get(name, name): one for name, one in self.tables.items()}
                for name in (*change.remove, *change.fresh):
                    self.tables.pop(name, None)
                    self.layers.pop(name, None)
        for name, size in script.layers.items():
            self.layers.setdefault(name, (np.ones(size, np.float32), ADAM.first_state(size)))
        for name, options in script.tables.items():
            table, expires = self.tables.setdefault(name, Rows()), "expire_after_steps" in options
            if expires and not table.expires:
                table.rows = {key: (values, table.updates) for key, (values, _) in table.rows.items()}
            table.expires = expires

    def update(self, keys):
        for name, (weights, state) in self.layers.items():
            self.layers[name] = ADAM.textbook(weights, np.full_like(weights, len(keys)), state, ADAM.learning_rate)
        for table in self.tables.values():
            for key in keys:
                old = table.rows.get(key, [np.zeros((1, 3 * DIM), np.float32)])[0]
                gradient = np.full((1, DIM), 2, np.float32)
                table.rows[key] = updated(rule_of(ADAM, table.updates, 1.0, None), old, gradient), table.updates
            if table.expires:
                table.rows = {key: one for key, one in table.rows.items() if one[1] > table.updates - EXPIRY}
            table.updates += 1


class Lab:
    """The cluster and the clients that all sequences share. A killed worker restarts with its session file."""

    def __init__(self, cluster, directory):
        self.cluster, self.directory, self.pool = cluster, directory, ThreadPoolExecutor(3)
        self.reader = paramserver.connect(cluster.endpoints, timeout=100)
        self.workers = [self.connect(index) for index in range(3)]

    def connect(self, index):
        return paramserver.connect(self.cluster.endpoints, timeout=100, session_file=self.directory / f"worker-{index}")

    def kill(self, index):
        self.workers[index].close(release=False)
        self.workers[index] = self.connect(index)

    def close(self):
        for client in (self.reader, *self.workers):
            client.close()
        self.pool.shutdown()


class ChangeSequences(RuleBasedStateMachine):
    def __init__(self, lab, counts):
        super().__init__()
        self.lab, self.counts, self.name, self.numbers = lab, counts, next(NAMES), itertools.count()
        self.expected, self.models, self.saved, self.handle, self.seen = Expected(), [], None, None, None

    @initialize(workers=st.integers(1, 3), mode=st.sampled_from(["bsp", "asp", "ssp"]), source=RANDOM)
    def create(self, workers, mode, source):
        """Every sequence starts with a step and a change."""
        self.toggled, self.mode, self.shares = set(), mode, source.random() < 0.5
        self.script = Script({"low": 1500, "top": 3}, {"user": {}, "item": {}}, workers)
        self.subscribers = [
            paramserver.Subscriber(self.lab.reader, self.name, copy_tables=True, refresh_interval=0),
            paramserver.Subscriber(self.lab.reader, self.name, refresh_interval=3600),
        ]
        self.counts["sequences"] += 1
        self.start()
        self.train([0, 1, 2])
        self.change(source)

    @property
    def workers(self):
        return self.script.workers

    def open(self, rank, script=None, client=None):
        script, plain = script or self.script, paramserver.table(DIM, ADAM, max_rows=60, init_scale=0.0, buckets=4)
        tables = {name: replace(plain, **options) for name, options in script.tables.items()}
        if self.shares and len(names := sorted(name for name in tables if not script.tables[name])) > 1:
            tables = {name: one for name, one in tables.items() if name not in names}
            tables[shared_name(DIM, names)] = replace(plain, members=tuple(Member(one, 6, 0.0, 1) for one in names))
        dense = {name: np.ones(size, np.float32) for name, size in script.layers.items()}
        mode = {"bsp": paramserver.bsp(), "asp": paramserver.asp(), "ssp": paramserver.ssp(2)}[self.mode]
        options = {"ranks": script.workers, "mode": mode, "block_bytes": 4096, "change": list(script.changes.values())}
        client = client or self.lab.workers[rank]
        return client.model(self.name, dense, optimizer=ADAM, initial=dense, rank=rank, tables=tables, **options)

    def stop(self):
        list(self.lab.pool.map(lambda model: model.close(), self.models))
        self.models = []

    def start(self):
        self.stop()
        self.models = list(self.lab.pool.map(self.open, range(self.workers)))
        self.expected.migrate(self.script)

    def push(self, rank, keys):
        dense = {name: np.full(size, len(keys), np.float32) for name, size in self.script.layers.items()}
        # Each key occurs twice, so that a table with admission admits it at once.
        stored = MergedKeys(dict.fromkeys(self.script.tables, keys * 2), self.models[rank].spec.tables).keys
        rows = {name: (own, np.ones((len(own), DIM), np.float32)) for name, own in stored.items()}
        return self.models[rank].push(dense, rows=rows or None)

    @rule(keys=SOME_KEYS)
    def train(self, keys, victim=None):
        waiting = []
        for rank in range(self.workers):
            future = self.push(rank, keys)
            if rank == victim:
                self.lab.kill(rank)
                self.models[rank] = self.open(rank)
                future = self.push(rank, keys) if self.models[rank].step == self.expected.step else None
            waiting += filter(None, [future])
            if self.mode != "bsp" or rank == self.workers - 1:
                while waiting:
                    waiting.pop().result()
                self.expected.update(keys)
        self.expected.step += 1
        self.counts["train"] += 1

    @rule(keys=SOME_KEYS, rank=st.integers(0, 2))
    def kill_a_worker(self, keys, rank):
        self.train(keys, rank % self.workers)
        self.counts["kill a worker"] += 1

    @rule(source=RANDOM)
    def change_again(self, source):
        """Changes are twice as likely as the other rules."""
        self.change(source)

    @rule()
    def restart(self):
        generation = self.lab.reader.describe(self.name).generation
        self.start()
        assert self.lab.reader.describe(self.name).generation == generation
        self.counts["restart"] += 1

    @rule()
    def start_a_process_that_only_reads(self):
        """It runs the workers' script without a rank, and they continue afterwards."""
        with paramserver.connect(self.lab.cluster.endpoints, timeout=100) as client:
            weights = self.open(None, client=client).pull(consistency=paramserver.LINEARIZABLE)
            assert {name: one.tolist() for name, one in weights.items()} == self.contents()[0]
        self.train([2])
        self.counts["only read"] += 1

    @rule(source=RANDOM)
    def run_an_older_script(self, source):
        """It is rejected, or opens the model as it is."""
        generation = self.lab.reader.describe(self.name).generation
        self.stop()
        with suppress(InvalidArgument, SpecMismatch):
            self.open(0, source.choice(self.expected.scripts[:-1])).close()
        assert self.lab.reader.describe(self.name).generation == generation
        self.start()
        self.counts["run an older script"] += 1

    @precondition(lambda self: self.mode == "bsp")
    @rule(source=RANDOM)
    def change_the_number_of_workers(self, source):
        self.change(source, source.choice([one for one in (1, 2, 3) if one != self.workers]))
        self.counts["change the workers"] += 1

    @rule(source=RANDOM)
    def change(self, source, ranks=None):
        """A seed decides the details, because Hypothesis rarely completes a rule with many draws."""
        weights = [88, 8, 4] if "," not in self.lab.cluster.endpoints else [60, 10, 30]  # Replicas allow a failover.
        keeps, fault = source.random() < 0.5, source.choices([None, "worker", "leader"], weights)[0]
        script, number = copy.deepcopy(self.script), next(self.numbers)
        rename, remove, fresh, reverts = {}, [], [], False
        script.workers = ranks or script.workers
        kinds = ["add table", "add layer", "fresh", "widen", "rename", "remove table", "remove layer", "set"]
        for kind in sorted(source.sample(kinds, source.randint(0 if ranks else 1, 3))):
            old = sorted(set(script.tables) & set(self.script.tables))
            table = source.choice(old) if old else None
            layer = source.choice(sorted(set(script.layers) & set(self.script.layers)))
            if kind == "add table":
                script.tables[f"table{number}"] = {}
            elif kind == "add layer":
                script.layers = {f"layer{number}": 600, **script.layers}
            elif kind in ("fresh", "widen"):
                script.layers[layer] += kind == "widen"
                fresh.append(layer)
            elif kind == "remove layer" and layer not in fresh and len(self.script.layers) > 1:
                remove.append(layer)
                del script.layers[layer]
            elif kind == "rename" and table:
                rename[table] = f"renamed{number}"
                script.tables[rename[table]] = script.tables.pop(table)
            elif kind == "remove table" and table:
                remove.append(table)
                del script.tables[table]
            elif kind == "set" and table:
                key, value = source.choice([("admit_after", 2), ("expire_after_steps", EXPIRY)])
                reverts = (table, key) in self.toggled
                self.toggled.add((table, key))
                if script.tables[table].pop(key, None) is None:
                    script.tables[table][key] = value
        script.changes = script.changes if keeps else {}
        change, had = Change(rename, remove, fresh, ranks=ranks), self.expected.had
        repeats = any(set(fresh) & set(one.fresh) for at, one in had.items() if at not in script.changes)
        repeats |= reverts or bool(ranks and any(one.ranks == ranks for one in had.values()))
        if repeats or (any(declared(change)[0]) and declared(change) in map(declared, had.values())):
            change = replace(change, name=f"change {number}")
        script.changes[number] = change
        self.script = script
        self.stop()
        if fault == "worker":
            self.kill_during(source.uniform(0, 0.2))
        self.start_with_a_dead_leader(source.randint(0, 1)) if fault == "leader" else self.start()
        self.counts["change"] += 1
        if source.random() < 0.5:
            self.equals_the_dictionaries()
            self.train([1, 3])

    def kill_during(self, delay_s):
        """Start rank 0 alone, and kill it before, during or after its change."""
        opening = self.lab.pool.submit(self.open, 0)
        threading.Event().wait(delay_s)
        self.lab.kill(0)
        assert isinstance(opening.exception(), ParameterServerError | None)
        self.counts["kill a changing worker"] += 1

    def start_with_a_dead_leader(self, group):
        node = self.lab.cluster.leader_of(group)
        with ThreadPoolExecutor(1) as aside:
            starting = aside.submit(self.start)
            threading.Event().wait(0.05)
            self.lab.cluster.kill(node)
            self.lab.cluster.start_server(node)
            starting.result()
        self.counts["kill a leader"] += 1

    @precondition(lambda self: self.script.tables)
    @rule(source=RANDOM)
    def edit(self, source):
        name, keys = source.choice(sorted(self.script.tables)), source.sample(KEYS.tolist(), 2)
        value = source.choice([None, None, -1, 0, 3])
        table, expected = self.handle.tables[name], self.expected.tables[name]
        if value is None:
            assert table.delete(keys) == sum(expected.rows.pop(key, None) is not None for key in keys)
        else:
            table.write(keys, np.full((len(keys), DIM), value, np.float32))
            row = np.array([[value] * DIM + [0] * 2 * DIM], np.float32)
            expected.rows |= dict.fromkeys(keys, (row, expected.updates))
        self.counts["edit"] += 1
        if self.seen is not None:
            self.subscribe(edited=True)

    @rule(whole=st.sampled_from([False, False, False, True]))
    def back_up(self, whole):
        path = self.lab.directory / ("backup" if whole else "checkpoint.npz")
        if whole:
            shutil.rmtree(path, ignore_errors=True)
            assert cli.main(["backup", "create", str(path), "--servers", self.lab.cluster.endpoints]) == 0
        else:
            self.lab.reader.save(self.name, path)
        self.saved = path, copy.deepcopy((self.expected, self.script))
        self.counts["back up"] += 1

    @precondition(lambda self: self.saved)
    @rule()
    def restore(self):
        """Continue with the newest script if it still has all the changes that the backup has missed."""
        path, (expected, script) = self.saved[0], copy.deepcopy(self.saved[1])
        self.stop()
        self.lab.reader.delete(self.name, force=True)
        if path.is_dir():
            assert cli.main(["backup", "restore", str(path), "--servers", self.lab.cluster.endpoints]) == 0
        else:
            self.lab.reader.load(path)
        if not self.expected.had.keys() <= expected.had.keys() | self.script.changes.keys():
            self.script = script
        self.expected = expected
        self.start()
        self.counts["restore"] += 1

    @rule()
    def subscribe(self, edited=False):
        """Every difference must show in `lag` and arrive through `follow`. A cache may miss the rows of new steps."""
        now = self.contents()
        for subscriber in self.subscribers:
            if now != self.seen:
                assert subscriber.lag > 0
                weights = next(subscriber.follow(timeout=100))
            else:
                weights = subscriber.pull()
            assert subscriber.lag == 0
            assert {name: one.tolist() for name, one in weights.items()} == now[0]
            rows = {name: one.lookup(KEYS).tolist() for name, one in weights.tables.items()}
            if subscriber is self.subscribers[0] or self.seen is None or edited:
                assert rows == now[1]
        self.seen = now
        self.counts["subscribe"] += 1

    def contents(self):
        tables = {
            name: [one.rows[key][0][0, :DIM].tolist() if key in one.rows else [0] * DIM for key in KEYS]
            for name, one in self.expected.tables.items()
        }
        return {name: one[0].tolist() for name, one in self.expected.layers.items()}, tables, self.expected.step

    @invariant()
    def equals_the_dictionaries(self):
        described = self.lab.reader.describe(self.name)
        if self.handle is None or self.handle._engine.model.model != described.model:
            if self.handle is not None:
                self.handle.close()
            self.handle = self.lab.reader.model(self.name)
        (layers, tables, _), now = self.contents(), {"consistency": paramserver.LINEARIZABLE}
        assert {name: one.tolist() for name, one in self.handle.pull(**now).items()} == layers
        assert set(self.handle.tables) == set(tables)
        rows = self.handle.tables.lookup(dict.fromkeys(tables, KEYS), **now) if tables else {}
        assert {name: one.tolist() for name, one in rows.items()} == tables
        for name, table in self.expected.tables.items():
            assert set(KEYS[self.handle.tables[name].contains(KEYS)]) == set(table.rows)
        recorded = {one for entry in described.spec.history for one in entry.changes if any(one)}
        assert recorded == {one for change in self.expected.had.values() for one in declared(change) if any(one)}

    def teardown(self):
        self.stop()
        for model in list(self.lab.reader._models):
            model.close()
        if any(one.name == self.name for one in self.lab.reader.models()):
            self.lab.reader.delete(self.name, force=True)


def run(number, sequences, nodes, lease_ms=10_000):
    """Return how often each rule ran. A failure prints its sequence, unshrunk, because the timing of kills varies."""
    counts, flags = Counter(), ("--lease-ms", str(lease_ms), "--groups", "2", "--segment-bytes", str(8 << 20))
    limits = settings(
        max_examples=sequences,
        stateful_step_count=5,
        deadline=None,
        database=None,
        phases=[Phase.generate],
        suppress_health_check=list(HealthCheck),
    )
    with (
        tempfile.TemporaryDirectory() as directory,
        EveryGroupCluster(nodes, options=ServerOptions(flags=flags)) as cluster,
        closing(Lab(cluster, Path(directory))) as lab,
    ):
        run_state_machine_as_test(seed(number)(lambda: ChangeSequences(lab, counts)), settings=limits)
    return counts


if __name__ == "__main__":
    gc.freeze()
    gc.set_threshold(20_000)
    print(dict(run(*map(int, sys.argv[1:]))))
