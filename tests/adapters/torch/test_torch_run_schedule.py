"""When a `Run` stores: the decision at a boundary, and the default schedule with local copies."""

from __future__ import annotations

import contextlib
import itertools
import time
import types

import pytest
import torch

from paramserver.cli.jobs.launcher.memory import WorkerMemory
from paramserver.lab.cluster import wait_for
from paramserver.torch import Run, Versions
from paramserver.worker.adapters.pytorch.run.job import decision, job, pacing
from paramserver.worker.adapters.pytorch.run.job.decision import Action, Vote
from paramserver.worker.adapters.pytorch.run.store import upload
from tests.adapters.torch.runs import Crash

DAY_S = 86_400
DUE, LOCAL, URGENT = Vote(due=1), Vote(local_due=1), Vote(urgent=1)


@pytest.mark.parametrize(
    ("previous", "current", "scheduled", "expected"),
    [
        (Vote(), Vote(), False, Action.CONTINUE),
        (Vote(), Vote(), True, Action.UPLOAD),
        (DUE, DUE, False, Action.UPLOAD),
        (DUE, Vote(), False, Action.CONTINUE),
        (DUE, Vote(due=1, unready=1), False, Action.CONTINUE),
        (LOCAL, LOCAL, False, Action.COPY),
        (LOCAL, Vote(due=1, local_due=1), False, Action.UPLOAD),
        (LOCAL, Vote(local_due=1, urgent=1), False, Action.WAIT),
        (LOCAL, Vote(local_due=1, kept=1), False, Action.COPY),
        (LOCAL, Vote(local_due=1, kept=2), False, Action.WAIT),
        (Vote(), Vote(due=1, urgent=1), False, Action.CONTINUE),
        (Vote(), Vote(urgent=1, kept=1), False, Action.CONTINUE),
        (Vote(), Vote(urgent=2), False, Action.WAIT),
        (Vote(), Vote(urgent=2, unready=1), True, Action.CONTINUE),
        (URGENT, URGENT, False, Action.WAIT),
        (Vote(), Vote(urgent=2, last=2), True, Action.WAIT),
        (Vote(), Vote(urgent=1, last=1), False, Action.FAIL),
    ],
)
def test_the_decision_of_two_ranks(previous, current, scheduled, expected):
    assert decision.decide(previous, current, 2, scheduled) is expected


def total(votes):
    return Vote(*map(sum, zip(*votes, strict=True)))


def test_ranks_decide_alike_although_only_some_read_the_current_vote():
    """Anything else would leave a rank waiting in a collective call."""
    fields = "unready", "due", "local_due", "urgent", "kept"
    votes = [Vote(**dict(zip(fields, bits, strict=True))) for bits in itertools.product((0, 1), repeat=len(fields))]
    for previous, scheduled, *own in itertools.product((Vote(), DUE, LOCAL, URGENT), (False, True), votes, votes):
        read = (total(own) if one.hurried or decision.convenes(previous, scheduled) else Vote() for one in own)
        assert len({decision.decide(previous, one, 2, scheduled) for one in read}) == 1, (previous, own)


@pytest.mark.parametrize(("step", "copied", "expected"), [(9, 0, False), (10, 0, True), (13, 9, True), (19, 13, False)])
def test_a_postponed_version_does_not_shift_the_later_ones(step, copied, expected):
    assert decision.is_scheduled(step, copied, 10) is expected
    assert not decision.is_scheduled(step, copied, None)


@pytest.mark.parametrize(
    ("pause_s", "delay_s", "size", "age_s"),
    [(0.2, 1.0, 10**9, 620), (2.0, 6.0, 10**10, 3200), (0.2, 0.1, 10**11, 8700)],
    ids=["small", "large", "write limit"],
)
def test_a_day_of_the_default_schedule_keeps_its_budget_and_a_fresh_durable_version(pause_s, delay_s, size, age_s):
    """A step takes a second. A copy pauses training, and an upload delays five steps by `delay_s` in all.

    Uploads may take 0.2% of the time, so they are 500 times `delay_s` apart, unless 1 TB per day allows fewer.
    """
    pacer, previous, now, steps, uploading = pacing.Pacer(), Vote(), 0.0, 0, 0
    copies, durable, began = [0.0], [0.0], None
    while now < DAY_S:
        now, steps = now + 1 + delay_s / 5 * bool(uploading), steps + 1
        uploading = max(0, uploading - 1)
        pacer.step_ended(now)
        if began is not None and not previous.uploading:
            pacer.uploaded(5 + delay_s)
            durable, began = [*durable, began], None
        due, local_due = pacer.due(now, local_copies=True), pacer.local_due(now)
        current = Vote(steps, uploading=uploading, due=due, local_due=local_due)
        action, previous = decision.decide(previous, current, 1, False), current
        if action is not Action.CONTINUE:
            copies.append(now)
            pacer.paused(now, pause_s)
            if action is Action.UPLOAD:
                pacer.copied(began := now, pause_s, size)
                previous, uploading = current._replace(uploading=1), 5
            now += pause_s
    assert 0.015 < 1 - steps / now < 0.0202
    assert len(durable[2:]) * size <= pacing.BYTES_PER_DAY
    assert max(new - old for old, new in itertools.pairwise([*durable, now])) < age_s
    assert max(new - old for old, new in itertools.pairwise([*copies, now])) < 2 + pause_s / 0.018


@pytest.mark.parametrize(("steps", "delay_s"), [(1, 0.0), (1, 0.1), (4, 0.1), (30, 0.02), (30, 0.0)])
def test_sending_the_copies_to_the_next_machine_fits_into_the_same_budget(steps, delay_s):
    """A copy pauses training for 0.01 s, and its transfer then delays `steps` steps of a second by `delay_s` each."""
    pacer, now, sending, copies = pacing.Pacer(), 0.0, 0, 0
    for _ in range(10_000):
        now, sending = now + 1 + delay_s * bool(sending), max(0, sending - 1)
        pacer.step_ended(now, None if sending else steps)
        if pacer.local_due(now):
            assert not sending
            pacer.paused(now, 0.01)
            now, sending, copies = now + 0.01, steps, copies + 1
    assert 1 - 10_000 / now < 0.019
    assert now / copies < 2 + max(steps * (1 + delay_s), (0.01 + steps * delay_s) / 0.018)


def test_reserving_memory_for_the_first_copy_does_not_postpone_the_second_upload():
    pacer = pacing.Pacer()
    for now in (1, 2, 3):
        pacer.step_ended(now)
    pacer.paused(6, 0.25)
    pacer.copied(3, 3.25, 1000, 3)
    pacer.step_ended(7.25)
    pacer.uploaded(5)
    pacer.step_ended(8.25)
    assert list(pacer.costs) == [0.25]


@pytest.fixture
def launcher_memory(monkeypatch):
    with contextlib.closing(WorkerMemory(1)) as memory:
        monkeypatch.setenv("PARAMSERVER_MEMORY", memory.paths)
        yield memory


def test_a_run_with_default_settings_keeps_storing_durable_versions(tmp_path, launcher_memory, monkeypatch, caplog):
    """On a fake clock, a step takes ten seconds, and a copy and an upload cost one each.

    The job should make a local copy in every fifth step, and a durable version in about every fortieth.
    """
    clock = types.SimpleNamespace(**vars(time), now=0.0)
    clock.monotonic = lambda: setattr(clock, "now", clock.now + 1) or clock.now
    monkeypatch.setattr(job, "time", clock)
    monkeypatch.setattr(upload, "time", types.SimpleNamespace(monotonic=itertools.count().__next__))
    net, durable = torch.nn.Linear(2, 1), set()
    with Run("job", storage=tmp_path, net=net) as run, contextlib.suppress(Crash):
        for step in run.steps(10**6):
            net.bias.data.fill_(step + 1)
            clock.now += 10 + 2 * bool(run._job._uploads.current)
            run._job.wait()
            wait_for(lambda: run._job._local.background_s, "the copy's check", 60, poll_s=0.001)
            durable.add(run.durable_step)
            if step == 200 or (len(durable) == 5 and step == run.durable_step + 12):
                raise Crash
    assert len(durable) == 5
    assert max(durable) > 50
    assert Versions("job", storage=tmp_path).read()["net"]["bias"] == max(durable)
    with Run("job", storage=tmp_path, net=net) as run:
        assert run.durable_step == max(durable)
        assert step - 6 <= run.step == net.bias
    assert "from its local copy" in caplog.text
