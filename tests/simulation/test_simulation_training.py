"""Training on a simulated cluster, with workers that retry early, crash and restart.

Every block that a rank receives, and the final state of every replica, must be bit-identical to a NumPy run without
servers. A failure prints the seed, faults and trace. Reproduce it with `paramserver.lab.simulation.run_seed(seed)`.
"""

from functools import partial

import pytest

from paramserver.consensus.simulation.faults import Fault, FaultKind
from paramserver.consensus.simulation.profile import Profile
from paramserver.consensus.simulation.schedule import MS
from paramserver.lab.simulation import reader, reference, run_seed
from tests.sampling import sample
from tests.simulation.seeds import run_until

REQUIRED_EVENTS = (
    "kill",
    "power cut",
    "rank killed",
    "rank: deadline",
    "rank: DUPLICATE",
    "rank: NOT_LEADER",
    "pushes repeated",
    "sums dropped",
    "streams parked",
    "snapshots written",
    "snapshots sent",
    "sums logged in BF16",
    "sums logged in FP16",
    "gradients in BF16",
    "gradients in FP16",
    "weights in BF16",
    "weights in FP16",
)


@pytest.mark.long
@pytest.mark.timeout(300)
def test_seeds_pass_and_cover_required_events() -> None:
    run_until(run_seed, *REQUIRED_EVENTS, times=2)


@pytest.mark.rotating(1)
@pytest.mark.parametrize("what", ["sums logged in BF16", "gradients in BF16", "weights in BF16"])
def test_missing_rounding_in_reference_is_detected(what: str, monkeypatch: pytest.MonkeyPatch) -> None:
    """A seed that uses bf16 passes. It fails once the reference run omits the rounding."""
    # The codecs of a seed do not depend on its timing.
    seed = {"sums logged in BF16": 27, "gradients in BF16": 4, "weights in BF16": 8}[what]
    report = run_seed(seed)
    report.raise_if_failed()
    assert report.counts[what]
    monkeypatch.setattr(reference, "rounded", lambda _codec, values: values)
    assert "other bits" in str(run_seed(seed).failure)


def test_resent_step_is_applied_once() -> None:
    """Slow syncs and leader kills make ranks resend pushes whose outcome is unknown. No push is lost or applied
    twice (bug: retry_applies_twice).
    """
    slow_log = Profile(sync_us=(20 * MS, 150 * MS), delay_us=(500, 5 * MS))
    kills = tuple(
        Fault(at_ms=at_ms, kind=FaultKind.KILL, leader_of=1 + at_ms // 1000 % 2, for_ms=300)
        for at_ms in range(1500, 5000, 500)
    )
    run_until(partial(run_seed, profile=slow_log, plan=kills, nodes=3), "pushes repeated", times=3)


@pytest.mark.parametrize("seed", sample(range(8), 1))
def test_overlapping_reads_share_only_later_confirmations(seed: int, monkeypatch: pytest.MonkeyPatch) -> None:
    """Every read is a burst, on a network whose delays vary widely. A leader dies in between."""
    monkeypatch.setattr(reader, "BURST_SHARE", 1)
    kill = Fault(at_ms=2000, kind=FaultKind.KILL, leader_of=1, for_ms=300)
    report = run_seed(seed, profile=Profile(delay_us=(200, 8 * MS)), plan=(kill,), nodes=3)
    report.raise_if_failed()
    assert report.counts["linearizable reads"] > 100


def test_a_seed_replays_exactly() -> None:
    assert run_seed(7) == run_seed(7)
