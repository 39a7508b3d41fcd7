"""Tests the verdict that compares a run with faults against a run without them."""

import json
import struct
from collections.abc import Callable
from dataclasses import replace

import pytest

from paramserver.lab.demos.checks import KILL_LEADER, KILL_WORKER, Fault, Requirements, RunResult, judge
from paramserver.lab.final import BlockKey, FinalState, Replica
from paramserver.lab.records import End, Record, Step

STEPS = 60
WANTED = Requirements(steps=STEPS, margin=10, accuracy_min=0.95, replicas=3)
KEY = BlockKey(1, 0)


def state(**changes: object) -> FinalState:
    copy = Replica(version=STEPS, digest="aa", weights=struct.pack("<4f", 1, 2, 3, 4))
    blocks = {key: dict.fromkeys((1, 2, 3), copy) for key in (KEY, BlockKey(2, 1))}
    return replace(FinalState(1, 1, 8, blocks, {}), **changes)  # type: ignore[arg-type]


def run(*, faults: bool) -> RunResult:
    steps = tuple(Step(number, number * 0.1) for number in range(STEPS))
    some = tuple(Record(rank, (*steps, End(6.0, 0.97, "dd"))) for rank in (0, 1))
    injected = (
        Fault(KILL_LEADER, 2, 1, at_s=2.0, restored_s=3.0, until_s=3.0),
        Fault(KILL_WORKER, 1, None, at_s=4.0, restored_s=4.0),
    )
    return RunResult(some, state(), injected if faults else ())


def with_copy(result: RunResult, **changes: object) -> RunResult:
    """Return the result with these changes to node 3's copy of one block."""
    blocks = {key: dict(copies) for key, copies in result.final.blocks.items()}
    blocks[KEY][3] = replace(blocks[KEY][3], **changes)  # type: ignore[arg-type]
    return replace(result, final=replace(result.final, blocks=blocks))


def test_identical_runs_pass() -> None:
    """Both runs end with the same weights. The verdict has no problems, and its JSON lists both faults."""
    verdict = judge(run(faults=True), run(faults=False), WANTED)
    assert verdict.problems == ()
    assert verdict.passed
    assert json.loads(json.dumps(verdict.as_json())) == {
        "accuracy": 0.97,
        "steps": 60,
        "steps_per_s": 10.0,
        "faults": [
            {"kind": "kill_leader", "node": 2, "stall_ms": 0.0},
            {"kind": "kill_worker", "node": 1, "stall_ms": 0.0},
        ],
        "lost": 0,
        "duplicated": 0,
        "bit_identical": True,
    }


WRONG: dict[str, tuple[Callable[[RunResult], RunResult], str]] = {
    "a weight": (lambda r: with_copy(r, weights=struct.pack("<4f", 1, 2, 3.0000002, 4)), "1 of 4 weights differ"),
    "a digest": (lambda r: with_copy(r, digest="ab"), "digest ab, not aa"),
    "no weights": (lambda r: with_copy(r, weights=b""), "0 bytes, not 16"),
    "a version too low": (lambda r: with_copy(r, version=STEPS - 1), "1 acknowledged updates are lost"),
    "a version too high": (lambda r: with_copy(r, version=STEPS + 1), "1 updates were applied twice"),
    "a replica missing": (
        lambda r: replace(r, final=state(blocks={KEY: dict(list(r.final.blocks[KEY].items())[:2])})),
        "2 replicas of 3",
    ),
    "no state at all": (lambda r: replace(r, final=state(blocks={})), "no replica holds any block"),
    "too few steps": (
        lambda r: replace(r, records=tuple(replace(record, events=record.events[5:]) for record in r.records)[:0]),
        "0 steps were made",
    ),
    "no accuracy": (
        lambda r: replace(r, records=tuple(replace(record, events=record.events[:-1]) for record in r.records)),
        "accuracy nan% is below",
    ),
    "low accuracy": (
        lambda r: replace(
            r, records=tuple(replace(record, events=(*record.events[:-1], End(6.0, 0.9, "dd"))) for record in r.records)
        ),
        "accuracy 90.00% is below 95%",
    ),
    "another digest in a worker": (
        lambda r: replace(
            r,
            records=tuple(replace(record, events=(*record.events[:-1], End(6.0, 0.97, "de"))) for record in r.records),
        ),
        "2 different model digests",
    ),
    "a fault too early": (
        lambda r: replace(r, faults=(replace(r.faults[0], at_s=0.5), r.faults[1])),
        "5 steps before it, not 10",
    ),
    "a fault too late": (
        lambda r: replace(r, faults=(r.faults[0], replace(r.faults[1], at_s=5.5))),
        "5 steps after it, not 10",
    ),
    "a fault without load": (
        lambda r: replace(r, faults=(replace(r.faults[0], restored_s=2.0), r.faults[1])),
        "no load while it lasted",
    ),
}


@pytest.mark.parametrize("wrong", WRONG)
def test_each_defect_fails_the_verdict(wrong: str) -> None:
    """One aspect of a passing run is changed. The verdict reports it and has exit code 1."""
    change, message = WRONG[wrong]
    verdict = judge(change(run(faults=True)), run(faults=False), WANTED)
    assert not verdict.passed
    assert [problem for problem in verdict.problems if message in problem], verdict.problems


@pytest.mark.parametrize(
    "wrong", ["a weight", "a digest", "no weights", "a version too low", "a replica missing", "no state at all"]
)
def test_different_or_missing_weights_are_not_bit_identical(wrong: str) -> None:
    """A defect in either of the two runs clears `bit_identical`."""
    change, _ = WRONG[wrong]
    assert not judge(change(run(faults=True)), run(faults=False), WANTED).bit_identical
    assert not judge(run(faults=True), change(run(faults=False)), WANTED).bit_identical


def test_block_three_versions_behind_counts_as_three_lost_updates() -> None:
    verdict = judge(with_copy(run(faults=True), version=STEPS - 3), run(faults=False), WANTED)
    assert (verdict.lost, verdict.duplicated) == (3, 0)
