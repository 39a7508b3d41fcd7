"""`Model.stream` through the public API: batches, restarts, skips and the errors of a source (S28 partitions)."""

import numpy as np
import pytest

import paramserver
from paramserver import errors
from paramserver.lab.simulation.unattended.programs import sleep
from paramserver.worker.api.model.model import components
from paramserver.worker.api.streams import stored
from tests.simulation.counted_events import MemorySource, counter, miscounted, push, train

MODES = {"asp": paramserver.asp(), "ssp0": paramserver.ssp(0), "ssp2": paramserver.ssp(2), "bsp": paramserver.bsp()}


def progress(client):
    with client.model("counts") as model:
        return client.run(stored.applied(components(model).handle.engine))[0]


def die_in_a_push(cluster, action, **options):
    """Let one data group miss the push that `action(model)` begins, and kill the worker."""
    victim = cluster.connect()
    model = counter(victim, **options)
    victim.mute(model.groups[-1])
    action(model)
    sleep(0.5)
    victim.kill()
    sleep(11)  # The lease expires.


def push_first_batch(source):
    def action(model):
        for batch in model.stream(source, batch_size=8):
            push(model, batch)
            break

    return action


@pytest.mark.parametrize("mode", MODES)
def test_ranks_with_unequal_partitions_end_together_and_continue_with_new_events(cluster, client, mode):
    """Rank 2 has no partition at first, and only rank 2 has events in the second run."""
    source = MemorySource(50, 3)

    def work(rank):
        with counter(cluster.connect(), rank, 3, MODES[mode]) as model:
            return sum(map(len, train(model, source)))

    assert cluster.together(work, range(3)) == [50, 3, 0]
    source.append(5, 20)
    assert cluster.together(work, range(3)) == [0, 0, 20]
    assert (miscounted(client, source), progress(client).offsets) == ([], {0: 50, 1: 3, 5: 20})


@pytest.mark.parametrize("mode", ["asp", "bsp"])
def test_an_interrupted_batch_is_repeated_although_more_events_have_arrived(cluster, client, mode):
    source = MemorySource(2, 3)
    die_in_a_push(cluster, push_first_batch(source), mode=MODES[mode])
    source.append(0, 20)
    first, *others = train(counter(client, mode=MODES[mode]), source)
    assert (first, first.offsets, first.repeated) == ([0, 1, 2, 3, 4], {0: range(2), 1: range(3)}, True)
    assert ([one.repeated for one in others], miscounted(client, source)) == ([False] * 3, [])


def test_an_interrupted_batch_whose_events_changed_is_reported(cluster, client):
    source = MemorySource(5)
    die_in_a_push(cluster, push_first_batch(source))
    source.logs[0][2] = None
    model = counter(client)
    with pytest.raises(errors.Gone, match=r"partition 0 from 0 to 5\) cannot be repeated.*compacted"):
        train(model, source)
    assert (train(model, source, skip_expired=True), progress(client).skipped) == ([], 1)


def test_a_batch_ends_after_its_time_and_new_partitions_are_found(client):
    source, model = MemorySource(3, 0), counter(client)
    batches = model.stream(source, max_wait=0.5)
    push(model, first := next(batches))
    source.append("late", 2)
    push(model, second := next(batches)).result()
    assert (first, second, second.offsets, miscounted(client, source)) == ([0, 1, 2], [3, 4], {"late": range(2)}, [])


def test_idle_ranks_make_no_steps(cluster, client):
    source = MemorySource(4, 0)
    models = [counter(cluster.connect(), rank, 2, paramserver.bsp()) for rank in range(2)]
    for model in models:
        cluster.start_thread(lambda own: train(own, source, follow=True), model)

    def step_at_rest():
        sleep(2)
        step = models[0].step
        sleep(2)
        assert [model.step for model in models] == [step, step]
        return step

    before = step_at_rest()
    source.append(1, 4)
    assert step_at_rest() - before in (1, 2)  # A rank that has not seen the other's offsets yet adds an empty step.
    assert miscounted(client, source) == []


def test_the_next_batch_is_read_while_a_push_is_in_flight(client):
    source, model, reads = MemorySource(20), counter(client), []
    read = source.read
    source.read = lambda starts, *more: reads.append(dict(starts)) or read(starts, *more)
    client.mute(model.groups[-1])
    batches = model.stream(source, batch_size=8)
    pushed = push(model, next(batches))
    sleep(1)
    assert (pushed.done(), reads) == (False, [{0: 0}, {0: 8}])


def test_a_loop_must_push_each_batch_once(client, caplog):
    source, model = MemorySource(20), counter(client)
    with pytest.raises(errors.FailedPrecondition, match="did not push this one: partition 0 from 0 to 20"):
        list(model.stream(source))
    batches = model.stream(source, batch_size=8)
    batch = next(batches)
    with pytest.raises(errors.InvalidArgument, match="the stream sets it"):
        push(model, batch, position=1)
    push(model, batch).result()
    for again in (lambda: push(model, batch), batch.skip):
        with pytest.raises(errors.FailedPrecondition, match=r"pushed twice|already pushed"):
            again()
    for _ in model.stream(source, batch_size=8):
        break
    assert "not pushed, and will be read again: partition 0 from 8 to 16" in caplog.text
    with pytest.raises(errors.FailedPrecondition, match="another loop"):
        next(batches)
    train(model, source)
    assert miscounted(client, source) == []


def test_a_batch_cannot_be_pushed_after_its_loop_has_ended(client):
    source, model = MemorySource(20), counter(client)
    batch = next(model.stream(source, batch_size=8))
    with pytest.raises(errors.FailedPrecondition, match="reads partition 0 from 0 to 8 again"):
        push(model, batch)
    train(model, source)
    assert miscounted(client, source) == []


def test_a_rejected_batch_is_named_and_can_be_skipped(client, caplog):
    source, model = MemorySource(20), counter(client)
    for batch in model.stream(source, batch_size=8, follow=False):
        try:
            push(model, batch, np.nan if 9 in batch else 1)
        except errors.NonFinite as error:
            batch.skip(error)
    assert "skips the batch of partition 0 from 8 to 16: gradient" in caplog.text
    assert "in the batch of partition 0 from 8 to 16" in caplog.text
    assert (miscounted(client, source), progress(client).skipped) == (list(range(8, 16)), 1)


def test_a_batch_that_the_policy_skips_is_logged_and_counted(client, caplog):
    source, model = MemorySource(12), counter(client, non_finite=paramserver.NonFinite.SKIP)
    for batch in model.stream(source, batch_size=8, follow=False):
        push(model, batch, np.nan if 9 in batch else 1)
    assert "skips the batch of partition 0 from 8 to 12: a gradient of step 1 was not finite" in caplog.text
    assert (miscounted(client, source), progress(client).skipped) == (list(range(8, 12)), 1)


def test_an_interrupted_skip_stays_a_skip(cluster, client):
    def skip_first_batch(model):
        for batch in model.stream(source, batch_size=8):
            batch.skip()
            break

    source = MemorySource(12)
    die_in_a_push(cluster, skip_first_batch)
    assert train(counter(client), source) == [[8, 9, 10, 11]]
    assert (miscounted(client, source), progress(client).skipped) == (list(range(8)), 1)


@pytest.mark.parametrize("deleted", [False, True], ids=["expired", "deleted"])
def test_events_that_expired_unread_are_reported(client, caplog, deleted):
    source, model = MemorySource(20), counter(client)
    push_first_batch(source)(model)
    source.firsts[0] = first = 20 if deleted else 12
    if deleted:
        del source.logs[0]
    with pytest.raises(errors.Gone, match=f"partition 0 of 'events' from offset 8 to {first} expired.*skip_expired"):
        train(model, source)
    train(model, source, skip_expired=True)
    assert f"from offset 8 to {first} expired or were deleted, and are skipped" in caplog.text
    assert (miscounted(client, source), train(model, source)) == (list(range(8, first)), [])


def test_events_that_expire_during_the_loop_are_reported(client):
    source, model, seen = MemorySource(40), counter(client), []
    for batch in model.stream(source, batch_size=8, follow=False, skip_expired=True):
        push(model, batch).result()
        source.firsts[0] = 30
        seen += batch
    assert seen == [*range(16), *range(30, 40)]


def test_a_source_that_is_down_truncated_or_another_one_is_an_error(client):
    source, model = MemorySource(5), counter(client)
    batches = model.stream(source)
    push(model, next(batches))
    source.reachable = False
    with pytest.raises(errors.Unavailable, match="the source is down"):
        next(batches)
    with pytest.raises(errors.Gone, match="ends at offset 2, but the model has already reached 5"):
        train(model, MemorySource(2))
    with pytest.raises(errors.FailedPrecondition, match="offsets of source 'events', not 'other'"):
        train(model, MemorySource(9, name="other"))


def test_a_source_that_breaks_the_protocol_is_rejected(client):
    source, model = MemorySource(3), counter(client)
    source.read = lambda *_: {0: ([0, 1, 2], 2)}
    with pytest.raises(errors.InvalidArgument, match="must return the offset after its last event"):
        train(model, source)
    source.logs = {np.int64(0): [0]}
    with pytest.raises(errors.InvalidArgument, match="expected a Python int or str"):
        train(model, source)


def test_offsets_without_events_are_passed(client):
    source, model = MemorySource(3), counter(client)
    train(model, source)
    source.logs[0] += [None, None]
    assert (train(model, source), progress(client).offsets, progress(client).lag(0)) == ([], {0: 5}, 0)


def test_the_offsets_of_a_script_are_continued_with_their_interrupted_batch(cluster, client):
    """These are the positions of the tutorial of 0.11.0, but rank 1 has read partition 0."""
    source = MemorySource(10, 10)
    with counter(client, 1, 2) as model:
        push(model, [0, 1], position={0: 2}).result()
    die_in_a_push(cluster, lambda model: push(model, [2, 3, 4], position={0: 5}), rank=1, ranks=2)
    second, first = (train(counter(client, rank, 2), source) for rank in (1, 0))
    assert (second[0], first, miscounted(client, source)) == ([2, 3, 4], [[5, 6, 7, 8, 9]], [])


def test_models_that_could_not_be_exact_are_rejected(client, monkeypatch):
    source = MemorySource(1)
    with pytest.raises(errors.FailedPrecondition, match="cannot count each event once"):
        counter(client, mode=paramserver.bsp(elastic=True), name="elastic", change=None).stream(source)
    with pytest.raises(errors.FailedPrecondition, match="among 64 ranks, but WORLD_SIZE is 1"):
        counter(client, "any", None, name="default ranks", change=None).stream(source)
    model = counter(client, 0, 3)
    push(model, [], position="cursor")
    with pytest.raises(errors.FailedPrecondition, match="has the position 'cursor'"):
        train(model, source)
    with pytest.raises(errors.FailedPrecondition, match="without a rank"):
        client.model("counts").stream(source)
    for options in ({"batch_size": 0}, {"max_wait": 0}, {"source": "a directory"}):
        with pytest.raises(errors.InvalidArgument, match=next(iter(options))):
            model.stream(**{"source": source} | options)
    monkeypatch.setenv("WORLD_SIZE", "2")
    with pytest.raises(errors.FailedPrecondition, match="among 3 ranks, but WORLD_SIZE is 2"):
        model.stream(source)
