"""Tests the verdicts on a user's script, with recorded steps in place of processes."""

import contextlib
import json
from types import SimpleNamespace

import pytest

from paramserver.cli import codes, entry
from paramserver.cli.lab import chaos
from paramserver.common import rehearsal
from paramserver.common.rehearsal import Exit, Observation
from paramserver.lab.chaos import run as chaos_run
from paramserver.lab.chaos import script_length, script_load, script_verdict
from paramserver.lab.chaos.fault_clock import FaultClock
from paramserver.lab.chaos.impact import InjectedFault
from paramserver.lab.chaos.kinds import During
from paramserver.lab.chaos.nemesis import StageRun
from paramserver.lab.chaos.observed import SCRIPT, Observed
from paramserver.lab.chaos.plan import FaultPlan
from paramserver.lab.chaos.report.page import page
from paramserver.lab.chaos.report.pictures import recovered_ms
from paramserver.lab.chaos.result import from_json, to_json
from paramserver.lab.chaos.schedule import drawn
from paramserver.lab.chaos.script_load import ScriptEnded, ScriptError, ScriptLoad
from paramserver.lab.chaos.suites import SUITES
from paramserver.lab.chaos.table import markdown
from paramserver.lab.scripts import resuming
from paramserver.lab.scripts.script import Recording, Script
from tests.unit.lab.chaos_results import compared_page, result

TRAIN = Script(("python", "train.py"), 1)
INJECTED = {20: "kill_leader", 40: "kill_worker", 60: "pause_leader", 80: "kill_all"}


def trace(wrong_from=100):
    """Return one step per second. The worker restarts after step 40."""
    steps = (
        Observation(at, 0, "m", 0, {"t": {"w": str(at >= wrong_from)}}, at + 0.5, 1 + (at >= 40), at)
        for at in range(100)
    )
    return {one[:3]: one for one in steps}


def after_restart(**changes):
    """Return the history of a script that begins again with step 1, in a model that `changes` may rename."""
    old = list(trace().values())
    return old[:40] + [one._replace(step=one.step - 39, stored_step=one.step - 39, **changes) for one in old[40:]]


@pytest.fixture
def judged(monkeypatch, tmp_path):
    """Judge the steps of a stage with INJECTED. Each further argument is the outcome of a run without faults."""

    def judge(found, *undisturbed, interrupted=False, pauses=(), **options):
        left = list(undisturbed)

        def stage(_plan, planned, _faults, **_how):
            run = StageRun(planned, 0.0, tmp_path, interrupted=interrupted)
            run.recording = Recording(tmp_path)
            run.recording.read()
            history = run.recording.history = list(found.values()) if isinstance(found, dict) else found
            run.recording.trace = {one[:3]: one for one in reversed(history)}
            run.seen = Observed(compared_until_s=float("-inf"), pauses=list(pauses))
            run.seen.worker(SCRIPT, 0).times = [one.time_s for one in history]
            for at, kind in INJECTED.items():
                times = {"before_s": at - 9, "start_s": at, "end_s": at + 1, "healed_s": at + 2, "until_s": at + 9}
                run.injected.append(
                    InjectedFault(kind=kind, repetition=0, during=During.WAITS, follower=False, **times)
                )
            return run

        def repeat(*_):
            if isinstance(outcome := left.pop(0), BaseException):
                raise outcome
            return outcome

        monkeypatch.setattr(chaos_run, "run_stage", stage)
        monkeypatch.setattr(chaos_run, "Cluster", lambda *_, **_how: contextlib.nullcontext())
        monkeypatch.setattr(chaos_run, "ScriptLoad", lambda *_: None)
        monkeypatch.setattr(chaos_run, "time", SimpleNamespace(monotonic=lambda: 0.0))
        monkeypatch.setattr(script_verdict, "undisturbed", repeat)
        how = {"plan": SUITES["slice"], "seed": 1, "command": "", "replay": "", "folder": tmp_path, "script": TRAIN}
        judgment = chaos_run.run_chaos(chaos_run.ChaosOptions(**how | options), lambda _: None)
        assert not left
        return from_json(json.loads(json.dumps(to_json(judgment))))

    return judge


def test_equal_weights_pass_after_one_run_without_faults(judged):
    found = judged(trace(), trace(), strict=True)
    assert (found.verdict, found.summary.not_identical, found.summary.lost) == ("passed", 0, None)
    assert len(found.unchecked) == 2
    assert "ended 60 steps after" in found.unchecked["later effects of a restart"]
    assert chaos.lines(found)[0].startswith("Passed: the weights were bit-identical at 100 steps, through 4 faults")
    assert "<title>Faults: python train.py, seed 1</title>" in page(found, ())
    assert "<b>100</b><span>steps compared" in page(found, ())


def test_a_rank_that_was_never_restarted_is_named(judged):
    assert "resuming of rank 1" in judged(trace(), trace(), script=TRAIN._replace(workers=2)).unchecked


@pytest.mark.parametrize(
    ("step", "cause", "identical"),
    [
        (22, "a fault changed the training", [False, None, None, None]),
        (41, "the script resumes wrongly", [True, False, None, None]),
        (95, "the script resumes wrongly", [True, False, None, None]),
    ],
)
def test_only_the_first_difference_is_blamed(judged, step, cause, identical):
    found = judged(trace(step), trace(), trace())
    assert found.problems[0].startswith(cause)
    assert f"after {step} steps" in found.problems[0]
    assert [one.bit_identical for one in found.faults] == identical
    assert found.summary.not_identical == 1


def test_a_wrong_resume_names_what_the_workers_warned_about(judged, tmp_path):
    (tmp_path / rehearsal.UNTRACKED_NAMES).write_text('["iters", "rng"]\n["rng"]\n')
    found = judged(trace(41), trace(), trace())
    assert "a restart resets iters, rng; pass such objects to track()" in found.problems[0]
    assert "later effects of a restart" not in found.unchecked


def test_a_loop_that_cannot_be_repeated_exactly_is_named_whether_or_not_it_differs(judged, tmp_path):
    limit = "line 9 of train.py steps model 'm' more than once per iteration"
    (tmp_path / rehearsal.LIMITS).write_text(f"{json.dumps(limit)}\n" * 2)
    assert judged(trace(41), trace(), trace()).problems[0].endswith(f"on rank 0; {limit}")
    assert judged(trace(), trace()).unchecked["restarts at other points of an iteration"] == limit


@pytest.mark.parametrize("exact", [True, False])
def test_lost_progress_fails_whatever_the_weights_are(judged, tmp_path, exact):
    if not exact:
        (tmp_path / rehearsal.INEXACT).touch()
    for found, finding in (
        (judged(after_restart()), "'m' went back from step 39 to step 0"),
        (judged(after_restart(model="new"), trace()), "trains 'new' instead of continuing 'm'"),
    ):
        assert finding in found.problems[0]
        assert [one.lost for one in found.faults] == [None, 39, None, None]


def test_a_restart_may_begin_the_next_phase_or_return_to_the_stored_step():
    assert resuming.other_model(after_restart(model="new"), {"m", "new"}) is None
    assert resuming.earlier_step([one._replace(stored_step=1) for one in after_restart()]) is None


@pytest.mark.parametrize(
    ("runs", "verdict", "why"),
    [
        ((trace(5), trace(), trace()), "unverified", "before the first fault"),
        ((trace(41), trace(), trace(70)), "unverified", "not deterministic"),
        ((trace(), {(1, 0, "other"): None}), "unverified", "another model name"),
        ((trace(), KeyboardInterrupt()), "incomplete", "the run was interrupted"),
        ((trace(), ScriptError("the script failed")), "failed", "a run without faults failed"),
    ],
)
def test_every_report_states_why_the_weights_were_not_compared(judged, runs, verdict, why):
    found = judged(*runs)
    assert (found.verdict, found.summary.faults, found.summary.not_identical) == (verdict, 4, None)
    assert f'class="verdict {verdict}"' in page(found, ())
    for text in (
        " ".join(chaos.lines(found)),
        markdown(found),
        page(found, ()),
        compared_page({"a": found, "b": found}),
    ):
        assert why in text
        assert not any(claim in text for claim in ("nothing was lost", "| yes |", "<td>yes", "updates lost", "None"))
        assert ("not deterministic" in text) == (why == "not deterministic")


def test_interrupted_or_inexact_training_is_not_repeated(judged, tmp_path):
    assert judged(trace(41), interrupted=True).verdict == "incomplete"
    (tmp_path / rehearsal.INEXACT).touch()
    assert "asynchronous" in judged(trace(41)).unchecked["weights"]
    assert judged(trace(41), strict=True).verdict == "failed"


def test_a_pause_of_the_script_is_no_stall(judged):
    """No step completes for 5 s around the first two faults. The script validates for 4 s of the first gap."""
    history = [one for one in trace().values() if not 0 <= one.step % 20 < 4 or one.step > 50]
    found = judged(history, trace(), pauses=[(19.5, 22.0), (21.0, 23.5)])
    assert [(one.stall_ms, one.recovery_stall_ms) for one in found.faults[:2]] == [(0, 0), (4000, 4000)]
    assert (found.faults[1].healed_ms, recovered_ms(found.faults[1])) == (42_000, 44_500)
    assert page(found, ()).count("<td>a pause</td>") == 2  # Both tables report it for the second fault alone.


def test_a_stopped_worker_is_not_pausing():
    clock = FaultClock([(0.0, 10.0)], forced=(2.0, 5.0))
    assert clock(11.0) - clock(0.0) == 4.0


def test_a_short_script_is_told_how_many_steps_it_needs(tmp_path):
    plan, recording = SUITES["slice"], Recording(tmp_path)
    recording.trace = dict(list(trace().items())[:1])
    assert "never connected" in script_length.too_short(plan, drawn(plan, 1), recording)
    (tmp_path / rehearsal.CONNECTED).touch()
    assert "after 1 step; let it train for at least 120 steps" in script_length.too_short(
        plan, drawn(plan, 1), recording
    )


@pytest.fixture
def load(monkeypatch, tmp_path):
    monkeypatch.setattr(script_load, "launcher_of", lambda *_, **_how: SimpleNamespace(code=None))
    return ScriptLoad(SimpleNamespace(folder=tmp_path), FaultPlan(), TRAIN._replace(workers=3), Observed())


def test_a_repeated_step_is_no_progress(load, tmp_path):
    first = trace()[1, 0, "m"]
    (tmp_path / "0.steps").write_text(f"{json.dumps(first)}\n[2, 0\n{json.dumps(first._replace(time_s=9))}\n")
    assert load.poll_records().worker(SCRIPT, 0).times == [first.time_s]


def test_rank_0_is_killed_first(load):
    killed = []
    for _ in range(4):
        killed.append(load.next_to_kill()[1])
        load.find(SCRIPT, killed[-1]).process.kill()
    assert killed == [0, 2, 1, 0]


def test_a_crash_or_an_exit_is_told_from_an_injected_kill(load, tmp_path):
    with (tmp_path / rehearsal.EXITS).open("a", buffering=1) as exits:
        print(json.dumps(Exit(0, -9, "was killed by SIGKILL")), file=exits)
        load.find(SCRIPT, 0).process.kill()
        load.check()
        load.launcher.code = 0
        with pytest.raises(ScriptEnded):
            load.check()
        print(json.dumps(Exit(0, 1, "exited with code 1")), file=exits)
    (tmp_path / "rank0.log").write_text("Traceback (most recent call last):\n  File\nKeyError: 3\nloading\n")
    with pytest.raises(ScriptError, match=r"after a restart: rank 0 exited with code 1: KeyError: 3; see .*rank0.log$"):
        load.check()


def test_the_command_passes_the_script_and_skips_unfit_faults(monkeypatch):
    runs = []
    monkeypatch.setattr(chaos_run, "run_chaos", lambda options, _: runs.append(options) or result())
    for wrong in ("-n 2", "--strict", "train.py", "--model-mb 1 -- python x", "--kinds join_worker -- python x"):
        assert entry.run(["chaos", "run", *wrong.split()]) == codes.USAGE
    assert entry.run(["chaos", "run", "--protocol", "paxos", "--", *TRAIN.command]) == codes.OK
    (options,) = runs
    assert options.script == TRAIN
    assert options.replay.endswith("--protocol paxos --network proxies --seed 1 -n 1 -- python train.py")
    assert {"join_worker", "lane_cut"} <= options.skipped.keys() - {one.kind for one in options.plan.faults}


@pytest.mark.parametrize(
    ("flags", "kills", "hang_s"), [("", 1, 300), ("-n 4", 2, 300), ("-n 2 --repetitions 1 --hang-timeout 7", 1, 7)]
)
def test_by_default_two_ranks_are_killed_and_a_step_may_take_minutes(monkeypatch, flags, kills, hang_s):
    plans = []
    monkeypatch.setattr(chaos_run, "run_chaos", lambda options, _: plans.append(options.plan) or result())
    assert entry.run(["chaos", "run", "--kinds", "kill_worker", *flags.split(), "--", *TRAIN.command]) == codes.OK
    assert [(one.faults[0].repetitions, one.hang_s) for one in plans] == [(kills, hang_s)]
