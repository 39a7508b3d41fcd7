"""`Model.track` restores a script's own state, so that a restart changes nothing (S17 tracked-state)."""

import asyncio
import random
from itertools import islice

import ml_dtypes
import numpy as np
import pytest

import paramserver
from paramserver import errors
from paramserver.lab.simulation.unattended.programs import sleep
from paramserver.worker.cluster.rank_values import RankValueCalls
from tests.simulation import counted_events
from tests.simulation.api.tracked_job import ONES, job, opened, worker


@pytest.mark.parametrize("kill_at", [1, 3, 4, 6, 7, 8, 9, 10, 18, 19, 20, 21])
def test_a_job_with_early_stopping_is_bit_identical_after_a_kill(cluster, kill_at):
    """The points cover the first step, each place in a later step, the step that stops, and the code after the loop."""
    expected = job(cluster, "reference")
    assert expected[0][0] == 4
    assert job(cluster, "killed", kill_at=kill_at) == expected


@pytest.mark.parametrize("gathers_decision", [False, True])
def test_more_patience_continues_as_if_the_job_had_not_stopped(cluster, gathers_decision):
    options = {"gathers_decision": gathers_decision}
    stopped = job(cluster, "twice", **options)
    assert job(cluster, "twice", **options) == stopped
    continued = job(cluster, "twice", patience=3, kill_at=5, **options)
    assert continued[0][0] == 8
    assert continued == job(cluster, "once", patience=3, **options)


@pytest.mark.parametrize("mode", [paramserver.bsp(), paramserver.asp(), paramserver.ssp(1)], ids=["bsp", "asp", "ssp"])
@pytest.mark.parametrize("kill_at", [4, 5, 6])
def test_state_and_positions_count_each_batch_once(cluster, mode, kill_at):
    def train(model, reach):
        model.track(seen=(seen := []))
        for _ in model.steps(4):
            sleep(0.02)
            reach()
            end = model.pending_position or (model.position or 0) + 3
            pushed = model.push(ONES, position=end)
            reach()
            pushed.result()
            seen.append(end)
            reach()
        return seen, round(float(model.pull()["w"][0]), 3)

    assert worker(cluster, "counted", 0, train, kill_at=kill_at, model={"mode": mode}) == ([3, 6, 9, 12], -0.4)


@pytest.mark.parametrize("kill_at", range(3, 8))
def test_code_between_two_loops_runs_once(cluster, kill_at):
    def train(model, reach):
        model.track(progress=(progress := {"epoch": 0, "log": []}))
        while progress["epoch"] < 3:
            for step in model.steps(2 * progress["epoch"] + 2):
                model.push(ONES).result()
                progress["log"].append(step)
                reach()
            progress["epoch"] += 1
            progress["log"].append("validated")
            sleep(0.02)
            reach()
        return progress["log"]

    assert worker(cluster, "epochs", 0, train, kill_at=kill_at) == [
        0,
        1,
        "validated",
        2,
        3,
        "validated",
        4,
        5,
        "validated",
    ]


def test_the_global_generators_are_restored(cluster):
    def train(model, reach):
        random.seed(1), np.random.seed(1)
        model.track(drawn=(drawn := []))
        for _ in model.steps(3):
            drawn.append((random.random(), np.random.random()))
            model.push(ONES).result()
            reach()
        return drawn

    assert worker(cluster, "killed", 0, train, kill_at=2) == worker(cluster, "reference", 0, train)


def test_the_record_is_stored_while_the_script_computes(client):
    model = opened(client, "overlap")
    model.track(counts={})
    for _ in model.steps(2):
        sleep(0.05)
        model.push(ONES).result()
        assert model._engine.flight.control.record is None


def test_no_block_is_applied_before_the_record_is_durable(client, monkeypatch):
    model, put = opened(client, "ordered"), RankValueCalls.put

    async def slow_put(*arguments):
        await asyncio.sleep(3)
        await put(*arguments)

    monkeypatch.setattr(RankValueCalls, "put", slow_put)
    model.track()
    for _ in model.steps(1):
        with pytest.raises(errors.DeadlineExceeded, match="the tracked state of step 0 is not stored yet"):
            model.push(ONES, timeout=1).result()
        assert client.model("ordered").pull().version == 0
        assert model.wait().version == 1


@pytest.mark.parametrize("ends_with", ["the last step", "break"])
def test_a_checkpoint_has_the_state(client, tmp_path, caplog, ends_with):
    def train(name, until):
        with opened(client, name, max_grad_norm=1.0) as model:
            model.track(seen=(seen := []))
            model.pull()
            for step in model.steps(9 if ends_with == "break" else until):
                model.push_pull(ONES).result()
                seen.append(step)
                if ends_with == "break" and step + 1 == until:
                    break
            model.save(tmp_path / f"{name}.npz")
            return seen

    train("saved", 2)
    client.load(tmp_path / "saved.npz", name="loaded")
    assert train("loaded", 4) == [0, 1, 2, 3]
    assert ("with the weights of the next step" in caplog.text) == (ends_with == "break")


def trained(client, name, **objects):
    with opened(client, name) as model:
        if objects:
            model.track(**objects)
        for _ in model.steps(2):
            model.push(ONES).result()
    return opened(client, name)


@pytest.mark.parametrize(
    ("stored", "message"),
    [
        ({}, "has no tracked state"),
        ({"other": {}}, "was given hidden, but model 'm' has stored other"),
        ({"hidden": np.ones(3)}, "hidden has another shape or type"),
    ],
    ids=["nothing", "other names", "other shape"],
)
def test_missing_state_raises_unless_the_script_accepts_that(client, stored, message):
    model, hidden = trained(client, "m", **stored), np.zeros(2)
    with pytest.raises(errors.FailedPrecondition, match=f"{message}.*exact_resume=False"):
        model.track(hidden=hidden)
    model.track(hidden=hidden, exact_resume=False)
    for _ in model.steps(3):
        hidden += 1
        model.push(ONES).result()
    model.close()
    opened(client, "m").track(hidden=(restored := np.zeros(2)))
    assert restored.tolist() == [1, 1]


def test_uses_that_a_restart_could_not_repeat_fail_in_the_first_run(client):
    with pytest.raises(errors.InvalidArgument, match="put plain values into a dict"):
        opened(client, "number").track(best=1.0)
    with pytest.raises(errors.FailedPrecondition, match="with rank="):
        client.model("number").track()
    model = opened(client, "no loop")
    model.track()
    with pytest.raises(errors.FailedPrecondition, match="push once per iteration"):
        model.push(ONES)
    with pytest.raises(errors.FailedPrecondition, match="call it once"):
        model.track()
    model = opened(client, "early pull")
    model.pull()
    model.track()
    for _ in islice(model.steps(1), 1):
        with pytest.raises(errors.FailedPrecondition, match=r"call pull\(\) after track\(\)"):
            model.push(ONES)


def test_a_tracked_array_that_the_loop_replaces_is_reported(client):
    model, hidden = opened(client, "rebound"), np.zeros(2)
    model.track(hidden=hidden)
    next(steps := model.steps(2))
    hidden = hidden + 1
    model.push(ONES).result()
    with pytest.raises(errors.InvalidArgument, match=r"`hidden\[...\] = values`"):
        next(steps)


@pytest.mark.parametrize("mode", [paramserver.bsp(), paramserver.asp()], ids=["bsp", "asp"])
@pytest.mark.parametrize("pause_s", [0, 0.1], ids=["before the record", "after the record"])
def test_state_counts_each_event_of_a_stream_once(cluster, mode, pause_s):
    source = counted_events.MemorySource(20, 12)

    def run(client, kill_at=None):
        model = counted_events.counter(client, mode=mode)
        model.track(totals=(totals := {"events": 0}))
        for batch in model.stream(source, batch_size=8, follow=False):
            if model.step == kill_at:
                sleep(pause_s) if pause_s else None
                client.kill()
                return None
            counted_events.push(model, batch)
            totals["events"] += len(batch)
        return totals["events"]

    run(cluster.connect(), kill_at=2)
    sleep(11)
    assert run(client := cluster.connect()) == 32
    assert counted_events.miscounted(client, source) == []


@pytest.mark.parametrize("kill_at", [6, 7, 9])
def test_state_of_several_megabytes_survives_a_kill(cluster, kill_at):
    def train(model, reach):
        model.track(large=(large := np.zeros(5 << 17)))
        for step in model.steps(4):
            reach()
            sleep(0.002)  # Some parts are stored, but the head is not.
            reach()
            large[:: step + 1] += 1
            model.push(ONES).result()
            reach()
        return large[[0, 1, 2, -1]].tolist()

    assert worker(cluster, "large", 0, train, kill_at=kill_at + 1) == [4, 1, 2, 2]


def test_large_state_is_one_record_of_a_checkpoint_and_has_a_limit(client, tmp_path):
    large = np.arange(3 << 17, dtype=np.float64)
    trained(client, "large", large=large).save(tmp_path / "large.npz")
    with np.load(tmp_path / "large.npz") as saved:
        assert [name for name in saved if name.startswith("state/")] == ["state/0"]
    client.load(tmp_path / "large.npz", name="loaded")
    opened(client, "loaded").track(large=(restored := np.zeros_like(large)))
    assert (restored == large).all()
    with pytest.raises(errors.InvalidArgument, match="the limit is 16777216"):
        opened(client, "too large").track(large=np.zeros(17 << 17))


@pytest.mark.parametrize("dtype", ["U3", "S3", "datetime64[s]", ml_dtypes.bfloat16])
def test_arrays_of_other_types_are_restored(client, dtype):
    """An example is an array of file names that the script shuffles in place."""
    stored, alone, nested = (np.array(values).astype(dtype) for values in ([3, 1, 2], [1, 2, 3], [1, 2, 3]))
    trained(client, "m", alone=stored, state={"order": stored}).track(alone=alone, state={"order": nested})
    assert alone.tobytes() == nested.tobytes() == stored.tobytes()


def test_an_array_that_cannot_be_stored_fails_in_the_first_run(client):
    with pytest.raises(errors.InvalidArgument, match=r"order.* is an array of object, which cannot be stored"):
        opened(client, "m").track(state={"order": np.array(["a", None])})


def test_a_loss_scale_is_restored(client):
    (scale := paramserver.LossScale(grow_after=2)).update(skipped=True)
    scale.update(skipped=False)
    trained(client, "scaled", scale=scale).track(scale=(restored := paramserver.LossScale(grow_after=2)))
    assert restored.value == 2**14
    restored.update(skipped=False)
    assert restored.value == 2**15


def test_a_new_rank_gets_the_counters_of_rank_0_and_keeps_its_generator(client):
    trained(client, "resized", rng=np.random.default_rng(0), progress={"best": 3}).close()
    model = opened(client, "resized", 1, 2, change=paramserver.Change(ranks=2))
    model.track(rng=(rng := np.random.default_rng(1)), progress=(progress := {"best": 9}))
    assert (progress, rng.random()) == ({"best": 3}, np.random.default_rng(1).random())


@pytest.mark.parametrize("other", ["slow", "restarted", "gone"])
def test_a_checkpoint_after_the_last_step_waits_for_the_state_of_all_ranks(cluster, client, tmp_path, other):
    def run(rank, fails=True):
        model = opened(own := cluster.connect(), "last", rank, 2)
        model.track(seen=(seen := []))
        for step in model.steps(2):
            model.push(ONES).result()
            seen.append(step)
            if rank and step and fails:
                own.kill() if other != "slow" else None
                sleep(11)
                if other != "slow":
                    return run(rank, fails=False) if other == "restarted" else None
        return model.close() if rank else model.save(tmp_path / "last.npz")

    cluster.together(run, range(2))
    client.load(tmp_path / "last.npz", name="loaded")
    (model := opened(client, "loaded", 1, 2)).track(seen=[])
    assert model.step == (1 if other == "gone" else 2)
