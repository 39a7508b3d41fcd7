"""Tests how fault plans are parsed, validated and turned into a schedule by a seed."""

from __future__ import annotations

import json
import tomllib
from pathlib import Path

import pytest

from paramserver.lab.chaos.faults import all_kinds
from paramserver.lab.chaos.plan import Entry, FaultPlan
from paramserver.lab.chaos.plan_file import LIMITS, PlanError, load, narrowed, parse
from paramserver.lab.chaos.schedule import drawn, skipped
from paramserver.lab.chaos.suites import EVERY_KIND, LASTING, OF_READERS, SUITES
from paramserver.processes.errors import ProcessError

TOML = """
version = 1
margin = 7
rest_s = [0.5, 0.75]
[[faults]]
kind = "kill_leader"
repetitions = 3
hold_s = 0.25
[[faults]]
kind = "pause_worker"
"""


def test_suites_list_every_fault_kind_in_a_fixed_order() -> None:
    """The order determines which schedule a seed produces, so changing it would break replays."""
    assert sorted(all_kinds()) == sorted((*EVERY_KIND, *LASTING, *OF_READERS))
    for name in ("quick", "full", "soak"):
        assert tuple(entry.kind for entry in SUITES[name].faults) == EVERY_KIND


def test_unavailable_fault_kind_raises_with_the_reason() -> None:
    """Only `rolling_upgrade` is unavailable. Injecting it reports that it needs an earlier release."""
    absent = [kind for kind in all_kinds().values() if kind.why_not]
    assert [kind.name for kind in absent] == ["rolling_upgrade"]
    for kind in absent:
        with pytest.raises(ProcessError, match=f"{kind.name} cannot be run: it needs an earlier release"):
            next(kind.inject(None, None))  # type: ignore[arg-type]


def test_a_plan_is_read_from_toml_and_json(tmp_path: Path) -> None:
    """A TOML file loads as the expected plan. That plan and every built-in suite survive a JSON round trip."""
    (tmp_path / "mine.toml").write_text(TOML)
    plan = load(tmp_path / "mine.toml")
    assert plan == FaultPlan(
        name="mine",
        margin=7,
        rest_s=(0.5, 0.75),
        faults=(
            Entry(kind="kill_leader", repetitions=3, ranges={"hold_s": (0.25, 0.25)}),
            Entry(kind="pause_worker"),
        ),
    )
    (tmp_path / "mine.json").write_text(json.dumps(plan.as_file()))
    assert load(tmp_path / "mine.json") == plan
    for suite in SUITES.values():
        assert parse(json.loads(json.dumps(suite.as_file()))) == suite


def test_all_plan_errors_are_reported_together() -> None:
    """A plan with eight mistakes produces eight messages, each naming its key."""
    with pytest.raises(PlanError) as caught:
        parse(
            {
                "version": 2,
                "margins": 3,
                "nodes": 2,
                "rest_s": [2, 1],
                "faults": [
                    {"kind": "kil_leader"},
                    {"kind": "kill_leader", "repetitions": 0, "hold": 1},
                    {"kind": "delay", "ms": "many"},
                ],
            }
        )
    assert caught.value.problems == [
        "version: expected 1, received 2",
        "unknown key 'margins'; did you mean margin?",
        "nodes: expected a whole number from 3 to 7, received 2",
        "rest_s: expected [from, to], received 2 above 1, received [2, 1]",
        "faults[0].kind: 'kil_leader' is not a kind of fault; did you mean kill_leader?",
        "faults[1].repetitions: expected a whole number from 1 to 10000, received 0",
        "faults[1].hold: unknown key; did you mean hold_s?; kill_leader has hold_s",
        "faults[2].ms: expected a number from 0 to 60000, received 'many'",
    ]


@pytest.mark.parametrize(("name", "text"), [("a.json", "{"), ("a.toml", "version =")])
def test_malformed_or_missing_plan_file_is_rejected(tmp_path: Path, name: str, text: str) -> None:
    (tmp_path / name).write_text(text)
    with pytest.raises(PlanError, match=f"{name}: not"):
        load(tmp_path / name)
    with pytest.raises(PlanError, match="No such file"):
        load(tmp_path / "other.json")


def test_seed_determines_the_fault_schedule() -> None:
    """The same seed produces the same schedule twice, and another seed produces a different one."""

    def shape(seed: int) -> list[tuple[object, ...]]:
        return [
            (stage.name, fault.kind.name, fault.repetition, fault.draw, fault.hold_s, fault.rest_s)
            for stage in drawn(SUITES["full"], seed)
            for fault in stage.faults
        ]

    assert shape(4) == shape(4)
    assert shape(4) != shape(5)


def test_fault_parameters_do_not_depend_on_other_plan_entries() -> None:
    """Adding `pause_leader` to a plan leaves the random parameters of `kill_leader` unchanged."""
    alone = drawn(narrowed(SUITES["quick"], ["kill_leader"], 2), 9)
    among = drawn(narrowed(SUITES["quick"], ["pause_leader", "kill_leader"], 2), 9)
    draws = {
        fault.repetition: fault.draw for stage in among for fault in stage.faults if fault.kind.name == "kill_leader"
    }
    assert {fault.repetition: fault.draw for stage in alone for fault in stage.faults} == draws


def test_network_faults_run_in_a_separate_stage_by_default() -> None:
    """Process faults and network faults get separate stages, unless the plan sets `together` or `links`."""
    plan = narrowed(SUITES["quick"], ["delay", "kill_leader"], None)
    assert [stage.name for stage in drawn(plan, 1)] == ["processes", "network"]
    from dataclasses import replace

    (one,) = drawn(replace(plan, together=True), 1)
    assert one.name == "network"
    assert {fault.kind.name for fault in one.faults} == {"delay", "kill_leader"}
    assert [stage.name for stage in drawn(replace(plan, links=True), 1)] == ["network"]


def test_unavailable_fault_kind_is_skipped_and_reported() -> None:
    plan = narrowed(SUITES["quick"], ["rolling_upgrade", "kill_leader"], None)
    assert [fault.kind.name for stage in drawn(plan, 1) for fault in stage.faults] == ["kill_leader"]
    assert "earlier release" in skipped(plan)["rolling_upgrade"]


def test_unknown_fault_kind_is_rejected_with_a_suggestion() -> None:
    with pytest.raises(PlanError, match="'kill_leadr' is not a kind of fault; did you mean kill_leader"):
        narrowed(SUITES["quick"], ["kill_leadr"], None)


def test_default_parameter_ranges_are_within_their_limits() -> None:
    for kind in all_kinds().values():
        for name, (low, high) in kind.ranges.items():
            assert LIMITS[name][0] <= low <= high <= LIMITS[name][1], f"{kind.name} {name}"


@pytest.mark.parametrize(
    ("kind", "name", "value"),
    [("loss", "p", [0.1, 2.0]), ("transfer_storm", "transfers", 0), ("stall_leader", "stall_s", 61)],
)
def test_out_of_range_fault_parameter_is_rejected(
    kind: str, name: str, value: object
) -> None:  # fmt: skip
    """Parsing rejects values such as a loss probability of 2, but accepts a negative clock jump."""
    with pytest.raises(PlanError, match=rf"faults\[0\]\.{name}: expected a number from"):
        parse({"version": 1, "faults": [{"kind": kind, name: value}]})
    assert parse({"version": 1, "faults": [{"kind": "clock_jump", "hours": [-5, -2]}]}).faults


def test_deeply_nested_plan_is_rejected(tmp_path: Path) -> None:
    (tmp_path / "deep.json").write_text("[" * 100_000)
    with pytest.raises(PlanError, match="nested too deep"):
        load(tmp_path / "deep.json")


@pytest.mark.parametrize(
    ("name", "encoding", "end"),
    [
        ("PLAN.TOML", "utf-8-sig", "\r\n"),
        ("plan.toml", "utf-8", "\r\n"),
        ("plan.toml.txt", "utf-8", "\n"),
        ("PLAN.JSON", "utf-8-sig", "\r\n"),
        ("plan.json.txt", "utf-8", "\n"),
    ],
)
def test_plan_loads_with_windows_encodings_and_file_names(tmp_path: Path, name: str, encoding: str, end: str) -> None:
    """A byte order mark, CRLF, an uppercase name or an added `.txt` does not change the plan."""
    text = TOML if "toml" in name.lower() else json.dumps(parse_toml().as_file(), indent=1)
    (tmp_path / name).write_bytes(text.replace("\n", end).encode(encoding))
    assert load(tmp_path / name).faults == parse_toml().faults


def test_invalid_encoding_or_curly_quote_error_gives_the_line(tmp_path: Path) -> None:
    """A plan has a Latin-1 character or curly quotes on line 2. Each error names the line and the offending byte or
    character.
    """
    path = tmp_path / "plan.toml"
    path.write_bytes('version = 1\nname = "Zürich"\n'.encode("latin-1"))
    with pytest.raises(PlanError, match=r"plan\.toml: line 2: byte 0xfc is not valid UTF-8"):
        load(path)
    path.write_text("version = 1\nname = \u201cnight\u201d\n", encoding="utf-8")
    with pytest.raises(PlanError, match="line 2 has \u201c: retype it as plain ASCII"):
        load(path)


def test_no_break_space_is_named_in_the_error(tmp_path: Path) -> None:
    (tmp_path / "plan.toml").write_text("version =\xa01\n", encoding="utf-8")
    with pytest.raises(PlanError, match="line 1 has a no-break space"):
        load(tmp_path / "plan.toml")


def parse_toml() -> FaultPlan:
    return parse(tomllib.loads(TOML))


def test_a_plan_gets_one_server_per_replica_unless_it_sets_their_number() -> None:
    def sizes(**keys: int) -> tuple[int, int]:
        plan = parse({"version": 1, "faults": [{"kind": "kill_minority"}], **keys})
        return plan.nodes, plan.replicas

    assert [sizes(), sizes(nodes=5), sizes(replicas=5), sizes(nodes=7, replicas=5)] == [(3, 3), (5, 3), (5, 5), (7, 5)]
    with pytest.raises(PlanError, match="5 replicas need at least 5 nodes, not 4"):
        sizes(nodes=4, replicas=5)
    with pytest.raises(PlanError, match="replicas: expected 3 or 5, received 1"):
        sizes(replicas=1)
