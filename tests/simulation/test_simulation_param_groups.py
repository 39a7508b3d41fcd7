"""Training with parameter groups, clipping, held steps, tracked state and gathers, on simulated clusters under faults.

Every run checks S14 to S20 and compares each update with a NumPy reference. Each test also asserts that its seed
reaches the case that it is named for. If a change to the product moves a seed away from its case, choose another seed
whose report counts that case.
"""

from collections import Counter

import pytest

from paramserver.lab.simulation.campaign import RECIPE, draw_case, run_one
from paramserver.lab.simulation.recipe import RecipeLoad
from paramserver.lab.simulation.system import run_load
from paramserver.numerics.optimizers import Replace

OTHER_GRADIENTS = "blocks with other gradients than the step's first"
OTHER_RANKS = "blocks with other ranks than the step's first"
LEADER_KILLED = "leaders killed between sum and apply"
RESTARTED_PAST = "gathers that a rank restarted past"
WITHDRAWN_LATE = "steps withdrawn that other ranks had made"


def run(seeds: int | range, *cases: str) -> None:
    """Run the seeds, and check that they pass and that each case occurs."""
    counts: Counter[str] = Counter()
    for seed in [seeds] if isinstance(seeds, int) else seeds:
        report = run_one(seed, kind=RECIPE)
        report.raise_if_failed()
        counts.update(report.counts)
    assert [case for case in cases if not counts[case]] == []


def test_ranks_that_disagree_on_the_plan_apply_nothing() -> None:
    run(25, "plans rejected", "buffers replaced")


def test_a_held_step_is_applied_only_after_it_is_submitted() -> None:
    run(10, "steps submitted after a hold", "steps withdrawn")


def test_a_leader_killed_between_sum_and_apply_loses_nothing() -> None:
    run(4, LEADER_KILLED)


@pytest.mark.parametrize(("seed", "case"), [(9, OTHER_GRADIENTS), (51, OTHER_RANKS)], ids=["restart", "elastic"])
def test_a_step_has_one_norm_when_its_contributions_change(seed: int, case: str) -> None:
    run(seed, case, "blocks clipped")


def test_a_leader_killed_between_staging_and_release_loses_nothing() -> None:
    run(27, "leaders killed between staging and release", "staged sums applied", "blocks clipped")


def test_staged_sums_survive_snapshots() -> None:
    run(0, "snapshots restored with staged sums")


def test_a_rank_with_local_updates_follows_a_sum_that_was_computed_again() -> None:
    run(4, "returned sums computed differently", "blocks updated locally", "blocks pulled with their state")


def test_a_restarted_rank_resumes_from_the_record_of_its_step() -> None:
    run(4, "records restored", "steps replayed", "blocks skipped", "tensors without a gradient")


def test_a_gather_is_the_same_for_a_rank_that_repeats_it() -> None:
    run(4, "gathers repeated after a restart")


def test_rank_values_survive_snapshots() -> None:
    run(30, "snapshots restored with records", "snapshots restored with gathers")


def test_rank_that_restarts_past_a_gather_blocks_no_gather() -> None:
    """A restarted rank skips one gather and enters the next. Both gathers complete."""
    run(7, RESTARTED_PAST)


def test_restarted_rank_finishes_partially_applied_step() -> None:
    run(9, OTHER_GRADIENTS, "steps withdrawn")


@pytest.mark.parametrize("seed", [51, 85])
def test_an_elastic_rank_that_was_left_behind_can_withdraw_and_gather(seed: int) -> None:
    run(seed, "rank stood still", "steps withdrawn", "gathers")


def test_replace_optimizer_stores_mean_gradient_under_faults() -> None:
    """Two seeds pass with the `Replace` optimizer, including a leader kill between staging and releasing a sum."""
    counts: Counter[str] = Counter()
    for seed in (4, 18):
        drawn = draw_case(seed, kind=RECIPE)
        report = run_load(drawn, RecipeLoad(seed=seed, load_ms=drawn.options.load_ms, optimizer=Replace()))
        report.raise_if_failed()
        counts.update(report.counts)
    assert counts["leaders killed between staging and release"]


def test_leader_clips_single_block_model_under_faults() -> None:
    """Three seeds with a single-block model match the reference run, and clipping occurs."""
    counts: Counter[str] = Counter()
    for seed in (4, 9, 91):
        drawn = draw_case(seed, kind=RECIPE)
        report = run_load(drawn, RecipeLoad(seed=seed, load_ms=drawn.options.load_ms, one_block=True))
        report.raise_if_failed()
        counts.update(report.counts)
    assert counts["blocks clipped"]


def test_the_same_seed_gives_the_same_run() -> None:
    assert run_one(10, kind=RECIPE).trace_hash == run_one(10, kind=RECIPE).trace_hash


@pytest.mark.long
@pytest.mark.timeout(900)
def test_many_seeds_pass_and_cover_rare_cases() -> None:
    run(range(40, 120), OTHER_GRADIENTS, OTHER_RANKS, LEADER_KILLED, RESTARTED_PAST, WITHDRAWN_LATE, "steps replayed")
