"""The stories of an online service are repeatable, can fail each of their checks, and shrink to a short script.

Most of these tests play short written stories. `test_simulation_search.py` plays random ones at each commit.
"""

import gc
import json
import weakref
from collections import Counter
from dataclasses import replace
from functools import partial

import pytest

from paramserver.admin import backup
from paramserver.cli import main
from paramserver.errors import CheckpointError, DeadlineExceeded, FailedPrecondition
from paramserver.lab.simulation import campaign
from paramserver.lab.simulation.online import counter, operators, outages, readers, run
from paramserver.lab.simulation.online.events import (
    COPIES_MAX,
    Event,
    Kind,
    Level,
    Reader,
    Story,
    draw_online_case,
    story_of,
)
from paramserver.lab.simulation.online.run import run_online_case
from paramserver.lab.simulation.online.shrinking import shrink_online_story
from paramserver.lab.simulation.online.workers import Worker
from paramserver.lab.simulation.unattended.world import World
from paramserver.worker.api.client.client import Client
from paramserver.worker.api.model.lookup import TableRows
from paramserver.worker.api.model.model import Model
from tests.mutations import catalogue
from tests.simulation.seeds import find_failure, run_until

CASE = replace(draw_online_case(0), nodes=1, groups=1)
REVERTED_FIXES = (
    # Readers
    "any_read_is_never_confirmed",
    "lookup_ignores_its_limit",
    "lookup_skips_quorum_check",
    "name_moves_before_old_model_is_gone",
    "older_copy_reports",
    "opening_needs_a_leader",
    "reader_does_not_follow",
    "reader_forgets_edits",
    "reader_keeps_no_floor",
    "second_read_forgets_edits",
    "timeout_teaches_nothing",
    "unconfirmed_read_has_no_age",
    "unconfirmed_read_takes_any_replica",
    # Streams
    "bundle_drops_its_position",
    "interrupted_push_counts_as_applied",
    "merged_parts_drop_half_a_push",
    "new_partitions_ignored",
    "push_in_flight_looks_interrupted",
    "resize_drops_half_batches",
    "resize_finishes_half_a_step",
    "stream_ignores_pending_offsets",
    "successor_goes_unnoticed",
    # Backups and changes
    "change_multiplies_other_rates",
    "one_model_blocks_restore",
    "overflowed_backup_is_rejected",
)


def story(*kinds, pause_s=0.2, **traits):
    return Story(events=tuple(Event(kind, salt, pause_s) for salt, kind in enumerate(kinds)), **traits)


def raising(error):
    def fail(*_args, **_options):
        raise error

    return fail


def test_the_generator_draws_every_event_with_every_other_and_in_every_mode():
    stories = [story_of(replace(draw_online_case(seed, nodes=5), replicas=5)) for seed in range(3000)]
    kinds = [{event.kind for event in one.events} for one in stories]
    assert len({(first, second) for drawn in kinds for first in drawn for second in drawn}) == len(Kind) ** 2
    modes = {(one.mode, event.kind) for one in stories for event in one.events}
    assert len(modes) == len(counter.MODES) * len(Kind)
    assert {level for one in stories for reader in one.readers for level in reader.levels} == set(Level)
    counts = [Counter(event.kind for event in one.events) for one in stories]
    assert max(one[Kind.SAVE] + one[Kind.BACK_UP] for one in counts) == COPIES_MAX


def test_a_story_is_repeatable_across_a_restore():
    events = (Kind.KILL_WORKER, Kind.BACK_UP, Kind.RESTORE, Kind.SET_RATE)
    told = story(*events, readers=(Reader((Level.LINEARIZABLE,)),), has_dense=True)
    first, second = (run_online_case(CASE, told) for _ in range(2))
    first.raise_if_failed()
    assert (first.counts["copies restored"], first.counts["rates set"]) == (1, 1)
    assert (first.trace_hash, first.plan) == (second.trace_hash, second.plan)


def test_a_finished_story_is_freed(monkeypatch):
    """Otherwise, a sweep would need about 100 MB per seed."""
    worlds, close = [], World.close
    monkeypatch.setattr(World, "close", lambda world: (worlds.append(weakref.ref(world)), close(world)))
    run_online_case(CASE, story(Kind.SET_RATE, readers=(Reader((Level.STALE,)),))).raise_if_failed()
    gc.collect()
    assert [world() for world in worlds] == [None]


def test_a_batch_that_is_pushed_again_fails_the_story(monkeypatch):
    monkeypatch.setattr(Model, "position", None)
    assert "an event counts more than once" in run_online_case(CASE, story(Kind.ADD_PARTITION)).failure


def test_events_that_no_worker_reads_fail_the_story(monkeypatch):
    monkeypatch.setattr(Worker, "_sizes", lambda self: {0: len(self._stage.stream.partitions[0])})
    assert "an event never counts" in run_online_case(CASE, story()).failure


def test_a_rate_that_is_not_applied_fails_the_story(monkeypatch):
    monkeypatch.setattr(Model, "set_learning_rate", lambda *_: 0)
    assert "rates: " in run_online_case(CASE, story(Kind.SET_RATE)).failure


@pytest.mark.parametrize(("kind", "owner", "name"), [(Kind.SAVE, Client, "load"), (Kind.BACK_UP, backup, "restore")])
def test_a_copy_that_cannot_be_restored_fails_the_story(monkeypatch, kind, owner, name):
    monkeypatch.setattr(owner, name, raising(CheckpointError("a row is not finite")))
    assert "a copy cannot be restored: a row is not finite" in run_online_case(CASE, story(kind)).failure


def test_a_backup_that_reports_a_missing_model_is_not_restored(monkeypatch):
    create = backup.create

    def omitting(client, admin, to, **options):
        create(client, admin, to, **options)
        to.failed = (counter.NAME,)

    monkeypatch.setattr(backup, "create", omitting)
    report = run_online_case(CASE, story(Kind.BACK_UP))
    report.raise_if_failed()
    assert any("fails: the backup lacks clicks" in line for line in report.plan)
    assert "copies restored" not in report.counts


def test_a_corrupt_file_that_the_restore_does_not_report_fails_the_story(monkeypatch):
    monkeypatch.setattr(operators, "CORRUPT_SHARE", 1)
    told = story(Kind.OVERFLOW_TENSOR, Kind.BACK_UP, pause_s=1)
    report = run_online_case(CASE, told)
    report.raise_if_failed()
    assert report.counts["restores with a corrupt file"] == 1
    restore = backup.restore
    monkeypatch.setattr(backup, "restore", lambda *args, **options: replace(restore(*args, **options), failed={}))
    assert "and the restore reports []" in run_online_case(CASE, told).failure


@pytest.mark.parametrize(
    ("error", "check"), [(FailedPrecondition("replaced"), "a reader ends"), (DeadlineExceeded("silent"), "failover")]
)
def test_a_reader_that_gets_no_rows_from_a_healthy_server_fails_the_story(monkeypatch, error, check):
    monkeypatch.setattr(readers, "read", raising(error))
    told = story(Kind.PAUSE_DATA, pause_s=3, readers=(Reader((Level.STALE,)),))
    assert run_online_case(CASE, told).failure.startswith(f"Violated: {check}")


def test_a_new_reader_without_a_majority_may_fail_only_while_the_model_is_replaced(monkeypatch):
    monkeypatch.setattr(outages, "read", raising(DeadlineExceeded("silent")))
    monkeypatch.setattr(operators, "KILL_SHARE", 0)
    during = run_online_case(CASE, story(Kind.DIVIDE, Kind.LOSE_MAJORITY))
    during.raise_if_failed()
    (totals := campaign.Totals()).add(during, kind=campaign.ONLINE)
    assert totals.as_json(1)["waived"] == {"opening without a majority, because the model was being replaced": 1}
    assert "a new reader fails" in run_online_case(CASE, story(Kind.DIVIDE, Kind.LOSE_MAJORITY, pause_s=3)).failure


def test_an_unconfirmed_read_without_an_age_fails_the_story(monkeypatch):
    monkeypatch.setattr(TableRows, "confirmed", property(lambda _: False, lambda *_: None))
    assert "a read hides its age" in run_online_case(CASE, story()).failure


@pytest.mark.parametrize(
    ("kind", "state", "mutation", "check"),
    [
        (Kind.EDIT_DURING_STEP, "reads of an edit during half a step", "second_read_forgets_edits", "a read lacks"),
        (Kind.RUN_OLDER_COPY, "reads beside an older copy", "older_copy_reports", "a read lacks"),
        (Kind.LOAD_OVER, "models loaded over others", "name_moves_before_old_model_is_gone", "the load has returned"),
        (Kind.REUSE_NAME, "names reused", "name_moves_before_old_model_is_gone", "a new model of that name"),
    ],
)
def test_an_event_exposes_its_stale_read(monkeypatch, kind, state, mutation, check):
    def play(seed):
        groups = 3 if kind in (Kind.LOAD_OVER, Kind.REUSE_NAME) else 2
        case = replace(draw_online_case(seed), nodes=3, groups=groups)
        mode = "bsp" if kind is Kind.EDIT_DURING_STEP else "asp"
        return run_online_case(case, Story(events=(Event(kind, seed),), mode=mode))

    run_until(play, state)
    catalogue.find(mutation).install(monkeypatch)
    find_failure(play, check)


def test_the_summary_counts_the_waivers():
    told = story(Kind.RESTART_ALL, pause_s=1, readers=(Reader((Level.STALE,), 0.1),))
    report, totals = run_online_case(CASE, told), campaign.Totals()
    report.raise_if_failed()
    totals.add(report, kind=campaign.ONLINE)
    failed_reads = report.counts["reads that fail"]
    assert totals.as_json(1)["waived"] == {"failover, because several servers were impaired": failed_reads}


def test_a_failing_story_shrinks_to_the_event_that_it_needs(monkeypatch):
    monkeypatch.setattr(Model, "set_learning_rate", lambda *_: 0)
    events = (Kind.ADD_PARTITION, Kind.SET_RATE, Kind.EDIT_ROW)
    told = story(*events, pause_s=0, readers=(Reader((Level.LINEARIZABLE,)),), ranks=2)
    shrunk = shrink_online_story(CASE, run_online_case(CASE, told), told).report
    assert (shrunk.ok, shrunk.faults, shrunk.plan[0]) == (False, {"set_rate": 1}, "a story with mode asp, ranks=1")
    assert "an operator sets" in shrunk.plan[1]


def test_a_sweep_prints_its_verdict_and_a_command_that_reproduces_the_failure(monkeypatch, capsys):
    monkeypatch.setattr(run, "story_of", lambda _: story())
    sweep = ["sim", "run", "--kind", "online", "--seeds", "7:8", "--nodes", "1", "--protocol", "paxos", "--no-shrink"]
    assert main(sweep) == 0
    *_, waivers, verdict, summary = capsys.readouterr().out.splitlines()
    assert (waivers, verdict, json.loads(summary)["waived"]) == ("no check was waived", "1 of 1 seeds passed", {})

    monkeypatch.setattr(TableRows, "confirmed", property(lambda _: False, lambda *_: None))
    assert main(sweep) == 1
    *_, verdict, hint, summary = capsys.readouterr().out.splitlines()
    assert verdict == "1 of 1 seeds failed: seed 7"
    assert main(hint.partition("run: paramserver ")[2].split()) == 1
    assert json.loads(capsys.readouterr().out.splitlines()[-1])["events"] == json.loads(summary)["events"]


@pytest.mark.long
@pytest.mark.timeout(1200)
@pytest.mark.parametrize("mutation", REVERTED_FIXES)
def test_a_random_story_fails_if_a_fix_is_reverted(monkeypatch, mutation):
    catalogue.find(mutation).install(monkeypatch)
    find_failure(partial(campaign.run_one, kind=campaign.ONLINE), seeds=range(500))
