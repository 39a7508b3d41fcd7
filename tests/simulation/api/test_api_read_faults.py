"""Readers of three simulated servers during faults (R7 newest-reads, R10 reads-never-go-back, R12 silent-servers)."""

import itertools
import random
from contextlib import closing, suppress

import numpy as np
import pytest

import paramserver
from paramserver.errors import DeadlineExceeded
from paramserver.lab.simulation.unattended.programs import sleep
from paramserver.v1 import paramserver_pb2 as pb
from paramserver.worker.api.model import totals
from tests.process.every_group import divide_all_tables
from tests.sampling import sample
from tests.simulation.api.cluster import SimulatedCluster
from tests.simulation.seeds import new_seeds

KEYS, DELETED = np.arange(12), np.arange(100, 400)
TIMEOUT_S = 0.1
LIMIT_MS = 300
MODES = {"asp": paramserver.asp(), "bsp": paramserver.bsp()}
OPTIONS = {
    "default": {},
    "stale": {"consistency": paramserver.ALLOW_STALE},
    "any": {"min_version": 0},
    "bounded": {"consistency": paramserver.bounded(LIMIT_MS)},
    "linearizable": {"consistency": paramserver.LINEARIZABLE},
}


@pytest.fixture
def cluster():
    with closing(SimulatedCluster(nodes=3)) as simulated:
        simulated.run(simulated.start)
        yield simulated


class Counter:
    """A worker whose pushes add 1 to `w` and to the rows of KEYS. It also deletes the rows of DELETED, in order."""

    def __init__(self, cluster, mode="asp"):
        self.client = cluster.connect()
        self.model = self.client.model(
            "counts",
            optimizer=paramserver.sgd(1.0),
            initial={"w": np.zeros(1, np.float32)},
            tables={"t": paramserver.table(1, paramserver.sgd(1.0), max_rows=10_000, init_scale=0)},
            initial_rows={"t": (DELETED, np.ones((len(DELETED), 1), np.float32))},
            mode=MODES[mode],
            rank=0,
        )
        self.acknowledged = [(0.0, 0, 0)]
        """The time, the pushes and the deletions after each write."""

    def now_s(self):
        return self.client.clock.monotonic()

    def push(self):
        self.model.push({"w": -np.ones(1)}, rows={"t": (KEYS, -np.ones((len(KEYS), 1)))}).result()
        self.acknowledged.append((self.now_s(), self.model.step, self.acknowledged[-1][2]))

    def delete(self):
        self.model.tables["t"].delete([DELETED[deleted := self.acknowledged[-1][2]]])
        self.acknowledged.append((self.now_s(), self.model.step, deleted + 1))

    def before(self, time_s):
        """Return the pushes and the deletions that were acknowledged before that time."""
        return max((pushes, deleted) for then_s, pushes, deleted in self.acknowledged if then_s < time_s or not then_s)


def look_up(handle, **options):
    """Return the result, the count in each row of KEYS, and whether each row of DELETED is gone."""
    found = handle.tables.lookup({"t": np.concatenate([KEYS, DELETED])}, **options)
    return found, found["t"][: len(KEYS), 0], found["t"][len(KEYS) :, 0] == 0


def pull(handle, **options):
    found = handle.pull(**options)
    return found, found["w"], np.zeros(0, bool)


def read_until(stopped, counter, handle, read, kind):
    """Check each result against the earlier ones, and against the writes that its age promises."""
    counts_before, gone_before, results = 0, False, 0
    while not stopped or not results:
        began_s = counter.now_s()
        with suppress(DeadlineExceeded):
            found, counts, gone = read(handle, timeout=0.5, **OPTIONS[kind])
            assert (counts >= counts_before).all(), f"{kind} {read.__name__} went back to {counts}"
            assert (gone >= gone_before).all(), f"{kind} {read.__name__} returned a row that it saw deleted"
            assert found.confirmed or (found.age_ms > 0 and kind in ("stale", "any"))
            assert kind != "bounded" or found.age_ms <= LIMIT_MS
            if kind != "any" or not found.confirmed:
                is_current = found.confirmed and kind != "bounded"
                pushes, deleted = counter.before(began_s - (0 if is_current else found.age_ms / 1000))
                assert (counts >= pushes).all(), f"{kind} {read.__name__} is older than its {found.age_ms} ms"
                assert gone[:deleted].all(), f"{kind} {read.__name__} misses a deletion"
            counts_before, gone_before, results = counts, gone, results + 1
        sleep(0.04)


def disturb(cluster, source):
    one, other, third = source.sample(cluster.machines, 3)
    match source.choice(["restart all", "restart one", "cut off", "cut off and freeze"]):
        case "restart all":
            for machine in (one, other, third):
                machine.kill("the test")
            for machine in (one, other, third):
                sleep(source.uniform(0, 0.5))
                machine.start()
        case "restart one":
            one.kill("the test")
            sleep(source.uniform(0, 0.5))
            one.start()
        case "cut off":
            with cluster.cut_off([one]):
                sleep(source.uniform(0.3, 1.5))
        case "cut off and freeze":
            with cluster.cut_off([one]):
                sleep(0.7)
                other.pause()
                third.pause()
                sleep(source.uniform(1, 2))
                other.resume()
                third.resume()
    sleep(source.uniform(0.2, 1))


@pytest.mark.parametrize("seed", [*sample(range(40), 2), *new_seeds("read faults")])
def test_no_read_goes_back_or_exceeds_its_age(cluster, monkeypatch, seed):
    source, stopped = random.Random(seed), []
    if source.random() < 0.5:
        divide_all_tables(monkeypatch.setattr)
    counter = Counter(cluster, source.choice(list(MODES)))

    def write():
        while not stopped:
            # Runs of deletions change the rows without changing their version.
            for _ in range(source.randint(1, 4)):
                source.choice([counter.push, counter.delete])()
            sleep(0.1)

    readers = [
        cluster.start_thread(read_until, stopped, counter, cluster.connect().model("counts"), read, kind)
        for read, kind in itertools.product((look_up, pull), OPTIONS)
    ]
    writer = cluster.start_thread(write)
    sleep(0.5)
    for _ in range(3):
        disturb(cluster, source)
    stopped.append(True)
    for thread in (*readers, writer):
        thread.result()


@pytest.mark.parametrize("write", ["push", "delete"])
@pytest.mark.parametrize("read", [look_up, pull])
def test_a_handle_fails_instead_of_going_back(cluster, read, write):
    """Only a replica that was cut off responds. A new handle gets its old state, and is told so."""
    counter, handle = Counter(cluster), cluster.connect().model("counts")
    newcomer = cluster.connect().model("counts")
    behind, *others = cluster.machines
    with cluster.cut_off([behind]):
        getattr(counter, write)()
        _, counts, gone = read(handle)
        for machine in others:
            machine.kill("the test")
        found, old_counts, old_gone = read(newcomer, **OPTIONS["stale"])
        assert (found.confirmed, old_counts.any(), old_gone.any()) == (False, False, False)
        assert found.age_ms > 0
        if counts.any() or gone.any():
            for options in (OPTIONS["stale"], OPTIONS["any"]):
                with pytest.raises(DeadlineExceeded):
                    read(handle, timeout=3, **options)


DEFAULT_READS = {
    "pull": lambda handle, **options: handle.pull(**options)["w"][0],
    "poll": lambda handle, **options: handle.pull(if_newer_than=0, **options)["w"][0],
    "lookup": lambda handle, **options: handle.tables["t"].lookup(KEYS, **options).min(),
    "lookup_later": lambda handle, **options: handle.tables["t"].lookup_later(KEYS, **options).result().min(),
}


@pytest.mark.parametrize("mode", MODES)
def test_a_default_read_fails_without_a_majority(cluster, mode):
    """Only a replica that has missed a push responds."""
    counter, handle = Counter(cluster, mode), cluster.connect().model("counts")
    behind, *others = cluster.machines
    with cluster.cut_off([behind]):
        counter.push()
        for machine in others:
            machine.kill("the test")
        for read in DEFAULT_READS.values():
            with pytest.raises(DeadlineExceeded, match=r"paramserver\.ALLOW_STALE"):
                read(handle, timeout=5)


@pytest.mark.parametrize("mode", MODES)
def test_a_default_read_waits_for_an_election(cluster, mode):
    """Each server in turn dies just after a push. The followers may not know yet that the push is committed."""
    counter = Counter(cluster, mode)
    handles = [cluster.connect().model("counts") for _ in DEFAULT_READS]
    for machine in cluster.machines:
        counter.push()
        machine.kill("the test")
        counts = cluster.together(lambda read, handle: read(handle), DEFAULT_READS.values(), handles)
        assert set(counts) == {counter.model.step}
        machine.start()
        sleep(3)


def test_row_counts_need_a_report_of_the_replica_that_was_confirmed(cluster, monkeypatch):
    """At first, only a replica that has missed a deletion responds to requests for its status."""
    counter, handle = Counter(cluster), cluster.connect().model("counts")
    behind, status = cluster.machines[0], totals.status_of

    async def only_of_laggard(network, address):
        is_silent = address != handle._reader.servers[0] and counter.now_s() < until_s
        return pb.NodeStatus() if is_silent else await status(network, address)

    sleep(1)
    with cluster.cut_off([behind]):
        counter.delete()
        sleep(2)
        until_s = counter.now_s() + 3
        monkeypatch.setattr(totals, "status_of", only_of_laggard)
        assert handle.totals().rows == {"t": len(DELETED) - 1}


@pytest.mark.parametrize("read", [look_up, pull])
def test_a_first_read_waits_for_the_election_of_restarted_servers(cluster, read):
    Counter(cluster).push()
    handle = cluster.connect().model("counts")
    with cluster.cut_off(cluster.machines[:1]), cluster.cut_off(cluster.machines[1:2]):
        for machine in cluster.machines:
            machine.kill("the test")
            machine.start()
        sleep(0.5)
        reading = cluster.start_thread(lambda: read(handle, **OPTIONS["stale"]))
        sleep(1)
    found, counts, _ = reading.result()
    assert (found.confirmed, counts.min()) == (True, 1)


@pytest.mark.parametrize("read", [look_up, pull])
def test_without_a_quorum_the_most_advanced_replica_responds(cluster, read):
    counter = Counter(cluster)
    handles = [cluster.connect().model("counts") for _ in range(4)]
    behind, _, lost = cluster.machines
    with cluster.cut_off([behind]):
        counter.push()
        sleep(1)
        lost.kill("the test")
        sleep(2)
        for handle, options in zip(handles, itertools.cycle([OPTIONS["stale"], OPTIONS["any"]])):
            found, counts, _ = read(handle, **options)
            assert counts.min() == 1
            # The two survivors cannot reach each other, but the client's quorum read can still succeed.
            assert (found.confirmed and read is look_up) or (not found.confirmed and found.age_ms >= 2000)


@pytest.mark.parametrize("read", [look_up, pull])
def test_a_linearizable_read_avoids_a_replica_that_was_cut_off(cluster, read):
    counter = Counter(cluster)
    handles = [cluster.connect().model("counts") for _ in range(3)]
    for behind in cluster.machines:
        with cluster.cut_off([behind]):
            for _ in range(3):
                counter.push()
                assert {read(handle, **OPTIONS["linearizable"])[1].min() for handle in handles} == {counter.model.step}
        sleep(3)


@pytest.mark.parametrize("read", [look_up, pull])
def test_an_asynchronous_worker_reads_its_own_pushes(cluster, read):
    counter = Counter(cluster)
    for behind in cluster.machines:
        with cluster.cut_off([behind]):
            for _ in range(4):
                counter.push()
                assert read(counter.model)[1].min() == counter.model.step
        sleep(3)


@pytest.mark.parametrize("read", [look_up, pull])
def test_any_state_is_not_that_of_a_replica_that_was_cut_off(cluster, read):
    counter = Counter(cluster)
    handles = [cluster.connect().model("counts") for _ in range(3)]
    for behind in cluster.machines:
        with cluster.cut_off([behind]):
            counter.push()
            sleep(2.5)
            assert [read(handle, min_version=0)[1].min() for handle in handles] == [counter.model.step] * 3
        sleep(1)


@pytest.mark.parametrize("read", [look_up, pull])
def test_a_bounded_read_fails_once_its_replica_is_too_old(cluster, read):
    Counter(cluster)
    handle = cluster.connect().model("counts")
    read(handle, **OPTIONS["bounded"])
    with cluster.cut_off(cluster.machines[:1]), cluster.cut_off(cluster.machines[1:2]):
        sleep(2 * LIMIT_MS / 1000)
        with pytest.raises(DeadlineExceeded):
            read(handle, timeout=3, **OPTIONS["bounded"])


@pytest.mark.parametrize("fault", ["pause", "kill"])
@pytest.mark.parametrize(("read", "kind"), [(look_up, "default"), (look_up, "any"), (pull, "any")])
def test_a_silent_server_costs_a_hurried_reader_at_most_one_call(cluster, read, kind, fault):
    """Each server fails in turn, for longer than any backoff. These reads need no leader."""
    Counter(cluster).push()
    handle = cluster.connect().model("counts")

    def failures(calls):
        count = 0
        for _ in range(calls):
            try:
                read(handle, timeout=TIMEOUT_S, **OPTIONS[kind])
            except DeadlineExceeded:
                count += 1
            sleep(0.1)
        return count

    for machine in cluster.machines:
        assert failures(10) == 0
        machine.pause() if fault == "pause" else machine.kill("the test")
        assert failures(50) <= 1
        machine.resume() if fault == "pause" else machine.start()
        sleep(3)
