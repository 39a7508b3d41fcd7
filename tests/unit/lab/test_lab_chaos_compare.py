"""Tests the statistics, the cost estimate and the files of a comparison, on results that the tests build."""

import csv
import io
import math
import random
from dataclasses import fields, replace
from xml.etree import ElementTree

import pytest

from paramserver.lab.chaos.compare import cost, tables
from paramserver.lab.chaos.compare.intervals import VALUES_MIN, estimate
from paramserver.lab.chaos.compare.samples import samples
from paramserver.lab.chaos.compare.settings import grouped
from paramserver.lab.chaos.plan import Entry, FaultPlan
from paramserver.lab.chaos.report import comparison_pictures
from paramserver.lab.chaos.result import Distribution
from tests.unit.lab.chaos_results import ASSUMED, compared_page, fault, result

PLAN = FaultPlan(faults=(Entry(kind="kill_leader"),))


def run(seed, stalls=(40.0,), step_ms=10.0, flags="", **plan):
    plain = result()
    stage = replace(plain.stages[0], undisturbed={"digits": Distribution(p50=step_ms, p99=None, max=None, n=9)})
    return result(
        seed=seed,
        plan=replace(PLAN, **plan).as_file(),
        loads={**plain.loads, "servers": {"flags": flags}},
        stages=(stage,),
        faults=tuple(fault(stall_ms=one) for one in stalls),
    )


def alone(seed, step_ms):
    return run(seed, (), step_ms, nodes=1, replicas=1, faults=())


def compared(*runs):
    return grouped({f"{at}.json": one for at, one in enumerate(runs)})


def findings(*runs):
    return {row[0]: row[1:] for row in tables.differences(compared(*runs)).rows}


@pytest.mark.parametrize(("count", "ranks"), [(5, None), (6, (1, 6)), (9, (2, 8)), (20, (6, 15)), (100, (40, 61))])
def test_intervals_have_the_ranks_of_the_published_tables(count, ranks):
    assert estimate(range(count, 0, -1)).interval == ranks
    assert (ranks is None) == (count < VALUES_MIN)


def test_equal_settings_rarely_differ_although_the_faults_of_a_run_are_alike():
    """Each run is slower or faster as a whole. Counting its five faults as independent would find many differences."""
    chance = random.Random(1)

    def differs():
        runs = [
            run(seed, [level + chance.random() for _ in range(5)], flags=flags)
            for seed in range(9)
            for flags, level in (("--a", chance.lognormvariate(4, 1)), ("--b", chance.lognormvariate(4, 1)))
        ]
        return findings(*runs)["kill_leader"][-1] != tables.NOISE

    assert sum(differs() for _ in range(100)) <= 10


def test_a_small_difference_is_found_although_the_machine_drifts():
    """Paxos stalls 5 ms longer in every round, while the stalls of both protocols grow by 100 ms per round."""
    extra = {"--protocol raft": 0, "--protocol paxos": 5}
    runs = [run(seed, [100.0 * seed + ms], flags=flags) for seed in range(6) for flags, ms in extra.items()]
    assert findings(*runs) == {
        "protocol paxos compared with protocol raft": [],
        "kill_leader": ["+5.0", "+5.0 to +5.0", "longer"],
        "step time": ["+0.0", "+0.0 to +0.0", tables.NOISE],
    }
    assert findings(*runs[:-1])["kill_leader"] == ["+5.0", "-", tables.TOO_FEW]


@pytest.mark.parametrize("key", [one.name for one in fields(FaultPlan) if one.name not in ("name", "faults")])
def test_every_key_of_a_plan_names_the_runs_in_which_it_differs(key):
    assert [one.name.split()[0] for one in compared(run(1), run(1, **{key: 7})).settings] == [key, key]


def test_runs_are_named_by_their_faults_and_an_older_result_has_three_replicas():
    longer = run(1, faults=(Entry(kind="kill_leader", ranges={"hold_s": (2.0, 3.0)}),))
    names = [one.name for one in compared(run(1), longer).settings]
    assert names == ["kill_leader hold_s default", "kill_leader hold_s [2.0, 3.0]"]
    older = replace(run(2), plan={key: value for key, value in run(2).plan.items() if key != "replicas"})
    assert [list(one.runs) for one in compared(run(1), older).settings] == [[1, 2]]


def test_only_settings_that_differ_in_one_choice_are_paired():
    runs = [run(1, flags=f"--protocol {name}", nodes=n, replicas=n) for name in ("raft", "paxos") for n in (3, 5)]
    assert [name for name, cells in findings(*runs).items() if not cells] == [
        "nodes 5, replicas 5 compared with nodes 3, replicas 3 (protocol raft)",
        "protocol paxos compared with protocol raft (nodes 3, replicas 3)",
        "protocol paxos compared with protocol raft (nodes 5, replicas 5)",
        "nodes 5, replicas 5 compared with nodes 3, replicas 3 (protocol paxos)",
    ]


def simulated_loss(rate_per_s, interval_s, assumed, chance):
    """Train for 20,000 intervals. A failure repeats the current interval, after a restart that may fail too."""
    total_s, count = 0.0, 20_000
    for _ in range(count):
        needed_s = interval_s + assumed.checkpoint_s
        while (failure_s := chance.expovariate(rate_per_s)) < needed_s:
            total_s, needed_s = total_s + failure_s, assumed.restart_s + interval_s + assumed.checkpoint_s
        total_s += needed_s
    return 1 - count * interval_s / total_s


@pytest.mark.parametrize("per_day", [10, 500])
def test_the_loss_with_checkpoints_matches_a_simulation_and_their_interval_is_the_best(per_day):
    best_s, lost = cost.checkpoint_interval_s(per_day, ASSUMED), cost.checkpoints_lost(per_day, ASSUMED)
    assert simulated_loss(per_day / cost.DAY_S, best_s, ASSUMED, random.Random(1)) == pytest.approx(lost, rel=0.04)
    assert all(cost.checkpoints_lost(per_day, ASSUMED, best_s * factor) > lost for factor in (0.98, 1.02))


def test_checkpoints_win_exactly_below_the_break_even_rate():
    own = cost.Replicated(failure_s=0.5, step_share=0.1)
    rate = cost.break_even(own, ASSUMED)
    assert cost.checkpoints_lost(0.99 * rate, ASSUMED) < own.lost(0.99 * rate)
    assert cost.checkpoints_lost(1.01 * rate, ASSUMED) > own.lost(1.01 * rate)
    assert cost.break_even(cost.Replicated(0.5, 0.0), ASSUMED) == 0
    assert cost.break_even(cost.Replicated(3000.0, 0.5), ASSUMED) == math.inf


def test_a_failure_costs_its_stalls_once_and_a_worker_at_least_a_restart():
    assert cost.failure_s([fault(stall_ms=100.0, recovery_stall_ms=300.0)], 60) == 0.4
    assert cost.failure_s([fault(stall_ms=100.0, recovery_stall_ms=100.0), fault(invalid="no load")], 60) == 0.1
    assert cost.failure_s([fault(kind="kill_worker", stall_ms=2000.0), fault(stall_ms=0.0)], 60) == 30
    assert cost.failure_s([fault(), fault(hang=True, stall_ms=None)], 60) is None


def test_the_cost_includes_replication_only_with_unreplicated_runs_of_the_same_workload():
    """Steps take 10 ms instead of 8 ms, and 864 failures per day stall for 1 s each."""
    assumed = replace(ASSUMED, failures_per_day=864)
    own, plain = run(1, [1000.0]), alone(1, 8.0)
    assert tables.costs(compared(own, plain), assumed).rows[0][1:5] == ["1.0", "1.00%", "20%", "21%"]
    assert "from noise for: nodes 3, replicas 3" in tables.costs(compared(own, plain), assumed).notes[-1]
    other = replace(plain, loads={"digits": {"ranks": 7}})
    assert tables.costs(compared(own, other), assumed).rows[0][1:] == ["1.0", "1.00%", "-", "-", "-"]


def test_the_step_time_of_a_delayed_script_is_not_reported():
    slowed = replace(run(1), loads={"script": {"command": "train", "slowed": True}})
    table = tables.steps(compared(slowed))
    assert table.rows[0][1] == "-"
    assert "train for more steps" in table.notes[-1]


def test_the_csv_file_has_every_sample_and_no_formula():
    odd = replace(run(2, flags="--protocol paxos"), faults=(fault(target='=1+1,"é"', invalid="no load"),))
    rows = list(csv.DictReader(io.StringIO(samples(compared(run(1, [40.0, 60.5]), odd, alone(1, 4.0))))))
    assert [(row["protocol"], row["kind"], row["stall_ms"], row["step_ms"], row["outcome"]) for row in rows] == [
        ("default", "kill_leader", "40.0", "", "fine"),
        ("default", "kill_leader", "60.5", "", "fine"),
        ("default", "none", "", "10.0", "passed"),
        ("paxos", "kill_leader", "41.5", "", "invalid"),
        ("paxos", "none", "", "10.0", "passed"),
        ("default", "none", "", "4.0", "passed"),
    ]
    assert rows[3]["target"] == '\'=1+1,"é"'


def test_the_charts_are_svg_documents_that_name_each_setting_literally():
    both = compared(run(1, flags="--protocol <b>$x$"), run(1, flags="--protocol paxos"), alone(1, 5.0))
    pictures = comparison_pictures.drawn(both, ASSUMED)
    assert list(pictures) == ["stalls.svg", "cost.svg"]
    for picture in pictures.values():
        assert {"protocol <b>$x$", "protocol paxos"} <= set(ElementTree.fromstring(picture.svg).itertext())


def test_one_failed_run_fails_its_setting():
    text = compared_page({"a": run(1), "b": replace(run(2), problems=("2 updates are lost",)), "c": run(3)})
    assert 'class="verdict failed"' in text
    assert "seed 2: 2 updates are lost" in text
