"""Tests the verdicts on a user's script, with recorded steps in place of processes."""

import contextlib
import json
from types import SimpleNamespace

import pytest

from paramserver.cli import chaos, codes, entry
from paramserver.common import rehearsal
from paramserver.common.rehearsal import Observation
from paramserver.lab.chaos import run as chaos_run
from paramserver.lab.chaos import script_verdict
from paramserver.lab.chaos.kinds import During
from paramserver.lab.chaos.nemesis import StageRun
from paramserver.lab.chaos.observed import SCRIPT, Observed
from paramserver.lab.chaos.plan import FaultPlan
from paramserver.lab.chaos.report.comparison import comparison
from paramserver.lab.chaos.report.page import page
from paramserver.lab.chaos.result import from_json, to_json
from paramserver.lab.chaos.script_load import ScriptError, ScriptLoad
from paramserver.lab.chaos.suites import SUITES
from paramserver.lab.chaos.table import markdown
from paramserver.lab.chaos.verdict import Struck
from paramserver.lab.script import Recording, Script
from tests.unit.lab.chaos_results import result

TRAIN = Script(("python", "train.py"), 1)
INJECTED = {20: "kill_leader", 40: "kill_worker", 60: "pause_leader", 80: "kill_all"}


def trace(wrong_from=100):
    """Return one step per second. The worker restarts after step 40."""
    steps = (Observation(at, 0, "m", 0, {"t": {"w": str(at >= wrong_from)}}, at, 1 + (at > 40)) for at in range(100))
    return {one[:3]: one for one in steps}


@pytest.fixture
def judged(monkeypatch, tmp_path):
    """Judge the steps of a stage with INJECTED. Each further argument is the outcome of a run without faults."""

    def judge(found, *undisturbed, interrupted=False):
        left = list(undisturbed)

        def stage(_plan, planned, _faults, **_how):
            run = StageRun(planned, 0.0, tmp_path, trace=found, interrupted=interrupted)
            run.seen = Observed(compared_until_s=float("-inf"))
            run.seen.worker(SCRIPT, 0).times = [one.time_s for one in found.values()]
            for at, kind in INJECTED.items():
                times = {"before_s": at - 9, "start_s": at, "end_s": at + 1, "healed_s": at + 2, "until_s": at + 9}
                run.struck.append(Struck(kind=kind, repetition=0, during=During.WAITS, follower=False, **times))
            return run

        def repeat(*_):
            if isinstance(outcome := left.pop(0), BaseException):
                raise outcome
            return outcome

        cluster = contextlib.nullcontext(SimpleNamespace(folder=tmp_path, endpoints=""))
        monkeypatch.setattr(chaos_run, "run_stage", stage)
        monkeypatch.setattr(chaos_run, "Cluster", lambda *_, **_how: cluster)
        monkeypatch.setattr(script_verdict, "undisturbed", repeat)
        how = {"plan": SUITES["slice"], "seed": 1, "command": "", "replay": "", "folder": tmp_path, "script": TRAIN}
        judgment = chaos_run.run_chaos(chaos_run.ChaosOptions(**how), lambda _: None)
        assert not left
        return from_json(json.loads(json.dumps(to_json(judgment))))

    return judge


def test_equal_weights_pass_after_one_run_without_faults(judged):
    found = judged(trace(), trace())
    assert found.passed
    assert (found.summary.not_identical, found.summary.lost) == (0, None)
    assert len(found.unchecked) == 2
    assert "stopped 59 steps after" in found.unchecked["later effects of a restart"]


@pytest.mark.parametrize(
    ("step", "cause", "identical"),
    [
        (22, "a fault changed the training", [False, None, None, None]),
        (41, "the script resumes wrongly", [True, False, None, None]),
        (95, "the script resumes wrongly", [True] * 4),
    ],
)
def test_only_the_first_difference_is_blamed(judged, step, cause, identical):
    found = judged(trace(step), trace(), trace())
    assert found.problems[0].startswith(cause)
    assert f"after {step} steps" in found.problems[0]
    assert [one.bit_identical for one in found.faults] == identical
    assert found.summary.not_identical == 1


@pytest.mark.parametrize(
    ("runs", "verdict", "why"),
    [
        ((trace(5), trace()), "passed", "not deterministic"),
        ((trace(41), trace(), trace(70)), "passed", "not deterministic"),
        ((trace(), KeyboardInterrupt()), "incomplete", "the run was interrupted"),
        ((trace(), ScriptError("the script failed")), "failed", "a run without faults failed"),
    ],
)
def test_every_report_states_why_the_weights_were_not_compared(judged, runs, verdict, why):
    found = judged(*runs)
    assert (found.verdict, found.summary.faults, found.summary.not_identical) == (verdict, 4, None)
    for text in (" ".join(chaos.lines(found)), markdown(found), page(found, ()), comparison({"a": found, "b": found})):
        assert why in text
        assert not any(claim in text for claim in ("Nothing was lost", "| yes |", "<td>yes", "updates lost", "None"))


def test_interrupted_or_inexact_training_is_not_repeated(judged, tmp_path):
    assert judged(trace(41), interrupted=True).verdict == "incomplete"
    (tmp_path / rehearsal.INEXACT).touch()
    assert "asynchronous" in judged(trace(41)).unchecked["weights"]


def test_a_repeated_step_is_no_progress(tmp_path):
    first = trace()[1, 0, "m"]
    (tmp_path / "0.steps").write_text(f"{json.dumps(first)}\n[2, 0\n{json.dumps(first._replace(time_s=9))}\n")
    assert Recording(tmp_path, {}).read() == [first]


def test_a_crash_or_an_exit_is_told_from_an_injected_kill(tmp_path):
    load = ScriptLoad(SimpleNamespace(folder=tmp_path, endpoints=""), FaultPlan(), TRAIN, Observed(), {})
    log = ["rank 0 was killed by SIGKILL after 1.0 s: restart 1 of 9"]
    load.launcher = SimpleNamespace(code=None, output=lambda: "\n".join(log))
    load.find(SCRIPT, 0).process.kill()
    load.check()
    load.launcher.code = 0
    with pytest.raises(ScriptError, match="never connected"):
        load.check()
    (tmp_path / rehearsal.CONNECTED).touch()
    with pytest.raises(ScriptError, match="ended too early"):
        load.check()
    log.append("rank 0 exited with code 1 after 0.1 s: restart 2 of 9")
    (tmp_path / "rank0.log").write_text("Traceback (most recent call last):\n  File\nKeyError: 3\nloading\n")
    with pytest.raises(
        ScriptError, match=r"failed after a restart: rank 0 exited with code 1: KeyError: 3 \(see .*rank0.log"
    ):
        load.check()


def test_the_command_passes_the_script_and_skips_unfit_faults(monkeypatch):
    runs = []
    monkeypatch.setattr(chaos_run, "run_chaos", lambda options, _: runs.append(options) or result())
    for wrong in ("-n 2", "train.py", "--model-mb 1 -- python x", "--kinds join_worker -- python x"):
        assert entry.run(["chaos", "run", *wrong.split()]) == codes.USAGE
    assert entry.run(["chaos", "run", "--protocol", "paxos", "--", *TRAIN.command]) == codes.OK
    (options,) = runs
    assert options.script == TRAIN
    assert options.replay.endswith("--protocol paxos --network proxies --seed 1 -n 1 -- python train.py")
    assert {"join_worker", "lane_cut"} <= options.skipped.keys() - {one.kind for one in options.plan.faults}
