"""A loop that a restart cannot repeat exactly gets one warning, and a restarted rank stays in phase."""

from __future__ import annotations

import contextlib
import copy
import inspect

import pytest
import torch

from tests.adapters.torch.own import Killed, assert_same
from tests.adapters.torch.ranks import Job, Net, loss_of, step_once

SEVERAL = "more than once per iteration"


def wrap(job, rank=0, **options):
    net = Net()
    return net, job.wrap(torch.optim.SGD(net.parameters(), 0.1), net, rank, **options)


def restarting(train):
    with pytest.raises(Killed):
        train(True)
    return train(False)


@pytest.mark.parametrize("update_on", ["servers", "workers"])
@pytest.mark.parametrize("killed_after", [4, 5])
def test_a_restart_in_an_iteration_with_three_steps_stays_in_phase(one_server, caplog, update_on, killed_after):
    def train(job, dies):
        net, optimizer = wrap(job, update_on=update_on)
        with optimizer:
            optimizer.track(seen=(seen := {"iterations": 0}))
            for _ in optimizer.model.steps(9):
                seen["iterations"] += 1
                for task in range(3):
                    step_once(net, optimizer, 10 * seen["iterations"] + task)
                    if dies and optimizer.model.step == killed_after + 1:
                        raise Killed
            return net.state_dict(), seen, optimizer.model.step

    expected, job = train(Job(one_server), False), Job(one_server)
    assert len(caplog.messages) == 1
    assert_same(restarting(lambda dies: train(job, dies)), expected)
    assert caplog.text.count("after this restart, the result is not bit-identical") == 1


def test_the_warning_comes_in_the_first_iteration_and_names_the_line_and_run(one_server, caplog):
    net, optimizer = wrap(Job(one_server))
    with optimizer:
        optimizer.track()
        for _ in optimizer.model.steps(2):
            step_once(net, optimizer, 0)
            assert not caplog.messages
            line, _ = inspect.currentframe().f_lineno, optimizer.step()
    (message,) = caplog.messages
    assert message.startswith(f"line {line} of test_torch_iterations.py steps model {optimizer.model.name!r} {SEVERAL}")
    assert "paramserver.torch.Run" in message


def test_a_loop_after_the_marked_one_is_not_part_of_its_last_iteration(one_server, caplog):
    net, optimizer = wrap(Job(one_server))
    with optimizer:
        optimizer.track()
        for step in optimizer.model.steps(2):
            step_once(net, optimizer, step)
        for step in range(3):
            step_once(net, optimizer, step)
    assert ["does not mark" in one for one in caplog.messages] == [True]


def test_an_unmarked_loop_with_two_steps_resumes_at_the_first(one_server):
    def train(job, dies):
        net, optimizer = wrap(job)
        with optimizer:
            optimizer.track()
            for step in range(optimizer.model.step, 6, 2):
                step_once(net, optimizer, step)
                step_once(net, optimizer, step + 50)
                if dies and step == 2:
                    raise Killed
            return net.state_dict()

    job = Job(one_server)
    assert_same(restarting(lambda dies: train(job, dies)), train(Job(one_server), False))


def test_steps_in_alternative_branches_or_after_an_epoch_get_no_warning(one_server, caplog):
    net, optimizer = wrap(Job(one_server))
    with optimizer:
        optimizer.track(loader=(loader := torch.utils.data.DataLoader(range(3))))
        for _ in optimizer.epochs(2):
            for index, _ in optimizer.enumerate(loader):
                loss_of(net, index).backward()
                if index == 0:
                    optimizer.step()
                    net.zero_grad(set_to_none=False)
                elif index == 1:
                    optimizer.step()
                    net.zero_grad()
            optimizer.step()
            optimizer.zero_grad()
    assert not caplog.messages


def test_a_target_network_follows_both_steps_of_a_critic_after_a_restart(one_server):
    def train(jobs, dies):
        (actor, for_actor), (critic, for_critic) = map(wrap, jobs)
        with for_actor, for_critic:
            for_actor.track(target=(target := copy.deepcopy(critic)))
            for step in for_actor.model.steps(3):
                for part in range(2):
                    step_once(critic, for_critic, step + part)
                    target.first.bias.data.lerp_(critic.first.bias.data, 0.5)
                step_once(actor, for_actor, step)
                if dies and step == 1:
                    raise Killed
            return target.state_dict()

    jobs = Job(one_server), Job(one_server)
    assert_same(restarting(lambda dies: train(jobs, dies)), train((Job(one_server), Job(one_server)), False))


def test_a_repeated_iteration_gets_a_gather_that_the_servers_have_dropped(one_server):
    """The gather after the fourth step makes the servers drop the one before the first. Rank 1 then restarts."""
    job = Job(one_server, 2)

    def train(rank, dies):
        net, optimizer = wrap(job, rank, timeout=20)
        with optimizer:
            optimizer.track()
            for step in optimizer.model.steps(8):
                assert optimizer.model.gather(rank, step=step) == [0, 1]
                for part in range(4):
                    step_once(net, optimizer, step + part, rank)
                optimizer.model.gather(rank, step=step, key="after")
                if dies:
                    raise Killed
        return net.state_dict()

    assert_same(*job.run(lambda rank: restarting(lambda dies: train(1, dies)) if rank else train(0, False)))


def test_a_repeated_iteration_skips_the_step_in_which_another_rank_had_a_nan(one_server):
    job = Job(one_server, 2)

    def train(rank, dies):
        (net, optimizer), made = wrap(job, rank, update_on="workers", timeout=20), []
        with optimizer:
            optimizer.track(made=made)
            for step in optimizer.model.steps(4):
                for part in range(3):
                    optimizer.zero_grad()
                    (loss_of(net, step + part, rank) * (torch.nan if rank == part == 0 else 1)).backward()
                    if net.first.bias.grad.isfinite().all():
                        optimizer.step()
                        made.append(part)
                if dies:
                    raise Killed
        return made

    assert (
        job.run(lambda rank: restarting(lambda dies: train(1, dies)) if rank else train(0, False)) == [[1, 2] * 2] * 2
    )


@pytest.mark.parametrize("copied", [True, False])
def test_a_large_copy_of_the_module_survives_a_restart_in_step_0(one_server, caplog, copied):
    """The restarted script copies the weights of step 1. Other values that it derives from them cause a warning."""

    def train(job, dies):
        net, optimizer = wrap(job)
        with optimizer, contextlib.suppress(Killed):
            average = {"bias": net.first.bias.detach() * (1 if copied else 2), "more": torch.zeros(270_000)}
            optimizer.track(average=torch.nn.ParameterDict(average))
            for step in optimizer.model.steps(2):
                step_once(net, optimizer, step)
                if dies:
                    raise Killed
        return average["bias"]

    train(job := Job(one_server), True)
    assert torch.equal(train(job, False), train(Job(one_server), False)) == copied
    assert ("not bit-identical" in caplog.text) != copied


@pytest.mark.parametrize("steps_before_kill", [1, 2])
def test_a_large_copy_of_a_critic_survives_a_restart_in_step_0(one_server, caplog, steps_before_kill):
    def train(jobs, dies):
        (actor, for_actor), (critic, for_critic) = map(wrap, jobs)
        with for_actor, for_critic:
            target = {"bias": critic.first.bias.detach().clone(), "more": torch.zeros(270_000)}
            for_actor.track(target=torch.nn.ParameterDict(target))
            for step in for_actor.model.steps(2):
                for made, pair in enumerate([(critic, for_critic), (actor, for_actor)], 1):
                    step_once(*pair, step + made)
                    if dies and made == steps_before_kill:
                        raise Killed
        return target["bias"]

    jobs = Job(one_server), Job(one_server)
    assert torch.equal(restarting(lambda dies: train(jobs, dies)), train((Job(one_server), Job(one_server)), False))
    assert not caplog.messages
