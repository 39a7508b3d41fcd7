"""A loop that has ended stays ended (S32 ended-loops), and a live rank is no failure (S33 live-ranks)."""

import asyncio
from contextlib import suppress

import pytest

import paramserver
from paramserver import errors
from paramserver.lab.simulation.unattended.programs import sleep
from paramserver.worker.push.initial_values import Initializer
from paramserver.worker.transport import retry
from tests.simulation.api.tracked_job import INITIAL, ONES, job, opened


def stopping(model, reach, last=2, until=100):
    for step in model.steps(until):
        model.push_pull(ONES).result()
        if any(model.gather(step == last, step=step)):
            break
    reach()
    return model.step


def test_a_worker_that_is_killed_after_the_break_does_not_train_on(cluster):
    assert job(cluster, "stopped", train=stopping, kill_at=1) == [3, 3]
    assert job(cluster, "stopped", train=stopping, last=4) == [5, 5]


def test_a_run_whose_ending_failed_is_finished_by_the_next_run(cluster, monkeypatch):
    def first_run(rank):
        model = opened(client := cluster.connect(), "unfinished", rank, 2)
        stopping(model, lambda: None)
        model.close() if rank else client.kill()

    cluster.together(first_run, range(2))
    sleep(11)
    monkeypatch.setenv("PARAMSERVER_LAUNCH", "second")
    assert job(cluster, "unfinished", train=stopping, model={"max_grad_norm": None}) == [3, 3]


def test_a_launcher_that_restarts_a_finished_rank_does_not_continue_the_model(cluster, monkeypatch):
    monkeypatch.setenv("PARAMSERVER_LAUNCH", "first")
    job(cluster, "launched", train=stopping)
    monkeypatch.setenv("TORCHELASTIC_RESTART_COUNT", "1")
    assert job(cluster, "launched", train=stopping) == [3, 3]
    monkeypatch.setenv("PARAMSERVER_LAUNCH", "second")
    assert job(cluster, "launched", train=stopping, last=3) == [4, 4]


def test_more_steps_continue_even_after_a_kill(client):
    model = opened(client, "longer")
    stopping(model, lambda: None)
    model.close(release=False)
    assert stopping(opened(client, "longer"), lambda: None, last=4, until=200) == 5


def test_an_exception_does_not_end_the_loop(client):
    with suppress(ZeroDivisionError), opened(client, "failed") as model:
        for step in model.steps(5):
            model.push({"w": ONES["w"] * (1 / (2 - step))}).result()
    assert next(opened(client, "failed").steps(5)) == 2


@pytest.mark.parametrize("then", ["closes", "evaluates", "gathers"])
def test_if_only_one_rank_stops_the_other_is_told(cluster, then):
    def run(rank):
        model = opened(cluster.connect(), "uneven", rank, 2)
        for step in model.steps(5):
            model.push(ONES, timeout=5).result()
            if rank and step == 1:
                break
        if then == "gathers":
            model.gather(0, step=2, timeout=10)
        model.close() if then == "closes" else sleep(10)

    waiting, _ = (cluster.start_thread(run, rank) for rank in range(2))
    with pytest.raises(errors.FailedPrecondition, match="rank 1 has left the loop over model 'uneven' after 2 steps"):
        waiting.result()


def test_ranks_that_all_break_after_each_epoch_wait_for_each_other(cluster):
    def run(rank):
        model = opened(cluster.connect(), "epochs", rank, 2)
        for _ in range(2):
            for step in model.steps(10):
                model.push(ONES).result()
                if step % 2:
                    break
            sleep(8 * rank)
        return model.step

    assert cluster.together(run, range(2)) == [4, 4]


CALLS = {
    "step": (paramserver.bsp(), lambda model, **options: model.push_pull(ONES, **options).result()),
    "gather": (paramserver.bsp(), lambda model, **options: model.gather(1, step=0, **options)),
    "ssp step": (paramserver.ssp(0), lambda model, **options: model.push_pull(ONES, **options).result()),
    "ssp pull": (paramserver.ssp(0), lambda model, **options: (model.push(ONES).result(), model.pull(**options))),
}


def two_ranks(cluster, mode):
    clients = [
        cluster.connect(
            f"host-{rank}",
        )
        for rank in range(2)
    ]
    return clients, [opened(client, "waits", rank, 2, mode=mode) for rank, client in enumerate(clients)]


@pytest.mark.parametrize("call", CALLS)
def test_a_call_waits_for_a_live_rank_and_names_it(cluster, caplog, call):
    mode, make = CALLS[call]
    _, (busy, waiting) = two_ranks(cluster, mode)
    outcome = cluster.start_thread(make, waiting)
    sleep(70)
    assert not outcome.done()
    make(busy)
    outcome.result()
    assert "is waiting for rank 0 (host-0) after 32 s" in caplog.text


@pytest.mark.parametrize("call", ["step", "gather"])
@pytest.mark.parametrize(
    ("cause", "message"),
    [
        ("hangs", "has waited 60 s for a worker that holds its lease"),
        ("dies", "within 30 s"),
        ("timeout", "within 35 s"),
    ],
)
def test_the_wait_for_a_rank_ends(cluster, monkeypatch, call, cause, message):
    monkeypatch.setattr(retry, "PEER_WAIT_S", 60.0)
    mode, make = CALLS[call]
    clients, (_, waiting) = two_ranks(cluster, mode)
    if cause == "dies":
        clients[0].kill()
    with pytest.raises(errors.DeadlineExceeded, match=message):
        make(waiting, timeout=35 if cause == "timeout" else None)


def test_opening_waits_for_a_live_worker_that_sends_the_initial_values(cluster, monkeypatch):
    send = Initializer._send_and_open

    async def slowly(*arguments):
        await asyncio.sleep(50)
        await send(*arguments)

    monkeypatch.setattr(Initializer, "_send_and_open", slowly)
    options = {"optimizer": paramserver.sgd(1), "ranks": 2}
    first = cluster.start_thread(lambda: cluster.connect().model("m", initial=INITIAL, timeout=99, **options))
    sleep(1)
    assert cluster.connect().model("m", initial=INITIAL, rank=1, **options).step == 0
    first.result()
