"""`DistributedOptimizer` with a table that becomes full (T14 full-tables)."""

import pytest
import torch

import paramserver
import paramserver.torch
from paramserver import errors

STEPS, KEYS_PER_STEP = 5, 20


def train(servers, name, **table):
    """Return the dense weights and all rows. Every step has new keys, and the scheduler has state."""
    torch.manual_seed(0)
    net = torch.nn.Sequential(paramserver.torch.Embedding(None, 4, seed=1, **table), torch.nn.Linear(4, 1))
    adam = torch.optim.Adam(net.parameters(), lr=0.1)
    with paramserver.torch.DistributedOptimizer(adam, net, name=name, servers=servers, max_grad_norm=0.1) as optimizer:
        scheduler = torch.optim.lr_scheduler.ExponentialLR(optimizer, 0.5)
        optimizer.track(scheduler=scheduler)
        for step in optimizer.model.steps(STEPS):
            optimizer.zero_grad()
            (net(torch.arange(KEYS_PER_STEP * (step + 1))) - torch.rand(1)).square().mean().backward()
            optimizer.step()
            scheduler.step()
        with torch.no_grad():
            return net[1].weight.tolist(), net[0](torch.arange(KEYS_PER_STEP * STEPS)).tolist()


def test_a_restart_with_a_larger_table_equals_a_run_that_never_stopped(servers):
    with pytest.raises(errors.TableFull, match="so step 2 cannot add"):
        train(servers, "full-small", max_rows=50)
    assert train(servers, "full-small", max_rows=100) == train(servers, "full-large", max_rows=100)


def test_a_module_can_drop_the_keys_that_do_not_fit(servers, caplog):
    train(servers, "full-dropping", max_rows=50, when_full="drop")
    assert "training continues, but new keys keep their initial values" in caplog.text
