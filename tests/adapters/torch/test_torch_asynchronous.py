"""DistributedOptimizer in ASP and SSP, compared with one PyTorch optimizer that gets the ranks' gradients in turn."""

from __future__ import annotations

import contextlib
import copy

import pytest
import torch
from torch.nn.parallel import DistributedDataParallel

import paramserver
from paramserver.torch import DistributedOptimizer
from tests.adapters.torch.processes import Processes

pytestmark = pytest.mark.replicated


def network():
    torch.manual_seed(0)
    return torch.nn.Sequential(torch.nn.Linear(5, 7), torch.nn.Tanh(), torch.nn.Linear(7, 1))


def backward(net, rank, step):
    net.zero_grad()
    net(torch.randn(4, 5, generator=torch.Generator().manual_seed(100 * rank + step))).square().mean().backward()
    torch.nn.utils.clip_grad_norm_(net.parameters(), 0.1)


class Rank:
    def __init__(self, servers, name, rank, mode, ranks=2):
        self.net, self.rank = network(), rank
        stock = torch.optim.AdamW(self.net.parameters(), 0.05)
        self.optimizer = DistributedOptimizer(
            stock, self.net, name=name, servers=servers, rank=rank, ranks=ranks, mode=mode, timeout=100
        )
        self.scheduler = torch.optim.lr_scheduler.ExponentialLR(self.optimizer, 0.5)
        self.optimizer.track(scheduler=self.scheduler)

    def train(self, until):
        for step in self.optimizer.model.steps(until):
            backward(self.net, self.rank, step)
            self.optimizer.step()
            self.scheduler.step()


@pytest.mark.parametrize("mode", [paramserver.asp(), paramserver.ssp(3)], ids=str)
@pytest.mark.rotating(1)
def test_stale_gradients_are_applied_in_turn_with_each_ranks_own_schedule(servers, mode, tmp_path):
    """Two ranks step in a fixed order and reload a checkpoint midway. Each result matches one shared AdamW."""
    name, shared = f"in turn {mode}", network()
    reference = torch.optim.AdamW(shared.parameters(), 0.05)
    seen, steps = [network(), network()], [0, 0]
    ranks = [Rank(servers, name, rank, mode) for rank in (0, 1)]
    for turn, rank in enumerate((0, 0, 1, 0, 1, 1, 0)):
        if turn == 4:  # both resume from a checkpoint, at different steps
            ranks[0].optimizer.model.save(tmp_path / "saved.npz")
            for worker in ranks:
                worker.optimizer.close()
            with paramserver.connect(servers) as client:
                client.load(tmp_path / "saved.npz", replace=True)
            ranks, seen = [Rank(servers, name, rank, mode) for rank in (0, 1)], [copy.deepcopy(shared) for _ in seen]
        backward(seen[rank], rank, steps[rank])
        for parameter, stale in zip(shared.parameters(), seen[rank].parameters(), strict=True):
            parameter.grad = stale.grad
        reference.param_groups[0]["lr"] = 0.05 * 0.5 ** steps[rank]
        reference.step()
        seen[rank], steps[rank] = copy.deepcopy(shared), steps[rank] + 1
        ranks[rank].train(steps[rank])
        torch.testing.assert_close(ranks[rank].net.state_dict(), shared.state_dict())
    for worker in ranks:
        worker.optimizer.close()


def test_weights_that_a_late_rank_loads_do_not_replace_the_trained_model(servers):
    """Rank 1 loads its own weights after rank 0 has trained. Its step raises and is not applied."""
    first = Rank(servers, "late", 0, paramserver.asp())
    first.train(1)
    net, options = network(), {"name": "late", "servers": servers, "rank": 1, "ranks": 2, "mode": paramserver.asp()}
    with first.optimizer, DistributedOptimizer(torch.optim.AdamW(net.parameters()), net, **options) as optimizer:
        net.load_state_dict(network().state_dict())
        backward(net, 1, 0)
        with pytest.raises(paramserver.errors.FailedPrecondition, match=r"was changed outside step\(\)"):
            optimizer.step()
        assert optimizer.model.pull(consistency=paramserver.LINEARIZABLE).clocks == (1, 0)


def test_an_embedding_table_is_trained_by_ranks_that_do_not_wait(servers):
    """Under ASP, rank 0 takes two steps and rank 1 takes one. The table contains all three updates."""

    def module():
        return torch.nn.Sequential(paramserver.torch.Embedding(10, 5, init_scale=0.0), torch.nn.Flatten(0))

    nets, options = [module(), module()], {"name": "table", "servers": servers, "ranks": 2, "mode": paramserver.asp()}
    with contextlib.ExitStack() as stack:
        optimizers = [
            stack.enter_context(DistributedOptimizer(paramserver.sgd(1.0), net, rank=rank, **options))
            for rank, net in enumerate(nets)
        ]
        for rank in (0, 0, 1):
            optimizers[rank].zero_grad()
            nets[rank](torch.tensor([rank, 7])).sum().backward()
            optimizers[rank].step()
        assert nets[1][0](torch.tensor([0, 1, 7]))[:, 0].tolist() == [-2, -1, -3]


def train_as_group(servers):
    net = DistributedDataParallel(network())
    options = {"name": "group", "servers": servers, "rank": 0, "ranks": 2, "mode": paramserver.asp()}
    with DistributedOptimizer(paramserver.sgd(0.5), net, **options) as optimizer:
        for step in optimizer.model.steps(2):
            backward(net, 0, step)
            optimizer.step()
    return net.module.state_dict()


def test_a_process_group_is_one_rank_that_waits_for_no_other(servers, tmp_path):
    """Two DDP processes act as rank 0 under ASP. They match plain SGD although rank 1 never starts."""
    alone = network()
    for step in range(2):
        backward(alone, 0, step)
        torch.optim.SGD(alone.parameters(), 0.5).step()
    with contextlib.closing(Processes(2, tmp_path)) as processes:
        for state in processes.run(train_as_group, servers=servers):
            torch.testing.assert_close(dict(state), dict(alone.state_dict()))
