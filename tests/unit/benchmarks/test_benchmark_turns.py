"""How the push-pull benchmark schedules the compared systems and computes rates and ratios from recorded steps."""

from pathlib import Path

import pytest

from benchmarks.peers import environment
from benchmarks.peers.environment import Unavailable
from benchmarks.peers.processes import SystemFailed
from benchmarks.push_pull import __main__ as push_pull
from benchmarks.push_pull import pacing, report, rows
from benchmarks.push_pull.case import Case
from benchmarks.push_pull.comparing import Found, compare, fitting
from benchmarks.push_pull.ours import OurOptions
from benchmarks.push_pull.system import System
from benchmarks.push_pull.turns import Effort, Turn, Turns, interleaved, take_turn


class Recorded(System):
    """A mock system that records steps of a given duration without running them."""

    name = "recorded"

    def __init__(self, case: Case, step_s: float) -> None:
        super().__init__(case)
        self.step_s = step_s
        self.now_s = 100.0
        self.failing = False

    def start(self) -> None:
        pass

    def step(self, steps: int, timeout_s: float) -> tuple[int, int]:
        if self.failing:
            raise SystemFailed("it fails")
        first = self.gate.granted
        self.gate.grant(steps)
        self.now_s += 1000.0  # The time between turns must not count.
        for number in range(steps):
            length_s = 50.0 if number == 0 else self.step_s
            for record in self.records:
                with record.open("ab") as file:
                    file.write(pacing._RECORD.pack(self.now_s, self.now_s + length_s))
            self.now_s += length_s
        return first, steps


def turns(name: str, rates: list[float], replicas: int = 1, workers: int = 2) -> Turns:
    system = Recorded(Case(model_mb=64, workers=workers), 1.0)
    system.name, system.replicas = name, replicas
    system.close()
    measured_turns = [
        Turn(
            steps=3,
            mb_per_s=rate,
            lengths_ms=[1.0],
            cpu_s_per_gb=1.0,
            server_cpu_s_per_gb=[0.5],
            server_peak_bytes=10**9,
            elsewhere=0.0,
        )
        for rate in rates
    ]
    return Turns(system, measured_turns)


@pytest.mark.parametrize("workers", [1, 2, 4])
def test_rate_counts_fp32_bytes_both_ways_for_all_ranks(workers: int) -> None:
    """The rate uses the fp32 model size even with bf16. The slow first step of the turn is excluded."""
    with Recorded(Case(model_mb=64, workers=workers, codec="bf16"), 0.5) as system:
        turn = take_turn(system, seconds=2.0, step_s=0.5)
    assert turn.steps == 4
    assert turn.mb_per_s == pytest.approx(2 * 64 * 2**20 * workers / 0.5 / 1e6)
    assert turn.lengths_ms == pytest.approx([500.0] * 4 * workers)


def test_failed_system_takes_no_turns_and_reports_its_error() -> None:
    """One of two interleaved systems fails. Its error is recorded, and the other completes both rounds."""
    with Recorded(Case(model_mb=1, workers=1), 0.01) as good, Recorded(Case(model_mb=1, workers=1), 0.01) as bad:
        assert isinstance(bad, Recorded)
        bad.failing = True
        succeeded, failed = interleaved([good, bad], Effort(rounds=2, seconds=0.01, warm_up_mb=1))
    assert (len(succeeded.turns), succeeded.failure) == (2, "")
    assert (len(failed.turns), failed.failure) == (0, "it fails")


def test_ratio_is_the_median_of_per_round_ratios() -> None:
    ours, theirs = turns("paramserver", [100, 50, 10], 3), turns("torch-rpc", [200, 200, 5])
    alone = turns("paramserver", [200, 100, 40], 1)
    assert rows.ratios(ours, [theirs, alone]) == {
        "fp32_64mb_w2_vs_torch-rpc": 0.5,
        "fp32_64mb_w2_replicas3_vs_1": 0.5,
    }


def test_row_has_the_median_rate_and_required_keys() -> None:
    row = rows.row(turns("paramserver", [100, 300, 200]))
    assert row["mb_per_s"] == 200
    assert set(row) >= {"system", "model_mb", "workers", "replicas", "codec", "durability", "step_ms", "cpu_s_per_gb"}
    assert set(row["step_ms"]) == {"p50", "p99"}


def test_peers_that_do_not_fit_side_by_side_run_in_batches() -> None:
    assert fitting({"a": 10, "b": 10, "c": 25, "d": 90}, 10, 40) == [["a", "b"], ["c"], ["d"]]
    assert fitting({}, 10, 40) == [[]]


def test_unavailable_peer_is_reported_as_missing(monkeypatch: pytest.MonkeyPatch) -> None:
    """Without an interpreter for torch-rpc, the result has an installation hint for it and only paramserver's row."""

    def nowhere(module: str, distribution: str) -> str:
        raise Unavailable(environment.INSTALL)

    def ours_only(make: object, others: dict, effort: object, found: Found, what: str) -> tuple[Turns, list[Turns]]:
        for name, make_peer in others.items():
            with pytest.raises(Unavailable) as why:
                make_peer()
            found.missing[f"{name} {what}"] = str(why.value)
        return turns("paramserver", [1.0]), []

    monkeypatch.setattr("benchmarks.peers.launcher.version", nowhere)
    monkeypatch.setattr("benchmarks.push_pull.comparing.side_by_side", ours_only)
    comparison = compare(Case(model_mb=1, workers=1), OurOptions(), peers=["torch-rpc"], effort=Effort())
    install = "make install-peers"
    assert comparison.missing == {"torch-rpc fp32_1mb_w1": install, "torch-rpc-plain fp32_1mb_w1": install}
    assert [row["system"] for row in comparison.rows] == ["paramserver"]


def test_rank_takes_and_records_the_steps_that_the_gate_grants(tmp_path: Path) -> None:
    """The gate grants two steps and then a third. The rank takes them in order, and records each only when it has
    finished.
    """
    gate = pacing.Gate(tmp_path / "gate")
    gate.grant(2)
    steps = pacing.Pace(tmp_path / "gate", tmp_path / "record").steps()
    assert [next(steps), next(steps)] == [0, 1]
    assert pacing.taken(tmp_path / "record") == 1, "the second step is still being taken"
    gate.grant(1)
    assert next(steps) == 2
    (first,) = pacing.read(tmp_path / "record", 0, 1)
    assert first.begin_s <= first.end_s


@pytest.mark.parametrize(
    "flags", [["--model-mb", "0"], ["--workers", "65"], ["--codec", "int8"], ["--peers", "mpi"], ["--suite", "profile"]]
)
def test_invalid_flags_exit_with_status_2(flags: list[str]) -> None:
    with pytest.raises(SystemExit) as raised:
        push_pull.parsed(flags)
    assert raised.value.code == 2


def test_a_table_has_one_line_per_system() -> None:
    """Results for three replicas, one replica and gloo become three table rows, each with its own label and figure."""
    systems = [turns("paramserver", [100.0], 3), turns("paramserver", [200.0], 1), turns("gloo", [300.0], 1)]
    _, _, *lines = report.figures({"rows": [rows.row(system) for system in systems]})
    assert [line.strip("| ").split(" | ")[:3] for line in lines] == [
        ["2", "paramserver, 3 replicas", "100"],
        ["2", "paramserver, 1 replica", "200"],
        ["2", "gloo", "300"],
    ]
