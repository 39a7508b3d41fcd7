"""A job beside one impaired server keeps its progress, and the servers tell the truth about it (C11 one-verdict)."""

import pytest

from paramserver.lab.simulation import campaign
from paramserver.lab.simulation.impaired.script import MUST_BE_REACHED

pytestmark = pytest.mark.timeout(600)

FIXED_SEEDS = {
    "filled volume": (43, ["cause full disk", "rejoined", "models admitted"]),
    "slow disk": (9, ["cause slow disk", "commands delayed"]),
    "slow disk with locks": (34, ["cause slow disk", "locks granted", "verdict empty"]),
    "slow disk with pauses": (174, ["cause slow disk", "verdict following", "rejoined"]),
    "CPU quota": (190, ["cause cpu", "verdict unfit"]),
    "hidden quota": (198, ["quota found", "stopped after health --strict", "waits ended"]),
}
"""A seed for each fault, and the states that it must reach. The mutations of the policies name these cases."""


def run(seed):
    report = campaign.run_one(seed, kind=campaign.IMPAIRED, protocol="paxos" if seed % 2 else "raft")
    report.raise_if_failed()
    return report


@pytest.mark.parametrize("fault", FIXED_SEEDS, ids=lambda fault: fault.replace(" ", "-"))
def test_known_fault_reaches_its_policy(fault):
    seed, states = FIXED_SEEDS[fault]
    counts = run(seed).counts
    assert [state for state in states if not counts.get(state)] == []


PAST_FAILURES = {
    "a slow disk looked fast while it waited for a snapshot": 1109,
    "a pausing leader was found too late": 1129,
    "a leader's guess made a restarted server fit": 2039,
    "a busy group renewed the timeout of a stranded worker": 2112,
    "a dead peer made a healthy disk look slow": 2113,
    "snapshots piled up during a long transfer": 2130,
    "the peers of a slow link forgot their speed too early": 2204,
    "snapshots excused a slow link": 2270,
    "a round of snapshots filled the measurement": 2367,
    "a server that stored nothing looked fast": 2402,
    "workers waited too long for a briefly full log": 2439,
    "a CPU quota was blamed on the disk during snapshots": 2511,
    "a slower disk was stuck while it wrote snapshots": 2597,
    "simulated writes stayed slow after a CPU quota had ended": 2830,
    "lightly loaded peers overstated their speed": 3007,
    "resent chunks of snapshots congested a slow link": 3117,
    "a throttled server was stuck while it wrote snapshots": 3688,
    "short dips hid a slow link in long steps": 3744,
    "a slower disk was stuck while it served other leaders": 3774,
    "a disk that first looked stalled raised two alarms": 4423,
    "a link just beyond the limit was not found within a minute": 5262,
    "a second reserve file took the space of the next snapshot": 5737,
}
"""A seed's run shifts with the code, so each of these faults also has a unit test or a scripted one."""


@pytest.mark.long
@pytest.mark.parametrize("failure", PAST_FAILURES, ids=lambda failure: str(PAST_FAILURES[failure]))
def test_seed_that_found_a_fault_passes(failure):
    run(PAST_FAILURES[failure])


def test_a_sweep_fails_if_no_seed_reaches_a_state():
    totals = campaign.Totals()
    totals.counts.update(set(MUST_BE_REACHED) - {"rejoined"})
    totals.kinds[campaign.IMPAIRED] = campaign.COVERING_SEEDS - 1
    assert totals.unreached() == []
    totals.kinds[campaign.IMPAIRED] += 1
    assert totals.unreached() == totals.as_json(1)["unreached"] == ["rejoined"]
