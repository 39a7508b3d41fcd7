"""Training with parameter groups, clipping, held steps, tracked state and gathers, on simulated clusters under faults.

Every run checks S14 to S20 and compares each update with a NumPy reference. Each test searches for seeds that
reach its case, and the tests share their runs.
"""

from dataclasses import replace
from functools import cache, partial
from itertools import count, islice

import pytest

from paramserver.consensus.simulation.report import Report
from paramserver.lab.simulation import recipe
from paramserver.lab.simulation.campaign import RECIPE, draw_case, run_one
from paramserver.lab.simulation.recipe_worker import RecipeWorker
from paramserver.lab.simulation.system import run_load
from paramserver.model.spec import Mode
from paramserver.numerics.optimizers import Replace
from tests.simulation.frequent_snapshots import with_frequent_snapshots
from tests.simulation.seeds import SEEDS, run_until

OTHER_GRADIENTS = "blocks with other gradients than the step's first"
OTHER_RANKS = "blocks with other ranks than the step's first"
LEADER_KILLED = "leaders killed between sum and apply"
KILLED_WHILE_STAGED = "leaders killed between staging and release"
RESTARTED_PAST = "gathers that a rank restarted past"
WITHDRAWN_LATE = "steps withdrawn that other ranks had made"

pytestmark = pytest.mark.timeout(600)


@cache
def run(seed: int, **options) -> Report:
    """Run a seed on three servers, which often take snapshots and often die in the middle of a step.

    The seed's other faults are left out, because they would leave time for only a few steps.
    """
    case = with_frequent_snapshots(draw_case(seed, kind=RECIPE, nodes=3))
    with pytest.MonkeyPatch.context() as patch:
        patch.setattr(recipe, "AMBUSH_PROBABILITY", 0.3)
        return run_load(replace(case, plan=()), recipe.RecipeLoad(seed=seed, load_ms=case.options.load_ms, **options))


def seeds_with(mode: Mode, *, clips: bool = True, tracks: bool = True):
    """Return the seeds that draw these settings and several ranks. The draws do not depend on the run's timing."""

    def fits(seed: int) -> bool:
        load = recipe.RecipeLoad(seed=seed, load_ms=5000)
        spec, plan = load.training.spec, load.training.plan(0)
        drawn = spec.mode, plan.max_grad_norm is not None, bool(load.training.tracked)
        return spec.ranks > 1 and drawn == (mode, clips, tracks)

    return islice(filter(fits, count()), len(SEEDS))


def reach(*cases, mode: Mode = Mode.FIXED, times: int = 1, **settings: bool) -> None:
    run_until(run, *cases, times=times, seeds=seeds_with(mode, **settings))


def test_ranks_that_disagree_on_the_plan_apply_nothing(monkeypatch) -> None:
    """Rank 1 begins step 1 once with the hyperparameters of step 2."""
    begin = RecipeWorker._begin

    def disagreeing(self, engine, tensors, step, plan, *attempt):
        if (self.rank, step) == (1, 1) and step not in self._script.disputed:
            self._script.disputed.add(step)
            plan = replace(plan, groups=self._recipe.plan(step + 1).groups)
        return begin(self, engine, tensors, step, plan, *attempt)

    monkeypatch.setattr(RecipeWorker, "_begin", disagreeing)
    run_until(run.__wrapped__, "plans rejected", "buffers replaced", seeds=islice(seeds_with(Mode.FIXED), 20))


def test_a_held_step_is_applied_only_after_it_is_submitted() -> None:
    """Without clipping, only the ranks' requests make the leaders hold a sum."""
    reach("steps submitted after a hold", "steps withdrawn", clips=False, times=2)


def test_a_leader_killed_between_sum_and_apply_loses_nothing() -> None:
    reach(LEADER_KILLED, times=3)


@pytest.mark.parametrize(
    ("mode", "case"), [(Mode.FIXED, OTHER_GRADIENTS), (Mode.ELASTIC, OTHER_RANKS)], ids=["restart", "elastic"]
)
def test_a_step_has_one_norm_when_its_contributions_change(mode: Mode, case: str) -> None:
    reach((case, "blocks clipped"), mode=mode)


def test_a_model_without_groups_has_one_plan_and_one_norm_per_step() -> None:
    """Such a model stores the norm only after a step that had one, in front of its optimizer's scalars."""
    cases = (OTHER_GRADIENTS, "blocks clipped"), "blocks skipped", "tensors without a gradient", LEADER_KILLED
    run_until(partial(run, has_groups=False), *cases, seeds=seeds_with(Mode.FIXED))


def test_a_leader_killed_between_staging_and_release_loses_nothing() -> None:
    reach((KILLED_WHILE_STAGED, "staged sums applied", "blocks clipped"))


def test_staged_sums_survive_snapshots() -> None:
    reach("snapshots restored with staged sums")


def test_a_rank_with_local_updates_follows_a_sum_that_was_computed_again() -> None:
    reach("returned sums computed differently", "blocks updated locally", "blocks pulled with their state")


def test_a_restarted_rank_resumes_from_the_record_of_its_step() -> None:
    reach("records restored", "steps replayed", "blocks skipped", "tensors without a gradient")


def test_a_gather_is_the_same_for_a_rank_that_repeats_it() -> None:
    reach("gathers repeated after a restart")


def test_rank_values_survive_snapshots() -> None:
    reach("snapshots restored with records", "snapshots restored with gathers")


def test_rank_that_restarts_past_a_gather_blocks_no_gather() -> None:
    """A restarted rank skips one gather and enters the next. Both gathers complete."""
    reach(RESTARTED_PAST, tracks=False)


def test_restarted_rank_finishes_partially_applied_step() -> None:
    reach((OTHER_GRADIENTS, "steps withdrawn"))


def test_an_elastic_rank_that_was_left_behind_can_withdraw_and_gather() -> None:
    reach(("rank stood still", "steps withdrawn", "gathers"), mode=Mode.ELASTIC)


def test_replace_optimizer_stores_mean_gradient_under_faults() -> None:
    run_until(partial(run, optimizer=Replace()), KILLED_WHILE_STAGED, seeds=seeds_with(Mode.FIXED))


def test_leader_clips_single_block_model_under_faults() -> None:
    run_until(partial(run, one_block=True), ("blocks clipped", "rank killed"), seeds=seeds_with(Mode.FIXED))


def test_the_same_seed_gives_the_same_run() -> None:
    assert run_one(10, kind=RECIPE).trace_hash == run_one(10, kind=RECIPE).trace_hash


@pytest.mark.long
@pytest.mark.timeout(900)
def test_many_seeds_pass_and_cover_rare_cases() -> None:
    cases = OTHER_GRADIENTS, OTHER_RANKS, LEADER_KILLED, RESTARTED_PAST, WITHDRAWN_LATE, "steps replayed"
    run_until(partial(run_one, kind=RECIPE), *cases, seeds=range(1000))
