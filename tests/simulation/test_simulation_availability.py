"""Limits on leader changes and stalls under single simulated faults.

Every run also checks for lost commands, duplicated commands and stale reads.
"""

from collections.abc import Sequence
from itertools import pairwise
from random import Random

import pytest

from paramserver.consensus.runtime.interface import Applied
from paramserver.consensus.simulation.case import Case
from paramserver.consensus.simulation.cluster import Cluster, SimulationOptions
from paramserver.consensus.simulation.faults import Fault, FaultKind
from paramserver.consensus.simulation.load import CountingListener, LedgerLoad
from paramserver.consensus.simulation.profile import Profile
from paramserver.consensus.simulation.report import Report
from paramserver.consensus.simulation.run import run_case
from paramserver.consensus.simulation.schedule import MS

RELIABLE = Profile()
TIMEOUT_MS = 300
NODES = (1, 2, 3)
LINKS = tuple((a, b) for a in NODES for b in NODES if a != b)
LOAD_MS = 4000


class Watch:
    """Runs one group on three nodes, and records when leaders start serving and when entries are applied."""

    def __init__(self, monkeypatch: pytest.MonkeyPatch) -> None:
        self.led: list[int] = []
        self.applied: list[int] = []
        self._clusters: list[Cluster] = []
        begin, leading, applied = LedgerLoad.begin, CountingListener.leading, CountingListener.applied

        def on_begin(load: LedgerLoad, cluster: Cluster) -> None:
            self._clusters = [cluster]
            begin(load, cluster)

        def on_leading(listener: CountingListener, term: int) -> None:
            self.led.append(self.now_ms)
            leading(listener, term)

        def on_applied(listener: CountingListener, batch: Sequence[Applied]) -> None:
            self.applied.append(self.now_ms)
            applied(listener, batch)

        monkeypatch.setattr(LedgerLoad, "begin", on_begin)
        monkeypatch.setattr(CountingListener, "leading", on_leading)
        monkeypatch.setattr(CountingListener, "applied", on_applied)

    @property
    def now_ms(self) -> int:
        return self._clusters[0].scheduler.now_us // MS

    def run(self, seed: int, *plan: Fault, profile: Profile = RELIABLE, clients_ms: int = LOAD_MS) -> Report:
        self.led.clear()
        self.applied.clear()
        options = SimulationOptions(load_ms=clients_ms, heal_some=False)
        case = Case(seed=seed, nodes=3, groups=1, replicas=3, clients=3, profile=profile, plan=plan, options=options)
        report = run_case(case)
        report.raise_if_failed()
        return report

    def leaders(self, after_ms: int = 0, until_ms: int = LOAD_MS) -> int:
        return sum(after_ms <= when < until_ms for when in self.led)

    def longest_pause_ms(self, after_ms: int, until_ms: int) -> int:
        """Return the longest interval in which no replica applied an entry."""
        times = [after_ms, *(when for when in self.applied if after_ms <= when < until_ms), until_ms]
        return max(later - earlier for earlier, later in pairwise(times))


@pytest.fixture
def watch(monkeypatch: pytest.MonkeyPatch) -> Watch:
    return Watch(monkeypatch)


@pytest.mark.parametrize("seed", range(3))
def test_follower_restarts_cause_no_election_or_stall(watch: Watch, seed: int) -> None:
    """A follower is killed every 300 ms. The leader stays, and no pause reaches an election timeout."""
    kills = [Fault(at_ms=at, kind=FaultKind.KILL, nodes=(3,), for_ms=150) for at in range(1000, 3500, 300)]
    report = watch.run(seed, *kills)
    assert report.faults["kill"] == len(kills)
    assert watch.leaders() == 1
    assert watch.longest_pause_ms(1000, 3500) < TIMEOUT_MS
    assert report.acknowledged > 100


@pytest.mark.parametrize("side", ["both ways", "leader is not heard", "leader hears nothing"])
def test_isolated_leader_is_replaced_exactly_once(watch: Watch, side: str) -> None:
    """The leader's links fail in one or both directions. One new leader takes over within five election timeouts."""
    links = {
        "both ways": [link for link in LINKS if 1 in link],
        "leader is not heard": [link for link in LINKS if link[0] == 1],
        "leader hears nothing": [link for link in LINKS if link[1] == 1],
    }[side]
    for seed in range(3):
        watch.run(seed, Fault(at_ms=1500, kind=FaultKind.CUT, links=tuple(links), for_ms=1500))
        assert watch.leaders(until_ms=1500) == 1
        assert watch.leaders(1500, 3000) == 1, f"seed {seed}"
        assert watch.longest_pause_ms(1500, 3000) < 5 * TIMEOUT_MS


@pytest.mark.parametrize("pair", [(1, 2), (1, 3), (2, 3)])
def test_partition_between_two_nodes_causes_at_most_one_election(watch: Watch, pair: tuple[int, int]) -> None:
    """Two nodes cannot reach each other, but both reach the third. Writes continue, with at most three terms."""
    for seed in range(3):
        cut = Fault(at_ms=1500, kind=FaultKind.CUT, links=(pair, pair[::-1]), for_ms=1500)
        report = watch.run(seed, cut)
        assert watch.leaders(1500) <= 1, f"seed {seed}"
        assert report.terms <= 3
        assert watch.longest_pause_ms(1500, 3000) < 4 * TIMEOUT_MS


@pytest.mark.parametrize("seed", range(4))
def test_congested_links_cause_limited_leader_changes(watch: Watch, seed: int) -> None:
    """All links are congested one by one and released in random order. There is at most one leader change per link,
    and the cluster recovers.
    """
    rng = Random(seed)
    order = rng.sample(LINKS, len(LINKS))
    storm = [
        Fault(
            at_ms=1000 + 100 * index,
            kind=FaultKind.CLOG,
            links=(link,),
            amount=2000,
            for_ms=rng.randrange(300, 2000),
        )
        for index, link in enumerate(order)
    ]
    report = watch.run(seed, *storm)
    assert report.faults["clog"] == len(LINKS)
    assert watch.leaders() <= 1 + len(LINKS)
    assert report.healed_ms < 10 * TIMEOUT_MS


@pytest.mark.parametrize("seed", range(4))
def test_writes_continue_despite_loss_duplication_and_delay(watch: Watch, seed: int) -> None:
    """The network loses 30% of messages, duplicates 50% and delays some by up to 5 s. The group makes progress, and
    recovers within ten timeouts after the network heals.
    """
    unreliable = Profile(
        ordered=False,
        loss_permille=300,
        duplicate_permille=500,
        delay_us=(25 * MS, 125 * MS),
        late_permille=30,
        late_us=(200 * MS, 5000 * MS),
    )
    report = watch.run(seed, profile=unreliable, clients_ms=8000)
    during = [when for when in watch.applied if 2000 <= when < 8000]
    assert len(during) > 5
    assert report.healed_ms < 10 * TIMEOUT_MS


@pytest.mark.parametrize("ppm", [-300_000, 300_000])
@pytest.mark.parametrize("node", [1, 2])
def test_clock_drift_of_30_percent_causes_no_election(watch: Watch, node: int, ppm: int) -> None:
    """One node's monotonic clock runs fast or slow, and the leader stays. Consensus never reads the wall clock."""
    watch.run(1, Fault(at_ms=1000, kind=FaultKind.CLOCK, nodes=(node,), amount=ppm, for_ms=2500))
    assert watch.leaders() == 1


@pytest.mark.parametrize("kind", [FaultKind.PAUSE, FaultKind.STALL])
def test_stalled_leader_causes_one_election(watch: Watch, kind: FaultKind) -> None:
    """The leader's process or event loop stops for 2 s. It is replaced and does not regain leadership."""
    for seed in range(3):
        watch.run(seed, Fault(at_ms=1500, kind=kind, leader_of=1, for_ms=2000))
        assert watch.leaders(1500) == 1, f"seed {seed}"
        assert watch.longest_pause_ms(1500, 3500) < 5 * TIMEOUT_MS


@pytest.mark.timeout(120)
def test_full_restart_elects_leader_within_ten_timeouts(watch: Watch) -> None:
    """All nodes restart together. Each of 30 seeds has a leader within ten election timeouts."""
    waits = []
    for seed in range(30):
        restart = Fault(at_ms=1000, kind=FaultKind.RESTART_ALL, nodes=NODES, amount=seed, for_ms=100)
        watch.run(seed, restart, clients_ms=1500)
        waits.append(min(when for when in watch.led if when > 1000) - 1000)
    assert max(waits) < 10 * TIMEOUT_MS, waits
